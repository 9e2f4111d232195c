//! The dead-letter queue of a route.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use weida_engine::engine::{DeadLetter, StoreUnavailable};
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::store::{Batch, StoreClock};
use weida_engine::{DropCause, StoreError};
use weida_expr::EvalError;

use super::keys::Table;
use super::quota::QuotaMember;
use super::route_store::ScopedStore;
use super::row::{DeadLetterRow, MessageRow, decode_row, encode_row};
use crate::config::DeadLetterBounds;
use weida_engine::adapter::DeadLetterOverflow;

/// Maximum number of rows deleted in one batch.
const DELETE_BATCH_ROWS: usize = 1024;
/// The most parts that do not count toward `max_messages`. It bounds the index, and is more than
/// one message can be split into.
const MAX_UNCOUNTED_PARTS: usize = 100_000;
/// In a nearly full store, the overflow of queues shrinks to this part of it.
const SCARCE_OVERFLOW_DIVISOR: u64 = 256;
/// The assumed size of a dead letter without its payload.
const ROW_OVERHEAD_BYTES: u64 = 256;

/// The dead letters of one route, limited by `dead_letter.max_messages` and `max_bytes`. A single
/// message may exceed the byte limit.
///
/// The parts of a split message count as one message. Once they are in the spool, the whole message
/// is gone and cannot stand for them, and a single one would otherwise fill the queue.
#[derive(Debug)]
pub struct DeadLetterQueue {
    store: Arc<ScopedStore>,
    index: Mutex<DeadLetterIndex>,
}

/// In-memory index of a route's dead letters: their row numbers and sizes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeadLetterIndex {
    pub(crate) next_number: u64,
    pub(crate) rows: BTreeMap<u64, DeadLetterUsage>,
    bytes: u64,
    /// The overflow of each full queue or subscription, by the hash of its path.
    overflow: Groups,
    /// The other dead letters, by the hash of their topic.
    topics: Groups,
    /// The number of dead letters of each split message.
    parts: HashMap<u64, usize>,
    /// The sum of `parts`, without the first of each message.
    further_parts: usize,
    hasher: RandomState,
    evicted: u64,
    last_eviction: Option<Instant>,
}

/// The payload bytes and row numbers of each group of dead letters.
type Groups = HashMap<u64, (u64, BTreeSet<u64>)>;

/// The space that one dead letter uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterUsage {
    bytes: u64,
    topic: u64,
    /// See [`DeadLetterGroup::id`].
    group: u64,
    /// The hash of the queue or subscription that gave the message up because it was full.
    overflow_of: Option<u64>,
    /// See [`MessageRow::part_of`]. `None` for the overflow of a subscription.
    part_of: Option<u64>,
    /// Whether the payload is missing because it was too large or unreadable at the source. Such a
    /// dead letter cannot be replayed.
    lacks_payload: bool,
}

/// The dead letters of a route that have the same reason.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterGroup {
    /// The hash of the cause, and of the error without its digits, which are mostly positions and
    /// sizes. It changes at a restart.
    pub(crate) id: u64,
    pub(crate) messages: usize,
    /// The number of the newest dead letter.
    pub(crate) newest: u64,
}

/// A stored dead letter, as the admin API shows it.
#[derive(Clone, Debug)]
pub struct StoredDeadLetter {
    /// The number that identifies the dead letter within its route.
    pub number: u64,
    /// The name of the `DropCause`.
    pub cause: String,
    /// Number of delivery attempts.
    pub attempts: u32,
    /// The error of the last attempt.
    pub error: String,
    /// When it was dead-lettered, in milliseconds since the Unix epoch.
    pub dead_lettered_at: u64,
    /// When the gateway received it, in milliseconds since the Unix epoch.
    pub received_at: u64,
    /// The topic at the source.
    pub topic: String,
    /// The content type.
    pub content_type: Option<String>,
    /// The headers.
    pub headers: Vec<(String, String)>,
    /// The payload.
    pub payload: Bytes,
}

