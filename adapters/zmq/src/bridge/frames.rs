//! Converts between multipart ZeroMQ messages and weida payloads, which are a single byte string.

use bytes::Bytes;
use ciborium_ll::{Decoder, Encoder, Header};
use weida_bridge::{DropCause, Envelope};

use crate::zmtp::Frames;

/// Content type of a payload that holds frames as a CBOR array of byte strings.
pub(super) const FRAMES_CONTENT_TYPE: &str = "application/zmq-frames+cbor";

/// Maximum number of frames in a CBOR array.
const MAX_FRAMES: usize = 1024;

/// The frame structure of a route's messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FrameLayout {
    /// One frame, the payload.
    #[default]
    Single,
    /// Two frames: topic, payload.
    TopicPayload,
    /// Any number of frames. The payload holds all of them, including the topic, as a CBOR array of
    /// byte strings.
    Cbor,
    /// A custom list of frames, one of which is the payload. Only valid for sending.
    Parts(Vec<FramePart>),
}

/// One frame of [`FrameLayout::Parts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FramePart {
    /// `{payload}`.
    Payload,
    /// `{topic}`: the topic that the route's template produces.
    Topic,
    /// `{content_type}`: the content type, or empty if the message has none.
    ContentType,
    /// `{peer}`: the sender's key fingerprint (`sha256:...`); empty if the weida peer is anonymous.
    Peer,
    /// `{meta.NAME}`: a header, including `traceparent` and `tracestate`. Empty if the header is
    /// missing.
    Header(Box<str>),
    /// Literal text.
    Text(Box<str>),
}

/// Error returned for an invalid list of frames.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The list does not contain `{payload}` exactly once.
    #[error("exactly one frame must be `{{payload}}`")]
    Payload,
    /// A placeholder is unknown or is mixed with other text.
    #[error(
        "invalid frame `{frame}`: use `{{payload}}`, `{{topic}}`, `{{content_type}}`, \
         `{{peer}}`, `{{meta.NAME}}`, or text without braces"
    )]
    Unknown {
        /// The frame as written.
        frame: Box<str>,
    },
}

/// The topic and payload extracted from a message's frames.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedMessage {
    /// The topic frame, or empty if the layout has none.
    pub(super) topic: Bytes,
    pub(super) payload: Bytes,
    pub(super) is_cbor: bool,
}

