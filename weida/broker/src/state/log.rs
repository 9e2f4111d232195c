//! The index of a queue's stored messages, and a cache of the latest ones.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::time::Instant;
use weida_core::filter;

use crate::codec::Codec;
use crate::store::IndexEntry;

/// Limit of the cache, which saves reading the store while consumers keep up.
const CACHE_MESSAGES: usize = 4096;

/// The index entry of one message.
pub(super) struct Row {
    /// The topic as filters see it.
    pub(super) topic: Arc<str>,
    pub(super) size: u32,
    /// The number of groups that hold the message.
    pub(super) holders: u32,
    /// The only group that gets the message, regardless of its filter.
    pub(super) subscription: Option<u64>,
    received_at: Instant,
    expires_at: Option<Instant>,
}

#[derive(SmartDefault)]
pub(super) struct Log<C: Codec> {
    rows: BTreeMap<u64, Row>,
    pub(super) bytes: u64,
    pub(super) next_seq: u64,
    /// Messages below this sequence number are synced, and may be delivered.
    pub(super) committed: u64,
    /// Messages to write to the store.
    pub(super) pending: Vec<(u64, Arc<C::Message>)>,
    /// Rows to remove from the store.
    pub(super) released: Vec<u64>,
    /// The messages that expire, soonest first.
    expiring: BTreeSet<(Instant, u64)>,
    cache: BTreeMap<u64, Arc<C::Message>>,
    cache_bytes: u64,
}

impl<C: Codec> Log<C> {
    pub(super) fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    pub(super) fn row(&self, seq: u64) -> Option<&Row> {
        self.rows.get(&seq)
    }

    /// Returns whether the topic of a message matches `filter`.
    pub(super) fn matches(&self, seq: u64, filter: &str) -> bool {
        let matches = |row: &Row| filter::matches(&row.topic, filter);
        filter.is_empty() || self.row(seq).is_some_and(matches)
    }

    pub(super) fn range(&self, range: Range<u64>) -> impl Iterator<Item = (&u64, &Row)> {
        self.rows.range(range.start..range.end.max(range.start))
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.rows.keys().next().copied()
    }

    /// Returns the age of a message.
    pub(super) fn age(&self, seq: Option<u64>, now: Instant) -> Option<Duration> {
        let received_at = self.row(seq?)?.received_at;
        Some(now.saturating_duration_since(received_at))
    }

    pub(super) fn cached(&self, seq: u64) -> Option<Arc<C::Message>> {
        self.cache.get(&seq).cloned()
    }

    /// Makes sure that new messages get sequence numbers of at least `seq`.
    pub(super) fn skip_to(&mut self, seq: u64) {
        self.next_seq = self.next_seq.max(seq);
        self.committed = self.next_seq;
    }

    /// Returns the committed messages that have expired, with their rows.
    pub(super) fn expired(&self, now: Instant) -> impl Iterator<Item = (u64, &Row)> {
        let due = self.expiring.range(..=(now, u64::MAX)).map(|(_, seq)| *seq);
        due.filter(|seq| *seq < self.committed)
            .filter_map(|seq| Some((seq, self.row(seq)?)))
    }

    pub(super) fn has_expired(&self, seq: u64, now: Instant) -> bool {
        let expires_at = self.row(seq).and_then(|row| row.expires_at);
        expires_at.is_some_and(|at| at <= now)
    }

    /// Describes a stored message, which has no holder yet.
    pub(super) fn stored_row(&self, entry: &IndexEntry) -> Row {
        Row {
            topic: self.share(&entry.topic),
            size: entry.size,
            holders: 0,
            subscription: entry.subscription,
            received_at: entry.received_at,
            expires_at: entry.expires_at,
        }
    }

    /// Describes a new message, which has no holder yet.
    pub(super) fn new_row(&self, message: &C::Message) -> Row {
        Row {
            topic: self.share(&C::topic(message)),
            size: C::size(message),
            holders: 0,
            subscription: C::subscription(message),
            received_at: C::received_at(message),
            expires_at: C::expires_at(message),
        }
    }

    /// Saves memory if a topic equals that of the latest message.
    fn share(&self, topic: &str) -> Arc<str> {
        let last = self.rows.last_key_value().map(|(_, row)| &row.topic);
        let same_topic = last.filter(|last| ***last == *topic).cloned();
        same_topic.unwrap_or_else(|| topic.into())
    }

    /// Adds a message that is in the store.
    pub(super) fn restore(&mut self, seq: u64, row: Row) {
        self.skip_to(seq + 1);
        self.insert(seq, row);
    }

    /// Replaces the times of a message, if it is still there.
    pub(super) fn correct_times(&mut self, entry: &IndexEntry) {
        let Some(row) = self.rows.get_mut(&entry.seq) else {
            return;
        };
        if let Some(at) = row.expires_at {
            self.expiring.remove(&(at, entry.seq));
        }
        row.received_at = entry.received_at;
        row.expires_at = entry.expires_at;
        self.expiring
            .extend(row.expires_at.map(|at| (at, entry.seq)));
    }

    /// Adds a holder to each message from `from` on that `hold` accepts.
    pub(super) fn hold_from(&mut self, from: u64, mut hold: impl FnMut(u64, &Row) -> bool) {
        for (seq, row) in self.rows.range_mut(from..) {
            row.holders += u32::from(hold(*seq, row));
        }
    }

    /// Adds a new message.
    pub(super) fn push(&mut self, row: Row, message: Arc<C::Message>, max_cache_bytes: u64) {
        let seq = self.next_seq;
        let size = row.size;
        self.next_seq += 1;
        self.insert(seq, row);
        self.cache.insert(seq, Arc::clone(&message));
        self.cache_bytes += u64::from(size);
        self.pending.push((seq, message));
        while (self.cache.len() > CACHE_MESSAGES || self.cache_bytes > max_cache_bytes)
            && let Some((_, evicted)) = self.cache.pop_first()
        {
            self.cache_bytes -= u64::from(C::size(&evicted));
        }
    }

    fn insert(&mut self, seq: u64, row: Row) {
        self.expiring.extend(row.expires_at.map(|at| (at, seq)));
        self.bytes += u64::from(row.size);
        self.rows.insert(seq, row);
    }

    /// Removes one holder of a message, and the message with its last one. Returns its size.
    pub(super) fn release(&mut self, seq: u64) -> u32 {
        let Entry::Occupied(mut row) = self.rows.entry(seq) else {
            return 0;
        };
        let size = row.get().size;
        row.get_mut().holders -= 1;
        if row.get().holders == 0 {
            if let Some(at) = row.remove().expires_at {
                self.expiring.remove(&(at, seq));
            }
            self.bytes -= u64::from(size);
            self.released.push(seq);
            if self.cache.remove(&seq).is_some() {
                self.cache_bytes -= u64::from(size);
            }
        }
        size
    }
}
