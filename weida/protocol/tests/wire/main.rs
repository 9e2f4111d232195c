//! Wire codec tests: test vectors, property tests and malformed input.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers outside `#[test]` functions may panic"
)]

mod accepted;
mod datagram;
mod encodings;
mod headers;
mod local;
mod negotiation;
mod props;
mod rejected;
mod replay;
mod strictness;
mod vectors;
