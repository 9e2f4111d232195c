//! Shows that no unauthenticated value converts into a `PeerIdentity`. See
//! `docs/internals/design.md#peer-identity`.

use std::any::{Any, TypeId};
use std::str::FromStr;

use static_assertions::assert_not_impl_any;
use weida_core::{Fingerprint, PeerIdentity};
use weida_engine::{Principal, SessionRef};
use weida_mqtt::codec::{ClientId, UserName};
use weida_zmq::bridge::RoutingId;

// A client claims these names itself.
assert_not_impl_any!(ClientId: Into<PeerIdentity>);
assert_not_impl_any!(UserName: Into<PeerIdentity>);
assert_not_impl_any!(RoutingId: Into<PeerIdentity>);
// A principal is valid only within the adapter that authenticated it.
assert_not_impl_any!(Principal: Into<PeerIdentity>);
// A session reference is only for display and logs.
assert_not_impl_any!(SessionRef: Into<PeerIdentity>);
// A configured fingerprint names the expected peer, but does not authenticate it.
assert_not_impl_any!(PeerIdentity: FromStr, From<Fingerprint>);

#[test]
fn key_of_a_peer_can_be_read_but_is_no_plain_fingerprint() {
    fn field_type<T: Any + std::ops::Deref<Target = Fingerprint>>(
        _: fn(T) -> PeerIdentity,
    ) -> TypeId {
        TypeId::of::<T>()
    }
    assert_ne!(field_type(PeerIdentity::Key), TypeId::of::<Fingerprint>());
}
