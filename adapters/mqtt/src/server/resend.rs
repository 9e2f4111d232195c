//! Sends a listener's retained messages through a route again when the route's sink asks for them.
//! See [`weida_engine::message::resync`].

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use weida_engine::{
    Ack, AckAction, DropCause, Envelope, HeadersError, Resent, ResyncRequests, RetainPolicy,
    RouteId, SourceHandle, SourceMode, Topic,
};

use crate::broker::auth::ClientLogin;
use crate::broker::router::{RetainedCursor, Router};
use crate::broker::session::message::Message;
use crate::broker::session::replay::WalkStatus;
use crate::codec::TopicFilter;
use crate::listener::ServerContext;
use crate::routes::MQTT;
use crate::routes::headers::{MappedProperties, is_routed, remove_reserved};
use crate::routes::listener::RouteSource;

/// Delay before another attempt at a route that is full or paused.
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Listener = Arc<ServerContext>;
/// Returns the current configuration of every listener.
type CurrentListeners = Arc<dyn Fn() -> Vec<Listener> + Send + Sync>;

/// The tasks that resend retained messages, one for each route from a listener.
pub(super) struct RetainedResenders {
    listeners: CurrentListeners,
    running: HashMap<RouteId, (Arc<RouteSource>, DropGuard)>,
}

impl RetainedResenders {
    pub(super) fn new(listeners: impl Fn() -> Vec<Listener> + Send + Sync + 'static) -> Self {
        Self {
            listeners: Arc::new(listeners),
            running: HashMap::new(),
        }
    }

    /// Starts the tasks of new and edited routes, and stops those of removed routes.
    pub(super) fn update(&mut self, tasks: &mut JoinSet<()>, stop: &CancellationToken) {
        let mut previous = std::mem::take(&mut self.running);
        let listeners = (self.listeners)();
        for (source, router) in listeners
            .iter()
            .flat_map(|listener| listener.routes.sources())
        {
            let route = &source.config.route;
            // A retained message that came from a route has no value for `{user}`.
            if route.is_request
                || route.retain != RetainPolicy::AsPublished
                || route.topic.uses_user()
            {
                continue;
            }
            let running = previous.remove(&route.id);
            let running =
                running.filter(|(old, _)| old.has_engine_of(source) && old.config == source.config);
            let entry = running.unwrap_or_else(|| {
                let stop = stop.child_token();
                let resender = Resender {
                    source: Arc::clone(source),
                    router: Arc::clone(router),
                    listeners: Arc::clone(&self.listeners),
                };
                let resend = resender.run(source.handle.resync_requests());
                let task = stop.clone().run_until_cancelled_owned(resend);
                tasks.spawn(async move { task.await.unwrap_or_default() });
                (Arc::clone(source), stop.drop_guard())
            });
            self.running.insert(route.id.clone(), entry);
        }
    }
}

struct Resender {
    source: Arc<RouteSource>,
    router: Arc<Router>,
    listeners: CurrentListeners,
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
            let start = cursor.clone();
            let now = Instant::now();
            let mut sent = Vec::new();
            let retained = self.router.retained();
            let listeners = (self.listeners)();
            let status = retained.walk(filter, &mut cursor, now, |message, publisher| {
                let topic = message.topic();
                if topic.as_bytes().starts_with(b"$SYS/")
                    || earlier.iter().any(|earlier| earlier.matches(topic))
                {
                    return true;
                }
                let (envelope, filled) = to_envelope(message, publisher, now);
                if publisher.is_some_and(|login| !self.may_route(&listeners, login, &envelope)) {
                    return true;
                }
                let admitted = self.admit(envelope, filled);
                admitted.map(|admitted| sent.push(admitted)).is_some()
            });
            let mut is_stalled = sent.is_empty();
            let mut is_complete = true;
            for (mut handle, mut acks) in sent {
                while acks.is_empty() {
                    handle.acks(&mut acks).await;
                }
                is_complete &= acks.iter().all(|ack| ack.action != AckAction::Requeue);
            }
            if !is_complete {
                cursor = start;
                is_stalled = true;
            }
            match status {
                WalkStatus::End if is_complete => return,
                WalkStatus::More if is_complete => tokio::task::yield_now().await,
                WalkStatus::Full if !is_stalled => {}
                WalkStatus::End | WalkStatus::More | WalkStatus::Full => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns whether the route gives a message a name that is not denied to its publisher. A
    /// listener retains a message even if one of its routes refuses it.
    fn may_route(&self, listeners: &[Listener], login: &ClientLogin, envelope: &Envelope) -> bool {
        let config = &self.source.config;
        if !config.route.may_rename() {
            return true;
        }
        // The publisher's listener may have been removed.
        let find = |name: &str| listeners.iter().find(|listener| *listener.name == *name);
        let listener = find(&login.session_ref.listener).or_else(|| find(&config.listener));
        let access = listener.and_then(|listener| listener.permissions_of(login).ok());
        access.is_none_or(|access| access.may_route(&config.route, envelope))
    }

    /// Passes a message to the route if it has space now. Waiting for space is not possible: only
    /// the lock of the retained messages keeps a newer value from entering the route first.
    fn admit(
        &self,
        envelope: Envelope,
        filled: Result<(), HeadersError>,
    ) -> Option<(SourceHandle, Vec<Ack>)> {
        let mut handle = self.source.handle.fork();
        let mut acks = Vec::new();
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

/// Converts a retained message. After an error, the envelope has only some of its headers.
fn to_envelope(
    message: &Message,
    publisher: Option<&ClientLogin>,
    now: Instant,
) -> (Envelope, Result<(), HeadersError>) {
    let publish = message.publish();
    let topic = Topic::new(&MQTT, publish.topic.as_str());
    let mut envelope = Envelope::new(topic, publish.payload.clone(), now);
    envelope.session = publisher.map(|login| Arc::clone(&login.session_ref));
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
    envelope.expires_at = message.expires_at();
    envelope.source_mode = SourceMode::Redelivers;
    if is_routed(&properties) {
        Resent::ToOrigin.mark(&mut envelope);
    } else {
        Resent::Value.mark(&mut envelope);
    }
    (envelope, filled)
}