impl FrameLayout {
    /// Parses a list of frames from the configuration.
    ///
    /// # Errors
    ///
    /// Fails if a placeholder is unknown or `{payload}` does not occur exactly once.
    pub fn parts<'a>(frames: impl IntoIterator<Item = &'a str>) -> Result<Self, LayoutError> {
        let parts: Vec<FramePart> = frames
            .into_iter()
            .map(parse_part)
            .collect::<Result<_, _>>()?;
        let payloads = parts.iter().filter(|part| **part == FramePart::Payload);
        match payloads.count() {
            1 => Ok(Self::Parts(parts)),
            _ => Err(LayoutError::Payload),
        }
    }

    /// Returns whether the first frame is the topic, which subscriptions match against.
    pub(super) fn begins_with_topic(&self) -> bool {
        match self {
            Self::TopicPayload => true,
            Self::Parts(parts) => parts.first() == Some(&FramePart::Topic),
            Self::Single | Self::Cbor => false,
        }
    }

    /// Returns whether the layout contains a topic frame.
    #[must_use]
    pub fn has_topic(&self) -> bool {
        match self {
            Self::TopicPayload => true,
            Self::Parts(parts) => parts.contains(&FramePart::Topic),
            Self::Single | Self::Cbor => false,
        }
    }

    /// Describes the expected frames, for error messages.
    pub(super) const fn expected(&self) -> &'static str {
        match self {
            Self::Single => "only a payload",
            Self::TopicPayload => "a topic and a payload",
            Self::Cbor => "any frames",
            Self::Parts(_) => "nothing: a frame list can only be used for sending",
        }
    }

    /// Extracts the topic and payload. If `has_topics` is set, the CBOR layout also uses the first
    /// frame as the topic.
    pub(super) fn read(
        &self,
        frames: &[Bytes],
        has_topics: bool,
    ) -> Result<ParsedMessage, DropCause> {
        let read = |topic: &Bytes, payload: &Bytes| ParsedMessage {
            topic: topic.clone(),
            payload: payload.clone(),
            is_cbor: false,
        };
        match (self, frames) {
            (Self::Single, [payload]) => Ok(read(&Bytes::new(), payload)),
            (Self::TopicPayload, [topic, payload]) => Ok(read(topic, payload)),
            (Self::Cbor, [first, ..]) => Ok(ParsedMessage {
                topic: if has_topics {
                    first.clone()
                } else {
                    Bytes::new()
                },
                payload: encode(frames),
                is_cbor: true,
            }),
            // Dropping or joining frames would change the message.
            _ => Err(DropCause::BadPayload),
        }
    }

    /// Converts an envelope to frames. `topic` is ignored if the layout has no topic frame.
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
                    FramePart::ContentType => text_frame(envelope.content_type.as_deref()),
                    FramePart::Peer => {
                        let key = envelope.peer.and_then(|peer| peer.key());
                        let key = key.map(|key| Bytes::from(key.to_string()));
                        let stored_id = envelope.stored_peer_id.as_deref();
                        key.unwrap_or_else(|| {
                            text_frame(stored_id.filter(|id| id.starts_with("sha256:")))
                        })
                    }
                    FramePart::Header(name) => text_frame(header(envelope, name)),
                    FramePart::Text(text) => text_frame(Some(text)),
                };
                Ok(Frames::many(parts.iter().map(frame).collect()))
            }
        }
    }

    /// Converts a weida reply to frames.
    pub(super) fn write_reply(&self, payload: &Bytes, content_type: Option<&str>) -> Vec<Bytes> {
        // A reply without the frames content type is sent as a single frame.
        let frames = (*self == Self::Cbor && content_type == Some(FRAMES_CONTENT_TYPE))
            .then(|| decode(payload))
            .flatten();
        frames.unwrap_or_else(|| vec![payload.clone()])
    }

    /// Converts a ZeroMQ reply to a payload. The flag is set if the payload is a CBOR array of
    /// frames.
    pub(super) fn read_reply(&self, frames: &[Bytes]) -> Result<(Bytes, bool), DropCause> {
        match (self, frames) {
            (Self::Cbor, _) => Ok((encode(frames), true)),
            (_, [payload]) => Ok((payload.clone(), false)),
            _ => Err(DropCause::BadPayload),
        }
    }
}

fn parse_part(text: &str) -> Result<FramePart, LayoutError> {
    let inner = text
        .strip_prefix('{')
        .and_then(|rest| rest.strip_suffix('}'));
    match inner {
        Some("payload") => Ok(FramePart::Payload),
        Some("topic") => Ok(FramePart::Topic),
        Some("content_type") => Ok(FramePart::ContentType),
        Some("peer") => Ok(FramePart::Peer),
        Some(inner)
            if inner
                .strip_prefix("meta.")
                .is_some_and(is_valid_header_name) =>
        {
            Ok(FramePart::Header(inner["meta.".len()..].into()))
        }
        None if !text.contains(['{', '}']) => Ok(FramePart::Text(text.into())),
        _ => Err(LayoutError::Unknown { frame: text.into() }),
    }
}

fn is_valid_header_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(['{', '}'])
}

fn text_frame(text: Option<&str>) -> Bytes {
    text.map_or_else(Bytes::new, |text| Bytes::copy_from_slice(text.as_bytes()))
}

