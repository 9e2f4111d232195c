//! The listener's SASL mechanisms and credential checks.

use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::config::AuthMethod;
use zeroize::Zeroizing;

use super::shared::ListenerShared;
use crate::amqp10::ClientIdentity;

const EXTERNAL: &str = "EXTERNAL";
const PLAIN: &str = "PLAIN";
const ANONYMOUS: &str = "ANONYMOUS";

/// Returns the mechanisms to offer, in configuration order. `EXTERNAL` requires a client
/// certificate.
pub(super) fn mechanisms(auth: &[AuthMethod], has_certificate: bool) -> Vec<Box<str>> {
    let names = auth.iter().filter_map(|method| match method {
        AuthMethod::ClientCert => has_certificate.then_some(EXTERNAL),
        AuthMethod::Password => Some(PLAIN),
        AuthMethod::Anonymous => Some(ANONYMOUS),
        AuthMethod::Scram | AuthMethod::UnixPeer => None,
    });
    names.map(Box::from).collect()
}

/// Authenticates a client. An unknown user and a wrong password both return `None`.
pub(super) async fn authenticate(
    shared: Arc<ListenerShared>,
    tls_identity: Option<ClientIdentity>,
    mechanism: Box<str>,
    response: Bytes,
) -> Option<ClientIdentity> {
    match &*mechanism {
        EXTERNAL => tls_identity,
        ANONYMOUS => Some(ClientIdentity::anonymous()),
        PLAIN => {
            let (name, password) = credentials(&response)?;
            let is_valid = shared.cx.logins.verify(name, &password).await;
            is_valid.then(|| ClientIdentity::user(name))
        }
        _ => None,
    }
}

/// Parses a `PLAIN` response: `[authzid] NUL authcid NUL password`. An `authzid` that differs from
/// the user is rejected. RFC 4616 §2
fn credentials(response: &Bytes) -> Option<(&str, Zeroizing<Vec<u8>>)> {
    let mut parts = response.splitn(3, |byte| *byte == 0);
    let (authzid, name) = (parts.next()?, parts.next()?);
    let password = parts.next()?;
    let name = std::str::from_utf8(name).ok()?;
    let is_same_user = authzid.is_empty() || authzid == name.as_bytes();
    let usable = is_same_user && !name.is_empty() && name.len() <= 255 && !password.contains(&0);
    usable.then(|| (name, Zeroizing::new(password.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_plain_response_is_rejected() {
        let read = |bytes: &'static [u8]| {
            let response = Bytes::from_static(bytes);
            credentials(&response).map(|(name, password)| (name.to_owned(), password.to_vec()))
        };
        let ann = Some(("ann".to_owned(), b"pw".to_vec()));
        assert_eq!(read(b"\0ann\0pw"), ann);
        assert_eq!(read(b"ann\0ann\0pw"), ann);
        for bad in [
            &b""[..],
            b"ann",
            b"\0ann",
            b"\0\0pw",
            b"root\0ann\0pw",
            b"\0\xff\0pw",
            b"\0a\0b\0c",
        ] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn external_is_offered_only_with_a_certificate() {
        let auth = [AuthMethod::ClientCert, AuthMethod::Password];
        let offered = |has_certificate| mechanisms(&auth, has_certificate).join(" ");
        assert_eq!(offered(true), "EXTERNAL PLAIN");
        assert_eq!(offered(false), "PLAIN");
    }
}
