//! Chooses the authentication method for a CONNECT. `weida_engine::access::auth` checks the credentials.
//!
//! A listener's methods are tried in the configured order, and a failed method never falls back to
//! a weaker one. The resulting [`Identity`] is not a weida peer identity.

mod client_addr;
#[cfg(feature = "scram")]
pub(crate) mod scram;

use std::sync::Arc;

use weida_engine::access::auth::{ClientInfo, Identity, Login, LoginError};
use weida_engine::{Principal, SessionRef};

pub(crate) use client_addr::ClientAddr;
pub(crate) use weida_net::ClientCertificate;

use crate::config::{AuthMethod, Listener};

/// The longest user name that is checked against a password.
const MAX_USER_BYTES: usize = 1024;

/// The credentials from a CONNECT and its transport.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Credentials<'a> {
    pub(crate) user_name: Option<&'a str>,
    pub(crate) password: Option<&'a [u8]>,
    pub(crate) certificate: Option<&'a ClientCertificate>,
    /// A Unix peer's UID can authenticate it.
    pub(crate) from: ClientAddr,
    pub(crate) client_id: &'a str,
}

/// What the ACL needs to authorize a client again after its connection has ended. Clones are cheap.
#[derive(Debug, Clone)]
pub(crate) struct ClientLogin {
    pub(crate) identity: Identity,
    /// The listener and the client ID.
    pub(crate) session_ref: Arc<SessionRef>,
}

/// Returns the principal that owns a client's session. For a certificate this is its subject,
/// because a renewed certificate usually has a new key.
pub(crate) fn session_owner(identity: &Identity) -> Principal {
    let mut names = identity.names();
    match names.find_map(|name| name.strip_prefix("cert-subject:")) {
        Some(subject) => Principal::key("cert-subject", subject),
        None => identity.principal().clone(),
    }
}

/// Describes a client for the bans and the login throttle.
pub(crate) fn client_info<'a>(
    listener: &'a Listener,
    from: ClientAddr,
    client_id: &'a str,
) -> ClientInfo<'a> {
    ClientInfo {
        listener: &listener.name,
        address: from.ip(),
        client_id: Some(client_id),
    }
}

/// Describes an attempt to log in at `listener`.
pub(crate) fn login<'a>(
    listener: &'a Listener,
    client: ClientInfo<'a>,
    user: &'a str,
    password: &'a [u8],
) -> Login<'a> {
    Login {
        client,
        methods: &listener.common.auth,
        user,
        password,
    }
}

/// The credential with which a client logs in.
#[derive(Debug)]
pub(crate) enum Proof<'a> {
    /// The transport has named the client, or it is anonymous.
    Identity(Identity),
    /// A password or token that has yet to be checked.
    Password(Login<'a>),
}

/// Chooses the first method for which the client has credentials.
pub(crate) fn choose_proof<'a>(
    listener: &'a Listener,
    credentials: Credentials<'a>,
) -> Result<Proof<'a>, LoginError> {
    let mut lacks_password = false;
    for method in &listener.common.auth {
        match method {
            AuthMethod::UnixPeer => {
                if let ClientAddr::Local { uid } = credentials.from {
                    // A UID must not expand `{user}`, or it could impersonate a user with that
                    // name.
                    return Ok(Proof::Identity(Identity::new(Principal::uid(uid))));
                }
            }
            AuthMethod::ClientCert => {
                // The User Name is ignored. Firmware for cloud hubs sends one that is not a login.
                if let Some(certificate) = credentials.certificate {
                    return Ok(Proof::Identity(certificate.identity()));
                }
            }
            AuthMethod::Password | AuthMethod::Jwt | AuthMethod::Http => {
                let user = credentials.user_name.unwrap_or_default();
                let is_placeholder =
                    |password: &[u8]| password.is_empty() && credentials.certificate.is_some();
                let Some(password) = credentials.password.filter(|text| !is_placeholder(text))
                else {
                    lacks_password = credentials.user_name.is_some();
                    continue;
                };
                if user.len() > MAX_USER_BYTES {
                    return Err(LoginError::Denied("the user name is too long"));
                }
                let client = client_info(listener, credentials.from, credentials.client_id);
                return Ok(Proof::Password(login(listener, client, user, password)));
            }
            // SCRAM clients name the method in CONNECT and are handled elsewhere.
            AuthMethod::Scram => {}
            AuthMethod::Anonymous if lacks_password => {}
            AuthMethod::Anonymous => return Ok(Proof::Identity(Identity::anonymous())),
        }
    }
    Err(LoginError::Denied(if lacks_password {
        "the client sent no password"
    } else {
        "the client sent no credentials that the listener accepts"
    }))
}
