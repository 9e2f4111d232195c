//! Logs and records rejected connections and operations.

use std::{fmt, io};

use data_encoding::HEXLOWER;
use tracing::info;
use weida_engine::Reason;
use weida_engine::access::auth::{AdmitError, LoginError, Revocation};
use weida_engine::metrics::RefusedOp;
use weida_engine::{Rejection, Untrusted};
use weida_net::accept::tls_rejection;

use super::context::ServerContext;
use crate::broker::auth::{ClientAddr, ClientCertificate};
use crate::broker::session::ConnectionHandle;
use crate::codec::{Connect, ReasonCode, UserProperties};
use crate::metrics::{Operation, RejectionCause};

/// Paho for Python ignores the Receive Maximum, and resends its whole backlog after each reconnect.
const TOO_MANY_OPEN: Reason = Reason::advised(
    "the client has more QoS 2 messages in flight than `mqtt.receive_maximum` allows",
    "Raise the listener's `mqtt.receive_maximum` above the clients' backlog, or have them publish \
     at QoS 1.",
);

/// The reason for rejecting a CONNECT.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectRejection {
    pub(super) reason: ReasonCode,
    pub(super) cause: RejectionCause,
    /// Why a login failed. The client is not told.
    login: Option<LoginError>,
}

impl ConnectRejection {
    pub(super) const LIMIT: Self = Self::new(ReasonCode::QuotaExceeded, RejectionCause::Limit);
    pub(super) const NOT_AUTHORIZED: Self =
        Self::new(ReasonCode::NotAuthorized, RejectionCause::NotAuthorized);
    pub(super) const STORE_UNAVAILABLE: Self =
        Self::new(ReasonCode::ServerUnavailable, RejectionCause::Internal);

    pub(crate) const fn new(reason: ReasonCode, cause: RejectionCause) -> Self {
        Self {
            reason,
            cause,
            login: None,
        }
    }

    /// Logs the rejection, marking the values that the client merely claims. The connection's span
    /// has the address.
    pub(super) fn log(
        self,
        connect: Option<&Connect>,
        user: Option<&str>,
        certificate: Option<&ClientCertificate>,
    ) {
        let user = user.map(Untrusted);
        let id = connect.map(|connect| Untrusted(connect.client_id.as_str()));
        let key = certificate.map(|certificate| HEXLOWER.encode(certificate.spki_sha256()));
        let key = key.map(|hex| format!("sha256:{hex}"));
        let subject = certificate
            .and_then(ClientCertificate::subject)
            .map(Untrusted);
        info!(
            cause = self.cause.as_str(),
            code = %HexCode(self.reason),
            reason = self.login.map(LoginError::reason),
            claimed_user = user.as_ref().map(tracing::field::debug),
            claimed_id = id.as_ref().map(tracing::field::debug),
            certificate_key = key.as_ref().map(tracing::field::display),
            certificate_subject = subject.as_ref().map(tracing::field::debug),
            "connect refused"
        );
    }
}

impl ServerContext {
    /// Counts a connection that did not become a session.
    pub(crate) fn count_rejected_connect(&self, cause: RejectionCause) {
        self.metrics.refused(Operation::Connect, cause).add(1);
    }

    /// Records a rejected CONNECT for the admin API.
    pub(super) fn record_connect_rejection(
        &self,
        rejection: ConnectRejection,
        connect: Option<&Connect>,
        user: Option<&str>,
        remote: Option<ClientAddr>,
    ) {
        self.cx.record_rejection(&Rejection {
            user: user.map(str::to_owned),
            client_id: connect.map(|connect| connect.client_id.as_str().to_owned()),
            address: remote.map(|remote| remote.to_string()),
            response: Some(HexCode(rejection.reason).to_string()),
            reason: rejection.login.map(LoginError::to_reason),
            ..Rejection::new(&self.name, RefusedOp::Connect, rejection.cause.as_str())
        });
    }

    /// Counts a failed TLS handshake, and records it for the admin API.
    pub(super) fn record_tls_failure(&self, error: &io::Error, remote: Option<ClientAddr>) {
        let cause = RejectionCause::NotAuthenticated;
        self.count_rejected_connect(cause);
        self.cx.record_rejection(&Rejection {
            address: remote.map(|remote| remote.to_string()),
            reason: Some(tls_rejection(error)),
            ..Rejection::new(&self.name, RefusedOp::Connect, cause.as_str())
        });
    }

    /// Records a rejected operation of a connected client for the admin API.
    pub(super) fn record_rejection(
        &self,
        client: &ConnectionHandle,
        op: RefusedOp,
        rejection: ConnectRejection,
        name: Option<&str>,
    ) {
        let key = client.session().key();
        self.cx.record_rejection(&Rejection {
            principal: Some(client.identity().principal().to_string()),
            client_id: Some(key.client_id.to_string()),
            address: client.session_ref().address.clone(),
            name: name.map(str::to_owned),
            response: Some(HexCode(rejection.reason).to_string()),
            reason: (rejection.reason == ReasonCode::ReceiveMaximumExceeded)
                .then_some(TOO_MANY_OPEN),
            ..Rejection::new(&self.name, op, rejection.cause.as_str())
        });
    }
}

impl From<AdmitError> for ConnectRejection {
    fn from(error: AdmitError) -> Self {
        match error {
            AdmitError::TooFast => Self::new(
                ReasonCode::ConnectionRateExceeded,
                RejectionCause::RateLimited,
            ),
            AdmitError::TooMany => Self::LIMIT,
        }
    }
}

impl From<LoginError> for ConnectRejection {
    fn from(error: LoginError) -> Self {
        let (reason, cause) = match error {
            LoginError::Denied(_) => (
                ReasonCode::BadUserNameOrPassword,
                RejectionCause::NotAuthenticated,
            ),
            LoginError::Throttled | LoginError::Banned => {
                (ReasonCode::Banned, RejectionCause::Banned)
            }
            LoginError::Unavailable(_) => (ReasonCode::ServerUnavailable, RejectionCause::Internal),
        };
        Self {
            login: Some(error),
            ..Self::new(reason, cause)
        }
    }
}

impl From<Revocation> for ConnectRejection {
    fn from(revocation: Revocation) -> Self {
        Self::from(match revocation {
            Revocation::Banned | Revocation::Disconnected => LoginError::Banned,
            Revocation::Revoked | Revocation::Expired => LoginError::Denied(revocation.reason()),
        })
    }
}

/// Formats a reason code as in the specification: `0x87`.
pub(super) struct HexCode(pub(super) ReasonCode);

impl fmt::Display for HexCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#04x}", self.0.code())
    }
}

/// Formats the first User Properties of a CONNECT as untrusted strings.
pub(super) struct LoggedProperties<'a>(pub(super) &'a UserProperties);

/// Maximum number of logged User Properties.
const MAX_LOGGED_PROPERTIES: usize = 8;

impl fmt::Debug for LoggedProperties<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().take(MAX_LOGGED_PROPERTIES);
        let entries = pairs.map(|(name, value)| (Untrusted(name), Untrusted(value)));
        f.debug_map().entries(entries).finish()
    }
}
