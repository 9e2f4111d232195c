//! Member selection and dispatch for one shared subscription.

mod overflow;

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_engine::DropCause;

use super::member::{Readiness, is_connected, is_too_large, offer};
use super::{ShareQueue, ShareSettings};
use crate::broker::router::PublishContext;
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{
    AwaitedQueue, EnqueueResult, HeldCopy, Journal, JournalToken, Line, MessageCopy, Persister,
    Reader, Session, SharedQueue, Subscription,
};
use crate::broker::settlement::{DeliveryTicket, FanOutTracker, QueueOutcome, Recipient};
use crate::codec::{QoS, TopicFilter};
use crate::config::ShareStrategy;
use crate::metrics::ListenerMetrics;

/// Maximum number of members that the least-in-flight strategy compares per message.
const MAX_COMPARED: usize = 8;
/// Maximum number of ineligible messages that a member skips in the queue.
const MAX_SKIPPED: usize = 64;

/// One shared subscription: its members and its queue.
#[derive(Debug)]
pub(crate) struct ShareGroup {
    /// Unique number, used as the key in the trie.
    number: u64,
    /// The filter without its `$share/{name}/` prefix.
    pattern: Box<[u8]>,
    strategy: ShareStrategy,
    hasher: RandomState,
    metrics: Arc<ListenerMetrics>,
    /// Key of the group's rows in the store.
    store_key: StoredKey,
    pub(in crate::broker::router) journal: Arc<dyn Journal>,
    state: Mutex<ShareState>,
    /// Whether the queue is non-empty. Lets members skip the lock.
    has_queued: AtomicBool,
}

#[derive(Debug)]
struct ShareState {
    members: Vec<Subscription>,
    /// Index of the next member in round-robin order.
    next: usize,
    /// The same for the copies that overflow the queue.
    next_stored: usize,
    queue: ShareQueue,
    /// Whether a route waits for space because the full queue rejected its message.
    is_route_waiting: bool,
    /// The publishers that wait for memory.
    line: Weak<Line>,
    /// Whether such a wait has timed out. No publisher waits again until the members keep up.
    has_waited_out: bool,
}

/// The result of offering a message to a shared subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dispatch {
    /// Assigned to the session with this number.
    Assigned(u64),
    /// Queued until a member has space.
    Queued,
    /// Queued beyond the memory budget. The publisher must pause until the copy is committed.
    AwaitsStore,
    /// Dropped because of a limit.
    Dropped,
    /// It exceeds the Maximum Packet Size of every connected member.
    TooLarge,
    /// No member is available.
    NoMember,
}

