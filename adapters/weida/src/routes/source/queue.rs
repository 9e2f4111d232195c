//! The source for routes that consume a queue or durable subscription of a plain peer.
//!
//! A message is acknowledged to the queue when the route has finished with it. While the route is
//! suspended, the source unsubscribes and returns its messages, so that another consumer can take
//! them.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{Acker, ClientTls, ConsumerOptions, QueueConsumer, Runtime};
use weida_broker::ReadError;
use weida_broker::transfer::ReadOrder;
use weida_engine::{Ack, AckAction, AckTag, ConnectionState, Outcome, SourceHandle, SourceMode};

use super::{BATCH, has_capacity};
use crate::client::{LinkState, keep_connected};
use crate::config::SourceConfig;
use crate::link::remote::Remote;
use crate::routes::route::WeidaRoute;
use crate::routes::source::inbound::{PayloadReader, ReadErrorExt as _, ReceivedTransfer};

/// The highest offset that a report can carry. It covers a payload of unknown size.
const MAX_OFFSET: u64 = (1 << 62) - 1;

/// Feeds a route from one remote queue.
pub(crate) struct QueueSource {
    route: Arc<WeidaRoute>,
    url: Arc<str>,
    remote: Arc<Remote>,
    options: ConsumerOptions,
    source: SourceHandle,
    /// The acker and the transfer size of each message that the route has not acknowledged yet.
    ackers: HashMap<AckTag, (Acker, u64)>,
    next_tag: AckTag,
    acks: Vec<Ack>,
}

impl QueueSource {
    pub(crate) fn new(route: Arc<WeidaRoute>, config: &SourceConfig, remote: Arc<Remote>) -> Self {
        let filters = config.filters();
        let mut options = ConsumerOptions::default();
        // The second half is on its way while the first is at the destination.
        let prefetch = u32::try_from(2 * route.spec().settings.max_in_flight).unwrap_or(u32::MAX);
        options.prefetch = prefetch.min(ConsumerOptions::MAX_PREFETCH);
        options.filter = filters
            .first()
            .map_or("", |filter| filter.as_str())
            .to_owned();
        options.durable_name = config.subscription.clone();
        Self {
            source: route.source(),
            route,
            url: config.weida.as_str().into(),
            options,
            remote,
            ackers: HashMap::new(),
            next_tag: 0,
            acks: Vec::new(),
        }
    }

    /// Consumes until `stop` is cancelled. A background task then acknowledges the messages that
    /// are still in the route.
    pub(crate) async fn run(self, runtime: Runtime, tls: ClientTls, stop: CancellationToken) {
        let route = Arc::clone(&self.route);
        let mut work = Box::pin(self.consume_and_acknowledge(runtime, tls, stop.clone()));
        if stop.run_until_cancelled(&mut work).await.is_none() {
            route.reports().spawn(work);
        }
    }

    async fn consume_and_acknowledge(
        mut self,
        runtime: Runtime,
        tls: ClientTls,
        stop: CancellationToken,
    ) {
        while stop
            .run_until_cancelled(self.remote.wait_until_plain(true))
            .await
            .is_some()
        {
            if self.source.is_suspended() {
                let _: Option<()> = stop.run_until_cancelled(self.acknowledge()).await;
                continue;
            }
            let consumer = Arc::new(runtime.queue_consumer(tls.clone(), self.options.clone()));
            let link = LinkState::new();
            let stats = Arc::clone(self.route.stats());
            let states = link.subscribe();
            let url = Arc::clone(&self.url);
            let record_connect = move || stats.record_connect();
            let remote = Arc::clone(&self.remote);
            let connected = keep_connected(
                Arc::clone(&consumer),
                Arc::clone(&remote),
                url,
                link,
                record_connect,
                stop.clone(),
            );
            tokio::select! {
                _ = remote.while_plain(connected) => {}
                () = self.read(&consumer, states) => {}
            }
            // Unsubscribe first, or the queue would send the returned messages right back.
            drop(consumer);
            self.source.recall();
        }
        while !self.ackers.is_empty() {
            self.acknowledge().await;
        }
    }