impl DeadLetterIndex {
    pub(crate) fn usage(&self, row: &DeadLetterRow<'_>) -> DeadLetterUsage {
        let message = &row.message;
        let causes = [DropCause::TooLarge, DropCause::BadPayload];
        let is_overflow = row.cause == DropCause::StoreFull.as_str();
        let subscription = message.headers.get(SUBSCRIPTION_HEADER);
        let overflow_of = match subscription.or_else(|| message.headers.get(QUEUE_HEADER)) {
            Some(path) if is_overflow => Some(self.hasher.hash_one(path)),
            _ => None,
        };
        // A message that reached an expression or the destination was read, and may be empty.
        let was_read = row.attempts > 0 || row.error.starts_with(EvalError::PREFIX);
        let words = row.error.replace(|char: char| char.is_ascii_digit(), "");
        DeadLetterUsage {
            group: self.hasher.hash_one((&row.cause, words)),
            overflow_of,
            part_of: if is_overflow { None } else { message.part_of() },
            lacks_payload: message.payload.is_empty()
                && !was_read
                && causes.iter().any(|cause| cause.as_str() == row.cause),
            bytes: message.payload.len() as u64,
            topic: self.hasher.hash_one(&message.topic),
        }
    }

    pub(crate) fn insert(&mut self, number: u64, usage: DeadLetterUsage) {
        self.next_number = self.next_number.max(number + 1);
        self.rows.insert(number, usage);
        self.bytes += usage.bytes;
        if let Some(whole) = usage.part_of {
            let parts = self.parts.entry(whole).or_default();
            *parts += 1;
            if *parts > 1 {
                self.further_parts += 1;
            }
        }
        let (groups, key) = self.groups_of(usage);
        let (bytes, numbers) = groups.entry(key).or_default();
        *bytes += usage.bytes;
        numbers.insert(number);
    }

    fn remove(&mut self, number: u64) -> Option<DeadLetterUsage> {
        let usage = self.rows.remove(&number)?;
        self.bytes -= usage.bytes;
        if let Some(whole) = usage.part_of {
            match self.parts.get_mut(&whole) {
                Some(parts) if *parts > 1 => {
                    *parts -= 1;
                    self.further_parts -= 1;
                }
                Some(_) | None => {
                    self.parts.remove(&whole);
                }
            }
        }
        let (groups, key) = self.groups_of(usage);
        let (bytes, numbers) = groups.get_mut(&key)?;
        *bytes -= usage.bytes;
        numbers.remove(&number);
        if numbers.is_empty() {
            groups.remove(&key);
        }
        Some(usage)
    }

    /// Returns the map that lists a dead letter, and its key there.
    const fn groups_of(&mut self, usage: DeadLetterUsage) -> (&mut Groups, u64) {
        match usage.overflow_of {
            Some(subscription) => (&mut self.overflow, subscription),
            None => (&mut self.topics, usage.topic),
        }
    }

    /// Returns how many dead letters do not count toward `max_messages`.
    fn uncounted(&self) -> usize {
        self.further_parts.min(MAX_UNCOUNTED_PARTS)
    }

    /// Returns whether a new dead letter would count toward `max_messages`.
    fn would_count(&self, new: DeadLetterUsage) -> bool {
        let is_further_part = new
            .part_of
            .is_some_and(|whole| self.parts.contains_key(&whole));
        !is_further_part || self.further_parts >= MAX_UNCOUNTED_PARTS
    }

    /// Returns the number and the size of either the overflow or the other dead letters.
    fn size_of(&self, is_overflow: bool) -> (usize, u64) {
        let count = self.overflow.values().map(|(_, rows)| rows.len()).sum();
        let bytes = self.overflow.values().map(|(bytes, _)| bytes).sum();
        if is_overflow {
            (count, bytes)
        } else {
            (
                self.rows.len() - count - self.uncounted(),
                self.bytes - bytes,
            )
        }
    }

    /// Lowers `bounds`, so that a `new` overflow evicts twice its size from a nearly full store.
    fn shrink_overflow(&self, new: DeadLetterUsage, capacity: u64, bounds: &mut DeadLetterBounds) {
        let (count, bytes) = self.size_of(true);
        let min_bytes = capacity / SCARCE_OVERFLOW_DIVISOR;
        let min_count = usize::try_from(min_bytes / ROW_OVERHEAD_BYTES).unwrap_or(usize::MAX);
        let max_bytes = bytes.saturating_sub(new.bytes).max(min_bytes);
        let max_count = count.saturating_sub(1).max(min_count);
        bounds.max_bytes = bounds.max_bytes.min(max_bytes);
        bounds.max_messages = bounds.max_messages.min(max_count);
    }

