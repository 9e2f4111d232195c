//! The sinks of routes whose destination is weida.

mod push;
mod request;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::Publisher;
use weida_engine::adapter::{FanOut, TopicDrops};
use weida_engine::engine::Unroutable;
use weida_engine::traffic;
use weida_engine::{ConnectionState, Delivery, Outcome, Refusal, RouteId, SinkHandle};

pub(crate) use self::push::PushSink;
pub(crate) use self::request::RequestSink;
use super::linked::subscribers::Subscribers;
use super::topic::destination_topic;
use crate::errors::SendFailure;
use crate::mqtt_filter;
use crate::routes::headers::MetadataEncoder;
use crate::routes::route::WeidaRoute;
use crate::wrong_reader::WrongReader;

/// Maximum number of deliveries that a sink takes from its route at once.
const BATCH: usize = 64;
/// Subscribers whose queues stay full for this long count as stalled, and miss messages.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Interval at which a sink checks whether a full subscriber has room again.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// How long a route waits for the memory of a subscriber's queue.
const MEMORY_WAIT: Duration = Duration::from_secs(5);
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Limits the time for which a shortage of memory holds up a route.
///
/// A shortage ends only when it has not occurred for [`MEMORY_WAIT`]. Otherwise a slow subscriber
/// would set the pace, by making room for one message at a time.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    first_and_last: Option<(Instant, Instant)>,
}

impl Shortage {
    /// Records that memory is short, and returns whether the route should still wait.
    fn record(&mut self, now: Instant) -> bool {
        let first = match self.first_and_last {
            Some((first, last)) if now - last < MEMORY_WAIT => first,
            Some(_) | None => now,
        };
        self.first_and_last = Some((first, now));
        now - first < MEMORY_WAIT
    }
}

/// The subscribers of one path.
#[derive(Debug, Default)]
pub(crate) struct Publishers {
    /// One for each weida listener.
    pub(crate) plain: Vec<Arc<Publisher>>,
    pub(crate) gateways: Arc<Subscribers>,
    /// Whether routes read the path too.
    pub(crate) has_readers: bool,
    /// The path's durable subscriptions, if it has them.
    pub(crate) durable: Option<Arc<dyn FanOut>>,
    /// See [`FanOut::awaited_readers`].
    pub(crate) awaited_readers: Mutex<Vec<RouteId>>,
    pub(crate) shortage: Mutex<Shortage>,
}

impl Publishers {
    /// Returns whether a peer has subscribed to a topic, and was not denied.
    pub(super) fn has_peers(&self) -> bool {
        self.plain
            .iter()
            .any(|publisher| publisher.find_filter(|_| true).is_some())
            || self.gateways.has_filters()
    }

    /// Returns whether there are subscribers, and none has room for a payload of this size.
    fn is_full(&self, bytes: usize) -> bool {
        let subscribed = self
            .plain
            .iter()
            .filter(|publisher| publisher.subscriber_count() > 0);
        let mut states = subscribed
            .map(|publisher| publisher.is_full(bytes))
            .chain(self.gateways.is_full(bytes))
            .peekable();
        states.peek().is_some() && states.all(|is_full| is_full)
    }

    /// Returns whether a message should wait, because a subscriber would miss it only for lack of
    /// memory.
    pub(super) fn must_wait_for_memory(&self, topic: &str, bytes: usize) -> bool {
        let mut plain = self.plain.iter();
        let is_short = plain.any(|publisher| publisher.lacks_memory(topic, bytes))
            || self.gateways.lacks_memory(topic, bytes);
        is_short && self.shortage.lock().record(Instant::now())
    }

    /// Queues a message for the peers that subscribe to `topic`.
    pub(super) fn publish(
        &self,
        encoder: &mut MetadataEncoder<'_>,
        delivery: &Delivery,
        topic: String,
    ) -> Result<Outcome, SendFailure> {
        let envelope = &delivery.envelope;
        let (mut copies, mut dropped) = self.gateways.publish(delivery, &topic);
        if copies > 0 {
            traffic::mark_interactive();
        }
        if self
            .plain
            .iter()
            .all(|publisher| publisher.filter_count() == 0)
        {
            return Ok(Outcome::Published { copies, dropped });
        }
        let meta = match encoder.encode_with_topic(envelope, topic) {
            Ok(meta) => meta,
            Err(failure) if copies + dropped == 0 => return Err(failure),
            Err(_) => {
                return Ok(Outcome::Published {
                    copies,
                    dropped: dropped + 1,
                });
            }
        };
        let topic = meta.topic.as_deref().unwrap_or_default();
        for publisher in &self.plain {
            let Ok(published) = publisher.publish_with(topic, &meta, envelope.payload.clone())
            else {
                let reason = "the message is larger than a subscriber's buffer";
                return Err(SendFailure::refused(Refusal::TooLarge, reason));
            };
            if published.copies > 0 {
                traffic::mark_interactive();
            }
            copies += published.copies;
            // A subscriber that the ACL denies counts as absent, not as slow.
            dropped += published.dropped - published.declined;
        }
        Ok(Outcome::Published { copies, dropped })
    }

    /// Waits until a subscriber has room. Returns `false` if they are all stalled.
    async fn wait_for_room(&self, bytes: usize) -> bool {
        let has_room = async {
            while self.is_full(bytes) {
                sleep(ROOM_CHECK_INTERVAL).await;
            }
        };
        timeout(STALL_TIME, has_room).await.is_ok()
    }
}

