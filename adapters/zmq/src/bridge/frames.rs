//! One weida payload is one string of octets, one ZeroMQ message several frames: which becomes which. [zmq 17.3 L1]

use bytes::Bytes;
use ciborium_ll::{Decoder, Encoder, Header};
use weida_bridge::{DropCause, Envelope};

use crate::zmtp::Frames;

/// Content type of frames that travel as a CBOR array of byte strings.
pub(super) const FRAMES_TYPE: &str = "application/zmq-frames+cbor";

/// Most frames of one message.
const MAX_FRAMES: usize = 1024;

/// What the frames of a route's messages are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FrameLayout {
    /// One frame, the payload.
    #[default]
    Single,
    /// Two frames: topic, payload.
    TopicPayload,
    /// Any frames; the payload holds them all, topic included, as a CBOR array of byte strings. Nothing is lost.
    Cbor,
    /// Toward ZeroMQ: these frames, one of which is the payload.
    Parts(Vec<FramePart>),
}

/// One frame of [`FrameLayout::Parts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FramePart {
    /// `{payload}`.
    Payload,
    /// `{topic}`: the name that the route's template makes.
    Topic,
    /// `{content_type}`; empty when there is none.
    ContentType,
    /// `{peer}`: who sent it, as `sha256:...`; empty when the weida peer proved nothing.
    Peer,
    /// `{meta.NAME}`: a header, `traceparent` and `tracestate` included; empty when there is none.
    Meta(Box<str>),
    /// Text as written.
    Text(Box<str>),
}

/// A list of frames that is none.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The message itself has to be in it, once.
    #[error("exactly one frame must be `{{payload}}`")]
    Payload,
    /// Something in braces that is not known, or among other text.
    #[error(
        "invalid frame `{frame}`: use `{{payload}}`, `{{topic}}`, `{{content_type}}`, `{{peer}}`, `{{meta.NAME}}`, or text without braces"
    )]
    Unknown {
        /// The frame as written.
        frame: Box<str>,
    },
}

/// The frames of a message, read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Read {
    /// Empty where the layout has none.
    pub(super) topic: Bytes,
    pub(super) payload: Bytes,
    pub(super) is_frames: bool,
}

