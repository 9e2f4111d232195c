//! Encodes the frames of a message as one payload: a CBOR array of byte strings.

use bytes::Bytes;
use ciborium_ll::{Decoder, Encoder, Header};

/// Content type of a payload that holds frames as a CBOR array of byte strings.
pub(crate) const FRAMES_CONTENT_TYPE: &str = "application/zmq-frames+cbor";

/// Maximum number of frames in a message.
pub(crate) const MAX_FRAMES: usize = 16_384;

pub(crate) fn encode(frames: &[Bytes]) -> Bytes {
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
pub(crate) fn decode(payload: &Bytes) -> Option<Vec<Bytes>> {
    let mut offset = 0;
    let Header::Array(Some(count)) = read_header(payload, &mut offset)? else {
        return None;
    };
    if !(1..=MAX_FRAMES.min(payload.len())).contains(&count) {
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

    use super::*;

    /// Checks the encoding of `[h'74', h'']`, and that all other CBOR shapes are rejected.
    #[test]
    fn decoding_is_strict() {
        assert_eq!(encode(&["t".into(), Bytes::new()]), &b"\x82\x41t\x40"[..]);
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
            let decoded = decode(&Bytes::from_static(bad));
            assert_eq!(decoded, None, "{}", bad.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn frames_round_trip(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 1..20),
        ) {
            let parts: Vec<Bytes> = parts.into_iter().map(Bytes::from).collect();
            prop_assert_eq!(decode(&encode(&parts)), Some(parts));
        }

        #[test]
        fn decoder_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Some(frames) = decode(&Bytes::from(bytes)) {
                prop_assert!(!frames.is_empty());
            }
        }
    }
}
