//! Publishes wills. A will is authorized again when it is due, and then handled like any publish of
//! its client.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::info;
use weida_bridge::Untrusted;

use super::context::ServerContext;
use super::handler::{PublishHandler, PublishHandlerFactory};
use super::listener_state::ListenerState;
use crate::codec::Publish;
use crate::config::WillOnShutdown;
use crate::metrics::{ListenerMetrics, Operation, PublishResult, RejectionCause};
use crate::router::{Message, PublishContext, RetainedQuotaExceeded};
use crate::session::{ConnectionHandle, WillPublisher};

impl<I: PublishHandlerFactory> WillPublisher for ListenerState<I> {
    fn publishes_on_shutdown(&self) -> bool {
        self.current().mqtt().will_on_shutdown == WillOnShutdown::Publish
    }

    fn metrics(&self) -> &Arc<ListenerMetrics> {
        &self.metrics
    }

    /// Publishes a delayed will through a new handler, because its connection no longer exists.
    fn publish_will(self: Arc<Self>, owner: &Arc<ConnectionHandle>, will: Publish) {
        let server = self.current();
        let mut handler = server.handlers.open(owner);
        publish(&server, owner, &mut handler, will, Instant::now());
        handler.flush(|_, _| {});
        // If the finisher is full, the route counts the will as dropped.
        if !handler.is_idle()
            && let Some(permit) = server.finisher.try_reserve(&handler)
        {
            server.finisher.spawn(permit, handler.finish(|_, _| {}));
        }
    }
}

/// Passes a will to routes and local subscribers. The result only appears in the metrics.
pub(super) fn publish<I: PublishHandlerFactory>(
    server: &ServerContext<I>,
    owner: &ConnectionHandle,
    handler: &mut I::PublishHandler,
    mut will: Publish,
    now: Instant,
) {
    let qos = will.qos;
    let count_result = |result| server.metrics.published_in(qos, result).add(1);
    if !owner.access().may_set_will(&will.topic, will.retain) {
        server
            .metrics
            .refused(Operation::Publish, RejectionCause::NotAuthorized)
            .add(1);
        let key = owner.session().key();
        info!(
            principal = %key.principal,
            topic = ?Untrusted(will.topic.as_str()),
            "will message refused"
        );
        return count_result(PublishResult::Refused);
    }
    handler.sanitize(&mut will);
    let message = Arc::new(Message::new(will.clone(), now));
    let retains = will.retain && !server.mqtt().routes_only;
    let publisher = Some(owner.publisher());
    let retained = server.router.retained();
    if retains
        && let Err(RetainedQuotaExceeded) = retained.set_with_publisher(&message, publisher, now)
    {
        server
            .metrics
            .refused(Operation::Publish, RejectionCause::Limit)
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
        receivers += server
            .router
            .publish(topic, publication, || message)
            .matched;
    }
    count_result(match receivers {
        0 => dispatched.result(),
        _ => PublishResult::Ok,
    });
}
