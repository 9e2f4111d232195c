//! Tests of routes whose source or destination is weida, over real QUIC connections. The test
//! itself plays the adapter at the route's other end.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod acl;
mod acl_query;
mod chain;
mod connection_loss;
mod direct_routes;
mod draining;
mod fidelity;
mod harness;
mod inbound;
mod outbound;
mod reload;
mod reports;
mod subscribed;
