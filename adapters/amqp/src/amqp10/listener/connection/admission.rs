//! Admits a client, and withdraws its access when its credentials or permissions change.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;
use tracing::{debug, info};
use weida_engine::access::auth::{ClientInfo, Identity, LoginError, Revocation};
use weida_engine::adapter::refusal::{ConnectRefusal, RefusedClient};
use weida_engine::metrics::RefusedCause;
use weida_engine::{SessionRef, Untrusted};
use weida_net::accept::Entrance as _;
use weida_net::{CertificateRejected, TlsClient};

use super::Driver;
use crate::amqp10::ClientIdentity;
use crate::amqp10::codec::{Condition, ErrorBody, Open, SaslCode};
use crate::amqp10::listener::login::{self, FailedLogin};
use crate::amqp10::listener::registration::Registration;
use crate::amqp10::metrics::CloseReason;
use crate::amqp10::routes::listener::{IncomingLinks, SenderInfo};
use crate::amqp10::state::LinkId;

/// An event from outside the connection that concerns the client's access.
pub(super) enum Interrupt {
    /// A newer connection needs the slot of this one, which has no permissions.
    Evicted,
    Certificate(CertificateRejected),
    Revoked(Revocation),
    AclChanged,
    /// The connection asks again for its login's turn to finish a message.
    Upload,
}

impl Driver {
    pub(super) fn on_login(&mut self, mechanism: Box<str>, response: Bytes) {
        let client = (self.peer_addr.ip(), self.tls_identity.clone());
        let shared = Arc::clone(&self.shared);
        let permit = Arc::clone(&self.permit);
        let login = login::authenticate(shared, permit, client, mechanism, response);
        self.login = Some(Box::pin(login));
    }

    pub(super) fn finish_login(&mut self, result: Result<Identity, FailedLogin>) {
        let FailedLogin { user, error } = match result {
            Ok(identity) => {
                self.identity = Some(ClientIdentity::new(identity));
                return self.connection.finish_login(SaslCode::Ok);
            }
            Err(failed) => failed,
        };
        let code = match error {
            LoginError::Denied(_) | LoginError::Banned => SaslCode::Auth,
            LoginError::Throttled | LoginError::Unavailable(_) => SaslCode::SysTemp,
        };
        let client = RefusedClient {
            user: user.as_deref(),
            ..self.refused_client()
        };
        self.shared.refuse(error, client);
        self.connection.finish_login(code);
    }

    pub(super) fn on_open(&mut self, open: &Open) {
        self.open_deadline = None;
        self.container_id = Some(open.container_id.clone());
        if self.shared.cx.pressure().refuses_sessions() {
            return self.reject_over_limit("the gateway is low on memory; try again later");
        }
        // A client that skips SASL is anonymous.
        let anonymous = || ClientIdentity::new(Identity::anonymous());
        let identity = self.identity.get_or_insert_with(anonymous).clone();
        if let Err(reason) = self.register(&identity.identity, &open.container_id) {
            self.record_rejection(reason);
            return self.close_unauthorized(reason.reason(), CloseReason::Handshake);
        }
        self.apply_acl();
        if self.connection.is_closed() {
            return;
        }
        let claimed_id = Untrusted(&open.container_id);
        debug!(principal = %identity.principal(), ?claimed_id, "open");
        let session = SessionRef {
            adapter: "amqp",
            listener: (*self.shared.config.name).into(),
            principal: Some(identity.principal().clone()),
            claims: Some(identity.identity.shared_claims()),
            client_id: (*open.container_id).into(),
            address: Some(self.peer_addr.to_string()),
        };
        self.registration = Registration::new(&self.shared.cx.client_registry(), session.clone());
        self.incoming = Some(IncomingLinks::new(SenderInfo {
            session: Arc::new(session),
            permissions: identity.permissions,
            metrics: Arc::clone(&self.shared.metrics),
            cx: self.shared.cx.clone(),
        }));
    }

