//! Closes an established connection when its login is no longer valid, or when it has no
//! permissions and another connection needs its slot.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio_util::sync::WaitForCancellationFutureOwned;
use tracing::info;
use weida_engine::BoxFuture;
use weida_engine::access::auth::{Permit, Registration, Revocation};
use weida_net::CertificateRejected;

use super::context::ServerContext;
use crate::broker::session::{ConnectionHandle, DisconnectRequest};

impl ServerContext {
    /// Closes `connection` when its login is revoked, until the registration is dropped.
    pub(super) fn register(
        &self,
        connection: &Arc<ConnectionHandle>,
    ) -> Result<Registration, Revocation> {
        let weak = Arc::downgrade(connection);
        let close = move |revocation: Revocation| {
            let request = match revocation {
                Revocation::Revoked => DisconnectRequest::Revoked,
                Revocation::Expired => DisconnectRequest::Expired,
                Revocation::Banned => DisconnectRequest::Banned,
                Revocation::Disconnected => DisconnectRequest::Killed { purged: false },
            };
            if let Some(connection) = weak.upgrade() {
                connection.close(request);
            }
        };
        let client = self.client_info(connection);
        let security = self.cx.security();
        security.register(connection.identity(), client, close)
    }
}

type Eviction = Pin<Box<WaitForCancellationFutureOwned>>;

/// The login and the connection slot of an established connection.
pub(crate) struct LoginWatch {
    permit: Permit,
    _registration: Registration,
    /// Completes on eviction. Set while the client has no permissions.
    eviction: Option<Eviction>,
    /// Completes when the listener no longer accepts the TLS client.
    certificate: Option<BoxFuture<'static, CertificateRejected>>,
}

impl LoginWatch {
    /// Creates the watch for a connection whose `permit` is already marked as logged in.
    pub(super) fn new(
        connection: &ConnectionHandle,
        permit: Permit,
        registration: Registration,
    ) -> Self {
        let tls = connection.tls().cloned();
        let lacks_permission = connection.access().is_empty();
        Self {
            eviction: lacks_permission.then(|| Box::pin(permit.evicted())),
            certificate: tls.map(|tls| Box::pin(async move { tls.rejected().await }) as _),
            permit,
            _registration: registration,
        }
    }

    /// Records whether the client has any permission after a reload. Call [`poll`](Self::poll)
    /// afterwards.
    pub(super) fn set_has_permission(&mut self, has_permission: bool) {
        if has_permission != self.eviction.is_none() {
            self.permit.logged_in(has_permission);
            self.eviction = (!has_permission).then(|| Box::pin(self.permit.evicted()));
        }
    }

    /// Asks `connection` to close if it was evicted or its certificate is no longer valid.
    pub(super) fn poll(&mut self, connection: &ConnectionHandle, cx: &mut Context<'_>) {
        let is_evicted = |eviction: &mut Eviction| eviction.as_mut().poll(cx).is_ready();
        if self.eviction.take_if(is_evicted).is_some() {
            connection.close(DisconnectRequest::Evicted);
        }
        if let Some(certificate) = &mut self.certificate
            && let Poll::Ready(reason) = certificate.as_mut().poll(cx)
        {
            self.certificate = None;
            let principal = connection.identity().principal();
            info!(
                parent: &connection.span(),
                %principal,
                %reason,
                "closing connection: certificate rejected"
            );
            connection.close(match reason {
                CertificateRejected::Expired => DisconnectRequest::Expired,
                CertificateRejected::NotValidYet
                | CertificateRejected::Revoked
                | CertificateRejected::Untrusted
                | CertificateRejected::Missing => DisconnectRequest::Revoked,
            });
        }
    }
}
