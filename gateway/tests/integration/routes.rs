//! Tests of routes whose source or destination is weida, over real QUIC connections. The test
//! itself plays the adapter at the route's other end.

mod acl;
mod acl_query;
mod chain;
mod connection_loss;
mod crowds;
mod direct_routes;
mod draining;
mod fidelity;
mod inbound;
mod outbound;
mod paths;
mod reports;
mod subscribed;
