//! The listener's SASL mechanisms and credential checks.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use weida_engine::access::auth::{ClientInfo, Identity, Login, LoginError, Permit};
use weida_engine::config::AuthMethod;
use weida_net::accept::Entrance as _;

use super::shared::ListenerShared;

const EXTERNAL: &str = "EXTERNAL";
const PLAIN: &str = "PLAIN";
const ANONYMOUS: &str = "ANONYMOUS";

/// A rejected login.
#[derive(Debug)]
pub(super) struct FailedLogin {
    /// The user name that the client tried.
    pub(super) user: Option<String>,
    pub(super) error: LoginError,
}

/// Returns the mechanisms to offer, in configuration order. A client with a certificate gets
/// `EXTERNAL`, and also `PLAIN` because some clients always send a user name.
pub(super) fn mechanisms(auth: &[AuthMethod], has_certificate: bool) -> Vec<Box<str>> {
    let mut names = Vec::new();
    for method in auth {
        names.push(match method {
            AuthMethod::ClientCert if has_certificate => EXTERNAL,
            AuthMethod::Password | AuthMethod::Jwt | AuthMethod::Http
                if !names.contains(&PLAIN) =>
            {
                PLAIN
            }
            AuthMethod::Anonymous => ANONYMOUS,
            _ => continue,
        });
    }
    if names.contains(&EXTERNAL) && !names.contains(&PLAIN) {
        names.push(PLAIN);
    }
    names.into_iter().map(Box::from).collect()
}

/// Authenticates a client. `certificate` is set only if the listener accepts it as a login.
pub(super) async fn authenticate(
    shared: Arc<ListenerShared>,
    permit: Arc<Permit>,
    (address, certificate): (IpAddr, Option<Identity>),
    mechanism: Box<str>,
    response: Bytes,
) -> Result<Identity, FailedLogin> {
    let (user, password) = match (&*mechanism, &certificate, credentials(&response)) {
        (ANONYMOUS, ..) => return Ok(Identity::anonymous()),
        (EXTERNAL, Some(certificate), _) => return Ok(certificate.clone()),
        (PLAIN, _, Some(credentials)) => credentials,
        _ => {
            let error = LoginError::Denied("malformed SASL response");
            return Err(FailedLogin { user: None, error });
        }
    };
    let common = &shared.config.common;
    // Without a password to check, the certificate names the client and the user name is ignored.
    if let Some(certificate) = certificate
        && (password.is_empty() || !common.auth.iter().any(AuthMethod::uses_password))
    {
        return Ok(certificate);
    }
    let login = Login {
        client: ClientInfo {
            listener: &shared.config.name,
            address: Some(address),
            client_id: None,
        },
        methods: &common.auth,
        user,
        password,
    };
    // The driver keeps reading, and drops this future when the client leaves.
    let result = shared.log_in(&permit, &login, pending()).await;
    result.map_err(|error| FailedLogin {
        user: Some(user.to_owned()),
        error,
    })
}

/// Parses a `PLAIN` response: `[authzid] NUL authcid NUL password`. An `authzid` that differs from
/// the user is rejected (RFC 4616 §2). The user may be empty, because a token names its own.
fn credentials(response: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = response.splitn(3, |byte| *byte == 0);
    let authzid = parts.next()?;
    let name = parts.next()?;
    let password = parts.next()?;
    let name = std::str::from_utf8(name).ok()?;
    let is_same_user = authzid.is_empty() || authzid == name.as_bytes();
    (is_same_user && name.len() <= 255 && !password.contains(&0)).then_some((name, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_plain_response_is_rejected() {
        let read = credentials;
        let ann = Some(("ann", &b"pw"[..]));
        assert_eq!(read(b"\0ann\0pw"), ann);
        assert_eq!(read(b"ann\0ann\0pw"), ann);
        for bad in [
            &b""[..],
            b"ann",
            b"\0ann",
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
        assert_eq!(mechanisms(&auth[..1], true).join(" "), "EXTERNAL PLAIN");
        assert!(mechanisms(&auth[..1], false).is_empty());
        assert_eq!(
            mechanisms(&[AuthMethod::Jwt, AuthMethod::Http], false).join(" "),
            "PLAIN"
        );
    }
}
