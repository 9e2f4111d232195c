//! Converts between multipart ZeroMQ messages and the topic, payload and headers of a route.

use bytes::Bytes;

use super::cbor;
use super::cbor::FRAMES_CONTENT_TYPE;
use super::frame_list::FrameList;
use super::parsed::{FrameError, ParsedMessage, Shape};
use super::topic::TopicEncoding;

/// The header of a message that a SUB socket has received and that is pushed to another gateway.
pub(crate) const FEED_HEADER: &str = "zmq.feed";

/// A longer first frame is data, not a topic.
const MAX_TOPIC_BYTES: usize = 65_535;
/// The same limit for a message that has only one frame.
const MAX_LONE_TOPIC_BYTES: usize = 256;

/// The frame structure of a route's messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FrameLayout {
    /// Reads each message with the simplest layout that fits it, and writes a message from ZeroMQ
    /// as it was read.
    #[default]
    Auto,
    /// One frame, the payload.
    Single,
    /// Two frames: topic, payload.
    TopicPayload,
    /// Any number of frames. The payload holds all of them, including the topic, as a CBOR array of
    /// byte strings.
    Cbor,
    /// The frames that a list of templates describes.
    List(FrameList),
}

impl FrameLayout {
    /// Returns whether the first frame of a published message is its topic, if it has one.
    pub(crate) fn begins_with_topic(&self) -> bool {
        match self {
            Self::Auto | Self::TopicPayload => true,
            Self::List(list) => list.begins_with_topic(),
            Self::Single | Self::Cbor => false,
        }
    }

    /// Returns whether every message of the layout has a topic.
    #[must_use]
    pub fn has_topic(&self) -> bool {
        match self {
            Self::TopicPayload => true,
            Self::List(list) => list.has_topic(),
            Self::Auto | Self::Single | Self::Cbor => false,
        }
    }

    /// Returns whether the layout carries any message unchanged.
    pub(crate) const fn is_transparent(&self) -> bool {
        matches!(self, Self::Auto | Self::Cbor)
    }

    /// Extracts the parts of a message. `topics` is set if the socket type treats the first frame
    /// as a topic.
    pub(crate) fn read(
        &self,
        frames: &[Bytes],
        topics: Option<TopicEncoding>,
    ) -> Result<ParsedMessage, FrameError> {
        let topic = || {
            let limit = match frames.len() {
                1 => MAX_LONE_TOPIC_BYTES,
                _ => MAX_TOPIC_BYTES,
            };
            let (first, encoding) = frames.first().zip(topics)?;
            (first.len() <= limit && encoding.accepts(first)).then_some(first)
        };
        let new = |shape, topic, payload: &Bytes| ParsedMessage::new(shape, topic, payload.clone());
        let count = |expected| FrameError::Count {
            got: frames.len(),
            expected,
        };
        match (self, frames) {
            (Self::Auto | Self::Single, [payload]) => Ok(new(Shape::Single, None, payload)),
            (Self::TopicPayload, [topic, payload]) => {
                Ok(new(Shape::TopicPayload, Some(topic), payload))
            }
            (Self::Auto, _) => Ok(match (topic(), frames) {
                (Some(topic), [_, payload]) => new(Shape::TopicPayload, Some(topic), payload),
                (Some(topic), _) => {
                    ParsedMessage::new(Shape::TopicCbor, Some(topic), cbor::encode(frames))
                }
                (None, _) => ParsedMessage::cbor(None, frames),
            }),
            (Self::Cbor, _) => Ok(ParsedMessage::cbor(topic(), frames)),
            (Self::List(list), _) => list.read(frames),
            (Self::Single, _) => Err(count(1)),
            (Self::TopicPayload, _) => Err(count(2)),
        }
    }

    /// Converts the payload of a reply to frames.
    pub(crate) fn write_reply(&self, payload: &Bytes, content_type: Option<&str>) -> Vec<Bytes> {
        // A reply without the frames content type is sent as a single frame.
        let frames = (self.is_transparent() && content_type == Some(FRAMES_CONTENT_TYPE))
            .then(|| cbor::decode(payload))
            .flatten();
        frames.unwrap_or_else(|| vec![payload.clone()])
    }

    /// Extracts the payload of a ZeroMQ reply.
    pub(crate) fn read_reply(&self, frames: &[Bytes]) -> Result<ParsedMessage, FrameError> {
        if self.is_transparent() {
            self.read(frames, None)
        } else {
            Self::Single.read(frames, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(parts: &[&'static [u8]]) -> Vec<Bytes> {
        parts.iter().copied().map(Bytes::from_static).collect()
    }

    #[test]
    fn wrong_frame_count_is_rejected() {
        let count = |got, expected| Err(FrameError::Count { got, expected });
        let three = frames(&[b"a", b"b", b"c"]);
        assert_eq!(FrameLayout::Single.read(&three, None), count(3, 1));
        assert_eq!(FrameLayout::TopicPayload.read(&three, None), count(3, 2));
    }

    #[test]
    fn default_layout_reads_the_simplest_shape_and_restores_it() {
        for (message, shape, topic) in [
            (frames(&[b"\xff"]), Shape::Single, ""),
            (frames(&[b"t", b""]), Shape::TopicPayload, "t"),
            (frames(&[b"\xff", b"p"]), Shape::Cbor, ""),
            (frames(&[b"t", b"", b"p"]), Shape::TopicCbor, "t"),
        ] {
            let read = FrameLayout::Auto.read(&message, Some(TopicEncoding::Refuse));
            let read = read.unwrap();
            assert_eq!((read.shape, &read.topic[..]), (shape, topic.as_bytes()));
            let written = shape.write(&read.payload, read.topic).unwrap();
            assert_eq!(written.into_vec(), message);
        }
    }

    #[test]
    fn cbor_layout_uses_only_short_text_as_a_topic() {
        for (frame, topic) in [
            (&b"short"[..], &b"short"[..]),
            (b"\x78\x9c", b""),
            (&[b'a'; 300], b""),
        ] {
            let read = FrameLayout::Cbor.read(&frames(&[frame]), Some(TopicEncoding::Refuse));
            assert_eq!(read.unwrap().topic, topic);
        }
    }
}
