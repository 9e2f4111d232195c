//! Subscriptions and message fan-out for one listener group. A *listener group* is the listeners
//! with the same `mqtt.group`.
//!
//! A publish reads an immutable snapshot of the subscription trie, and a subscribe replaces the
//! snapshot, so publishers never wait for subscription changes. Copies are pushed directly into the
//! sessions' queues.

mod cow_map;
mod missed;
mod replay;
mod retained;
mod shared;
mod trie;

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use cow_map::CowMap;
pub(crate) use retained::{RetainedMessages, RetainedQuota, RetainedQuotaExceeded};
use shared::{Dispatch, SharedSubscriptions};
pub(crate) use shared::{ShareGroup, ShareSettings, StoredQueues};
pub(crate) use trie::Trie;

use super::session::message::Message;
pub(crate) use super::session::replay::Cursor as RetainedCursor;
use super::session::stored_key::StoredKey;
use super::settlement::FanOutTracker;
use super::waiting_sinks::WaitingSinks;
use crate::broker::session::{
    BlockedPublishSlot, CommitWaiter, EnqueueResult, HeldCopy, Journal, JournalToken, MessageCopy,
    Session, SessionRouter, StoreHealth, Subscription, WakeList,
};
use crate::codec::{SubscriptionIds, TopicFilter, TopicName};

/// Prefix of a shared subscription's filter.
const SHARE_PREFIX: &[u8] = b"$share/";
/// Maximum number of subscription identifiers in one copy. They are not charged to the memory
/// budget, and a client can make thousands of its filters match one topic.
const MAX_SUBSCRIPTION_IDS: usize = 128;
/// Maximum number of copies of one message for one session. The last serves all further matches.
const MAX_COPIES_PER_SESSION: usize = 128;

/// Subscriptions and retained messages of one listener group.
#[derive(Debug)]
pub(crate) struct Router {
    trie: ArcSwap<Trie<Subscription>>,
    /// Serializes writers of `trie`.
    write_lock: Mutex<()>,
    shares: SharedSubscriptions,
    retained: RetainedMessages,
    waiting_sinks: WaitingSinks,
}

/// The context of one call of [`Router::publish`].
#[derive(Debug, Default)]
pub(crate) struct PublishContext<'a> {
    /// Number of the publishing session, for No Local. `None` for routed messages and replies.
    pub(crate) origin: Option<u64>,
    /// Set if the message comes from a route.
    pub(crate) tracker: Option<&'a FanOutTracker<'a>>,
    /// Collects the number of each session that receives a copy. If set, a shared subscription
    /// assigns a member immediately instead of queueing the copy.
    pub(crate) receivers: Option<&'a mut Vec<u64>>,
    /// Set if the publisher can wait for space in a full queue.
    pub(crate) blocked_slot: Option<&'a BlockedPublishSlot>,
    /// Set to defer wake-ups until the end of a batch.
    pub(crate) wakes: Option<&'a mut WakeList>,
    /// Set if the publisher can pause. Collects what it has to wait for.
    pub(crate) waits: Option<&'a mut Waits>,
}

/// The reasons for a publisher to pause.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// The subscribers that need time to catch up.
    pub(crate) behind: Vec<BehindSubscriber>,
    /// The copies for which there is no memory yet.
    pub(crate) held: Vec<HeldCopy>,
    /// The commit that frees the memory of copies that exceed the budget.
    pub(crate) store: Option<StoreWait>,
}

impl Waits {
    pub(crate) const fn is_empty(&self) -> bool {
        self.behind.is_empty() && self.held.is_empty() && self.store.is_none()
    }
}

/// A message that exceeds the memory budget until it is in the store.
#[derive(Debug)]
pub(crate) struct StoreWait {
    journal: Arc<dyn Journal>,
    commit: JournalToken,
    /// The size of the message.
    pub(crate) bytes: usize,
}

