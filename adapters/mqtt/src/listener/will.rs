//! Publishes wills. A will is authorized again when it is due, and then handled like any publish of
//! its client.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::info;
use weida_engine::Untrusted;
use weida_engine::access::auth::Revocation;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_net::CertificateRejected;

use super::context::{ListenerState, ServerContext};
use crate::broker::router::{PublishContext, RetainedQuotaExceeded};
use crate::broker::session::message::Message;
use crate::broker::session::{ConnectionHandle, WillPublisher};
use crate::codec::Publish;
use crate::metrics::{ListenerMetrics, PublishResult};
use crate::routes::listener::SessionIngress;

impl WillPublisher for ListenerState {
    fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.metrics
    }

    /// Publishes a delayed will through a new handler, because its connection no longer exists.
    fn publish_will(self: Arc<Self>, owner: &Arc<ConnectionHandle>, will: Publish) {
        let server = self.current();
        let finisher = &server.shared.finisher;
        let mut handler = server.routes.open(owner);
        let certificate = owner.tls().map_or(Ok(()), |tls| tls.verify());
        if matches!(certificate, Ok(()) | Err(CertificateRejected::Expired)) {
            publish(&server, owner, &mut handler, will, Instant::now());
        } else {
            refuse(&server, owner, &will);
        }
        handler.flush(|_, _| {});
        // If the finisher is full, the route counts the will as dropped.
        if !handler.is_idle()
            && let Some(permit) = finisher.try_reserve(&handler)
        {
            finisher.spawn(permit, handler.finish(|_, _| {}));
        }
    }
}

/// Passes a will to routes and local subscribers. The result only appears in the metrics.
pub(super) fn publish(
    server: &ServerContext,
    owner: &ConnectionHandle,
    handler: &mut SessionIngress,
    mut will: Publish,
    now: Instant,
) {
    let qos = will.qos;
    let count_result = |result| server.metrics.published_in(qos, result).add(1);
    let successor = server.successor();
    if !authorize(successor.as_deref().unwrap_or(server), owner, &will) {
        return refuse(server, owner, &will);
    }
    handler.sanitize(&mut will);
    let message = Arc::new(Message::new(will.clone(), now));
    let retains = will.retain && !server.mqtt().routes_only;
    let retained = server.router.retained();
    let login = owner.login();
    if retains
        && let Err(RetainedQuotaExceeded) = retained.set_with_publisher(&message, Some(&login), now)
    {
        server
            .metrics
            .refused(RefusedOp::Publish, RefusedCause::Limit)
            .add(1);
        return count_result(PublishResult::Refused);
    }
    let dispatched = handler.dispatch(&will, None, now);
    let mut receivers = usize::from(retains);
    if !server.mqtt().routes_only {
        let publication = PublishContext {
            origin: Some(owner.session().number()),
            ..PublishContext::default()
        };
        let topic = will.topic.as_bytes();
        let delivered = server.router.publish(topic, publication, || message);
        receivers += delivered.matched;
    }
    count_result(match receivers {
        0 => dispatched.result(),
        _ => PublishResult::Ok,
    });
}

/// Returns whether the configuration of `server` allows a will. An expired login does not prevent
/// it, because the will reports exactly that kind of disconnect.
fn authorize(server: &ServerContext, owner: &ConnectionHandle, will: &Publish) -> bool {
    let security = server.cx.security();
    let identity = owner.identity();
    let client = server.client_info(owner);
    let is_valid = match security.check(identity, client) {
        Ok(()) => true,
        Err(Revocation::Expired) => !security.is_banned(Some(identity), client),
        Err(Revocation::Revoked | Revocation::Banned | Revocation::Disconnected) => false,
    };
    owner.set_will_access(server.permissions_of(&owner.login()).unwrap_or_default());
    is_valid
        && identity.has_method_of(&server.group_auth)
        && server.knows(&server.group_auth, identity)
        && owner.access().may_set_will(&will.topic, will.retain)
}

fn refuse(server: &ServerContext, owner: &ConnectionHandle, will: &Publish) {
    let metrics = &server.metrics;
    metrics
        .refused(RefusedOp::Publish, RefusedCause::NotAuthorized)
        .add(1);
    metrics
        .published_in(will.qos, PublishResult::Refused)
        .add(1);
    info!(
        parent: &owner.span(),
        principal = %owner.identity().principal(),
        topic = ?Untrusted(will.topic.as_str()),
        "will message refused"
    );
}
