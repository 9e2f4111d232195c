//! The source for routes that subscribe to a plain weida publisher. A *copy* is one published
//! message, as this subscriber receives it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida::{IncomingTransfer, Subscriber};
use weida_broker::transfer::ReadOrder;
use weida_core::Filter;
use weida_engine::{Backoff, SourceHandle};

use super::{BATCH, has_capacity};
use crate::client::LinkState;
use crate::link::remote::Remote;
use crate::routes::route::WeidaRoute;
use crate::routes::source::inbound::{PayloadReader, ReadErrorExt as _, ReceivedTransfer};

/// Maximum backlog of a full route while other routes read from the same publisher. Further copies
/// are dropped for that route.
const MAX_WAITING: usize = 16;

/// One route that a shared subscriber feeds.
pub(crate) struct SubscribedRoute {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) filters: Vec<Filter>,
    /// Each [`SubscribeSource`] forks this handle.
    source: SourceHandle,
}

impl SubscribedRoute {
    pub(crate) fn new(route: Arc<WeidaRoute>, filters: Vec<Filter>) -> Self {
        let source = route.source();
        Self {
            source,
            route,
            filters,
        }
    }
}

/// Reads the messages of one remote publisher for all routes that subscribe to it.
///
/// The routes share one subscriber with all their filters, so each copy is matched against each
/// route's filters here. If there is only one route, reading pauses while it is full. With several
/// routes, a full one drops its copies instead, so that it does not block the others.
pub(crate) struct SubscribeSource {
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) routes: Vec<Arc<SubscribedRoute>>,
    pub(crate) link: LinkState,
    pub(crate) remote: Arc<Remote>,
}

impl SubscribeSource {
    /// Accepts copies until `stop` is cancelled, then finishes those that it is reading.
    pub(crate) async fn run(self, stop: CancellationToken) {
        while stop
            .run_until_cancelled(self.remote.wait_until_plain(true))
            .await
            .is_some()
        {
            self.remote.while_plain(self.read(stop.clone())).await;
        }
    }

