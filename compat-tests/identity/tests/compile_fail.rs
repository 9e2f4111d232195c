//! Runs the compile-fail cases, and one that must compile.

use weida_core::{Fingerprint, PeerIdentity};

#[test]
fn unauthenticated_values_do_not_convert_to_a_peer_identity() {
    trybuild::TestCases::new().compile_fail("tests/ui/from_*.rs");
}

#[test]
fn authenticated_identity_can_be_read() {
    fn fingerprint_of(peer: Option<PeerIdentity>) -> Option<Fingerprint> {
        match peer {
            Some(PeerIdentity::Key(fingerprint)) => Some(*fingerprint),
            _ => None,
        }
    }
    assert_eq!(fingerprint_of(None), None);
}
