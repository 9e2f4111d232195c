//! Lets the sites that send to a route take turns, and limits what each of them holds.
//!
//! A *lane* has the ordering keys of one `[[peer]]`. All other keys are in [`SHARED_LANE`]. Within a
//! lane, the oldest message is sent first. The lane is the upper part of a key's number, so no key
//! has messages in two lanes.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use rustc_hash::FxBuildHasher;

use super::RouteCore;
use super::keys::Queue;
use super::spool::MAX_SKIPPED;
use crate::engine::settings::{Ordering, Overflow};
use crate::message::envelope::Envelope;

pub(super) type Lane = u64;

pub(super) const SHARED_LANE: Lane = 0;
/// The bit that marks the key of a site.
const SITE_BIT: u64 = 1 << 63;
/// The bits of such a key that depend on the topic.
const TOPIC_BITS: u64 = (1 << 36) - 1;
/// A site may hold this many times the room that is still free, so three quarters if it is alone.
const SHARE_OF_FREE: usize = 3;

pub(super) const fn lane_of(key: u64) -> Lane {
    if key & SITE_BIT == 0 {
        SHARED_LANE
    } else {
        key & !TOPIC_BITS
    }
}

/// The queued messages of each lane, except those in the queue of their key.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    shared: Queue,
    /// No queue in here is empty.
    sites: BTreeMap<Lane, Queue>,
    /// The lane from which a message was last sent.
    pub(super) last_sent: Lane,
    /// The sites that had more than their share of the skipped rows at the last tick.
    crowding: Vec<Lane>,
}

impl Lanes {
    pub(super) fn insert(&mut self, key: u64, seq: u64, index: usize) {
        match lane_of(key) {
            SHARED_LANE => self.shared.insert(seq, index),
            lane => self.sites.entry(lane).or_default().insert(seq, index),
        }
    }

    pub(super) fn remove(&mut self, key: u64, seq: u64) -> bool {
        let lane = lane_of(key);
        let Some(queue) = self.sites.get_mut(&lane) else {
            return self.shared.remove(seq);
        };
        let is_removed = queue.remove(seq);
        if queue.is_empty() {
            self.sites.remove(&lane);
        }
        is_removed
    }

    pub(super) fn front(&self, lane: Lane) -> Option<(u64, usize)> {
        match lane {
            SHARED_LANE => self.shared.front(),
            lane => self.sites.get(&lane)?.front(),
        }
    }

    /// Returns the oldest message of each lane.
    pub(super) fn fronts(&self) -> impl Iterator<Item = (u64, usize)> {
        self.sites
            .values()
            .chain([&self.shared])
            .filter_map(Queue::front)
    }

    /// Returns the first lane from `start` on that has a message.
    pub(super) fn first_from(&self, start: Lane) -> Option<Lane> {
        if start == SHARED_LANE && !self.shared.is_empty() {
            return Some(SHARED_LANE);
        }
        self.sites.range(start..).next().map(|(lane, _)| *lane)
    }
}

impl RouteCore {
    /// Returns the number of a message's ordering key.
    pub(super) fn key_of(&self, envelope: &Envelope) -> u64 {
        if self.settings.ordering == Ordering::Total {
            return 0;
        }
        let own_key = envelope.ordering_key.as_deref();
        let topic = envelope.topic.as_str().as_bytes();
        let hash = FxBuildHasher.hash_one(own_key.unwrap_or(topic));
        match envelope.peer_name() {
            Some(site) if own_key.is_none() || self.settings.has_keys_per_peer => {
                SITE_BIT | (FxBuildHasher.hash_one(site) & !TOPIC_BITS) | (hash & TOPIC_BITS)
            }
            _ => hash & !SITE_BIT,
        }
    }

    #[inline]
    pub(super) fn lane_of_message(&self, envelope: &Envelope) -> Lane {
        match envelope.peer_name() {
            Some(_) => lane_of(self.key_of(envelope)),
            None => SHARED_LANE,
        }
    }

    /// Returns whether the route holds messages of sites, and its sink has work.
    pub(super) fn is_busy_with_sites(&self) -> bool {
        self.entries.has_sites() && (!self.window.is_empty() || self.next_queued().is_some())
    }

    /// Returns whether a site has more than its share of the skipped rows.
    pub(super) fn is_crowding(&self, lane: Lane) -> bool {
        self.keys.skipped > MAX_SKIPPED / 2 && self.ready.crowding.contains(&lane)
    }

    /// Returns whether a site has to leave the rest of the buffer to the others.
    pub(super) fn exceeds_share(&self, lane: Lane) -> bool {
        // A request has an entry only during an attempt, and dropping always makes room.
        if lane == SHARED_LANE
            || self.settings.requests.is_some()
            || self.settings.overflow == Overflow::DropOldest
        {
            return false;
        }
        if self.is_crowding(lane) {
            return true;
        }
        let free_bytes = self
            .settings
            .buffer_bytes
            .saturating_sub(self.buffered_bytes());
        let max_bytes = free_bytes.saturating_mul(SHARE_OF_FREE);
        let max_messages = self.free_slots().saturating_mul(SHARE_OF_FREE);
        let has_many_bytes = self.buffered_bytes() > max_bytes;
        let has_many_messages = self.used_slots() > max_messages;
        if !(has_many_bytes || has_many_messages) {
            return false;
        }
        let (messages, bytes) = self.entries.of_site(lane);
        (has_many_bytes && bytes > max_bytes) || (has_many_messages && messages > max_messages)
    }

    /// Finds the sites whose waiting keys would soon stop the spool's reader for all.
    pub(super) fn find_crowding_sites(&mut self) {
        self.ready.crowding.clear();
        if self.keys.skipped <= MAX_SKIPPED / 2 {
            return;
        }
        let mut skipped = BTreeMap::<Lane, usize>::new();
        for (id, key) in self.keys.table.range(SITE_BIT..) {
            *skipped.entry(lane_of(*id)).or_default() += key.skipped.len();
        }
        let share = MAX_SKIPPED.saturating_sub(self.keys.skipped) * SHARE_OF_FREE;
        skipped.retain(|_, rows| *rows > share);
        self.ready.crowding.extend(skipped.into_keys());
    }
}
