//! Sends a listener's retained messages through a route again when the route's sink asks for them.
//! See [`weida_bridge::resync`].

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use weida_bridge::{
    Ack, AckAction, DropCause, Envelope, Resent, ResyncRequests, RetainPolicy, RouteId,
    SourceHandle, Topic,
};

use super::headers::{MappedProperties, is_routed, remove_reserved};
use super::ingress::{IngressRoutes, RouteSource};
use super::names::MQTT;
use crate::codec::TopicFilter;
use crate::router::{Message, RetainedCursor, Router, WalkStatus};

/// Delay before another attempt at a route that is full or paused.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The tasks that resend retained messages, one for each route from a listener.
#[derive(Default)]
pub(crate) struct RetainedResenders(HashMap<RouteId, (Arc<RouteSource>, DropGuard)>);

impl RetainedResenders {
    /// Starts the tasks of new and edited routes, and stops those of removed routes.
    pub(crate) fn update<'a>(
        &mut self,
        listeners: impl Iterator<Item = &'a IngressRoutes>,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) {
        let mut previous = std::mem::take(&mut self.0);
        for (source, router) in listeners.flat_map(IngressRoutes::sources) {
            let route = &source.config.route;
            // A retained message does not record the user that `{user}` stands for.
            if route.is_request
                || route.retain != RetainPolicy::AsPublished
                || route.topic.uses_user()
            {
                continue;
            }
            let running = previous.remove(&route.id);
            let running = running.filter(|(running, _)| running.config == source.config);
            let entry = running.unwrap_or_else(|| {
                let stop = stop.child_token();
                let resender = Resender {
                    source: Arc::clone(source),
                    router: Arc::clone(router),
                };
                let resend = resender.run(source.handle.resync_requests());
                let task = stop.clone().run_until_cancelled_owned(resend);
                tasks.spawn(async move { task.await.unwrap_or_default() });
                (Arc::clone(source), stop.drop_guard())
            });
            self.0.insert(route.id.clone(), entry);
        }
    }
}

struct Resender {
    source: Arc<RouteSource>,
    router: Arc<Router>,
}

impl Resender {
    async fn run(self, mut requests: ResyncRequests) {
        loop {
            requests.next().await;
            let filters = &self.source.config.filters;
            for (index, filter) in filters.iter().enumerate() {
                self.resend(filter, &filters[..index]).await;
            }
        }
    }

    /// Sends the messages that match `filter` and none of the `earlier` filters, in batches.
    async fn resend(&self, filter: &TopicFilter, earlier: &[TopicFilter]) {
        let mut cursor = RetainedCursor::new(filter);
        loop {
            let (start, now, mut sent) = (cursor.clone(), Instant::now(), Vec::new());
            let retained = self.router.retained();
            let status = retained.walk(filter, &mut cursor, now, |message| {
                let topic = message.topic();
                if topic.as_bytes().starts_with(b"$SYS/")
                    || earlier.iter().any(|earlier| earlier.matches(topic))
                {
                    return true;
                }
                let admitted = self.admit(message, now);
                admitted.map(|admitted| sent.push(admitted)).is_some()
            });
            let (mut is_stalled, mut is_complete) = (sent.is_empty(), true);
            for (mut handle, mut acks) in sent {
                while acks.is_empty() {
                    handle.acks(&mut acks).await;
                }
                is_complete &= acks.iter().all(|ack| ack.action != AckAction::Requeue);
            }
            if !is_complete {
                (cursor, is_stalled) = (start, true);
            }
            match status {
                WalkStatus::End if is_complete => return,
                WalkStatus::More if is_complete => tokio::task::yield_now().await,
                WalkStatus::Full if !is_stalled => {}
                WalkStatus::End | WalkStatus::More | WalkStatus::Full => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Passes a message to the route if it has space now. Waiting for space is not possible: only
    /// the lock of the retained messages keeps a newer value from entering the route first.
    fn admit(&self, message: &Message, now: Instant) -> Option<(SourceHandle, Vec<Ack>)> {
        let publish = message.publish();
        let topic = Topic::new(&MQTT, publish.topic.as_str());
        let mut envelope = Envelope::new(topic, publish.payload.clone(), now);
        let mut properties = publish.properties.message.clone();
        if let Some(properties) = properties.allocated_mut() {
            remove_reserved(&mut properties.user_properties);
        }
        let mapped = MappedProperties {
            message: &properties,
            qos: publish.qos,
            is_request: false,
            retained: true,
            client_headers: &[],
        };
        let filled = mapped.fill(&mut envelope);
        (envelope.expires_at, envelope.redeliverable) = (message.expires_at(), true);
        match is_routed(&properties) {
            true => Resent::ToOrigin.mark(&mut envelope),
            false => Resent::Value.mark(&mut envelope),
        }
        let (mut handle, mut acks) = (self.source.handle.fork(), Vec::new());
        match filled {
            Ok(()) => handle.push(Some(0), envelope),
            Err(error) => {
                let cause = DropCause::HeadersTooLarge;
                handle.reject(Some(0), envelope, cause, error.to_string());
            }
        }
        let mut cx = Context::from_waker(Waker::noop());
        while handle.poll_acks(&mut cx, &mut acks).is_ready() {}
        (handle.backlog() == 0).then_some((handle, acks))
    }
}
