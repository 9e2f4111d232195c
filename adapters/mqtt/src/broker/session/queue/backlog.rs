//! The QoS 1 and 2 copies that a session has yet to send. A long durable queue keeps only its ends
//! in memory.
//!
//! ```text
//! client <- | front: in memory | stored: metadata only | back: in memory | <- publishers
//! ```

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::store::ProvisionalTime;

use super::lazy_deque::LazyDeque;
use super::{MessageCopy, RetainedVersion};
use crate::broker::session::message::ContentLocation;

/// Maximum size of one read from the store, unless a single copy is larger.
const READ_BYTES: usize = 256 << 10;

/// The in-memory metadata of a copy that was spilled to the store.
#[derive(Debug, Clone)]
pub(crate) struct StoredCopy {
    pub(crate) seq: u64,
    /// Size counted against the queue limit.
    pub(crate) cost: usize,
    /// Location of the message in the store.
    pub(crate) content: ContentLocation,
    pub(crate) expires_at: Option<Instant>,
    /// Overrides `expires_at` for a message that was stored before this boot.
    pub(crate) provisional_expiry: Option<Arc<ProvisionalTime>>,
    /// Whether the expiry is at most the end of a route's `timeout`.
    pub(crate) has_timeout: bool,
    /// Set for a retained message of this run, in case the overflow policy drops the copy.
    pub(crate) retained: Option<Box<RetainedVersion>>,
}

impl StoredCopy {
    /// Returns `None` if the message has not been written yet.
    pub(super) fn from_copy(copy: &MessageCopy) -> Option<Self> {
        Some(Self {
            seq: copy.seq,
            cost: copy.message.cost(),
            content: copy.message.stored()?,
            expires_at: copy.message.expires_at(),
            provisional_expiry: copy.message.provisional_expiry(),
            has_timeout: copy.message.has_timeout,
            retained: RetainedVersion::of(&copy.message).map(Box::new),
        })
    }
}

/// A queued copy, in memory or spilled to the store.
#[derive(Debug)]
pub(super) enum BacklogEntry {
    InMemory(MessageCopy),
    Stored(StoredCopy),
}

impl BacklogEntry {
    pub(super) fn expires_at(&self) -> Option<Instant> {
        match self {
            Self::InMemory(copy) => copy.message.expires_at(),
            Self::Stored(copy) => match &copy.provisional_expiry {
                Some(expiry) => Some(expiry.instant()),
                None => copy.expires_at,
            },
        }
    }

    pub(super) fn has_timeout(&self) -> bool {
        match self {
            Self::InMemory(copy) => copy.message.has_timeout,
            Self::Stored(copy) => copy.has_timeout,
        }
    }

    pub(super) fn provisional_expiry(&self) -> Option<Arc<ProvisionalTime>> {
        match self {
            Self::InMemory(copy) => copy.message.provisional_expiry(),
            Self::Stored(copy) => copy.provisional_expiry.clone(),
        }
    }

    /// Returns `None` unless the entry is a retained message for the session's own subscription.
    pub(super) fn retained_version(&self) -> Option<RetainedVersion> {
        match self {
            Self::InMemory(copy) if copy.share.is_some() => None,
            Self::InMemory(copy) => RetainedVersion::of(&copy.message),
            Self::Stored(copy) => copy.retained.as_deref().cloned(),
        }
    }

    pub(super) fn seq(&self) -> u64 {
        match self {
            Self::InMemory(copy) => copy.seq,
            Self::Stored(copy) => copy.seq,
        }
    }
}

#[derive(Debug)]
pub(super) struct Backlog {
    /// Number of copies kept in memory at each end.
    cache: usize,
    front: LazyDeque<MessageCopy>,
    stored: LazyDeque<StoredCopy>,
    back: LazyDeque<MessageCopy>,
}

