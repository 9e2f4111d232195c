//! Bodies that come byte by byte. [AMQP10 3.2] [amqp 6]

use bytes::{Bytes, BytesMut};
use weida_amqp::amqp10::codec::Unpacker;

const HEADER: &[u8] = b"\x00\x53\x70\x45";

/// The payload, and whether it is encoded.
fn unpacked(body: &[u8], text_body: bool) -> Option<(Vec<u8>, bool)> {
    let mut message = Bytes::from([HEADER, body].concat());
    let (mut unpacker, head) = Unpacker::begin(&mut message, text_body).ok()?;
    assert_eq!(head, HEADER);
    let mut payload = BytesMut::new();
    while !message.is_empty() {
        unpacker.unpack(message.split_to(1), &mut payload).ok()?;
    }
    unpacker
        .is_whole()
        .then(|| (payload.to_vec(), unpacker.is_encoded()))
}

#[test]
fn every_kind_of_body_is_the_payload_that_it_would_be_whole() {
    let two_and_a_footer =
        b"\x00\x53\x75\xa0\x01a\x00\x53\x75\xb0\0\0\0\x01b\x00\x53\x78\xc1\x01\x00";
    assert_eq!(
        unpacked(two_and_a_footer, false),
        Some((b"ab".into(), false))
    );
    let text = b"\x00\x53\x77\xa1\x02hi";
    assert_eq!(unpacked(text, true), Some((b"hi".into(), false)));
    assert_eq!(unpacked(text, false), Some((text[3..].into(), true)));
    let described = b"\x00\x53\x77\x00\x53\x01\xa0\x01x";
    assert_eq!(
        unpacked(described, true),
        Some((described[3..].into(), true))
    );
}

#[test]
fn amqp_17_a_body_that_is_short_or_mixed_is_none() {
    for bad in [
        &b""[..],
        b"\x00\x53\x75\xa0\x02a",
        b"\x00\x53\x75\xa0\x01a\x00",
        b"\x00\x53\x75\xa1\x01a",
        b"\x00\x53\x75\xa0\x01a\x00\x53\x77\x40",
        b"\x00\x53\x75\xa0\x01a\x00\x53\x78\x40\x00\x53\x75\xa0\x01b",
    ] {
        assert_eq!(unpacked(bad, false), None, "{bad:x?}");
    }
}
