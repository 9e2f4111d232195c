//! Admits a client: authentication, and the connection limits that apply at `open`.

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::{debug, info};
use weida_bridge::metrics::RefusedCause;
use weida_bridge::{SessionRef, Untrusted};

use super::Driver;
use crate::amqp10::ClientIdentity;
use crate::amqp10::addresses::{IncomingLinks, SenderInfo};
use crate::amqp10::codec::{Condition, ErrorBody, Open, SaslCode};
use crate::amqp10::io::login;
use crate::amqp10::io::registration::Registration;
use crate::amqp10::metrics::CloseReason;

impl<S: AsyncRead + AsyncWrite + Send + 'static> Driver<S> {
    pub(super) fn on_login(&mut self, mechanism: Box<str>, response: Bytes, now: Instant) {
        if !self.shared.limiter.may_log_in(self.peer_addr.ip(), now) {
            self.record_rejection(RefusedCause::Limit);
            return self.connection.finish_login(SaslCode::SysTemp);
        }
        let (shared, tls_identity) = (Arc::clone(&self.shared), self.tls_identity.clone());
        self.login = Some(Box::pin(login::authenticate(
            shared,
            tls_identity,
            mechanism,
            response,
        )));
    }

    pub(super) fn finish_login(&mut self, identity: Option<ClientIdentity>) {
        let code = match &identity {
            Some(_) => SaslCode::Ok,
            None => {
                info!(from = %self.peer_addr, "authentication failed");
                self.record_rejection(RefusedCause::NotAuthenticated);
                let ip = self.peer_addr.ip();
                self.shared.limiter.login_failed(ip, Instant::now());
                SaslCode::Auth
            }
        };
        self.identity = identity;
        self.connection.finish_login(code);
    }

    pub(super) fn on_open(&mut self, open: &Open) {
        self.open_deadline = None;
        self.container_id = Some(open.container_id.clone());
        if self.shared.cx.pressure().refuses_sessions() {
            return self.reject_over_limit("the gateway is low on memory; try again later");
        }
        let identity = self
            .identity
            .get_or_insert_with(ClientIdentity::anonymous)
            .clone();
        if !identity.principal.is_anonymous() {
            self.principal_permit = self
                .shared
                .limiter
                .acquire_for_principal(&identity.principal);
            if self.principal_permit.is_none() {
                return self.reject_over_limit("too many connections for this user");
            }
        }
        let claimed_id = Untrusted(&open.container_id);
        debug!(principal = %identity.principal, ?claimed_id, "open");
        let session = SessionRef {
            adapter: "amqp",
            listener: (*self.shared.config.name).into(),
            principal: Some(identity.principal),
            client_id: (*open.container_id).into(),
            address: Some(self.peer_addr.to_string()),
        };
        self.registration = Registration::new(&self.shared.cx.client_registry(), session.clone());
        self.incoming = Some(IncomingLinks::new(SenderInfo {
            session: Arc::new(session),
            metrics: Arc::clone(&self.shared.metrics),
        }));
    }

    pub(super) fn record_rejection(&self, cause: RefusedCause) {
        self.shared.reject_connection(self.peer_addr, cause);
    }

    /// Closes the connection with `resource-limit-exceeded`, so that the client may retry later.
    fn reject_over_limit(&mut self, description: &'static str) {
        self.record_rejection(RefusedCause::Limit);
        let error = ErrorBody::new(Condition::ResourceLimitExceeded, description);
        self.connection.close(Some(error));
        self.close_reason.get_or_insert(CloseReason::Handshake);
    }
}