impl StoreWait {
    /// Waits until the message is written, or the store is full. A full store may need the
    /// publisher's own acknowledgements to get room.
    pub(crate) async fn wait(self) {
        let mut waiter = CommitWaiter::new(&self.journal);
        poll_fn(|cx| match waiter.poll(self.commit, cx) {
            Poll::Pending if self.journal.health() != StoreHealth::Full => Poll::Pending,
            Poll::Pending | Poll::Ready(()) => Poll::Ready(()),
        })
        .await;
    }
}

/// A subscriber whose queue is more than half full, although it has kept up so far.
#[derive(Debug)]
pub(crate) struct BehindSubscriber {
    pub(crate) session: Arc<Session>,
    /// Cancelled when publishers may continue.
    pub(crate) caught_up: CancellationToken,
}

impl BehindSubscriber {
    /// How long a subscriber may take to catch up.
    const MAX_PAUSE: Duration = Duration::from_secs(1);

    /// Waits until the subscriber has caught up. If it takes too long from `start`, it delays
    /// publishers no more.
    pub(crate) async fn wait(self, start: Instant) {
        let caught_up = timeout_at(start + Self::MAX_PAUSE, self.caught_up.cancelled());
        if caught_up.await.is_err() {
            self.session.outbound().mark_lagging();
        }
    }
}

/// The listener group has reached its subscription limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooManySubscriptions;

/// The result of a fan-out.
#[derive(Debug, Default)]
pub(crate) struct FanOutResult {
    /// Number of copies for sessions and shared subscriptions, including dropped ones.
    pub(crate) matched: usize,
    /// Some queue is filling up.
    pub(crate) congested: bool,
    /// Commits when all copies are persisted.
    pub(crate) commit: JournalToken,
    /// Set if the publisher must pause, whether or not it passed [`Waits`].
    pub(crate) store_wait: Option<StoreWait>,
}

impl SessionRouter for Router {
    fn notify_sinks(&self) {
        self.waiting_sinks.notify();
    }

    fn remove_subscriptions(&self, session: &Session, filters: &mut dyn Iterator<Item = &[u8]>) {
        self.unsubscribe(session, filters);
    }
}

impl Router {
    pub(crate) fn new(retained: RetainedMessages, shares: ShareSettings) -> Self {
        Self {
            trie: ArcSwap::default(),
            write_lock: Mutex::default(),
            shares: SharedSubscriptions::new(shares),
            retained,
            waiting_sinks: WaitingSinks::default(),
        }
    }

    /// Returns the route sinks that wait for a subscriber or for queue space.
    pub(crate) fn waiting_sinks(&self) -> &WaitingSinks {
        &self.waiting_sinks
    }

    /// Returns whether any subscription can match a topic that starts with `prefix`, which is
    /// empty or ends with `/`.
    pub(crate) fn has_subscribers_below(&self, prefix: &[u8]) -> bool {
        self.trie.load().matches_below(prefix) || self.shares.trie().matches_below(prefix)
    }

    /// Returns the retained messages.
    pub(crate) fn retained(&self) -> &RetainedMessages {
        &self.retained
    }

    /// Adds or replaces a subscription, effective immediately. Returns whether it is new.
    ///
    /// # Errors
    ///
    /// Returns [`TooManySubscriptions`] if the group already has `max_total` subscriptions.
    pub(crate) fn subscribe(
        &self,
        filter: &TopicFilter,
        subscription: Subscription,
        max_total: usize,
    ) -> Result<bool, TooManySubscriptions> {
        if filter.is_shared() {
            let max_members = max_total.saturating_sub(self.trie.load().len());
            let joined = self.shares.join(filter, subscription, max_members);
            self.waiting_sinks.notify();
            return joined;
        }
        let _write_lock = self.write_lock.lock();
        let mut trie = Trie::clone(&self.trie.load());
        let full = trie.len() + self.shares.len() >= max_total;
        let number = subscription.session.number();
        let old = trie.insert(filter.as_bytes(), number, subscription);
        if full && old.is_none() {
            return Err(TooManySubscriptions);
        }
        self.trie.store(Arc::new(trie));
        self.waiting_sinks.notify();
        Ok(old.is_none())
    }

