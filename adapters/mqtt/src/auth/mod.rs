//! Client authentication.
//!
//! A listener's methods are tried in the configured order, and a failed method never falls back to
//! a weaker one. The resulting [`Principal`] is local to this adapter and is not a weida peer
//! identity.

mod argon2_pool;
mod client_addr;
mod fair_semaphore;
mod password;
#[cfg(feature = "scram")]
pub(crate) mod scram;

use std::sync::Arc;

use weida_bridge::Principal;

pub(crate) use client_addr::ClientAddr;
pub(crate) use password::{PasswordFile, PasswordVerifier};
pub(crate) use weida_net::ClientCertificate;

use crate::config::AuthMethod;

/// The credentials from a CONNECT and its transport.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Credentials<'a> {
    pub(crate) user_name: Option<&'a str>,
    pub(crate) password: Option<&'a [u8]>,
    pub(crate) certificate: Option<&'a ClientCertificate>,
    /// The client's address. An IP address only affects scheduling; a Unix peer's UID can
    /// authenticate it.
    pub(crate) from: ClientAddr,
}

/// An authenticated client.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub(crate) principal: Principal,
    /// Further names that ACL rules can match (`cert-subject:...`).
    pub(crate) aliases: Vec<Box<str>>,
    /// The value of `{user}` in ACL rules.
    pub(crate) user: Option<Box<str>>,
}

impl ClientIdentity {
    /// Returns the identity of a user who logged in with a password.
    pub(crate) fn user(name: &str) -> Self {
        Self {
            principal: Principal::user(name),
            aliases: Vec::new(),
            user: Some(name.into()),
        }
    }
}

/// An authentication failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthError {
    /// The credentials are wrong or missing (0x86).
    NotAuthenticated,
    /// Too many password checks are queued (0x89).
    Busy,
}

/// Authenticates with the first method for which the client has credentials.
pub(crate) async fn authenticate(
    methods: &[AuthMethod],
    credentials: Credentials<'_>,
    passwords: Option<&Arc<PasswordVerifier>>,
) -> Result<ClientIdentity, AuthError> {
    for method in methods {
        match method {
            AuthMethod::UnixPeer => {
                if let ClientAddr::Local { uid } = credentials.from {
                    return Ok(ClientIdentity {
                        principal: Principal::uid(uid),
                        aliases: Vec::new(),
                        // A UID must not expand `{user}`, or it could impersonate a user with that
                        // name.
                        user: None,
                    });
                }
            }
            AuthMethod::ClientCert => {
                if let Some(certificate) = credentials.certificate {
                    return authenticate_certificate(certificate, credentials.user_name);
                }
            }
            AuthMethod::Password => match (credentials.user_name, credentials.password) {
                (None, None) => {}
                (Some(user), Some(password)) if !user.is_empty() => {
                    let passwords = passwords.ok_or(AuthError::NotAuthenticated)?;
                    passwords
                        .verify(user, password, credentials.from.ip())
                        .await?;
                    return Ok(ClientIdentity::user(user));
                }
                _ => return Err(AuthError::NotAuthenticated),
            },
            // SCRAM clients name the method in CONNECT and are handled elsewhere.
            AuthMethod::Scram => {}
            AuthMethod::Anonymous => {
                return Ok(ClientIdentity {
                    principal: Principal::anonymous(),
                    aliases: Vec::new(),
                    user: None,
                });
            }
        }
    }
    Err(AuthError::NotAuthenticated)
}

fn authenticate_certificate(
    certificate: &ClientCertificate,
    user_name: Option<&str>,
) -> Result<ClientIdentity, AuthError> {
    let subject = certificate.subject();
    if user_name.is_some_and(|user| !user.is_empty() && Some(user) != subject) {
        return Err(AuthError::NotAuthenticated);
    }
    Ok(ClientIdentity {
        principal: Principal::certificate(certificate.spki_sha256()),
        aliases: certificate.aliases(),
        user: subject.map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials<'a>(user_name: Option<&'a str>, password: Option<&'a [u8]>) -> Credentials<'a> {
        Credentials {
            user_name,
            password,
            certificate: None,
            from: ClientAddr::Net("192.0.2.1:5000".parse().unwrap()),
        }
    }

    #[tokio::test]
    async fn failed_login_does_not_fall_back_to_anonymous() {
        let methods = [AuthMethod::Password, AuthMethod::Anonymous];
        let identity = authenticate(&methods, credentials(None, None), None)
            .await
            .unwrap();
        assert!(identity.principal.is_anonymous());
        for wrong in [
            credentials(Some("a"), Some(b"x")),
            credentials(Some("a"), None),
            credentials(None, Some(b"x")),
        ] {
            let error = authenticate(&methods, wrong, None).await.unwrap_err();
            assert_eq!(error, AuthError::NotAuthenticated);
        }
    }

    #[tokio::test]
    async fn client_without_a_matching_method_is_denied() {
        let error = authenticate(&[], credentials(None, None), None)
            .await
            .unwrap_err();
        assert_eq!(error, AuthError::NotAuthenticated);
        let certificate_only = [AuthMethod::ClientCert];
        assert!(
            authenticate(&certificate_only, credentials(None, None), None)
                .await
                .is_err()
        );
    }
}