impl FrameLayout {
    /// Reads a list of frames as the configuration has it.
    ///
    /// # Errors
    ///
    /// [`LayoutError`] when it makes no message.
    pub fn parts<'a>(frames: impl IntoIterator<Item = &'a str>) -> Result<Self, LayoutError> {
        let parts: Vec<FramePart> = frames.into_iter().map(part).collect::<Result<_, _>>()?;
        let payloads = parts.iter().filter(|it| **it == FramePart::Payload);
        match payloads.count() {
            1 => Ok(Self::Parts(parts)),
            _ => Err(LayoutError::Payload),
        }
    }

    /// Whether messages can be read by it, and not only written.
    #[must_use]
    pub const fn reads(&self) -> bool {
        !matches!(self, Self::Parts(_))
    }

    /// Whether the first frame it writes is the topic, as subscriptions need it.
    pub(super) fn begins_with_topic(&self) -> bool {
        match self {
            Self::TopicPayload => true,
            Self::Parts(parts) => parts.first() == Some(&FramePart::Topic),
            Self::Single | Self::Cbor => false,
        }
    }

    /// Whether a name has to be made for it.
    #[must_use]
    pub fn has_topic(&self) -> bool {
        match self {
            Self::TopicPayload => true,
            Self::Parts(parts) => parts.contains(&FramePart::Topic),
            Self::Single | Self::Cbor => false,
        }
    }

    /// What a message has to be made of, for people.
    pub(super) const fn expected(&self) -> &'static str {
        match self {
            Self::Single => "only a payload",
            Self::TopicPayload => "a topic and a payload",
            Self::Cbor => "any frames",
            Self::Parts(_) => "nothing: a frame list can only be used for sending",
        }
    }

    /// Takes the frames of a message apart; `has_topics`: the first one is a topic whatever the layout.
    pub(super) fn read(&self, frames: &[Bytes], has_topics: bool) -> Result<Read, DropCause> {
        let read = |topic: &Bytes, payload: &Bytes| Read {
            topic: topic.clone(),
            payload: payload.clone(),
            is_frames: false,
        };
        match (self, frames) {
            (Self::Single, [payload]) => Ok(read(&Bytes::new(), payload)),
            (Self::TopicPayload, [topic, payload]) => Ok(read(topic, payload)),
            (Self::Cbor, [first, ..]) => Ok(Read {
                topic: if has_topics {
                    first.clone()
                } else {
                    Bytes::new()
                },
                payload: encode(frames),
                is_frames: true,
            }),
            // [zmq 17.3 L1]: cut or joined frames would be another message.
            _ => Err(DropCause::BadPayload),
        }
    }

    /// The frames that a message from weida becomes; `topic` is asked for only where it is needed.
    pub(super) fn write(&self, envelope: &Envelope, topic: Bytes) -> Result<Frames, DropCause> {
        let payload = &envelope.payload;
        match self {
            Self::Single => Ok(Frames::one(payload.clone())),
            Self::TopicPayload => Ok(Frames::many(vec![topic, payload.clone()])),
            Self::Cbor => decode(payload)
                .map(Frames::many)
                .ok_or(DropCause::BadPayload),
            Self::Parts(parts) => {
                let frame = |part: &FramePart| match part {
                    FramePart::Payload => payload.clone(),
                    FramePart::Topic => topic.clone(),
                    FramePart::ContentType => owned(envelope.content_type.as_deref()),
                    FramePart::Peer => {
                        let key = envelope.peer.and_then(|peer| peer.key());
                        let key = key.map(|key| Bytes::from(key.to_string()));
                        let was = envelope.peer_was.as_deref();
                        key.unwrap_or_else(|| owned(was.filter(|it| it.starts_with("sha256:"))))
                    }
                    FramePart::Meta(name) => owned(header(envelope, name)),
                    FramePart::Text(text) => owned(Some(text)),
                };
                Ok(Frames::many(parts.iter().map(frame).collect()))
            }
        }
    }

    /// The frames that an answer from weida becomes.
    pub(super) fn write_reply(&self, payload: &Bytes, content_type: Option<&str>) -> Vec<Bytes> {
        // A replier that knows nothing of frames answers with a payload like any other.
        let frames = (*self == Self::Cbor && content_type == Some(FRAMES_TYPE))
            .then(|| decode(payload))
            .flatten();
        frames.unwrap_or_else(|| vec![payload.clone()])
    }

    /// The payload that an answer from ZeroMQ becomes, and whether it holds frames.
    pub(super) fn read_reply(&self, frames: &[Bytes]) -> Result<(Bytes, bool), DropCause> {
        match (self, frames) {
            (Self::Cbor, _) => Ok((encode(frames), true)),
            (_, [payload]) => Ok((payload.clone(), false)),
            _ => Err(DropCause::BadPayload),
        }
    }
}

fn part(text: &str) -> Result<FramePart, LayoutError> {
    let inner = text.strip_prefix('{').and_then(|it| it.strip_suffix('}'));
    match inner {
        Some("payload") => Ok(FramePart::Payload),
        Some("topic") => Ok(FramePart::Topic),
        Some("content_type") => Ok(FramePart::ContentType),
        Some("peer") => Ok(FramePart::Peer),
        Some(inner) if inner.strip_prefix("meta.").is_some_and(is_plain) => {
            Ok(FramePart::Meta(inner["meta.".len()..].into()))
        }
        None if !text.contains(['{', '}']) => Ok(FramePart::Text(text.into())),
        _ => Err(LayoutError::Unknown { frame: text.into() }),
    }
}

fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.contains(['{', '}'])
}

fn owned(text: Option<&str>) -> Bytes {
    text.map_or_else(Bytes::new, |text| Bytes::copy_from_slice(text.as_bytes()))
}

fn header<'a>(envelope: &'a Envelope, name: &str) -> Option<&'a str> {
    let trace = envelope.trace.as_deref();
    match name {
        "traceparent" => trace.map(|it| it.parent.as_str()),
        "tracestate" => trace.and_then(|it| it.state.as_deref()),
        name => envelope.meta.get(name),
    }
}

pub(super) fn encode(frames: &[Bytes]) -> Bytes {
    let octets: usize = frames.iter().map(Bytes::len).sum();
    let mut out = Vec::with_capacity(octets + 9 * (frames.len() + 1));
    let mut encoder = Encoder::from(&mut out);
    let mut written = encoder.push(Header::Array(Some(frames.len()))).is_ok();
    for frame in frames {
        written &= encoder.bytes(frame, None).is_ok();
    }
    debug_assert!(written, "writing into memory cannot fail");
    out.into()
}