impl ShareGroup {
    pub(super) fn new(filter: &TopicFilter, settings: &ShareSettings) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);
        let store_key = StoredKey::shared(&settings.group, filter.as_bytes());
        let persister = Persister::new(
            Arc::clone(&settings.journal),
            Some(QueueId::Shared(store_key)),
        );
        Self {
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            pattern: filter.pattern().into(),
            strategy: settings.strategy,
            hasher: RandomState::new(),
            metrics: Arc::clone(&settings.metrics),
            state: Mutex::new(ShareState {
                members: Vec::new(),
                next: 0,
                next_stored: 0,
                queue: ShareQueue::new(filter.as_str(), settings, persister),
                is_route_waiting: false,
                line: Weak::new(),
                has_waited_out: false,
            }),
            store_key,
            journal: Arc::clone(&settings.journal),
            has_queued: AtomicBool::new(false),
        }
    }

    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) const fn pattern(&self) -> &[u8] {
        &self.pattern
    }

    /// Returns whether the group's queue is persisted.
    pub(in crate::broker::router) fn is_durable(&self) -> bool {
        has_durable_member(&self.state.lock())
    }

    /// Appends messages from the store to the queue.
    pub(super) fn restore(self: &Arc<Self>, messages: Vec<(u64, Arc<Message>)>) {
        let mut state = self.state.lock();
        for (seq, message) in messages {
            state.queue.restore(self.stored_copy(seq, &message));
        }
        self.update_has_queued(&state);
    }

    fn stored_copy(self: &Arc<Self>, seq: u64, message: &Arc<Message>) -> MessageCopy {
        MessageCopy {
            queue_id: Some(QueueId::Shared(self.store_key)),
            stored_seq: seq,
            seq,
            ..self.copy_of(message)
        }
    }

    /// Updates a member's subscription. Returns `false` if the session is not a member.
    pub(super) fn replace(&self, subscription: &Subscription) -> bool {
        let mut state = self.state.lock();
        let number = subscription.session.number();
        let mut members = state.members.iter_mut();
        let existing = members.find(|member| member.session.number() == number);
        existing
            .map(|member| member.clone_from(subscription))
            .is_some()
    }

    /// Adds a member and returns their number.
    pub(super) fn join(&self, subscription: Subscription) -> usize {
        let mut state = self.state.lock();
        state.members.push(subscription);
        state.members.len()
    }

    /// Removes a member and returns how many remain, or `None` if the session was not a member.
    pub(super) fn leave(&self, number: u64) -> Option<usize> {
        let mut state = self.state.lock();
        let index = state
            .members
            .iter()
            .position(|member| member.session.number() == number)?;
        state.members.remove(index);
        if index < state.next {
            state.next -= 1;
        }
        if state.members.is_empty() {
            state.queue.discard_all();
        }
        if !state.has_responsive_member() {
            state.queue.mark_overdue();
        }
        self.update_has_queued(&state);
        Some(state.members.len())
    }

    /// Assigns a message to a member, or queues it until one has space. If the publisher can
    /// pause, the copy is returned while the members read but there is no memory for it.
    pub(in crate::broker::router) fn dispatch(
        self: &Arc<Self>,
        message: &Arc<Message>,
        context: &PublishContext<'_>,
    ) -> Result<(Dispatch, JournalToken), Box<HeldCopy>> {
        let mut state = self.state.lock();
        if let Some(tracker) = context.tracker {
            return Ok(self.dispatch_routed(&mut state, message, context, tracker));
        }
        let copy = self.copy_of(message);
        if context.waits.is_none() {
            return Ok(self.assign_or_drop(&mut state, copy, context));
        }
        let origin = context.origin;
        let must_line_up = state.line.strong_count() > 0 && state.is_worth_a_wait(&copy, origin);
        let offered = if must_line_up {
            Err(copy)
        } else {
            self.assign_or_queue(&mut state, copy, context, true)
        };
        offered.map_err(|copy| {
            let group = Arc::clone(self);
            let line = Line::join(&mut state.line);
            HeldCopy::new(AwaitedGroup { group, origin }, copy, line)
        })
    }

    fn copy_of(self: &Arc<Self>, message: &Arc<Message>) -> MessageCopy {
        MessageCopy {
            share: Some(Arc::<Self>::clone(self)),
            ..MessageCopy::new(Arc::clone(message), message.publish().qos)
        }
    }

    /// Dispatches a routed message, under the same rules as a session's queue.
    fn dispatch_routed(
        self: &Arc<Self>,
        state: &mut ShareState,
        message: &Arc<Message>,
        context: &PublishContext<'_>,
        tracker: &FanOutTracker<'_>,
    ) -> (Dispatch, JournalToken) {
        let recipient = Recipient::SharedGroup;
        let qos0 = message.publish().qos == QoS::AtMostOnce;
        let counts = |member: &&Subscription| {
            !tracker.requires_subscriber() || member.session.outbound().counts_as_subscriber()
        };
        if !state.members.iter().any(|member| counts(&member)) {
            return (Dispatch::NoMember, JournalToken::COMMITTED);
        }
        // Only a persistent member ensures that a stored message is delivered.
        let mut members = state.members.iter().filter(counts);
        let outcome = match qos0 {
            false if members.any(|member| member.session.is_persistent()) => QueueOutcome::Stored,
            false if tracker.confirm => QueueOutcome::Confirming,
            false | true => QueueOutcome::Sent,
        };
        // Do not evict a copy that the route still waits for, because its message would be
        // dead-lettered.
        let may_evict = !(outcome == QueueOutcome::Confirming && tracker.backpressure);
        if outcome == QueueOutcome::Stored {
            state.make_room(message);
        }
        if !qos0 && state.queue.rejects(message.cost(), may_evict) {
            state.queue.record_full();
            tracker.record(QueueOutcome::Full);
            state.is_route_waiting = true;
            return (Dispatch::Dropped, JournalToken::COMMITTED);
        }
        let mut ticket = match outcome {
            QueueOutcome::Confirming => Some(tracker.confirmation(recipient, false)),
            _ if !qos0 && tracker.backpressure && state.queue.is_congested() => {
                Some(tracker.delay())
            }
            _ => None,
        };
        if ticket.is_some() && !state.has_responsive_member() {
            ticket = ticket.and_then(DeliveryTicket::into_overdue);
        }
        let copy = MessageCopy {
            ticket,
            ..self.copy_of(message)
        };
        let (dispatch, commit) = self.assign_or_drop(state, copy, context);
        match dispatch {
            Dispatch::Assigned(_) | Dispatch::Queued | Dispatch::AwaitsStore => {
                tracker.record(outcome)
            }
            Dispatch::Dropped => tracker.record(QueueOutcome::Dropped),
            Dispatch::TooLarge => tracker.confirmation(recipient, false).rejected(),
            Dispatch::NoMember => {}
        }
        (dispatch, commit)
    }

    /// Gives a copy to a member, queues it, or applies the overflow policy.
    fn assign_or_drop(
        &self,
        state: &mut ShareState,
        copy: MessageCopy,
        context: &PublishContext<'_>,
    ) -> (Dispatch, JournalToken) {
        self.assign_or_queue(state, copy, context, false)
            .unwrap_or((Dispatch::Dropped, JournalToken::COMMITTED))
    }

    /// Gives a copy to a member, or queues it. Returns it only if its publisher `can_wait` and should.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn assign_or_queue(
        &self,
        state: &mut ShareState,
        mut copy: MessageCopy,
        context: &PublishContext<'_>,
        can_wait: bool,
    ) -> Result<(Dispatch, JournalToken), MessageCopy> {
        let qos = copy.qos;
        let first = self.first_candidate(state, &copy.message, context.origin);
        let can_queue = qos != QoS::AtMostOnce && context.receivers.is_none();
        // Do not overtake queued messages. QoS 0 is not ordered relative to them.
        if state.queue.is_empty() || qos == QoS::AtMostOnce {
            copy = match offer(&state.members, first, copy, Readiness::Now) {
                Ok((index, commit)) => {
                    state.has_waited_out = false;
                    return Ok((self.record_assignment(state, index), commit));
                }
                Err(copy) => copy,
            };
        }
        if is_too_large(&state.members, &copy) {
            self.metrics.too_large_for_peer.add(1);
            self.metrics
                .count_lost(DropCause::TooLarge, copy.losses_if_discarded());
            if let Some(ticket) = copy.ticket.take() {
                ticket.rejected();
            }
            return Ok((Dispatch::TooLarge, JournalToken::COMMITTED));
        }
        let should_wait = can_wait && state.is_worth_a_wait(&copy, context.origin);
        if !can_queue {
            // The copy cannot use the group's queue, so queue it at any connected member.
            return match offer(&state.members, first, copy, Readiness::Connected) {
                Ok((index, commit)) => Ok((self.record_assignment(state, index), commit)),
                Err(copy) if should_wait => Err(copy),
                Err(copy) if is_connected(&state.members) => {
                    state.queue.discard(copy);
                    Ok((Dispatch::Dropped, JournalToken::COMMITTED))
                }
                Err(_) => Ok((Dispatch::NoMember, JournalToken::COMMITTED)),
            };
        }
        if state.members.is_empty() {
            return Ok((Dispatch::NoMember, JournalToken::COMMITTED));
        }
        if !should_wait && !state.make_room(&copy.message) && state.queue.is_empty() {
            self.update_has_queued(state);
            let sender_waits = context.tracker.is_none_or(|tracker| tracker.confirm);
            copy = match state.store_at_member(copy, sender_waits) {
                Ok((EnqueueResult::AwaitsStore, commit)) => {
                    return Ok((Dispatch::AwaitsStore, commit));
                }
                Ok((_, commit)) => return Ok((Dispatch::Queued, commit)),
                Err(copy) => copy,
            };
        }
        self.enqueue(state, copy, should_wait)
    }

    /// Appends a copy to the group's queue. Without memory, returns it if its publisher `should_wait`.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn enqueue(
        &self,
        state: &mut ShareState,
        copy: MessageCopy,
        should_wait: bool,
    ) -> Result<(Dispatch, JournalToken), MessageCopy> {
        let was_empty = state.queue.is_empty();
        let mut members = state.members.iter();
        // A member can be idle although the queue is non-empty, if it is ineligible for the first
        // messages or the memory budget was exhausted. Nothing else would wake it.
        let idle = members.find(|member| member.is_ready(&copy, Readiness::Now));
        let idle = idle.map(|member| Arc::clone(&member.session));
        let durable = has_durable_member(state);
        let (queued, commit) = if should_wait {
            (true, state.queue.try_push_back(copy, durable)?)
        } else {
            let reader = state.reader();
            state.queue.push_back(copy, durable, reader)
        };
        self.has_queued.store(true, Ordering::Release);
        if was_empty {
            // A member may have gained space, and found the queue empty, since it was offered the copy.
            self.drain_queue(state);
        }
        if let Some(idle) = idle
            && !state.queue.is_empty()
        {
            idle.waker().wake();
        }
        let dispatch = if queued {
            Dispatch::Queued
        } else {
            Dispatch::Dropped
        };
        Ok((dispatch, commit))
    }

    /// Drops the members and the queued messages, which have references to the group. Their rows
    /// stay in the store.
    pub(super) fn unload(&self) {
        let mut state = self.state.lock();
        let members = std::mem::take(&mut state.members);
        while state.queue.pop_front().is_some() {}
        drop(state);
        drop(members);
    }

    /// Assigns queued messages to members that have space.
    fn drain_queue(&self, state: &mut ShareState) {
        while let Some(copy) = state.queue.pop_front() {
            let first = self.first_candidate(state, &copy.message, None);
            match offer(&state.members, first, copy, Readiness::Now) {
                Ok((index, _)) => {
                    self.record_assignment(state, index);
                }
                Err(copy) if state.members.is_empty() => state.queue.discard(copy),
                Err(copy) => {
                    state.queue.put_back(copy);
                    break;
                }
            }
        }
        self.update_has_queued(state);
    }

    /// Returns the index of the member to try first.
    fn first_candidate(&self, state: &ShareState, message: &Message, origin: Option<u64>) -> usize {
        let count = state.members.len().max(1);
        let hash = |hash: u64| usize::try_from(hash % count as u64).unwrap_or(0);
        match self.strategy {
            ShareStrategy::RoundRobin | ShareStrategy::Sticky => state.next % count,
            ShareStrategy::Random => hash(rand::random()),
            ShareStrategy::HashTopic => hash(self.hasher.hash_one(message.topic())),
            ShareStrategy::HashClient => hash(self.hasher.hash_one(origin)),
            ShareStrategy::LeastInflight => (0..state.members.len().min(MAX_COMPARED))
                .map(|step| (state.next + step) % count)
                .filter_map(|index| {
                    let load = state.members[index].session.outbound().load()?;
                    Some((load, index))
                })
                .min_by_key(|(load, _)| *load)
                .map_or(state.next % count, |(_, index)| index),
        }
    }

    fn record_assignment(&self, state: &mut ShareState, index: usize) -> Dispatch {
        state.next = match self.strategy {
            ShareStrategy::Sticky => index,
            _ => index + 1,
        };
        Dispatch::Assigned(state.members[index].session.number())
    }

    /// Updates `has_queued`. Call it before releasing the lock.
    fn update_has_queued(&self, state: &ShareState) {
        self.has_queued
            .store(!state.queue.is_empty(), Ordering::Release);
    }
}

