//! Bodies of the fuzz targets: each takes any bytes and panics only when a law of the codec is broken.

use bytes::{Bytes, BytesMut};

use super::{
    Decoded, FrameKind, Message, Performative, SaslFrame, Section, Unpacker, decode_frame,
};

const LARGEST: usize = 65_536;

/// Any bytes as frames. What decodes is written and decodes to the same again.
pub fn amqp10_frames(data: &[u8]) {
    let mut input = BytesMut::from(data);
    while let Ok(Decoded::Frame(frame)) = decode_frame(&mut input, LARGEST) {
        if frame.kind == FrameKind::Sasl {
            let _: Result<SaslFrame, _> = SaslFrame::decode(&frame.body);
            continue;
        }
        let Ok((performative, payload)) = Performative::decode(&frame.body) else {
            continue;
        };
        let mut wire = BytesMut::new();
        performative.encode(frame.channel, &payload, &mut wire);
        let written = wire.clone();
        let Ok(Decoded::Frame(again)) = decode_frame(&mut wire, usize::MAX) else {
            panic!("encoded output is not a frame");
        };
        let (again, rest) = Performative::decode(&again.body).expect("encoded output decodes");
        again.encode(frame.channel, &rest, &mut wire);
        assert_eq!(wire, written, "encoding is not stable");
    }
    assert!(input.len() <= data.len(), "the decoder grew its input");
}

/// Any bytes as a message. What decodes is written and decodes to the same again.
pub fn amqp10_message(data: &[u8]) {
    let streamed = unpacked(data, LARGEST);
    assert_eq!(
        unpacked(data, 1),
        streamed,
        "the result depends on frame boundaries"
    );
    let Ok(message) = Message::decode(&Bytes::copy_from_slice(data)) else {
        return;
    };
    if let Some(streamed) = streamed {
        let whole = message.body.iter().flat_map(|section| match section {
            Section::Data(bytes) | Section::Value(_, bytes) | Section::Sequence(bytes) => bytes,
        });
        assert!(whole.eq(&streamed), "buffered and streamed payloads differ");
    }
    let mut written = BytesMut::new();
    message.encode(&mut written);
    let again = Message::decode(&written.clone().freeze()).expect("encoded output decodes");
    let mut wire = BytesMut::new();
    again.encode(&mut wire);
    // Octets and not values: there are numbers that equal nothing.
    assert_eq!(wire, written, "encoding is not stable");
}

/// The payload of a message whose body comes in parts of this size.
fn unpacked(data: &[u8], part_bytes: usize) -> Option<BytesMut> {
    let mut body = Bytes::copy_from_slice(data);
    let (mut unpacker, _head) = Unpacker::begin(&mut body, false).ok()?;
    let mut payload = BytesMut::new();
    for part in body.chunks(part_bytes) {
        unpacker.unpack(body.slice_ref(part), &mut payload).ok()?;
    }
    unpacker.is_whole().then_some(payload)
}
