//! A principal is valid only within the adapter that authenticated it.

use weida_core::PeerIdentity;
use weida_engine::Principal;

fn forge(claim: Principal) -> PeerIdentity {
    claim.into()
}

fn main() {}
