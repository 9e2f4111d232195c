//! A session reference is only for display and logs.

use weida_core::PeerIdentity;
use weida_engine::SessionRef;

fn forge(claim: SessionRef) -> PeerIdentity {
    claim.into()
}

fn main() {}