impl SharedQueue for ShareGroup {
    fn store_key(&self) -> StoredKey {
        self.store_key
    }

    fn pull(&self, session: &Session) -> bool {
        if !self.has_queued.load(Ordering::Acquire) {
            return false;
        }
        let mut state = self.state.lock();
        let number = session.number();
        let found = state
            .members
            .iter()
            .position(|member| member.session.number() == number);
        let Some(index) = found else { return false };
        let member = state.members[index].clone();
        // Messages for which the member is ineligible keep their position.
        let mut skipped = Vec::new();
        let mut starved = false;
        while skipped.len() < MAX_SKIPPED
            && let Some(copy) = state.queue.pop_front()
        {
            match member.offer(copy, Readiness::Now) {
                Ok(_) => {}
                Err(copy) if member.is_eligible(&copy) => {
                    starved = member.is_ready(&copy, Readiness::Now);
                    state.queue.put_back(copy);
                    break;
                }
                Err(copy) => skipped.push(copy),
            }
        }
        for copy in skipped.into_iter().rev() {
            state.queue.put_back(copy);
        }
        self.update_has_queued(&state);
        Line::wake(&state.line);
        if !state.queue.is_congested() && std::mem::take(&mut state.is_route_waiting) {
            session.notify_routes();
        }
        starved
    }