impl Backlog {
    pub(super) fn new(cache: usize) -> Self {
        Self {
            cache,
            front: LazyDeque::default(),
            stored: LazyDeque::default(),
            back: LazyDeque::default(),
        }
    }

    /// Returns the backlog and leaves an empty one.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.cache))
    }

    /// Returns the number of entries that fit without an allocation.
    pub(super) fn capacity(&self) -> usize {
        self.front.capacity() + self.stored.capacity() + self.back.capacity()
    }

    /// Frees the parts that are empty.
    pub(super) fn shrink(&mut self) {
        self.front.free_if_empty();
        self.stored.free_if_empty();
        self.back.free_if_empty();
    }

    /// Returns the memory of removed entries, if they were many.
    pub(super) fn release_unused(&mut self) {
        if self.stored.capacity() - self.stored.len() > self.stored.len() / 4 {
            self.stored.shrink_to_fit();
        }
    }

    pub(super) fn push_back(&mut self, entry: BacklogEntry) {
        let all_in_memory = self.stored.is_empty() && self.back.is_empty();
        match entry {
            BacklogEntry::InMemory(copy) if all_in_memory && self.front.len() < self.cache => {
                self.front.push_back(copy);
            }
            BacklogEntry::InMemory(copy) => self.back.push_back(copy),
            BacklogEntry::Stored(copy) => {
                // Older copies must stay ahead of it.
                if self.stored.is_empty() {
                    self.front.append(&mut self.back);
                }
                self.stored.push_back(copy);
            }
        }
    }

    pub(super) fn push_front(&mut self, copy: MessageCopy) {
        self.front.push_front(copy);
    }

    /// Prepends a copy that is only in the store. Returns the copies that were spilled to keep the
    /// order, and whose memory must be released.
    pub(super) fn push_front_stored(&mut self, copy: StoredCopy) -> Vec<MessageCopy> {
        self.move_front_to_back();
        // What is left in `front` is older than a stored copy, so it is committed too.
        let spilled = Vec::from_iter(std::iter::from_fn(|| self.spill_front(|_| true)));
        self.stored.push_front(copy);
        spilled
    }

    /// Moves `front` to `back` if nothing is between them, so that its oldest copies spill first.
    pub(super) fn move_front_to_back(&mut self) {
        if self.stored.is_empty() && !self.front.is_empty() {
            self.front.extend(self.back.take());
            std::mem::swap(&mut self.front, &mut self.back);
        }
    }

    /// Fills an empty backlog with the copies that were found in the store.
    pub(super) fn restore(&mut self, mut stored: Vec<StoredCopy>) {
        if !stored.is_empty() {
            stored.shrink_to_fit();
            *self.stored = VecDeque::from(stored);
        }
    }

    /// Returns the next copy if it is in memory.
    pub(super) fn peek_in_memory(&self) -> Option<&MessageCopy> {
        if self.front.is_empty() && self.stored.is_empty() {
            return self.back.front();
        }
        self.front.front()
    }

    /// Removes the next copy if it is in memory.
    pub(super) fn pop_in_memory(&mut self) -> Option<MessageCopy> {
        if self.front.is_empty() && self.stored.is_empty() {
            std::mem::swap(&mut self.front, &mut self.back);
        }
        self.front.pop_front()
    }

    /// Removes the first entry whose sequence number is at least `seq`.
    pub(super) fn remove_first_from(&mut self, seq: u64) -> Option<BacklogEntry> {
        if let Some(index) = self.front.iter().position(|copy| copy.seq >= seq) {
            return self.front.remove(index).map(BacklogEntry::InMemory);
        }
        if let Some(index) = self.stored.iter().position(|copy| copy.seq >= seq) {
            return self.stored.remove(index).map(BacklogEntry::Stored);
        }
        let index = self.back.iter().position(|copy| copy.seq >= seq)?;
        self.back.remove(index).map(BacklogEntry::InMemory)
    }

    /// Returns the sequence number of the next copy.
    pub(super) fn next_seq(&self) -> Option<u64> {
        let in_memory = self.front.front().map(|copy| copy.seq);
        let stored = || self.stored.front().map(|copy| copy.seq);
        in_memory
            .or_else(stored)
            .or_else(|| self.back.front().map(|copy| copy.seq))
    }

    /// Returns all entries in order.
    pub(super) fn into_entries(mut self) -> impl Iterator<Item = BacklogEntry> {
        let front = self.front.take().into_iter().map(BacklogEntry::InMemory);
        let stored = self.stored.take().into_iter().map(BacklogEntry::Stored);
        front
            .chain(stored)
            .chain(self.back.take().into_iter().map(BacklogEntry::InMemory))
    }

    /// Returns the cost of each entry, and its location once it is written.
    pub(super) fn contents(&self) -> impl Iterator<Item = (usize, Option<ContentLocation>)> {
        let stored = self
            .stored
            .iter()
            .map(|copy| (copy.cost, Some(copy.content)));
        let in_memory = self.in_memory().map(|copy| &copy.message);
        stored.chain(in_memory.map(|message| (message.cost(), message.stored())))
    }

    pub(super) fn in_memory(&self) -> impl Iterator<Item = &MessageCopy> {
        self.front.iter().chain(&*self.back)
    }

    pub(super) fn in_memory_mut(&mut self) -> impl Iterator<Item = &mut MessageCopy> {
        self.front.iter_mut().chain(&mut *self.back)
    }

    /// Spills and returns the oldest copy of `back`, if `back` has more than `keep` copies and
    /// `can_spill` allows it.
    pub(super) fn spill(
        &mut self,
        keep: usize,
        can_spill: impl FnOnce(&MessageCopy) -> bool,
    ) -> Option<MessageCopy> {
        if self.back.len() <= keep {
            return None;
        }
        let oldest = self.back.front()?;
        let stored = StoredCopy::from_copy(oldest)?;
        if !can_spill(oldest) {
            return None;
        }
        self.stored.push_back(stored);
        self.back.pop_front()
    }

    /// Spills and returns the newest copy of `front`, if `can_spill` allows it.
    pub(super) fn spill_front(
        &mut self,
        can_spill: impl FnOnce(&MessageCopy) -> bool,
    ) -> Option<MessageCopy> {
        let last = self.front.back()?;
        let stored = StoredCopy::from_copy(last)?;
        if !can_spill(last) {
            return None;
        }
        self.stored.push_front(stored);
        self.front.pop_back()
    }

    /// Returns the next copy if it is only in the store.
    pub(super) fn peek_stored(&self) -> Option<&StoredCopy> {
        if !self.front.is_empty() {
            return None;
        }
        self.stored.front()
    }

    /// Returns the sequence numbers to load next and their size, or `None` if enough copies are in
    /// memory.
    pub(super) fn range_to_load(&self) -> Option<(RangeInclusive<u64>, usize)> {
        if self.front.len() >= (self.cache / 2).max(1) {
            return None;
        }
        let first = self.stored.front()?;
        let mut last = first.seq;
        let mut bytes = first.cost;
        for copy in self.stored.iter().take(self.cache).skip(1) {
            if bytes + copy.cost > READ_BYTES {
                break;
            }
            bytes += copy.cost;
            last = copy.seq;
        }
        Some((first.seq..=last, bytes))
    }

    /// Removes the next spilled entry if its sequence number is at most `last`.
    pub(super) fn pop_stored(&mut self, last: u64) -> Option<StoredCopy> {
        self.stored.pop_front_if(|copy| copy.seq <= last)
    }

    /// Appends a loaded copy to `front`.
    pub(super) fn push_loaded(&mut self, copy: MessageCopy) {
        self.front.push_back(copy);
    }

    #[cfg(test)]
    pub(super) fn sizes(&self) -> [usize; 3] {
        [self.front.len(), self.stored.len(), self.back.len()]
    }
}