    /// Removes subscriptions of one session, effective immediately.
    pub(crate) fn unsubscribe<'a>(
        &self,
        session: &Session,
        filters: impl IntoIterator<Item = &'a [u8]>,
    ) {
        let mut shared = Vec::new();
        let _write_lock = self.write_lock.lock();
        let mut trie = Trie::clone(&self.trie.load());
        for filter in filters {
            if filter.starts_with(SHARE_PREFIX) {
                shared.push(filter);
            } else {
                trie.remove(filter, session.number());
            }
        }
        self.trie.store(Arc::new(trie));
        for filter in shared {
            self.shares.leave(filter, session);
        }
        self.waiting_sinks.notify();
    }

    /// Moves restored messages from `queues` to their shared subscriptions.
    pub(crate) fn restore_shared_queues(&self, queues: &mut StoredQueues) {
        self.shares.restore(queues);
    }

    /// Returns the shared subscriptions by their key in the store.
    pub(crate) fn stored_shares(&self) -> HashMap<StoredKey, Arc<ShareGroup>> {
        self.shares.stored()
    }

    /// Returns whether a message on this topic would be persisted for any subscriber.
    pub(crate) fn would_persist(&self, name: &TopicName) -> bool {
        let topic = name.as_bytes();
        let mut would_persist = false;
        let mut check = |subscription: &Subscription| {
            let session = &subscription.session;
            let filtered = subscription.filtered;
            would_persist |= subscription.is_durable() && session.may_deliver(filtered, name);
        };
        let trie = self.trie.load();
        trie.visit(topic, |table| {
            table
                .iter()
                .for_each(|(_, subscription)| check(subscription))
        });
        let shares = self.shares.trie();
        let mut shared = false;
        shares.visit(topic, |groups| {
            shared |= groups.iter().any(|(_, group)| group.is_durable());
        });
        would_persist || shared
    }

    /// Returns the number of subscriptions, counting each member of a shared one.
    pub(crate) fn len(&self) -> usize {
        self.trie.load().len() + self.shares.len()
    }

    /// Returns whether there is more than one subscription. A shared one counts once.
    pub(crate) fn has_several_subscriptions(&self) -> bool {
        self.trie.load().len() + self.shares.trie().len() > 1
    }

    /// Returns whether there is more than one subscription or member of a shared one.
    pub(crate) fn has_several_subscribers(&self) -> bool {
        self.len() > 1
    }

    /// Queues one copy for each matching session and each matching shared subscription. If one of
    /// a session's matching subscriptions has an identifier, each of them gets its own copy.
    ///
    /// `make_message` is called at most once, and only if there is a match.
    pub(crate) fn publish(
        &self,
        topic: &[u8],
        context: PublishContext<'_>,
        make_message: impl FnOnce() -> Arc<Message>,
    ) -> FanOutResult {
        let mut make_message = Some(make_message);
        let mut once = || make_message.take().expect("the message is made once")();
        self.publish_erased(topic, context, &mut once)
    }

    /// The body of [`Self::publish`], which is too large to compile for each caller.
    fn publish_erased(
        &self,
        topic: &[u8],
        context: PublishContext<'_>,
        make_message: &mut dyn FnMut() -> Arc<Message>,
    ) -> FanOutResult {
        let trie = self.trie.load();
        let mut first_table: Option<&CowMap<u64, Subscription>> = None;
        let mut other_tables: Vec<&CowMap<u64, Subscription>> = Vec::new();
        trie.visit(topic, |table| match first_table {
            None => first_table = Some(table),
            Some(_) => other_tables.push(table),
        });
        let skips_groups = context.tracker.is_some_and(FanOutTracker::skips_groups);
        let mut fan_out = FanOut {
            message: None,
            make_message: Some(make_message),
            context,
            result: FanOutResult::default(),
        };
        let shares = self.shares.trie();
        if shares.len() > 0 && !skips_groups {
            shares.visit(topic, |groups| {
                groups
                    .iter()
                    .for_each(|(_, group)| fan_out.deliver_shared(group));
            });
        }
        let Some(first_table) = first_table else {
            return fan_out.result;
        };
        if other_tables.is_empty() {
            for (_, subscription) in first_table.iter() {
                fan_out.deliver(std::slice::from_ref(&subscription));
            }
            return fan_out.result;
        }
        let tables = std::iter::once(first_table).chain(other_tables);
        let mut hits: Vec<(u64, &Subscription)> = tables
            .flat_map(|table| table.iter().map(|(n, s)| (*n, s)))
            .collect();
        hits.sort_unstable_by_key(|(number, _)| *number);
        let mut group = Vec::new();
        for session_hits in hits.chunk_by(|(a, _), (b, _)| a == b) {
            group.clear();
            group.extend(session_hits.iter().map(|(_, subscription)| *subscription));
            for_each_copy(&group, |subscriptions| fan_out.deliver(subscriptions));
        }
        fan_out.result
    }
}

