//! The sink of a route that writes to a path with other routes, durable subscriptions or a queue.
//!
//! A message is complete when every matching reader has acknowledged it. A reader for which the writer
//! does not keep it counts as having done so at once. The queue gets a message first, so that no
//! other reader has one that it refuses.

use std::collections::{HashSet, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use slab::Slab;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use weida_broker::OfferError;
use weida_engine::adapter::RouteSpec;
use weida_engine::engine::{KeepingReaders, Progress, Unroutable, UnroutableBasis};
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::{
    Ack, AckAction, AckTag, BoxFuture, ConnectionState, Delivery, DeliveryId, Envelope, MaxWait,
    MessageId, Outcome, Reason, Resent, RouteId, SinkHandle, Topic, WEIDA,
};

use super::feed::{Backlog, Feed};
use super::feeds::Feeds;
use super::pace::Pace;
use super::readers::Readers;
use super::resends::{ReaderKeys, Resends};
use crate::errors::SendFailure;
use crate::routes::headers::MetadataEncoder;
use crate::routes::queue::{Offer, QueueWriter};
use crate::routes::route::WeidaRoute;
use crate::routes::sink::Publishers;
use crate::routes::topic::destination_topic;

/// Maximum number of deliveries that the sink takes from its route at once.
const BATCH: usize = 64;
/// The interval at which the sink looks for stalled readers, while it waits for any.
const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_SECOND: u64 = 10;
/// A stalled reader that holds a message for this many ticks is named as the cause of the writer's
/// wait. One that spools takes about a second.
const AWAITED_TICKS: u64 = 3 * TICKS_PER_SECOND;
/// The same for a reader that makes progress.
const SLOW_TICKS: u64 = 60 * TICKS_PER_SECOND;
/// How many ticks a closed sink waits for its readers. The route sends the messages again after that.
/// It must not do so earlier, and it waits ten seconds for a replaced sink.
const CLOSE_TICKS: u64 = 5 * TICKS_PER_SECOND;
/// Identifies the queue or the durable subscriptions among the readers.
const QUEUE_KEY: u64 = 0;

const NO_READER: Reason = Reason::advised(
    "no route that reads the path matches the topic",
    "Add a reader for these messages, or exclude them with `when`. `on_unroutable` on the route \
     decides what happens to them, and its readers inherit that unless they set their own.",
);

const NO_SUBSCRIBER: Outcome = Outcome::Published {
    copies: 0,
    dropped: 0,
};

/// What the readers have done with a message. The highest result of any reader counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Release {
    /// Its readers were removed before they released it.
    Untaken,
    Expired,
    Taken,
    /// The queue has it on disk.
    Stored,
    /// A reader has restarted or closed, and needs it again.
    Returned,
    /// The queue has failed to write it.
    NotStored,
}

impl Release {
    fn of(ack: &Ack, feed: &Feed) -> Self {
        match ack.action {
            AckAction::Reject if ack.outcome == Outcome::Expired => Self::Expired,
            // A reader rejects a message only because of a rule that the operator has written.
            AckAction::Acknowledge | AckAction::Reject => Self::Taken,
            AckAction::Requeue if feed.is_removed => Self::Untaken,
            AckAction::Requeue => Self::Returned,
        }
    }

    const fn outcome(self) -> Outcome {
        match self {
            Self::Taken => Outcome::Accepted,
            Self::Stored => Outcome::Stored,
            Self::Expired => Outcome::Expired,
            Self::Untaken | Self::Returned | Self::NotStored => Outcome::Unavailable,
        }
    }
}

/// A delivery that readers have not acknowledged yet. Its index is its tag at each of them.
struct Pending {
    id: DeliveryId,
    key: u64,
    message: MessageId,
    /// The readers that have not acknowledged it.
    readers: ReaderKeys,
    taken_by: ReaderKeys,
    release: Release,
    pushed_at_tick: u64,
}

