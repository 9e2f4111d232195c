//! The bodies of the fuzz targets. Each accepts arbitrary bytes and panics only if an invariant of
//! the codec is violated.

use bytes::{Bytes, BytesMut};

use super::{Decoded, FrameKind, Message, Performative, SaslFrame, decode_frame};

const MAX_FRAME_BYTES: usize = 65_536;

/// Decodes arbitrary bytes as frames, and checks that every valid frame round-trips.
pub fn amqp10_frames(data: &[u8]) {
    let mut input = BytesMut::from(data);
    while let Ok(Decoded::Frame(frame)) = decode_frame(&mut input, MAX_FRAME_BYTES) {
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
        let Ok(Decoded::Frame(decoded)) = decode_frame(&mut wire, usize::MAX) else {
            panic!("encoded output is not a frame");
        };
        let (decoded, rest) = Performative::decode(&decoded.body).expect("encoded output decodes");
        decoded.encode(frame.channel, &rest, &mut wire);
        assert_eq!(wire, written, "encoding is not stable");
    }
    assert!(input.len() <= data.len(), "the decoder grew its input");
}

/// Decodes arbitrary bytes as a message, and checks that a valid message round-trips.
pub fn amqp10_message(data: &[u8]) {
    let Ok(message) = Message::decode(&Bytes::copy_from_slice(data)) else {
        return;
    };
    let mut written = BytesMut::new();
    message.encode(&mut written);
    let decoded = Message::decode(&written.clone().freeze()).expect("encoded output decodes");
    let mut wire = BytesMut::new();
    decoded.encode(&mut wire);
    // Compare bytes instead of values, because NaN is not equal to itself.
    assert_eq!(wire, written, "encoding is not stable");
}