    /// Reads messages until the route is suspended.
    async fn read(
        &mut self,
        consumer: &QueueConsumer,
        mut states: watch::Receiver<ConnectionState>,
    ) {
        let mut reader = PayloadReader::default();
        let max_bytes = self.route.max_message_bytes();
        // `recv_transfer` fails at once while `keep_connected` has to start over.
        let mut has_failed = false;
        while !self.source.is_suspended() {
            let may_read = |source: &SourceHandle, reader: &PayloadReader<_>| {
                has_capacity(source) && !reader.is_full()
            };
            let accepts = !has_failed && may_read(&self.source, &reader);
            let may_continue = has_capacity(&self.source);
            tokio::select! {
                biased;
                () = self.acknowledge() => {}
                Ok(()) = states.changed() => {
                    let state = states.borrow_and_update().clone();
                    if state != ConnectionState::Connected {
                        // The queue delivers these again.
                        self.source.recall();
                    }
                    self.source.set_state(state);
                    has_failed = false;
                }
                Some(received) = reader.next(may_continue) => self.push(received),
                first = consumer.recv_transfer(), if accepts => {
                    has_failed = first.is_err();
                    let queued = || consumer.recv_transfer().now_or_never()?.ok();
                    let now = Instant::now();
                    let messages = first.into_iter().chain(std::iter::from_fn(queued));
                    for (transfer, acker) in messages.take(BATCH) {
                        // All messages of a queue keep their order.
                        let order = ReadOrder::Connection;
                        let acker = Unread(Some(acker));
                        let read = reader.start(transfer, order, None, max_bytes, now, acker);
                        if let Some(received) = read {
                            self.push(received);
                        }
                        if !may_read(&self.source, &reader) {
                            break;
                        }
                    }
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }

    fn push(&mut self, mut received: ReceivedTransfer<Unread>) {
        let is_interrupted = matches!(
            received.error,
            Some(ReadError::Incomplete | ReadError::Stalled)
        );
        if is_interrupted || received.transfer.is_connection_lost() {
            return;
        }
        let Some(acker) = received.context.0.take() else {
            return;
        };
        let mut envelope = received.message;
        let tag = self.next_tag;
        self.next_tag += 1;
        envelope.source_mode = SourceMode::Redelivers;
        self.route.admit(&mut envelope);
        match received.error {
            // The queue has ignored our filter. If it takes no rejections, it keeps the message.
            None if !self.route.accepts(envelope.topic.as_str()) => drop(acker.reject()),
            None => {
                self.ackers.insert(tag, (acker, received.bytes));
                self.source.push(Some(tag), envelope);
            }
            // Only the queue has the whole message, so its own dead letters are the better place.
            Some(error) if acker.can_reject() => {
                let topic = envelope.topic.as_str().as_bytes();
                self.source
                    .discard(topic, 0, &Outcome::Dropped(error.cause()));
                drop(acker.reject());
            }
            Some(error) => {
                let bytes = received.transfer.meta().content_len;
                self.ackers
                    .insert(tag, (acker, bytes.unwrap_or(MAX_OFFSET)));
                self.source
                    .reject(Some(tag), envelope, error.cause(), error.reason());
            }
        }
    }

    /// Waits for the route, and reports the messages that it has finished to the queue.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    async fn acknowledge(&mut self) {
        self.source.acks(&mut self.acks).await;
        for ack in self.acks.drain(..) {
            let Some((acker, bytes)) = self.ackers.remove(&ack.tag) else {
                continue;
            };
            match ack.action {
                AckAction::Requeue => acker.release(),
                AckAction::Reject if acker.can_reject() && ack.outcome != Outcome::Expired => {
                    drop(acker.reject());
                }
                // A queue without dead letters would deliver a rejected message forever.
                AckAction::Acknowledge | AckAction::Reject => acker.ack_pipelined(bytes),
            }
        }
    }
}

/// The acker of a message that has not entered the route. Dropping it returns the message without
/// counting an attempt.
struct Unread(Option<Acker>);

impl Drop for Unread {
    fn drop(&mut self) {
        if let Some(acker) = self.0.take() {
            acker.release();
        }
    }
}