/// Gives a route's messages to the readers and the peers of its path.
pub(in crate::routes) struct PathSink {
    route: Arc<WeidaRoute>,
    publishers: Arc<Publishers>,
    sink: SinkHandle,
    readers: watch::Receiver<Arc<Readers>>,
    /// Set while a reader takes the backlog of its former queue.
    readers_caught_up: Option<BoxFuture<'static, ()>>,
    feeds: Feeds,
    queue: Option<QueueWriter>,
    /// The feeds that get the message that is being offered.
    matching: Vec<usize>,
    /// The deliveries that were taken from the route, but not offered yet.
    batch: VecDeque<Delivery>,
    /// The keys of which a message in `batch` is retried. Later ones must not overtake it.
    blocked_keys: Vec<(u64, Outcome)>,
    /// The topic of the previous message at its source and at the path.
    last_topic: Option<(Topic, Topic)>,
    pending: Slab<Pending>,
    resends: Resends,
    acks: Vec<Ack>,
    /// What readers have done in this step: the tag of a message, the key of a reader, and its result.
    releases: Vec<(usize, u64, Release)>,
    outcomes: Vec<(DeliveryId, Outcome)>,
    ticks: u64,
    closed_at_tick: Option<u64>,
    /// Whether the sink counts as disconnected, because all readers are down.
    is_in_outage: bool,
}

