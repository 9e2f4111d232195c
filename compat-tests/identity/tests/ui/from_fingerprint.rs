//! A configured fingerprint names the expected peer, but does not authenticate it.

use weida_core::PeerIdentity;
use weida_core::Fingerprint;

fn forge(claim: Fingerprint) -> PeerIdentity {
    PeerIdentity::Key(claim)
}

fn main() {}
