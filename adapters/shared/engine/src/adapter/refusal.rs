//! What the log and the admin API show about a refused connection.

use std::error::Error;

use tracing::{field, info};

use crate::access::auth::{LoginError, Revocation};
use crate::metrics::{RefusedCause, RefusedOp};
use crate::{Principal, Reason, Rejection, Untrusted};

/// The reason for refusing a connection.
#[derive(Debug, Clone)]
pub struct ConnectRefusal {
    /// The label of `listener_refused_total`.
    pub cause: RefusedCause,
    /// A fixed text for the operator, if it says more than `cause`. It must not reach the client.
    pub reason: Option<Reason>,
}

/// What a listener knows about a client that it refuses. Only `principal` is authenticated.
#[derive(Debug, Default)]
pub struct RefusedClient<'a> {
    /// The client's address.
    pub address: Option<String>,
    /// The principal, if the client has logged in.
    pub principal: Option<&'a Principal>,
    /// The user name with which the client tried to log in.
    pub user: Option<&'a str>,
    /// The ID that the client sent.
    pub client_id: Option<&'a str>,
    /// The client's certificate, for the log.
    pub certificate: Option<LoggedCertificate>,
    /// The protocol's reason code or status that the client receives.
    pub response: Option<String>,
    /// The error of the connection, for the log.
    pub error: Option<&'a dyn Error>,
}

/// What the log shows of a client's certificate.
#[derive(Debug)]
pub struct LoggedCertificate {
    /// The hash of its public key, as `sha256:HEX`.
    pub key: String,
    /// The name of its holder.
    pub subject: Option<String>,
}

impl RefusedClient<'_> {
    /// Describes a client of which only the address is known.
    pub fn at(address: impl std::fmt::Display) -> Self {
        Self {
            address: Some(address.to_string()),
            ..Self::default()
        }
    }
}

impl ConnectRefusal {
    /// Creates a refusal with a text of its own.
    #[must_use]
    pub const fn new(cause: RefusedCause, reason: Reason) -> Self {
        Self {
            cause,
            reason: Some(reason),
        }
    }

    /// Logs the refusal, and returns its record for the admin API.
    #[must_use]
    pub fn report(self, listener: &str, client: RefusedClient<'_>) -> Rejection {
        let certificate = client.certificate.as_ref();
        let key = certificate.map(|certificate| &certificate.key);
        let subject = certificate.and_then(|certificate| certificate.subject.as_deref());
        let untrusted = |text| field::debug(Untrusted(text));
        macro_rules! log {
            () => {
                // The span of a connection would repeat the listener and the address.
                info!(
                    parent: None,
                    listener,
                    addr = client.address.as_ref().map(field::display),
                    cause = self.cause.as_str(),
                    code = client.response.as_ref().map(field::display),
                    reason = self.reason.as_deref(),
                    error = client.error.map(field::display),
                    principal = client.principal.map(field::display),
                    claimed_user = client.user.map(untrusted),
                    claimed_id = client.client_id.map(untrusted),
                    certificate_key = key.map(field::display),
                    certificate_subject = subject.map(untrusted),
                    "connect refused"
                )
            };
        }
        // The log's rate is limited for each call site. With one of their own, failed logins are
        // not hidden by a client that keeps reconnecting at a limit.
        match self.cause {
            RefusedCause::NotAuthenticated if client.user.is_some() => log!(),
            RefusedCause::Limit | RefusedCause::RateLimited => log!(),
            _ => log!(),
        }
        Rejection {
            principal: client.principal.map(Principal::to_string),
            user: client.user.map(str::to_owned),
            client_id: client.client_id.map(str::to_owned),
            address: client.address,
            response: client.response,
            reason: self.reason,
            ..Rejection::new(listener, RefusedOp::Connect, self.cause.as_str())
        }
    }
}

impl From<RefusedCause> for ConnectRefusal {
    fn from(cause: RefusedCause) -> Self {
        Self {
            cause,
            reason: None,
        }
    }
}

impl From<LoginError> for ConnectRefusal {
    fn from(error: LoginError) -> Self {
        Self::new(error.cause(), error.to_reason())
    }
}

impl From<Revocation> for ConnectRefusal {
    fn from(revocation: Revocation) -> Self {
        LoginError::from(revocation).into()
    }
}
