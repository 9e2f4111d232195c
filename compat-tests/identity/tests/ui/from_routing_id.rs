//! A ZeroMQ routing ID is not authenticated.

use weida_core::PeerIdentity;
use weida_zmq::bridge::RoutingId;

fn forge(claim: RoutingId) -> PeerIdentity {
    claim.into()
}

fn main() {}
