//! Compile-time checks of the API's types.

use weida::{ClientTls, ClientTrust, ServerTls, Trust, TrustSource};

/// For a type that implements `Into<ClientTls>`, both impls apply, so naming the constant is
/// ambiguous and fails to compile.
trait NotIntoClientTls<Marker> {
    const IS_UNAMBIGUOUS: bool = true;
}

struct Converts;

impl<T: ?Sized> NotIntoClientTls<()> for T {}
impl<T: Into<ClientTls>> NotIntoClientTls<Converts> for T {}

/// A client that accepted any key would trust every server, so `ClientTrust` must not convert to
/// `ClientTls`.
#[test]
fn any_key_trust_cannot_be_used_by_a_client() {
    const { assert!(<ClientTrust as NotIntoClientTls<_>>::IS_UNAMBIGUOUS) };
    let identity = weida::Identity::generate().unwrap();
    let server = ServerTls::new(identity).require_client(ClientTrust::AnyKey);
    assert!(matches!(server.client_trust, Some(ClientTrust::AnyKey)));
    // Clients accept a `Trust` or a `TrustSource`.
    let _client_tls: ClientTls = Trust::by_address().into();
    let _client_tls: ClientTls = TrustSource::from_trust(Trust::by_address()).into();
}
