//! Routes end to end: the gateway's fabric on its own weida runtime, a peer on another one, real QUIC between them, and the
//! test itself in the adapter's place.

#![expect(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod across;
mod chain;
mod companion;
mod cut;
mod draining;
mod fidelity;
mod grants;
mod outbound;
mod pulled;
mod reported;
mod subscribed;
mod world;