/// Calls `copy` for each copy that a session gets for its matching `subscriptions`, with those that
/// the copy serves.
fn for_each_copy(subscriptions: &[&Subscription], mut copy: impl FnMut(&[&Subscription])) {
    // MQTT also allows one copy with all identifiers, but clients such as Node-RED ignore it.
    // [MQTT5 3.3.4]
    let has_ids = subscriptions
        .iter()
        .any(|subscription| subscription.id.is_some());
    let separate = if has_ids {
        subscriptions.len().min(MAX_COPIES_PER_SESSION - 1)
    } else {
        0
    };
    let (separate, merged) = subscriptions.split_at(separate);
    separate.chunks(1).for_each(&mut copy);
    copy(merged);
}

/// Returns a copy of `message` with the merged options of one session's subscriptions, or `None` if
/// the session may not receive it.
fn merged_copy<'a>(
    message: Arc<Message>,
    first: &Subscription,
    others: impl Iterator<Item = &'a &'a Subscription>,
) -> Option<MessageCopy> {
    let mut granted = first.options.max_qos;
    let mut as_published = first.options.retain_as_published;
    let mut filtered = first.filtered;
    let mut subscription_ids = SubscriptionIds::default();
    if let Some(id) = first.id {
        subscription_ids.push(id);
    }
    for other in others {
        granted = granted.max(other.options.max_qos);
        as_published |= other.options.retain_as_published;
        filtered |= other.filtered;
        if let Some(id) = other.id
            && subscription_ids.as_slice().len() < MAX_SUBSCRIPTION_IDS
        {
            subscription_ids.push(id);
        }
    }
    if !first.session.may_deliver(filtered, message.topic()) {
        return None;
    }
    let qos = message.publish().qos.min(granted);
    let retain = message.publish().retain && as_published;
    Some(MessageCopy {
        retain,
        subscription_ids,
        ..MessageCopy::new(message, qos)
    })
}

/// The state of one fan-out.
struct FanOut<'a, M> {
    message: Option<Arc<Message>>,
    make_message: Option<M>,
    context: PublishContext<'a>,
    result: FanOutResult,
}

