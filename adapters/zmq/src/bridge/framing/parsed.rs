//! The parts of a received message.

use bytes::Bytes;
use weida_engine::{Envelope, Headers, HeadersError, Trace};

use super::cbor;
use super::cbor::FRAMES_CONTENT_TYPE;
use crate::zmtp::Frames;

/// The header that tells a ZeroMQ destination which [`Shape`] its message had at the source.
/// Clients of other protocols cannot set it, so their payload cannot choose a topic frame.
pub(crate) const SHAPE_HEADER: &str = "zmq.frames";

/// Error returned when a message does not match a route's `frames`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("the message has {got} frames, but `frames` expects {expected}")]
    Count { got: usize, expected: usize },
    #[error("a frame lacks the text {0:?} that `frames` expects")]
    MissingText(Box<str>),
    #[error("`{{{0}}}` is not UTF-8; add `:hex` to it in `frames`")]
    NotText(Box<str>),
    #[error("the value of `{{{0}}}` does not have the format that `frames` gives it")]
    Format(Box<str>),
    #[error("the payload is not a CBOR array of byte strings; change the destination's `frames`")]
    NotCbor,
    #[error(transparent)]
    Headers(#[from] HeadersError),
}

/// The parts extracted from a message's frames.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ParsedMessage {
    pub(crate) shape: Shape,
    /// The topic frame, or empty if the message has none.
    pub(crate) topic: Bytes,
    pub(crate) payload: Bytes,
    pub(crate) content_type: Option<Box<str>>,
    pub(crate) trace: Option<Box<Trace>>,
    pub(crate) headers: Headers,
}

impl ParsedMessage {
    pub(crate) fn new(shape: Shape, topic: Option<&Bytes>, payload: Bytes) -> Self {
        Self {
            shape,
            topic: topic.cloned().unwrap_or_default(),
            payload,
            content_type: shape.is_cbor().then(|| FRAMES_CONTENT_TYPE.into()),
            ..Self::default()
        }
    }

    /// Returns a message whose payload holds all `frames`.
    pub(crate) fn cbor(topic: Option<&Bytes>, frames: &[Bytes]) -> Self {
        Self::new(Shape::Cbor, topic, cbor::encode(frames))
    }
}

/// The way in which the frames of one message map to its topic and payload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Shape {
    #[default]
    Single,
    TopicPayload,
    Cbor,
    /// Like `Cbor`, and the first frame is also the topic.
    TopicCbor,
}

impl Shape {
    pub(crate) const ALL: [Self; 4] = [
        Self::Single,
        Self::TopicPayload,
        Self::Cbor,
        Self::TopicCbor,
    ];

    /// Returns the value of [`SHAPE_HEADER`].
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::TopicPayload => "topic-payload",
            Self::Cbor => "cbor",
            Self::TopicCbor => "topic-cbor",
        }
    }

    /// Returns the shape that a ZeroMQ source recorded in a message.
    pub(crate) fn of(envelope: &Envelope) -> Option<Self> {
        let name = envelope.headers.get(SHAPE_HEADER)?;
        Self::ALL.into_iter().find(|shape| shape.as_str() == name)
    }

    pub(crate) const fn has_topic(self) -> bool {
        matches!(self, Self::TopicPayload | Self::TopicCbor)
    }

    pub(crate) const fn is_cbor(self) -> bool {
        matches!(self, Self::Cbor | Self::TopicCbor)
    }

    /// Converts a payload to frames. `topic` is ignored if the shape has no topic.
    pub(crate) fn write(self, payload: &Bytes, topic: Bytes) -> Result<Frames, FrameError> {
        match self {
            Self::Single => Ok(Frames::one(payload.clone())),
            Self::TopicPayload => Ok(Frames::many(vec![topic, payload.clone()])),
            Self::Cbor | Self::TopicCbor => {
                let mut frames = cbor::decode(payload).ok_or(FrameError::NotCbor)?;
                if let Some(first) = frames.first_mut()
                    && self.has_topic()
                {
                    *first = topic;
                }
                Ok(Frames::many(frames))
            }
        }
    }
}