    /// Makes the connection subject to revocation and bans.
    fn register(&mut self, identity: &Identity, container_id: &str) -> Result<(), Revocation> {
        let client = ClientInfo {
            listener: &self.shared.config.name,
            address: Some(self.peer_addr.ip()),
            client_id: Some(container_id),
        };
        let (sender, mut revoked) = mpsc::channel(1);
        let close = move |reason| {
            // This fails only if the connection has ended.
            let _: Result<(), _> = sender.try_send(reason);
        };
        self.registered = Some(
            self.shared
                .cx
                .security()
                .register(identity, client, close)?,
        );
        self.interrupts.push(Box::pin(async move {
            Interrupt::Revoked(revoked.recv().await.unwrap_or(Revocation::Revoked))
        }));
        Ok(())
    }

    /// Handles an interrupt. Returns a reason if the socket must be closed at once.
    pub(super) fn on_interrupt(&mut self, interrupt: Interrupt) -> Option<CloseReason> {
        match interrupt {
            Interrupt::Evicted => {
                self.record_rejection(RefusedCause::Limit);
                return Some(CloseReason::Handshake);
            }
            Interrupt::Certificate(reason) => {
                info!(%reason, "disconnecting client");
                self.close_unauthorized(&reason.to_string(), CloseReason::Admin);
            }
            Interrupt::Revoked(reason @ Revocation::Disconnected) => {
                self.close_forced(reason.reason(), CloseReason::Admin);
            }
            Interrupt::Revoked(reason) => {
                self.close_unauthorized(reason.reason(), CloseReason::Admin)
            }
            Interrupt::AclChanged => self.apply_acl(),
            Interrupt::Upload => self.awaits_upload = false,
        }
        // Before `open`, the protocol has no frame for the reason.
        let is_opening = self.open_deadline.is_some();
        is_opening.then_some(CloseReason::Handshake)
    }

    /// Looks up the client's permissions, and detaches the links that they no longer allow.
    fn apply_acl(&mut self) {
        let Some(client) = &self.identity else { return };
        // Subscribe first, so that no reload is missed.
        let mut reloads = self.shared.acl.subscribe();
        self.interrupts.push(Box::pin(async move {
            // The driver keeps the sender alive.
            let _: Result<(), _> = reloads.changed().await;
            Interrupt::AclChanged
        }));
        client
            .permissions
            .set(&self.shared.permissions(&client.identity));
        let has_permission = !client.permissions.is_empty();
        if !has_permission {
            self.session = None;
        } else if self.session.is_none() {
            self.session = self.shared.open_session(client.principal());
            if self.session.is_none() || !self.open_account() {
                return self.reject_over_limit("too many connections for this user or listener");
            }
        }
        self.permit.logged_in(has_permission);
        let links = Vec::from_iter(self.links.keys().copied());
        links
            .into_iter()
            .for_each(|link| self.detach_if_denied(link));
    }

    pub(super) fn detach_if_denied(&mut self, link: LinkId) {
        if let Some((access, client)) = self.links.get(&link).zip(self.identity.as_ref())
            && !access.is_allowed(&client.permissions)
        {
            info!(principal = %client.principal(), "permission withdrawn, detaching link");
            let error = ErrorBody::new(Condition::UnauthorizedAccess, "access was withdrawn");
            self.connection.detach(link, Some(error));
        }
    }

    fn close_unauthorized(&mut self, description: &str, close_reason: CloseReason) {
        let error = ErrorBody::new(Condition::UnauthorizedAccess, description);
        self.connection.close(Some(error));
        self.close_reason.get_or_insert(close_reason);
    }

    pub(super) fn record_rejection(&self, refusal: impl Into<ConnectRefusal>) {
        self.shared.refuse(refusal, self.refused_client());
    }

    fn refused_client(&self) -> RefusedClient<'_> {
        RefusedClient {
            certificate: self.tls.as_ref().and_then(TlsClient::logged_certificate),
            ..RefusedClient::at(self.peer_addr)
        }
    }

    /// Closes the connection with `resource-limit-exceeded`, so that the client may retry later.
    pub(super) fn reject_over_limit(&mut self, description: &'static str) {
        self.record_rejection(RefusedCause::Limit);
        let error = ErrorBody::new(Condition::ResourceLimitExceeded, description);
        self.connection.close(Some(error));
        self.close_reason.get_or_insert(CloseReason::Handshake);
    }
}