    async fn read(&self, stop: CancellationToken) {
        let mut sources: Vec<_> = self
            .routes
            .iter()
            .map(|subscribed| subscribed.source.fork())
            .collect();
        // Read up to the largest limit. Each route then rejects the messages that exceed its own
        // limit.
        let limits = self
            .routes
            .iter()
            .map(|subscribed| subscribed.route.max_message_bytes());
        let max_bytes = limits.max().unwrap_or(0);
        let mut reader = PayloadReader::default();
        let mut link_states = self.link.subscribe();
        let mut backoff = Backoff::default();
        let mut stopped = pin!(stop.cancelled());
        let mut is_stopped = false;
        let is_shared = sources.len() > 1;
        let has_room = |sources: &[SourceHandle]| is_shared || sources.iter().all(has_capacity);
        let may_read = |reader: &PayloadReader<()>, sources: &[SourceHandle]| {
            !reader.is_full() && has_room(sources)
        };
        while !is_stopped || !reader.is_empty() {
            let accepts = !is_stopped && may_read(&reader, &sources);
            let may_continue = has_room(&sources);
            tokio::select! {
                biased;
                () = &mut stopped, if !is_stopped => is_stopped = true,
                () = flush_backlogs(&mut sources) => {}
                Ok(()) = link_states.changed(), if !is_stopped => {
                    let state = link_states.borrow_and_update().clone();
                    sources.iter().for_each(|source| source.set_state(state.clone()));
                }
                Some(received) = reader.next(may_continue) => self.push(&mut sources, &received),
                first = next_copy(&self.subscriber, &mut backoff), if accepts => {
                    let Some(first) = first else { continue };
                    let queued = || self.subscriber.recv().now_or_never()?.ok();
                    let now = Instant::now();
                    let copies = std::iter::once(first).chain(std::iter::from_fn(queued));
                    for copy in copies.take(BATCH) {
                        let read = reader.start(copy, ReadOrder::Topic, None, max_bytes, now, ());
                        if let Some(received) = read {
                            self.push(&mut sources, &received);
                        }
                        if !may_read(&reader, &sources) {
                            break;
                        }
                    }
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Pushes a copy into every route with a matching filter.
    fn push(&self, sources: &mut [SourceHandle], received: &ReceivedTransfer<()>) {
        let envelope = &received.message;
        for (subscribed, source) in self.routes.iter().zip(sources) {
            let topic = envelope.topic.as_str();
            if !subscribed
                .filters
                .iter()
                .any(|filter| filter.matches(topic))
            {
                continue;
            }

            let mut envelope = envelope.clone();
            subscribed.route.admit(&mut envelope);
            match received.error {
                None => source.push(None, envelope),
                Some(error) => source.reject(None, envelope, error.cause(), error.reason()),
            }
        }
    }
}

/// Moves the backlogs into their routes, and waits until one of them has made progress.
async fn flush_backlogs(sources: &mut [SourceHandle]) {
    let is_shared = sources.len() > 1;
    poll_fn(|cx| {
        let mut progress = Poll::Pending;
        for source in sources.iter_mut().filter(|source| source.backlog() > 0) {
            if source.poll_acks(cx, &mut Vec::new()).is_ready() {
                progress = Poll::Ready(());
            }
            let limit = max_waiting(source);
            if is_shared && source.backlog() > limit {
                source.shed(limit);
            }
        }
        progress
    })
    .await;
}

/// Returns how many copies may wait for a route that shares its subscriber.
fn max_waiting(source: &SourceHandle) -> usize {
    let settings = source.settings();
    if !settings.spools_bursts() {
        return MAX_WAITING;
    }
    // A burst arrives faster than it can be written.
    let mean_bytes = source.backlog_bytes() / source.backlog().max(1);
    let fitting = settings.window_bytes / mean_bytes.max(1);
    fitting.min(settings.buffer_messages).max(MAX_WAITING)
}

/// Returns the next copy, or `None` after a backoff if the subscription has failed.
async fn next_copy(subscriber: &Subscriber, backoff: &mut Backoff) -> Option<IncomingTransfer> {
    match subscriber.recv().await {
        Ok(transfer) => {
            backoff.reset();
            Some(transfer)
        }
        Err(error) => {
            warn!(code = "WEI003", err = %error, "subscription to weida publisher lost");
            let wait = backoff.next(&mut rand::rng());
            tokio::time::sleep(wait).await;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a publisher closes the connection over its filter limit, the source backs off and can
    /// receive from another one.
    #[tokio::test]
    async fn source_continues_after_a_failed_subscription() {
        let publisher = async |max_subscriptions| {
            let mut config = weida::RuntimeConfig::default();
            config.limits.max_subscriptions = max_subscriptions;
            let runtime = weida::Runtime::new(config).unwrap();
            let listener = runtime.listener();
            let publisher = listener.publisher("/md").unwrap();
            let identity = weida::Identity::generate().unwrap();
            let key = identity.fingerprint().unwrap();
            let any = ([127, 0, 0, 1], 0).into();
            let binding = listener.bind_quic(any, identity).await.unwrap();
            let url = format!("weida://{key}@{}/md", binding.local_addr());
            (publisher, binding, url)
        };
        let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let subscriber = runtime.subscriber(weida::Trust::by_address());
        let (_strict, _binding, url) = publisher(1).await;
        subscriber.subscribe("t.a").await.unwrap();
        subscriber.connect(&url).await.unwrap();
        let mut backoff = Backoff::default();
        // This exceeds the publisher's limit, so it closes the connection whether or not the call
        // succeeds.
        let _written: Result<(), weida::Error> = subscriber.subscribe("t.b").await;
        assert!(next_copy(&subscriber, &mut backoff).await.is_none());
        assert!(subscriber.disconnect(&url));

        let (lenient, _binding, url) = publisher(2).await;
        let _known: Result<(), weida::Error> = subscriber.subscribe("t.b").await;
        subscriber.connect(&url).await.unwrap();
        while lenient.filter_count() < 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(lenient.publish("t.b", "again").unwrap(), 1);
        let copy = next_copy(&subscriber, &mut backoff).await.unwrap();
        assert_eq!(copy.collect(16).await.unwrap(), b"again");
    }
}
