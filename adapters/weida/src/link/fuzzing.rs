//! The entry point for fuzzing the link's decoders.

use std::time::Duration;

use bytes::BytesMut;
use tokio::time::Instant;

use super::block::{BlockDecoder, MAX_BLOCK_BYTES};
use super::fields::Malformed;
use super::frame::Frame;
use super::inbox::Inbox;
use super::message::MAX_HEAD_BYTES;
use super::message::{self, Answer};

/// Decodes `data` as one direction of a link stream.
///
/// # Panics
///
/// Panics if a decoder exceeds its limits, or a frame changes when it is encoded again.
pub fn link_stream(data: &[u8]) {
    let _: Result<(), Malformed> = decode(data);
}

fn decode(data: &[u8]) -> Result<(), Malformed> {
    const MAX_PAYLOAD: usize = 1 << 10;

    let now = Instant::now();
    let mut input = BytesMut::from(data);
    let mut decoder = BlockDecoder::default();
    let mut inbox = Inbox::new(now, Duration::ZERO);
    while let Some(mut block) = decoder.decode(&mut input)? {
        assert!(block.len() <= MAX_BLOCK_BYTES);
        while !block.is_empty() {
            let frame = Frame::decode(&mut block)?;
            let mut encoded = Vec::new();
            frame.encode(&mut encoded);
            assert_eq!(Frame::decode(&mut encoded.into()).as_ref(), Ok(&frame));
            if let Some(arrived) = inbox.receive(frame, MAX_PAYLOAD, now)? {
                assert!(arrived.bytes.len() <= MAX_PAYLOAD + MAX_HEAD_BYTES);
                let bytes = arrived.bytes.into();
                drop(message::decode(&bytes, None, now));
                drop(Answer::decode(&bytes, None, now));
            }
        }
    }
    Ok(())
}
