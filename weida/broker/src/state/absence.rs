//! Ends durable subscriptions that have no consumer: at their expiry if they have one, and otherwise
//! when their room is needed.
//!
//! Only the time in which the queue runs counts, because no consumer can connect to a stopped one.

use std::time::Duration;

use tokio::time::Instant;

use super::group::Group;
use super::{GroupId, QueueState, SubscriptionInfo};
use crate::codec::Codec;

/// How long a subscription must have had no consumer before it can be evicted.
pub(super) const EVICTABLE_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);
/// A subscription's absence is saved this many times before it can end the subscription.
const ABSENCE_STEPS: u32 = 64;

impl<C: Codec> QueueState<C> {
    /// Adds `elapsed` to the absence of each subscription without a consumer. Deletes those that
    /// have expired, and returns their descriptions.
    pub(crate) fn expire(&mut self, elapsed: Duration, now: Instant) -> Vec<SubscriptionInfo> {
        let expiry = self.limits.expiry;
        let step = expiry.min(EVICTABLE_AFTER) / ABSENCE_STEPS;
        let mut expired = Vec::new();
        for (id, group) in &mut self.groups {
            let is_absent = !group.has_consumers();
            let Some(owner) = &mut group.owner else {
                continue;
            };
            owner.absent = if is_absent {
                owner.absent + elapsed
            } else {
                Duration::ZERO
            };
            if owner.absent >= expiry {
                expired.push(*id);
            } else if owner.absent < owner.saved_absent || owner.absent >= owner.saved_absent + step
            {
                self.unsaved.insert(*id);
            }
        }
        if self.is_log_full() {
            self.evict_for_room(now);
        }
        // A full subscription may have become stalled, and a full log may have shrunk.
        self.signal_room();
        let discard = |id| self.discard(id, now);
        expired.into_iter().filter_map(discard).collect()
    }

    /// Returns the subscriptions that can be evicted, with their absence.
    fn removable(&self) -> impl Iterator<Item = (Duration, &Group)> {
        // An expiry is also the time for which a consumer can rely on its subscription.
        let has_expiry = self.limits.expiry != Duration::MAX;
        let groups = self.groups.values();
        groups
            .filter(move |group| !has_expiry && !group.has_consumers())
            .filter_map(|group| Some((group.owner.as_ref()?.absent, group)))
            .filter(|(absent, _)| *absent >= EVICTABLE_AFTER)
    }

    /// Returns the longest absence among the `wanted` subscriptions that can be evicted.
    fn longest_absent(&self, wanted: impl Fn(&Group) -> bool) -> Option<(Duration, GroupId)> {
        let candidates = self.removable().filter(|(_, group)| wanted(group));
        candidates.map(|(absent, group)| (absent, group.id)).max()
    }

    /// See [`Queue::evictable_bytes`](crate::Queue::evictable_bytes).
    pub(crate) fn evictable_bytes(&self, now: Instant) -> u64 {
        let bytes: u64 = self.removable().map(|(_, group)| group.bytes).sum();
        bytes.min(self.totals(now).bytes)
    }

    /// See [`Queue::evictable_absence`](crate::Queue::evictable_absence).
    pub(crate) fn evictable_absence(&self) -> Option<Duration> {
        let longest = self.longest_absent(|group| group.messages > 0);
        longest.map(|(absent, _)| absent)
    }

    /// Evicts the subscription that [`evictable_absence`](Self::evictable_absence) describes.
    pub(crate) fn evict_for_room(&mut self, now: Instant) -> bool {
        self.evict(|group| group.messages > 0, now)
    }

    /// Evicts the `wanted` subscription that has been absent for longest. Returns `false` if none can
    /// be evicted.
    pub(super) fn evict(&mut self, wanted: impl Fn(&Group) -> bool, now: Instant) -> bool {
        let victim = self.longest_absent(wanted);
        let Some(info) = victim.and_then(|(_, id)| self.discard(id, now)) else {
            return false;
        };
        self.evicted.push(info);
        true
    }

    /// Returns the subscriptions that were evicted since the last call.
    pub(crate) fn take_evicted(&mut self) -> Vec<SubscriptionInfo> {
        std::mem::take(&mut self.evicted)
    }

    /// Deletes a subscription, and counts its messages as dropped.
    fn discard(&mut self, id: GroupId, now: Instant) -> Option<SubscriptionInfo> {
        let info = self.describe(id, now)?;
        self.dropped += self.delete(id)? as u64;
        Some(info)
    }
}