impl<M: FnOnce() -> Arc<Message>> FanOut<'_, M> {
    fn message(&mut self) -> Option<&Arc<Message>> {
        if let Some(make_message) = self.make_message.take() {
            self.message = Some(make_message());
        }
        self.message.as_ref()
    }

    /// Records that a session received a copy.
    fn record_receiver(&mut self, number: u64) {
        if let Some(receivers) = &mut self.context.receivers {
            receivers.push(number);
        }
    }

    /// Offers the message to a shared subscription.
    fn deliver_shared(&mut self, group: &Arc<ShareGroup>) {
        let Some(message) = self.message().cloned() else {
            return;
        };
        let (dispatch, commit) = match group.dispatch(&message, &self.context) {
            Ok(dispatched) => dispatched,
            Err(held) => {
                self.result.matched += 1;
                if let Some(waits) = &mut self.context.waits {
                    waits.held.push(*held);
                }
                return;
            }
        };
        self.result.commit = self.result.commit.max(commit);
        match dispatch {
            Dispatch::Assigned(number) => {
                self.result.matched += 1;
                self.record_receiver(number);
            }
            Dispatch::Queued => {
                self.result.matched += 1;
                // Make the publisher yield so that the members' drivers can run.
                self.result.congested = true;
            }
            Dispatch::AwaitsStore => {
                self.result.matched += 1;
                self.result.store_wait = Some(StoreWait {
                    journal: Arc::clone(&group.journal),
                    commit,
                    bytes: message.cost(),
                });
            }
            Dispatch::Dropped | Dispatch::TooLarge => {
                self.result.matched += 1;
            }
            Dispatch::NoMember => {}
        }
    }

    /// Queues one copy for a session, merging the options of its matching subscriptions.
    fn deliver(&mut self, subscriptions: &[&Subscription]) {
        let origin = self.context.origin;
        let is_included =
            |s: &&&Subscription| !(s.options.no_local && Some(s.session.number()) == origin);
        let mut matching = subscriptions.iter().filter(is_included);
        let Some(first) = matching.next() else {
            return;
        };
        let session = &first.session;
        let Some(message) = self.message().cloned() else {
            return;
        };
        let Some(copy) = merged_copy(message, first, matching) else {
            return;
        };
        self.result.matched += 1;
        let bytes = copy.message.cost();
        let wakes = self.context.wakes.as_deref_mut();
        let blocked_slot = self.context.blocked_slot;
        // A paused client could not acknowledge its own copies.
        let mut waits = if origin == Some(session.number()) {
            None
        } else {
            self.context.waits.as_deref_mut()
        };
        let (enqueued, commit) = match (self.context.tracker, &mut waits) {
            (Some(tracker), _) if tracker.skips(session.number()) => return,
            (Some(tracker), _) => session.enqueue_routed(copy, tracker, wakes),
            (None, None) => session.enqueue(copy, blocked_slot, wakes),
            (None, Some(waits)) => match session.enqueue_or_hold(copy, blocked_slot, wakes) {
                Ok(enqueued) => enqueued,
                Err(held) => return waits.held.push(*held),
            },
        };
        self.result.commit = self.result.commit.max(commit);
        if matches!(enqueued, EnqueueResult::Dropped | EnqueueResult::EndSession) {
            // Make the publisher yield so that the subscriber's driver can run.
            self.result.congested = true;
            return;
        }
        if enqueued == EnqueueResult::AwaitsStore {
            let journal = Arc::clone(session.persister().journal());
            self.result.store_wait = Some(StoreWait {
                journal,
                commit,
                bytes,
            });
        }
        if enqueued == EnqueueResult::Congested {
            self.result.congested = true;
            if let Some(waits) = waits
                && let Some(caught_up) = session.outbound().behind()
            {
                let session = Arc::clone(session);
                waits.behind.push(BehindSubscriber { session, caught_up });
            }
        }
        self.record_receiver(session.number());
    }
}

#[cfg(test)]
pub(crate) fn test_message(topic: &str) -> Arc<Message> {
    use crate::codec::{Publish, TopicName};
    let publish = Publish {
        qos: crate::codec::QoS::AtLeastOnce,
        topic: TopicName::parse(topic).unwrap(),
        ..Publish::default()
    };
    Arc::new(Message::new(publish, Instant::now()))
}

#[cfg(test)]
pub(crate) fn test_router() -> Router {
    tests::router()
}

#[cfg(test)]
mod tests;