impl FanOut for Publishers {
    fn has_subscribers(&self) -> bool {
        self.has_readers || self.durable.is_some() || self.has_peers()
    }

    fn peers(&self) -> usize {
        let plain = self.plain.iter().map(|plain| plain.subscriber_count());
        let durable = self.durable.as_ref().map_or(0, |durable| durable.peers());
        plain.sum::<usize>() + self.gateways.count() + durable
    }

    fn awaited_readers(&self) -> Vec<RouteId> {
        self.awaited_readers.lock().clone()
    }

    fn slow_subscriber(&self) -> Option<String> {
        self.gateways.slow_subscriber().map(|key| key.to_string())
    }

    fn warning(&self) -> Option<String> {
        for plain in &self.plain {
            let warning =
                plain.describe_consumer(|peer| WrongReader::ConsumerAtPublisher.describe(peer));
            if warning.is_some() {
                return warning;
            }
        }
        let mut publishers = self.plain.iter();
        let filter = publishers.find_map(|plain| plain.find_filter(mqtt_filter::is_suspect));
        let filter = filter.or_else(|| self.gateways.find_filter(mqtt_filter::is_suspect));
        match filter {
            Some(filter) => Some(mqtt_filter::describe(&filter)),
            None => self.durable.as_ref()?.warning(),
        }
    }

    fn topic_drops(&self) -> Vec<TopicDrops> {
        let topics = self.plain.iter().flat_map(|publisher| publisher.drops());
        let topics = topics.map(|drops| TopicDrops {
            topic: drops.topic.to_string(),
            subscriber_budget: drops.subscriber_budget,
            subscriber_queue: drops.subscriber_queue,
            no_parked_connection: drops.no_parked_connection,
            declined: drops.declined,
        });
        topics.chain(self.gateways.drops()).collect()
    }
}

/// Publishes a route's messages at a path that no route reads, on every weida listener.
pub(crate) struct PublishSink {
    pub(crate) route: Arc<WeidaRoute>,
    pub(crate) publishers: Arc<Publishers>,
    pub(crate) sink: SinkHandle,
}

impl PublishSink {
    /// Runs until the handle is closed or `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        self.sink.set_state(ConnectionState::Connected);
        let mut encoder = MetadataEncoder::new(self.route.spec());
        let path = self
            .publishers
            .plain
            .first()
            .map_or("", |first| first.path());
        let mut batch = Vec::new();
        let mut outcomes = Vec::new();
        // The route's buffer absorbs a burst. That adds no delay if the source never waits, and if
        // no subscriber could take a message anyway.
        let absorbs_bursts = !self.route.spec().source.origin.has_backpressure();
        let mut is_stalled = false;
        let publish_all = async {
            while let Some(taken) = self.sink.recv_many(&mut batch, BATCH).await {
                // Keys with an undelivered message, which later messages must not overtake.
                let mut blocked_keys: Vec<(u64, Outcome)> = Vec::new();
                for delivery in batch.drain(..) {
                    if let Some((_, outcome)) =
                        blocked_keys.iter().find(|(key, _)| *key == delivery.key)
                    {
                        outcomes.push((delivery.id, outcome.clone()));
                        continue;
                    }
                    let bytes = delivery.envelope.payload.len();
                    is_stalled = absorbs_bursts
                        && self.publishers.is_full(bytes)
                        && (is_stalled || !self.publishers.wait_for_room(bytes).await);
                    let topic = destination_topic(self.route.spec(), &delivery.envelope);
                    while let Ok(topic) = &topic
                        && self.publishers.must_wait_for_memory(topic, bytes)
                    {
                        sleep(MEMORY_CHECK_INTERVAL).await;
                    }
                    let published = topic
                        .and_then(|topic| self.publishers.publish(&mut encoder, &delivery, topic));
                    if let Ok(Outcome::Published {
                        copies: 1..,
                        dropped,
                    }) = published
                    {
                        self.route.stats().record_lost_copies(dropped);
                    }
                    let retries_unroutable =
                        delivery.envelope.terms.on_unroutable == Unroutable::Retry;
                    match published {
                        Ok(Outcome::Published { copies: 0, dropped }) if retries_unroutable => {
                            let outcome = match dropped {
                                0 => Outcome::Published { copies: 0, dropped },
                                _ => Outcome::Unavailable,
                            };
                            blocked_keys.push((delivery.key, outcome.clone()));
                            outcomes.push((delivery.id, outcome));
                        }
                        Ok(outcome) => outcomes.push((delivery.id, outcome)),
                        Err(failure) => failure.complete(&self.sink, delivery.id, path),
                    }
                }
                self.sink.complete(outcomes.drain(..));
                if taken == BATCH {
                    // Yield so that the tasks that write to subscribers can run. Otherwise their
                    // queues overflow.
                    tokio::task::yield_now().await;
                }
            }
        };
        stop.run_until_cancelled(publish_all).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_that_keeps_returning_holds_up_a_route_only_once() {
        let start = Instant::now();
        let mut shortage = Shortage::default();
        let seconds = [0, 4, 5, 9, 13, 18, 22, 23];
        let waits = seconds.map(|at| shortage.record(start + Duration::from_secs(at)));
        assert_eq!(waits, [true, true, false, false, false, true, true, false]);
    }
}