    fn requeue(&self, copies: Vec<MessageCopy>) {
        let mut state = self.state.lock();
        let durable = has_durable_member(&state);
        for copy in copies.into_iter().rev() {
            state.queue.push_front(copy, durable);
        }
        self.drain_queue(&mut state);
        drop(state);
        self.release_routes();
    }

    fn release_routes(&self) {
        let mut state = self.state.lock();
        if !state.queue.is_empty() && !state.has_responsive_member() {
            state.queue.mark_overdue();
        }
    }

    fn count_lost(&self) {
        self.state.lock().queue.count_lost();
    }
}

/// A group, as a publisher that waits for memory sees it.
#[derive(Debug)]
struct AwaitedGroup {
    group: Arc<ShareGroup>,
    /// The number of the publisher's session.
    origin: Option<u64>,
}

impl AwaitedGroup {
    fn context(&self) -> PublishContext<'static> {
        PublishContext {
            origin: self.origin,
            ..PublishContext::default()
        }
    }
}

impl AwaitedQueue for AwaitedGroup {
    fn offer(&self, copy: MessageCopy) -> Result<JournalToken, MessageCopy> {
        let state = &mut self.group.state.lock();
        let (_, commit) = self
            .group
            .assign_or_queue(state, copy, &self.context(), true)?;
        Ok(commit)
    }

