//! Codec tests: golden vectors, malformed input and property tests.

mod bad_input;
mod props;
mod vectors;

use bytes::BytesMut;
use weida_testkit::nats_wire::{Decoded, Decoder, Limits, Op, Violation};

/// Decodes the first operation in `bytes` with a new decoder.
fn decode<O: Op>(bytes: &[u8]) -> Result<Decoded<O>, Violation> {
    Decoder::new(Limits::default()).decode(&mut BytesMut::from(bytes))
}
