//! The baseline for each case of the runtime benchmark: the same work on the raw transport, without
//! weida's framing and dispatch.

use std::time::Duration;

use weida_testkit::load::{RunLength, RunResult};

pub(crate) use crate::harness::load;
use crate::plan::Transport;

#[path = "baseline/fan_out.rs"]
mod fan_out;
#[path = "baseline/quic.rs"]
mod quic;
#[path = "baseline/unix.rs"]
mod unix;

pub(crate) use fan_out::fan_out;
pub(crate) use quic::{connect, idle, stream};

/// Write size of the stream case.
pub(crate) const STREAM_CHUNK_BYTES: usize = 256 * 1024;
/// Number of writes that make 1 GiB.
pub(crate) const STREAM_WRITES: u64 = 4096;

/// Maximum number of undelivered publishes per subscriber. It is below every drop threshold.
pub(crate) const MAX_PUBLISHES_IN_FLIGHT: u64 = 64;

/// Returns the maximum number of undelivered messages, so that the measured rate is the receiver's.
/// Each Unix message is a connection, so the listen backlog limits them.
pub(crate) fn max_in_flight(transport: Transport) -> u64 {
    match transport {
        Transport::Quic => 2048,
        Transport::Unix => 64,
    }
}

/// Measures requests to an echo server, with `in_flight` concurrent requests.
pub(crate) async fn request_reply(
    length: RunLength,
    transport: Transport,
    body_bytes: usize,
    in_flight: usize,
) -> RunResult {
    match transport {
        Transport::Quic => quic::request_reply(length, body_bytes, in_flight).await,
        Transport::Unix => unix::request_reply(length, body_bytes, in_flight).await,
    }
}

/// Measures pushes, paced by the receiver.
pub(crate) async fn push(length: RunLength, transport: Transport, body_bytes: usize) -> RunResult {
    match transport {
        Transport::Quic => quic::push(length, body_bytes).await,
        Transport::Unix => unix::push(length, body_bytes).await,
    }
}

/// Returns the median in microseconds.
pub(crate) fn median_micros(mut samples: Vec<Duration>) -> f64 {
    samples.sort();
    samples[samples.len() / 2].as_nanos() as f64 / 1000.0
}
