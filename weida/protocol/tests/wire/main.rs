//! The wire, byte by byte: golden vectors, laws, and input nobody should send.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers outside `#[test]` functions may panic"
)]

mod accepted;
mod datagram;
mod encodings;
mod local;
mod negotiation;
mod props;
mod rejected;
mod replay;
mod rules;
mod strictness;
mod vectors;
