//! Routes with a weida end, over real QUIC connections to a peer. The test is the other end.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod acl_query;
mod across;
mod chain;
mod cut;
mod draining;
mod fidelity;
mod grants;
mod outbound;
mod pulled;
mod reload;
mod reported;
mod subscribed;
mod world;
