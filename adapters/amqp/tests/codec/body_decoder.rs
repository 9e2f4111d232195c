//! Tests of decoding a body byte by byte. [AMQP10 3.2]

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::BodyDecoder;

const HEADER: &[u8] = b"\x00\x53\x70\x45";

/// Returns the payload, and whether it is AMQP-encoded.
fn decode(body: &[u8], text_body: bool) -> Option<(Vec<u8>, bool)> {
    let mut message = Bytes::from([HEADER, body].concat());
    let (mut decoder, head) = BodyDecoder::split_leading_sections(&mut message, text_body).ok()?;
    assert_eq!(head, HEADER);
    let mut payload = BytesMut::new();
    while !message.is_empty() {
        decoder.decode(message.split_to(1), &mut payload).ok()?;
    }
    decoder
        .is_complete()
        .then(|| (payload.to_vec(), decoder.kind().is_encoded()))
}

#[test]
fn streamed_body_equals_buffered_payload() {
    let two_and_a_footer =
        b"\x00\x53\x75\xa0\x01a\x00\x53\x75\xb0\0\0\0\x01b\x00\x53\x78\xc1\x01\x00";
    assert_eq!(decode(two_and_a_footer, false), Some((b"ab".into(), false)));
    let text = b"\x00\x53\x77\xa1\x02hi";
    assert_eq!(decode(text, true), Some((b"hi".into(), false)));
    assert_eq!(decode(text, false), Some((text[3..].into(), true)));
    let described = b"\x00\x53\x77\x00\x53\x01\xa0\x01x";
    assert_eq!(decode(described, true), Some((described[3..].into(), true)));
}

#[test]
fn truncated_or_mixed_body_is_rejected() {
    for bad in [
        &b""[..],
        b"\x00\x53\x75\xa0\x02a",
        b"\x00\x53\x75\xa0\x01a\x00",
        b"\x00\x53\x75\xa1\x01a",
        b"\x00\x53\x75\xa0\x01a\x00\x53\x77\x40",
        b"\x00\x53\x75\xa0\x01a\x00\x53\x78\x40\x00\x53\x75\xa0\x01b",
    ] {
        assert_eq!(decode(bad, false), None, "{bad:x?}");
    }
}
