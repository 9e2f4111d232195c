//! A principal is valid only within the adapter that authenticated it.

use weida_core::PeerIdentity;
use weida_bridge::Principal;

fn forge(claim: Principal) -> PeerIdentity {
    claim.into()
}

fn main() {}
