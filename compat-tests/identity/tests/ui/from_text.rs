//! A string that looks like a fingerprint is not an identity.

use weida_core::PeerIdentity;


fn forge(claim: &'static str) -> PeerIdentity {
    claim.parse().unwrap()
}

fn main() {}
