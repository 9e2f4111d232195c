//! The dead-letter queue of a route.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use weida_bridge::engine::{DeadLetter, StoreUnavailable};
use weida_bridge::message::reserved::SUBSCRIPTION_HEADER;
use weida_bridge::store::{Batch, StoreClock};
use weida_bridge::{DropCause, StoreError};

use super::keys::Table;
use super::route_store::ScopedStore;
use super::row::{DeadLetterRow, MessageRow, decode_row, encode_row};
use crate::config::DeadLetterBounds;
use weida_bridge::adapter::DeadLetterOverflow;

/// Maximum number of rows deleted in one batch.
const DELETE_BATCH_ROWS: usize = 1024;

/// The dead letters of one route, limited by `dead_letter.max_messages` and `max_bytes`. A single
/// message may exceed the byte limit.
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
    /// The payload bytes and row numbers of each topic's dead letters, by the topic's hash.
    topics: HashMap<u64, (u64, BTreeSet<u64>)>,
    /// The row numbers of the overflow of each full durable subscription, by the hash of its path.
    overflow: HashMap<u64, BTreeSet<u64>>,
    hasher: RandomState,
    evicted: u64,
    last_eviction: Option<Instant>,
}

/// The space that one dead letter uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterUsage {
    bytes: u64,
    topic: u64,
    /// The hash of the durable subscription that gave the message up because it was full.
    overflow_of: Option<u64>,
    /// Whether the payload is missing because it was too large or unreadable at the source. Such a
    /// dead letter cannot be replayed.
    lacks_payload: bool,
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
        let (message, causes) = (&row.message, [DropCause::TooLarge, DropCause::BadPayload]);
        let mut headers = message.headers.iter();
        let subscription = headers.find(|(name, _)| name == SUBSCRIPTION_HEADER);
        let overflowed = subscription.filter(|_| row.cause == DropCause::StoreFull.as_str());
        DeadLetterUsage {
            overflow_of: overflowed.map(|(_, path)| self.hasher.hash_one(path)),
            lacks_payload: message.payload.is_empty()
                && causes.iter().any(|cause| cause.as_str() == row.cause),
            bytes: message.payload.len() as u64,
            topic: self.hasher.hash_one(&message.topic),
        }
    }

    pub(crate) fn insert(&mut self, number: u64, usage: DeadLetterUsage) {
        self.next_number = self.next_number.max(number + 1);
        self.rows.insert(number, usage);
        self.bytes += usage.bytes;
        let (bytes, numbers) = self.topics.entry(usage.topic).or_default();
        *bytes += usage.bytes;
        numbers.insert(number);
        if let Some(subscription) = usage.overflow_of {
            self.overflow
                .entry(subscription)
                .or_default()
                .insert(number);
        }
    }

    fn remove(&mut self, number: u64) -> Option<DeadLetterUsage> {
        let usage = self.rows.remove(&number)?;
        self.bytes -= usage.bytes;
        if let Some(subscription) = usage.overflow_of
            && let Some(numbers) = self.overflow.get_mut(&subscription)
            && numbers.remove(&number)
            && numbers.is_empty()
        {
            self.overflow.remove(&subscription);
        }
        let (bytes, numbers) = self.topics.get_mut(&usage.topic)?;
        *bytes -= usage.bytes;
        numbers.remove(&number);
        if numbers.is_empty() {
            self.topics.remove(&usage.topic);
        }
        Some(usage)
    }

    /// Evicts dead letters from the index until the `new` one fits, and returns the
    /// evicted entries. Returns `None` if the queue is full and the route's policy does not evict.
    ///
    /// The overflow of durable subscriptions goes first, and never displaces other dead letters.
    /// Otherwise one absent subscriber would stop the route.
    fn evict_for(
        &mut self,
        new: DeadLetterUsage,
        bounds: &DeadLetterBounds,
    ) -> Option<Vec<(u64, DeadLetterUsage)>> {
        let mut evicted = Vec::new();
        while let Some(&oldest) = self.rows.keys().next() {
            let too_many = self.rows.len() >= bounds.max_messages;
            if !too_many && self.bytes + new.bytes <= bounds.max_bytes {
                break;
            }
            if bounds.evicts_overflow {
                let largest = self.overflow.values().max_by_key(|numbers| numbers.len());
                if let Some(&victim) = largest.and_then(BTreeSet::first) {
                    evicted.push((victim, self.remove(victim)?));
                    continue;
                }
                // This exceeds the bounds by one dead letter, which the next one evicts.
                if new.overflow_of.is_some() {
                    break;
                }
            }
            let victim = match bounds.on_full {
                DeadLetterOverflow::Block | DeadLetterOverflow::Refuse => {
                    for (number, usage) in evicted {
                        self.insert(number, usage);
                    }
                    return None;
                }
                DeadLetterOverflow::DropOldest => oldest,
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
        self.insert(batch, &row, spool_row, bounds).await?;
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
        (bounds.on_full, bounds.evicts_overflow) = (DeadLetterOverflow::Refuse, false);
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
            let (number, usage) = (index.next_number, index.usage(row));
            let evicted = index.evict_for(usage, bounds);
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
                .into_iter()
                .filter(|(name, _)| !weida_bridge::Envelope::is_expression_state(name))
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            payload: message.payload,
        }
    }
}