    /// Evicts dead letters from the index until the `new` one fits, and returns the
    /// evicted entries. Returns `None` if the queue is full and the route's policy does not evict.
    ///
    /// The bounds apply separately to the overflow of durable subscriptions and to the other dead
    /// letters, so that neither displaces the other.
    fn evict_for(
        &mut self,
        new: DeadLetterUsage,
        bounds: &DeadLetterBounds,
    ) -> Option<Vec<(u64, DeadLetterUsage)>> {
        let mut evicted = Vec::new();
        let is_overflow = new.overflow_of.is_some();
        while let (count @ 1.., bytes) = self.size_of(is_overflow) {
            let too_many = count >= bounds.max_messages && self.would_count(new);
            if !too_many && bytes + new.bytes <= bounds.max_bytes {
                break;
            }
            let victim = match bounds.on_full {
                _ if is_overflow => {
                    if !bounds.evicts_overflow {
                        return None;
                    }
                    let subscriptions = self.overflow.values();
                    let (_, numbers) = subscriptions.max_by_key(|(_, numbers)| numbers.len())?;
                    *numbers.first()?
                }
                DeadLetterOverflow::Block | DeadLetterOverflow::Refuse => return None,
                DeadLetterOverflow::DropOldest => {
                    let mut rows = self.rows.iter();
                    *rows.find(|(_, usage)| usage.overflow_of.is_none())?.0
                }
                DeadLetterOverflow::EvictLargestTopic => {
                    let topics = self.topics.values();
                    let (_, numbers) = topics.max_by_key(|(bytes, numbers)| {
                        let space = if too_many {
                            numbers.len() as u64
                        } else {
                            *bytes
                        };
                        (space, std::cmp::Reverse(numbers.first()))
                    })?;
                    *numbers.first()?
                }
            };
            evicted.push((victim, self.remove(victim)?));
        }
        Some(evicted)
    }
}

impl QuotaMember for DeadLetterQueue {
    fn quota_bytes(&self) -> u64 {
        self.size().1
    }
}

impl DeadLetterQueue {
    pub(crate) fn new(store: Arc<ScopedStore>, recovered: DeadLetterIndex) -> Arc<Self> {
        Arc::new(Self {
            store,
            index: Mutex::new(recovered),
        })
    }