/// Only an array of byte strings that say their lengths, and nothing after it. The frames share the payload's memory.
fn decode(payload: &Bytes) -> Option<Vec<Bytes>> {
    let mut at = 0;
    let Header::Array(Some(count)) = pull(payload, &mut at)? else {
        return None;
    };
    if !(1..=MAX_FRAMES).contains(&count) {
        return None;
    }
    let mut frames = Vec::with_capacity(count);
    for _ in 0..count {
        let Header::Bytes(Some(length)) = pull(payload, &mut at)? else {
            return None;
        };
        let end = at.checked_add(length).filter(|end| *end <= payload.len())?;
        frames.push(payload.slice(at..end));
        at = end;
    }
    (at == payload.len()).then_some(frames)
}

fn pull(payload: &Bytes, at: &mut usize) -> Option<Header> {
    let mut decoder = Decoder::from(payload.get(*at..)?);
    let header = decoder.pull().ok()?;
    *at += decoder.offset();
    Some(header)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::time::Instant;
    use weida_bridge::Topic;

    use super::*;

    fn frames(texts: &[&'static str]) -> Vec<Bytes> {
        texts
            .iter()
            .map(|text| Bytes::from_static(text.as_bytes()))
            .collect()
    }

    fn envelope(payload: Bytes) -> Envelope {
        Envelope::new(Topic::default(), payload, Instant::now())
    }

    /// A message of other frames than the route expects is refused whole, never cut or joined.
    #[test]
    fn zmq_17_3_l1_unexpected_frames_are_refused() {
        let bad = Err(DropCause::BadPayload);
        assert_eq!(FrameLayout::Single.read(&frames(&["a", "b"]), false), bad);
        for wrong in [&["a"][..], &["a", "b", "c"]] {
            assert_eq!(FrameLayout::TopicPayload.read(&frames(wrong), true), bad);
        }
        let read = FrameLayout::TopicPayload
            .read(&frames(&["t", "p"]), true)
            .unwrap();
        assert_eq!((&read.topic[..], &read.payload[..]), (&b"t"[..], &b"p"[..]));
    }

    /// `[h'74', h'']` as the standard writes it, and every payload that is no such array.
    #[test]
    fn zmq_17_3_l1_the_array_is_strict() {
        let all = frames(&["t", ""]);
        let read = FrameLayout::Cbor.read(&all, true).unwrap();
        assert_eq!(
            (&read.payload[..], &read.topic[..]),
            (&b"\x82\x41t\x40"[..], &b"t"[..])
        );
        assert_eq!(
            FrameLayout::Cbor.write(&envelope(read.payload), Bytes::new()),
            Ok(Frames::many(all))
        );
        for bad in [
            &b""[..],
            b"\x80",
            b"\x82\x41t",
            b"\x81\x41t\x40",
            b"\x81\x61t",
            b"\x9f\x41t\xff",
            b"\x81\x5f\x41t\xff",
            b"\x81\x5b\xff\xff\xff\xff\xff\xff\xff\xff",
            b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff",
            b"plain",
        ] {
            let written = FrameLayout::Cbor.write(&envelope(Bytes::from_static(bad)), Bytes::new());
            assert_eq!(
                written,
                Err(DropCause::BadPayload),
                "{}",
                bad.escape_ascii()
            );
        }
    }

    #[test]
    fn a_list_of_frames_says_what_each_is() {
        let layout =
            FrameLayout::parts(["{topic}", "v1", "{payload}", "{meta.site}", "{peer}"]).unwrap();
        assert!(layout.begins_with_topic() && layout.has_topic() && !layout.reads());
        let mut message = envelope(Bytes::from_static(b"21"));
        message.meta.push("site", "7").unwrap();
        let written = layout.write(&message, Bytes::from_static(b"a.b")).unwrap();
        assert_eq!(written.into_vec(), frames(&["a.b", "v1", "21", "7", ""]));
        assert_eq!(FrameLayout::parts(["{topic}"]), Err(LayoutError::Payload));
        for unknown in ["{payloads}", "a{topic}", "{meta.}", "{", "{{topic}}"] {
            let refused = FrameLayout::parts([unknown, "{payload}"]);
            assert!(
                matches!(refused, Err(LayoutError::Unknown { .. })),
                "{unknown}"
            );
        }
    }

    proptest! {
        /// Every message crosses into one payload and back.
        #[test]
        fn zmq_17_3_l1_frames_cross_and_return(
            all in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 1..20),
        ) {
            let all: Vec<Bytes> = all.into_iter().map(Bytes::from).collect();
            prop_assert_eq!(decode(&encode(&all)), Some(all));
        }

        /// Whatever a weida peer sends is an array of frames or refused, without a panic.
        #[test]
        fn zmq_17_3_l1_no_payload_breaks_the_reader(octets in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Some(frames) = decode(&Bytes::from(octets)) {
                prop_assert!(!frames.is_empty());
            }
        }
    }
}
