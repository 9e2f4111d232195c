//! Records rejected connections and operations.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use weida_engine::access::auth::{Admission, LoginError, Revocation, Security};
use weida_engine::adapter::refusal::ConnectRefusal;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Reason, Rejection, Untrusted};
use weida_net::ServerTls;
use weida_net::accept::Entrance;

use super::context::ServerContext;
use crate::broker::session::ConnectionHandle;
use crate::codec::{ReasonCode, UserProperties};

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
    pub(super) cause: RefusedCause,
    /// Why a login failed. The client is not told.
    login: Option<LoginError>,
}

impl ConnectRejection {
    pub(super) const LIMIT: Self = Self::new(ReasonCode::QuotaExceeded, RefusedCause::Limit);
    pub(super) const NOT_AUTHORIZED: Self =
        Self::new(ReasonCode::NotAuthorized, RefusedCause::NotAuthorized);
    pub(super) const STORE_UNAVAILABLE: Self =
        Self::new(ReasonCode::ServerUnavailable, RefusedCause::Internal);

    pub(crate) const fn new(reason: ReasonCode, cause: RefusedCause) -> Self {
        Self {
            reason,
            cause,
            login: None,
        }
    }
}

impl Entrance for ServerContext {
    fn name(&self) -> &str {
        &self.name
    }

    fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    fn security(&self) -> &Security {
        self.cx.security()
    }

    fn record_refusal(&self, cause: RefusedCause, rejection: &Rejection) {
        self.metrics.refused(RefusedOp::Connect, cause).add(1);
        self.cx.record_rejection(rejection);
    }

    fn is_proxy(&self, peer: IpAddr) -> bool {
        self.config.options.proxy_protocol.contains(peer)
    }

    fn tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref()
    }
}

impl ServerContext {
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

impl From<ConnectRejection> for ConnectRefusal {
    fn from(rejection: ConnectRejection) -> Self {
        Self {
            cause: rejection.cause,
            reason: rejection.login.map(LoginError::to_reason),
        }
    }
}

impl From<LoginError> for ConnectRejection {
    fn from(error: LoginError) -> Self {
        let reason = match error {
            LoginError::Denied(_) => ReasonCode::BadUserNameOrPassword,
            LoginError::Throttled | LoginError::Banned => ReasonCode::Banned,
            LoginError::Unavailable(_) => ReasonCode::ServerUnavailable,
        };
        Self {
            reason,
            cause: error.cause(),
            login: Some(error),
        }
    }
}

impl From<Revocation> for ConnectRejection {
    fn from(revocation: Revocation) -> Self {
        LoginError::from(revocation).into()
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