impl PathSink {
    pub(in crate::routes) fn new(
        route: Arc<WeidaRoute>,
        publishers: Arc<Publishers>,
        sink: SinkHandle,
        readers: watch::Receiver<Arc<Readers>>,
        queue: Option<QueueWriter>,
    ) -> Self {
        Self {
            route,
            publishers,
            sink,
            readers,
            readers_caught_up: None,
            feeds: Feeds::default(),
            queue,
            matching: Vec::new(),
            batch: VecDeque::new(),
            blocked_keys: Vec::new(),
            last_topic: None,
            pending: Slab::new(),
            resends: Resends::default(),
            acks: Vec::new(),
            releases: Vec::new(),
            outcomes: Vec::new(),
            ticks: 0,
            closed_at_tick: None,
            is_in_outage: false,
        }
    }

    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    /// Signals `resync` when a reader asks for the source's state.
    ///
    /// It starts when it can lock `turn`, which passes from one configuration of the route to the next.
    pub(in crate::routes) async fn run(
        mut self,
        turn: Arc<Mutex<Resends>>,
        resync: Arc<Notify>,
        stop: CancellationToken,
    ) {
        self.sink.set_state(ConnectionState::Connected);
        // Each reader has its own `max_in_flight`, and needs a second to begin spooling.
        self.sink.set_has_own_window(self.publishers.has_readers);
        if self.is_per_peer() {
            // Other sites can take messages, so those for a full queue have to move to the spool.
            self.sink.set_has_consumers(true);
        }
        let Some(mut turn) = stop.run_until_cancelled(turn.lock()).await else {
            return;
        };
        self.resends = std::mem::take(&mut *turn);
        self.update_feeds();
        let route = Arc::clone(&self.route);
        let completer = self.sink.completer();
        let mut encoder = MetadataEncoder::new(route.spec());
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reloads = self.readers.clone();
        let mut stopped = pin!(stop.cancelled());
        let mut found_state = pin!(completer.stateful_source().fuse());
        let mut resync_if_stateful = None;
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => return,
                () = &mut found_state => {
                    resync_if_stateful = Some(&*resync);
                    self.feeds.mark_all();
                }
                Ok(()) = reloads.changed() => self.update_feeds(),
                () = self.deliver(&mut encoder, &mut ticks, resync_if_stateful) => break,
            }
        }
        // The readers must return their copies before the next sink offers them again.
        self.feeds = Feeds::default();
        for pending in self.pending.drain() {
            self.resends
                .insert(pending.key, pending.message, pending.taken_by);
        }
        *turn = self.resends;
    }

    /// Follows a reload, which has added, changed or removed readers.
    fn update_feeds(&mut self) {
        if self.sink.is_closed() {
            // A reader that is gone from here may have moved to the queue of the route's next sink.
            let unoffered = self.batch.drain(..);
            self.sink
                .complete(unoffered.map(|delivery| (delivery.id, Outcome::Unavailable)));
        }
        let readers = Arc::clone(&self.readers.borrow_and_update());
        self.readers_caught_up = readers.caught_up();
        self.feeds.update(readers, self.route.spec());
        self.sink.set_keeping_readers(self.keeping_readers());
        self.adjust_pace();
        self.sink.retry_now();
    }

    fn keeping_readers(&self) -> Option<KeepingReaders> {
        let readers = KeepingReaders {
            max_wait: self.route.spec().max_wait_at_readers?,
            keep_dead_letters: self.feeds.iter().any(Feed::may_keep_dead_letters),
        };
        self.feeds.iter().any(Feed::may_keep).then_some(readers)
    }

    /// Delivers messages until the sink has ended. This method is cancel safe.
    async fn deliver(
        &mut self,
        encoder: &mut MetadataEncoder<'_>,
        ticks: &mut Interval,
        resync: Option<&Notify>,
    ) {
        while !self.has_ended() {
            let offered = poll_fn(|cx| self.poll_step(cx, encoder, ticks, resync));
            if offered.await == BATCH {
                // The tasks that write to peers must run, or their queues overflow.
                yield_now().await;
            } else {
                consume_budget().await;
            }
        }
    }

    fn has_ended(&self) -> bool {
        self.closed_at_tick
            .is_some_and(|closed| !self.is_waiting() || self.ticks > closed + CLOSE_TICKS)
    }

    fn is_waiting(&self) -> bool {
        self.is_in_outage
            || !self.batch.is_empty()
            || !self.feeds.are_idle()
            || self.queue.as_ref().is_some_and(|queue| !queue.is_idle())
    }

    fn is_per_peer(&self) -> bool {
        self.queue.as_ref().is_some_and(QueueWriter::is_per_peer)
    }

    fn may_offer(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(caught_up) = &mut self.readers_caught_up {
            if caught_up.poll_unpin(cx).is_pending() {
                return false;
            }
            self.readers_caught_up = None;
        }
        let queue = self.queue.as_mut();
        queue.is_none_or(|queue| queue.poll_ready(cx).is_ready())
    }

    /// To the pace, durable subscriptions are peers that can always go on.
    const fn pace<'a>(&self, writer: &'a RouteSpec, has_peers: bool) -> Pace<'a> {
        Pace {
            writer,
            has_peers: has_peers || self.queue.is_some(),
        }
    }

    /// Does what can be done now. Returns the number of messages that it has offered, unless it has
    /// made no progress at all.
    fn poll_step(
        &mut self,
        cx: &mut Context<'_>,
        encoder: &mut MetadataEncoder<'_>,
        ticks: &mut Interval,
        resync: Option<&Notify>,
    ) -> Poll<usize> {
        let mut has_progress = self.poll_batch(cx).is_ready();
        // A message that arrives after a reload must reach the new readers.
        if self.readers.has_changed().unwrap_or(false) {
            self.update_feeds();
        }
        let offered = if self.may_offer(cx) {
            self.offer_batch(encoder)
        } else {
            0
        };
        has_progress |= self.poll_feeds(cx, resync).is_ready();
        has_progress |= self.poll_queue(cx).is_ready();
        self.apply_releases();
        self.sink.complete(self.outcomes.drain(..));
        if self.is_waiting() {
            if ticks.poll_tick(cx).is_ready() {
                self.tick();
                has_progress = true;
            }
        } else {
            self.publishers.awaited_readers.lock().clear();
        }
        if has_progress || offered > 0 {
            Poll::Ready(offered)
        } else {
            Poll::Pending
        }
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.closed_at_tick.is_some() {
            return Poll::Pending;
        }
        let taken = if self.batch.is_empty() && !self.is_in_outage && self.may_offer(cx) {
            self.blocked_keys.clear();
            self.queue.iter_mut().for_each(QueueWriter::start_batch);
            // Both conversions keep the allocation.
            let mut batch = Vec::from(std::mem::take(&mut self.batch));
            let taken = self.sink.poll_recv_many(cx, &mut batch, BATCH);
            self.batch = batch.into();
            taken
        } else {
            self.sink.poll_recv_many(cx, &mut Vec::new(), 0)
        };
        if taken == Poll::Ready(None) {
            self.closed_at_tick = Some(self.ticks);
            self.is_in_outage = false;
            self.adjust_pace();
            self.feeds.mark_all();
        }
        taken.map(drop)
    }

    /// Returns whether a message has to wait, because otherwise a reader or a peer would miss it.
    fn must_wait(&self, message: &Envelope, topic: Option<&Topic>, has_peers: bool) -> bool {
        if has_peers
            && let Some(topic) = topic
            && (self.publishers).must_wait_for_memory(topic.as_str(), message.payload.len())
        {
            return true;
        }
        let writer = self.route.spec();
        let is_kept = message.terms.guarantee.is_kept();
        self.pace(writer, has_peers)
            .must_wait(&self.feeds, is_kept, &self.matching)
    }

    /// Offers messages until one has to wait or a reader's backlog fills, and returns how many.
    fn offer_batch(&mut self, encoder: &mut MetadataEncoder<'_>) -> usize {
        if self.batch.is_empty() {
            return 0;
        }
        let mut peers = self.publishers.has_peers().then_some(encoder);
        let mut offered = 0;
        while let Some(delivery) = self.batch.pop_front() {
            let message = &*delivery.envelope;
            let topic = self.topic_at_path(message);
            // The dead letter of a durable subscription returns only to that.
            let is_for_all = self.queue.is_none()
                || message.headers.get(SUBSCRIPTION_HEADER).is_none()
                || !self.has_passed_path(message);
            match &topic {
                Ok(topic) if is_for_all => {
                    let writer = self.route.spec();
                    self.feeds
                        .find(topic, Resent::of(message), writer, &mut self.matching);
                }
                Ok(_) | Err(_) => self.matching.clear(),
            }
            if self.must_wait(message, topic.as_ref().ok(), peers.is_some()) {
                self.batch.push_front(delivery);
                break;
            }
            offered += 1;
            let encoder = if is_for_all {
                peers.as_deref_mut()
            } else {
                None
            };
            match self.offer(&delivery, topic, encoder) {
                Ok(Some(outcome))
                    if outcome == NO_SUBSCRIBER && self.rejects_unread(&delivery.envelope) =>
                {
                    self.sink.fail(delivery.id, NO_SUBSCRIBER, NO_READER);
                }
                Ok(Some(outcome)) => self.outcomes.push((delivery.id, outcome)),
                Ok(None) => {}
                Err(failure) => {
                    let path = self.route.spec().sink.address.as_deref();
                    failure.complete(&self.sink, delivery.id, path.unwrap_or_default());
                }
            }
            if self
                .matching
                .iter()
                .any(|index| self.feeds[*index].has_just_filled())
            {
                break;
            }
        }
        offered
    }

    /// Returns whether the route dead-letters a message because only routes can read the path.
    fn rejects_unread(&self, message: &Envelope) -> bool {
        self.route.settings().unroutable_basis == UnroutableBasis::Readers
            && message.terms.on_unroutable == Unroutable::DeadLetter
    }

    /// Gives a message to the queue and the matching readers, and to the peers if there is an encoder
    /// for them. Returns its outcome, or `None` if it has failed or has to be acknowledged first.
    fn offer(
        &mut self,
        delivery: &Delivery,
        topic: Result<Topic, SendFailure>,
        peers: Option<&mut MetadataEncoder<'_>>,
    ) -> Result<Option<Outcome>, SendFailure> {
        let mut blocked_keys = self.blocked_keys.iter();
        if let Some((_, outcome)) = blocked_keys.find(|(key, _)| *key == delivery.key) {
            return Ok(Some(outcome.clone()));
        }
        let message = &*delivery.envelope;
        let topic = topic?;
        let spec = self.route.spec();
        let resent = Resent::of(message);
        let earlier_offer = self.resends.remove(delivery.key, message.id);
        let index = self.pending.vacant_key();
        let is_stored = earlier_offer.iter().flatten().any(|key| *key == QUEUE_KEY);
        let at_queue = match &mut self.queue {
            Some(queue) if !is_stored => queue.offer(delivery, &topic, index)?,
            Some(_) | None => Offer::NotNeeded,
        };
        if at_queue == Offer::Refused {
            if let Some(taken_by) = earlier_offer {
                self.resends.insert(delivery.key, message.id, taken_by);
            }
            return Ok(None);
        }
        let published = match peers {
            Some(encoder) if earlier_offer.is_none() && resent != Some(Resent::ToOrigin) => self
                .publishers
                .publish(encoder, delivery, topic.as_str().to_owned()),
            Some(_) | None => Ok(NO_SUBSCRIBER),
        };
        let tag = index as AckTag;
        let mut taken_by = earlier_offer.unwrap_or_default();
        let mut readers = ReaderKeys::new();
        if at_queue == Offer::Writing {
            readers.push(QUEUE_KEY);
        }
        for &index in &self.matching {
            self.feeds.mark(index);
            let feed = &mut self.feeds[index];
            if taken_by.contains(&feed.key()) {
                continue;
            }
            if feed.reader.route.spec().makes_writer_wait(message) {
                readers.push(feed.key());
                feed.push(tag, spec, message, &topic);
            } else {
                taken_by.push(feed.key());
                feed.push_unkept(spec, message, &topic);
            }
        }
        if readers.is_empty() && taken_by.is_empty() {
            let published = published?;
            let is_discarded = resent.is_none() && !message.terms.on_unroutable.keeps_message();
            if published == NO_SUBSCRIBER && is_discarded {
                // The topic at the path can have a secret from a lookup table.
                let unmatched = &self.route.stats().unmatched_topics;
                unmatched.record(message.topic.as_str());
            }
            if at_queue == Offer::NoSubscription
                && published == NO_SUBSCRIBER
                && let Some(queue) = &mut self.queue
            {
                queue.refuse(delivery, OfferError::NoSubscription);
                return Ok(None);
            }
            return Ok(Some(self.outcome_at_peers(delivery, published, resent)));
        }
        if let Ok(Outcome::Published { dropped, .. }) = published {
            self.route.stats().record_lost_copies(dropped);
        }
        if readers.is_empty() {
            return Ok(Some(Outcome::Accepted));
        }
        let has_reached_peer = matches!(published, Ok(Outcome::Published { copies: 1.., .. }));
        self.pending.insert(Pending {
            id: delivery.id,
            key: delivery.key,
            message: message.id,
            readers,
            release: if has_reached_peer || !taken_by.is_empty() {
                Release::Taken
            } else {
                Release::Untaken
            },
            taken_by,
            pushed_at_tick: self.ticks,
        });
        Ok(None)
    }

    /// Returns whether a message comes from a present or former queue at this path, for example as a
    /// dead letter. It already has its topic.
    fn has_passed_path(&self, message: &Envelope) -> bool {
        let path = self.route.spec().sink.address.as_deref();
        let queue = message.headers.get(QUEUE_HEADER);
        queue.is_some() && (queue == path || self.is_per_peer())
    }

    fn topic_at_path(&mut self, message: &Envelope) -> Result<Topic, SendFailure> {
        let spec = self.route.spec();
        if self.has_passed_path(message) {
            return Ok(Topic::new(&WEIDA, message.topic.as_str()));
        }
        if let Some((at_source, at_path)) = &self.last_topic
            && *at_source == message.topic
        {
            return Ok(at_path.clone());
        }
        let topic = Topic::new(&WEIDA, destination_topic(spec, message)?);
        if spec.route.name_depends_only_on_topic() {
            self.last_topic = Some((message.topic.clone(), topic.clone()));
        }
        Ok(topic)
    }

    /// Returns the outcome of a message that no reader wants.
    fn outcome_at_peers(
        &mut self,
        delivery: &Delivery,
        published: Outcome,
        resent: Option<Resent>,
    ) -> Outcome {
        let Outcome::Published { copies, dropped } = published else {
            return published;
        };
        if copies > 0 {
            self.route.stats().record_lost_copies(dropped);
            return published;
        }
        let retries = delivery.envelope.terms.on_unroutable == Unroutable::Retry;
        // The route would retry a copy that a slow peer has missed, which is counted already.
        if resent.is_some() || (dropped > 0 && !retries) {
            self.route.stats().record_lost_copies(dropped);
            return Outcome::Filtered;
        }
        let outcome = match dropped {
            0 => NO_SUBSCRIBER,
            _ => Outcome::Unavailable,
        };
        if retries {
            self.blocked_keys.push((delivery.key, outcome.clone()));
        }
        outcome
    }

    /// Hands the pushed messages to the readers, and collects their acknowledgements.
    fn poll_feeds(&mut self, cx: &Context<'_>, resync: Option<&Notify>) -> Poll<()> {
        self.feeds.poll(cx, |feed, cx| {
            while let Some(resync) = resync
                && feed.poll_resync(cx).is_ready()
            {
                resync.notify_one();
            }
            let progress = feed.poll_acks(cx, &mut self.acks);
            for ack in self.acks.drain(..) {
                let release = Release::of(&ack, feed);
                self.releases.push((ack.tag as usize, feed.key(), release));
            }
            progress
        })
    }

    /// Collects the results of the queue's commits.
    fn poll_queue(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(queue) = &mut self.queue else {
            return Poll::Pending;
        };
        queue.poll_commits(cx, |index, outcome| {
            let release = match outcome {
                Some(Outcome::Stored) => Release::Stored,
                Some(_) => Release::Taken,
                None => Release::NotStored,
            };
            self.releases.push((index, QUEUE_KEY, release));
        })
    }

    /// Collects the outcomes of the messages that all of their readers have released.
    fn apply_releases(&mut self) {
        for (index, reader, release) in self.releases.drain(..) {
            let pending = &mut self.pending[index];
            if matches!(release, Release::Taken | Release::Stored) {
                pending.taken_by.push(reader);
            }
            pending.release = pending.release.max(release);
            pending.readers.retain(|key| *key != reader);
            if !pending.readers.is_empty() {
                continue;
            }
            let pending = self.pending.remove(index);
            let outcome = pending.release.outcome();
            if pending.release == Release::NotStored {
                let path = self.route.spec().sink.address.as_deref();
                let reason = format!("{}: {}", path.unwrap_or_default(), OfferError::StoreFull);
                self.sink.fail(pending.id, outcome, reason);
            } else {
                self.outcomes.push((pending.id, outcome));
            }
            if pending.release >= Release::Returned {
                self.resends
                    .insert(pending.key, pending.message, pending.taken_by);
            }
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        let now = Instant::now();
        let has_room = self.batch.is_empty() && self.sink.has_source_room();
        for feed in self.feeds.iter_mut() {
            feed.tick(now);
            feed.report_room(has_room);
        }
        self.adjust_pace();
        self.feeds.mark_all();
        if self.ticks.is_multiple_of(TICKS_PER_SECOND) {
            *self.publishers.awaited_readers.lock() = self.awaited_readers();
        }
    }

    /// Tells the readers whether to spool, and the writer whether they are all down.
    fn adjust_pace(&mut self) {
        if self.closed_at_tick.is_some() {
            // The next sink would offer the pending messages again, perhaps to every reader, or with
            // a lower guarantee. A lossy reader spools only those from before its writers changed.
            for feed in self.feeds.iter_mut() {
                if feed.reader.route.spec().spools_for_other_readers || feed.is_lossy() {
                    feed.spool_remainder();
                }
            }
            return;
        }
        let pace = self.pace(self.route.spec(), self.publishers.has_peers());
        pace.apply(&mut self.feeds);
        // Until a reader holds a message, nothing shows that it matches any.
        let is_in_outage =
            pace.is_outage(&self.feeds) && (self.is_in_outage || !self.pending.is_empty());
        if std::mem::replace(&mut self.is_in_outage, is_in_outage) == is_in_outage {
            return;
        }
        if !is_in_outage {
            return self.sink.set_state(ConnectionState::Connected);
        }
        // The writer can return to its source only the messages that it has itself.
        let reason = "every route that reads the path is paused or disconnected";
        self.sink
            .set_state(ConnectionState::Reconnecting(reason.into()));
        self.feeds.iter_mut().for_each(Feed::recall);
        let unoffered = self.batch.drain(..);
        self.outcomes
            .extend(unoffered.map(|delivery| (delivery.id, Outcome::Unavailable)));
    }

    /// Returns the readers that make the writer wait.
    fn awaited_readers(&self) -> Vec<RouteId> {
        let holders = |ticks: u64| -> HashSet<u64> {
            let pending = self.pending.iter().map(|(_, pending)| pending);
            let late = pending.filter(|pending| pending.pushed_at_tick + ticks <= self.ticks);
            late.flat_map(|late| late.readers.iter().copied()).collect()
        };
        let late = holders(AWAITED_TICKS);
        let very_late = holders(SLOW_TICKS);
        let is_awaited = |feed: &&Feed| {
            let is_stalled = feed.progress != Progress::Moving && late.contains(&feed.key());
            let keeps = feed.keeps_all() || feed.keeps_while_room == Some(MaxWait::Unlimited);
            let has_no_room = feed.backlog == Backlog::Stuck && keeps;
            is_stalled
                || has_no_room
                || very_late.contains(&feed.key())
                || (self.is_in_outage && feed.is_active())
        };
        let awaited = self.feeds.iter().filter(is_awaited);
        awaited
            .map(|feed| feed.reader.route.name().clone())
            .collect()
    }
}