fn header<'a>(envelope: &'a Envelope, name: &str) -> Option<&'a str> {
    let trace = envelope.trace.as_deref();
    match name {
        "traceparent" => trace.map(|trace| trace.parent.as_str()),
        "tracestate" => trace.and_then(|trace| trace.state.as_deref()),
        name => envelope.headers.get(name),
    }
}

pub(super) fn encode(frames: &[Bytes]) -> Bytes {
    let total_len: usize = frames.iter().map(Bytes::len).sum();
    let mut out = Vec::with_capacity(total_len + 9 * (frames.len() + 1));
    let mut encoder = Encoder::from(&mut out);
    let mut written = encoder.push(Header::Array(Some(frames.len()))).is_ok();
    for frame in frames {
        written &= encoder.bytes(frame, None).is_ok();
    }
    debug_assert!(written, "writing into memory cannot fail");
    out.into()
}

/// Decodes a definite-length array of definite-length byte strings without trailing data. The
/// frames share the payload's memory.
fn decode(payload: &Bytes) -> Option<Vec<Bytes>> {
    let mut offset = 0;
    let Header::Array(Some(count)) = read_header(payload, &mut offset)? else {
        return None;
    };
    if !(1..=MAX_FRAMES).contains(&count) {
        return None;
    }
    let mut frames = Vec::with_capacity(count);
    for _ in 0..count {
        let Header::Bytes(Some(length)) = read_header(payload, &mut offset)? else {
            return None;
        };
        let end = offset
            .checked_add(length)
            .filter(|end| *end <= payload.len())?;
        frames.push(payload.slice(offset..end));
        offset = end;
    }
    (offset == payload.len()).then_some(frames)
}

fn read_header(payload: &Bytes, offset: &mut usize) -> Option<Header> {
    let mut decoder = Decoder::from(payload.get(*offset..)?);
    let header = decoder.pull().ok()?;
    *offset += decoder.offset();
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

    #[test]
    fn wrong_frame_count_is_rejected() {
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

    /// Checks the encoding of `[h'74', h'']`, and that all other CBOR shapes are rejected.
    #[test]
    fn cbor_decoding_is_strict() {
        let parts = frames(&["t", ""]);
        let read = FrameLayout::Cbor.read(&parts, true).unwrap();
        assert_eq!(
            (&read.payload[..], &read.topic[..]),
            (&b"\x82\x41t\x40"[..], &b"t"[..])
        );
        assert_eq!(
            FrameLayout::Cbor.write(&envelope(read.payload), Bytes::new()),
            Ok(Frames::many(parts))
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
    fn frame_list_expands_placeholders() {
        let layout =
            FrameLayout::parts(["{topic}", "v1", "{payload}", "{meta.site}", "{peer}"]).unwrap();
        assert!(layout.begins_with_topic() && layout.has_topic());
        let mut message = envelope(Bytes::from_static(b"21"));
        message.headers.push("site", "7").unwrap();
        let written = layout.write(&message, Bytes::from_static(b"a.b")).unwrap();
        assert_eq!(written.into_vec(), frames(&["a.b", "v1", "21", "7", ""]));
        assert_eq!(FrameLayout::parts(["{topic}"]), Err(LayoutError::Payload));
        for unknown in ["{payloads}", "a{topic}", "{meta.}", "{", "{{topic}}"] {
            let result = FrameLayout::parts([unknown, "{payload}"]);
            assert!(
                matches!(result, Err(LayoutError::Unknown { .. })),
                "{unknown}"
            );
        }
    }

    proptest! {
        #[test]
        fn cbor_frames_round_trip(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 1..20),
        ) {
            let parts: Vec<Bytes> = parts.into_iter().map(Bytes::from).collect();
            prop_assert_eq!(decode(&encode(&parts)), Some(parts));
        }

        #[test]
        fn cbor_decoder_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Some(frames) = decode(&Bytes::from(bytes)) {
                prop_assert!(!frames.is_empty());
            }
        }
    }
}
