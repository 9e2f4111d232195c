//! The operations with which a cluster moves a shared subscription's messages between its shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::broker::cluster::{ForwardResult, ShareLoad};
use crate::broker::router::{Message, ShareGroup, ShareState, SharedSubscriptions, StoredQueues};
use crate::broker::session::MessageCopy;
use crate::broker::store::keys::StoredKey;
use crate::codec::TopicFilter;
use crate::config::ShareStrategy;

/// How long a queue in a cluster waits for members that were disconnected because a shard moved.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a message may wait before its queue counts as a backlog.
const MAX_DELAY: Duration = Duration::from_secs(1);

impl SharedSubscriptions {
    /// Takes the queue of `filter` from `queues`, even if the group has no members on this shard.
    pub(super) fn adopt(&self, filter: &TopicFilter, queues: &mut StoredQueues) {
        let key = StoredKey::shared(&self.settings.group, filter.as_bytes());
        if let Some(queue) = queues.0.remove(&key) {
            let mut groups = self.groups.lock();
            let group = groups.entry(filter.as_bytes().into());
            group
                .or_insert_with(|| Arc::new(ShareGroup::new(filter, &self.settings)))
                .adopt(queue);
        }
    }

    /// Takes the queues of the groups that have got members since the start.
    pub(super) fn adopt_for_members(&self, queues: &mut StoredQueues) {
        let groups = self.groups.lock();
        for group in groups.values() {
            if let Some(queue) = queues.0.remove(&group.store_key()) {
                group.adopt(queue);
            }
        }
    }

    /// Drops the groups without members that have no messages left, or that have had no members on
    /// other shards either for [`CLAIM_TIMEOUT`]. Returns the others.
    pub(super) fn sweep(
        &self,
        has_remote_members: impl Fn(&[u8]) -> bool,
        now: Instant,
    ) -> Vec<Arc<ShareGroup>> {
        let mut groups = self.groups.lock();
        groups.retain(|filter, group| {
            // Each of the group's messages has a reference to it.
            let has_messages = Arc::strong_count(group) > 1;
            let is_claimable = group.is_claimable(has_remote_members(filter), now);
            (has_messages && is_claimable) || !group.discard_if_abandoned()
        });
        groups.values().cloned().collect()
    }
}

impl ShareGroup {
    /// Returns the result of the last [`measure`](Self::measure).
    pub(crate) fn load(&self) -> ShareLoad {
        let bits = self.load.load(Ordering::Relaxed);
        ShareLoad {
            connected: bits >> 1,
            has_backlog: bits & 1 != 0,
        }
    }

    /// Counts the connected members, and checks whether they keep up.
    pub(crate) fn measure(&self, now: Instant) -> ShareLoad {
        let state = self.state.lock();
        let members = state.members.iter();
        let connected = members.filter(|member| member.session.outbound().is_responsive());
        let bits = (connected.count() as u64) << 1 | u64::from(has_backlog(&state, now));
        self.load.store(bits, Ordering::Relaxed);
        self.load()
    }

    /// Puts messages from the store at the front of the queue, and keeps it without members.
    pub(crate) fn adopt(self: &Arc<Self>, messages: Vec<(u64, Arc<Message>)>) {
        self.state.lock().keeps_queue = true;
        let copies = messages
            .into_iter()
            .map(|(seq, message)| self.stored_copy(seq, message));
        self.requeue(copies.collect());
    }

    /// Returns whether all members on this shard have left.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.lock().members.is_empty()
    }

    /// Returns whether a member on this shard is connected and acknowledges its messages.
    pub(crate) fn has_responsive_member(&self) -> bool {
        self.state.lock().has_responsive_member()
    }

    /// Returns whether any shard has had a member within [`CLAIM_TIMEOUT`]. The timeout starts at
    /// the first call that finds none.
    pub(crate) fn is_claimable(&self, has_remote_members: bool, now: Instant) -> bool {
        let mut state = self.state.lock();
        if has_remote_members || !state.members.is_empty() {
            state.unclaimed_since = None;
            return true;
        }
        now < *state.unclaimed_since.get_or_insert(now) + CLAIM_TIMEOUT
    }

    /// Drops the queue if all members on this shard have left, and returns whether they have.
    pub(crate) fn discard_if_abandoned(&self) -> bool {
        let mut state = self.state.lock();
        if state.members.is_empty() {
            state.keeps_queue = false;
            state.queue.discard_all();
        }
        state.members.is_empty()
    }

    /// Returns whether the queued messages should go to the members on another shard.
    pub(crate) fn needs_relief(&self, now: Instant) -> bool {
        let follows_load = match self.strategy {
            ShareStrategy::RoundRobin | ShareStrategy::Random | ShareStrategy::LeastInflight => {
                true
            }
            ShareStrategy::Sticky | ShareStrategy::HashTopic | ShareStrategy::HashClient => false,
        };
        let state = self.state.lock();
        !state.queue.is_empty()
            && (!state.has_responsive_member() || (follows_load && has_backlog(&state, now)))
    }

    /// Takes up to `max` messages from the queue. They stay in the store until they are passed to
    /// [`finish_move`](Self::finish_move) or [`requeue`](Self::requeue).
    pub(crate) fn take(&self, max: usize) -> Vec<MessageCopy> {
        let mut state = self.state.lock();
        let copies = std::iter::from_fn(|| state.queue.pop_front());
        let copies = copies.take(max).collect();
        self.update_has_queued(&state);
        copies
    }

    /// Deletes a message that another shard has taken over.
    pub(crate) fn finish_move(&self, mut copy: MessageCopy, result: ForwardResult) {
        match (copy.ticket.take(), result) {
            (Some(ticket), ForwardResult::Rejected) => ticket.rejected(),
            (Some(ticket), _) => ticket.acked(),
            (None, _) => {}
        }
        self.state.lock().queue.delete(&copy);
    }
}

fn has_backlog(state: &ShareState, now: Instant) -> bool {
    let oldest = state.queue.oldest();
    state.queue.is_congested() || oldest.is_some_and(|received_at| received_at + MAX_DELAY <= now)
}