    fn push(&self, copy: MessageCopy) -> JournalToken {
        let state = &mut self.group.state.lock();
        self.group.assign_or_drop(state, copy, &self.context()).1
    }

    fn mark_waited_out(&self) {
        self.group.state.lock().has_waited_out = true;
    }
}

impl ShareState {
    /// Returns whether the publisher of `copy` should wait if there is no memory for it: a member
    /// reads, and the backlog is far from its limit.
    fn is_worth_a_wait(&self, copy: &MessageCopy, origin: Option<u64>) -> bool {
        // A QoS 2 copy must be stored together with its packet identifier.
        let must_store_now = copy.qos == QoS::ExactlyOnce && has_durable_member(self);
        if self.has_waited_out || must_store_now || !self.queue.is_short(copy.message.cost()) {
            return false;
        }
        self.members.iter().any(|member| {
            // A paused client could not acknowledge its own copies.
            Some(member.session.number()) != origin
                && member.is_eligible(copy)
                && member.session.outbound().is_draining()
        })
    }

    fn reader(&self) -> Reader {
        if self.has_responsive_member() {
            Reader::Reading
        } else {
            Reader::Absent
        }
    }

    fn has_responsive_member(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.session.outbound().is_responsive())
    }
}

/// Returns whether any member's session is durable, which makes the queue durable.
fn has_durable_member(state: &ShareState) -> bool {
    let mut members = state.members.iter();
    members.any(|member| member.session.persister().is_durable())
}