    /// Returns the number of dead letters and their total payload size in bytes.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        let index = self.index.lock();
        (index.rows.len(), index.bytes)
    }

    /// Like [`size`](Self::size), but counts the messages as `max_messages` does.
    pub(crate) fn counted_size(&self) -> (usize, u64) {
        let index = self.index.lock();
        (index.rows.len() - index.uncounted(), index.bytes)
    }

    /// Returns how many more dead letters and payload bytes are within `bounds`.
    pub(crate) fn room(&self, bounds: &DeadLetterBounds) -> (usize, u64) {
        let (count, bytes) = self.index.lock().size_of(false);
        (
            bounds.max_messages.saturating_sub(count),
            bounds.max_bytes.saturating_sub(bytes),
        )
    }

    /// See [`RouteStore::overflow_room`](weida_engine::engine::RouteStore::overflow_room).
    pub(crate) fn overflow_room(&self, bounds: &DeadLetterBounds) -> Option<(usize, u64)> {
        let (count, bytes) = self.index.lock().size_of(true);
        let room = match count {
            0 => (1, u64::MAX),
            _ => (
                bounds.max_messages.saturating_sub(count),
                bounds.max_bytes.saturating_sub(bytes),
            ),
        };
        (!bounds.evicts_overflow).then_some(room)
    }

    /// Returns how many dead letters were evicted for newer ones.
    #[must_use]
    pub fn evicted(&self) -> u64 {
        self.index.lock().evicted
    }

    /// Returns when a dead letter was last evicted.
    #[must_use]
    pub fn last_eviction(&self) -> Option<Instant> {
        self.index.lock().last_eviction
    }

    /// Stores a dead letter, and removes the message's `spool_row` in the same write.
    ///
    /// # Errors
    /// Fails if `bounds` would be exceeded or the store rejects the write.
    pub(crate) async fn push(
        &self,
        dead_letter: &DeadLetter,
        spool_row: Option<Bytes>,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreUnavailable> {
        let row = DeadLetterRow {
            message: MessageRow::new(&dead_letter.envelope, &self.store),
            cause: dead_letter.cause.as_str().to_owned(),
            attempts: dead_letter.attempts,
            error: dead_letter.reason.to_string(),
            at: self.store.clock.millis(Instant::now()),
        };
        // Dead letters may use the reserved disk space, because the route is blocked until they are
        // written.
        let batch = Batch::new().with_reserve();
        let mut bounds = *bounds;
        if spool_row.is_some() {
            bounds.on_full = bounds.on_full_if_spooled.unwrap_or(bounds.on_full);
        }
        self.insert(batch, &row, spool_row, &bounds).await?;
        warn!(
            code = "RTE006",
            route = %self.store.route,
            cause = %dead_letter.cause,
            attempts = dead_letter.attempts,
            reason = %dead_letter.reason,
            "message dead-lettered"
        );
        Ok(())
    }

    /// Moves the dead letters of `other` to this queue, until it is full or the store fails.
    pub(crate) async fn adopt(&self, other: &Self, mut bounds: DeadLetterBounds) {
        bounds.on_full = DeadLetterOverflow::Refuse;
        bounds.evicts_overflow = false;
        for number in other.numbers() {
            let Ok(Some(mut row)) = other.read(number).await else {
                continue;
            };
            row.message.route = self.store.route.as_str().to_owned().into();
            let old_key = Table::DeadLetter.key(other.store.hash, number);
            // A crash leaves the dead letter in one of the two queues.
            let batch = Batch::new().without_size_limit().with_deferred_sync();
            if self
                .insert(batch, &row, Some(old_key), &bounds)
                .await
                .is_err()
            {
                return;
            }
            other.unindex(number);
        }
    }

    /// Writes a row, and deletes the row that it `replaces` in the same `batch`.
    async fn insert(
        &self,
        mut batch: Batch,
        row: &DeadLetterRow<'_>,
        replaces: Option<Bytes>,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreUnavailable> {
        let (number, evicted) = {
            let mut index = self.index.lock();
            let number = index.next_number;
            let usage = index.usage(row);
            let mut bounds = *bounds;
            if usage.overflow_of.is_some()
                && bounds.evicts_overflow
                && let Some(capacity) = self.store.scarce_capacity()
            {
                index.shrink_overflow(usage, capacity, &mut bounds);
            }
            let evicted = index.evict_for(usage, &bounds);
            let evicted = evicted.ok_or(StoreUnavailable)?;
            index.insert(number, usage);
            (number, evicted)
        };
        let key = Table::DeadLetter.key(self.store.hash, number);
        batch = batch.put(key.clone(), encode_row(&key, row));
        for (number, _) in &evicted {
            batch = batch.delete(Table::DeadLetter.key(self.store.hash, *number));
        }
        let is_move = replaces.is_some();
        if let Some(key) = replaces {
            batch = batch.delete(key);
        }
        let written = self.store.write_or_move(batch, is_move).await;
        let mut index = self.index.lock();
        if written.is_err() {
            index.remove(number);
            for (number, usage) in evicted {
                index.insert(number, usage);
            }
            return Err(StoreUnavailable);
        }
        if !evicted.is_empty() {
            index.evicted += evicted.len() as u64;
            index.last_eviction = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns one dead letter.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn get(&self, number: u64) -> Result<Option<StoredDeadLetter>, StoreError> {
        let row = self.read(number).await?;
        Ok(row.map(|row| StoredDeadLetter::new(number, row, &self.store.clock)))
    }

    /// Returns the lowest dead letter number above `after`, or the lowest of all if `after` is
    /// `None`.
    #[must_use]
    pub fn number_after(&self, after: Option<u64>) -> Option<u64> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let index = self.index.lock();
        let mut rows = index.rows.range((from, Bound::Unbounded));
        rows.next().map(|(number, _)| *number)
    }

    /// Returns the numbers of all dead letters.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.index.lock().rows.keys().copied().collect()
    }

    /// Returns the numbers of the dead letters in one of the [`groups`](Self::groups).
    pub(crate) fn numbers_in(&self, group: u64) -> Vec<u64> {
        let index = self.index.lock();
        let members = index.rows.iter().filter(|(_, usage)| usage.group == group);
        members.map(|(number, _)| *number).collect()
    }

    /// Groups the dead letters by their reason.
    pub(crate) fn groups(&self) -> Vec<DeadLetterGroup> {
        let mut groups = HashMap::new();
        for (&number, usage) in &self.index.lock().rows {
            let group = groups.entry(usage.group).or_insert(DeadLetterGroup {
                id: usage.group,
                messages: 0,
                newest: number,
            });
            group.messages += 1;
            group.newest = number;
        }
        groups.into_values().collect()
    }

    /// Returns whether a dead letter exists and has its payload.
    pub(crate) fn can_replay(&self, number: u64) -> bool {
        let index = self.index.lock();
        index
            .rows
            .get(&number)
            .is_some_and(|usage| !usage.lacks_payload)
    }

    pub(crate) async fn read(
        &self,
        number: u64,
    ) -> Result<Option<DeadLetterRow<'static>>, StoreError> {
        if !self.index.lock().rows.contains_key(&number) {
            return Ok(None);
        }
        let key = Table::DeadLetter.key(self.store.hash, number);
        let Some(value) = self.store.get(key.clone()).await? else {
            return Ok(None);
        };
        match decode_row(&key, &value) {
            Ok(row) => Ok(Some(row)),
            Err(StoreError::Corrupt { .. }) => {
                self.store.quarantine(key, value).await;
                self.unindex(number);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes dead letters, and returns how many of them existed.
    pub async fn discard_all(&self, mut numbers: Vec<u64>) -> usize {
        numbers.retain(|number| self.unindex(*number).is_some());
        let discarded = numbers.len();
        self.remove_rows(numbers).await;
        discarded
    }

    /// Removes a dead letter from the index while it is replayed. Its row remains in the store.
    pub(crate) fn unindex(&self, number: u64) -> Option<DeadLetterUsage> {
        self.index.lock().remove(number)
    }

    /// Undoes [`unindex`](Self::unindex).
    pub(crate) fn restore(&self, number: u64, usage: DeadLetterUsage) {
        self.index.lock().insert(number, usage);
    }

    pub(crate) async fn remove_rows(&self, numbers: Vec<u64>) {
        for chunk in numbers.chunks(DELETE_BATCH_ROWS) {
            let key = |number: &u64| Table::DeadLetter.key(self.store.hash, *number);
            self.store
                .remove(chunk.iter().map(key).collect::<Vec<_>>())
                .await;
        }
    }
}

impl StoredDeadLetter {
    fn new(number: u64, row: DeadLetterRow<'_>, clock: &StoreClock) -> Self {
        let DeadLetterRow {
            message,
            cause,
            attempts,
            error,
            at,
        } = row;
        Self {
            number,
            cause,
            attempts,
            error,
            dead_lettered_at: clock.unix_millis(at),
            received_at: clock.unix_millis(message.received_at),
            topic: message.topic.into(),
            content_type: message.content_type.map(Into::into),
            headers: message
                .headers
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            payload: message.payload,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_of_a_queue_shrinks_in_a_nearly_full_store() {
        let mut row = DeadLetterRow {
            message: MessageRow::default(),
            cause: DropCause::StoreFull.as_str().to_owned(),
            attempts: 0,
            error: String::new(),
            at: 0,
        };
        row.message.payload = vec![0; 1000].into();
        row.message.headers.push(QUEUE_HEADER, "/down/s7").unwrap();
        let mut index = DeadLetterIndex::default();
        let usage = index.usage(&row);
        for number in 0..10 {
            index.insert(number, usage);
        }
        let mut bounds = DeadLetterBounds {
            max_messages: 100,
            max_bytes: 100_000,
            on_full: DeadLetterOverflow::Block,
            on_full_if_spooled: None,
            evicts_overflow: true,
        };
        index.shrink_overflow(usage, 100_000, &mut bounds);
        assert_eq!(index.evict_for(usage, &bounds).unwrap().len(), 2);
    }

    #[test]
    fn overflow_and_other_dead_letters_do_not_displace_each_other() {
        for (max_messages, max_bytes) in [(2, 100), (100, 2)] {
            let mut index = DeadLetterIndex::default();
            let mut push = |overflow_of, on_full, evicts_overflow| {
                let bounds = DeadLetterBounds {
                    max_messages,
                    max_bytes,
                    on_full,
                    on_full_if_spooled: None,
                    evicts_overflow,
                };
                let usage = DeadLetterUsage {
                    bytes: 1,
                    topic: 0,
                    group: 0,
                    overflow_of,
                    part_of: None,
                    lacks_payload: false,
                };
                let evicted = index.evict_for(usage, &bounds)?;
                index.insert(index.next_number, usage);
                Some(Vec::from_iter(evicted.iter().map(|(number, _)| *number)))
            };
            let block = DeadLetterOverflow::Block;
            for overflow_of in [Some(7), None, None, Some(7)] {
                assert_eq!(push(overflow_of, block, true), Some(vec![]));
            }
            assert_eq!(push(None, block, true), None);
            assert_eq!(push(Some(7), block, false), None);
            assert_eq!(
                push(None, DeadLetterOverflow::DropOldest, true),
                Some(vec![1])
            );
            assert_eq!(
                push(None, DeadLetterOverflow::EvictLargestTopic, true),
                Some(vec![2])
            );
            assert_eq!(push(Some(7), block, true), Some(vec![0]));
        }
    }
}
