//! The dead letters of one route.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;
use weida_bridge::engine::{DeadLetter, StoreUnavailable};
use weida_bridge::store::Batch;
use weida_bridge::{DropCause, StoreError};

use super::keys::Table;
use super::row::{DeadRow, MessageRow, open, seal};
use super::shelf::Shelf;
use crate::config::DeadLetterBounds;
use weida_bridge::adapter::DeadLetterOverflow;

/// The most rows that one write removes.
const TOGETHER: usize = 1024;

/// The dead letters of one route, limited by `dead_letter.max_messages` and `max_bytes`. A single
/// message may exceed the byte limit.
#[derive(Debug)]
pub struct Letters {
    shelf: Arc<Shelf>,
    index: Mutex<Index>,
}

/// The numbers and sizes of a route's dead letters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    pub(crate) next: u64,
    pub(crate) rows: BTreeMap<u64, Usage>,
    bytes: u64,
    /// The payload bytes and numbers of each topic's letters, by the topic's hash.
    topics: HashMap<u64, (u64, BTreeSet<u64>)>,
    hasher: RandomState,
    evicted: u64,
    last_eviction: Option<Instant>,
}

/// The space that one dead letter uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    bytes: u64,
    topic: u64,
    /// Whether the source could not read or keep the payload.
    lacks_payload: bool,
}

/// One dead letter, for an operator.
#[derive(Clone, Debug)]
pub struct Letter {
    /// Its number in the route.
    pub number: u64,
    /// A word of the closed list of causes.
    pub cause: String,
    /// Tries that were made.
    pub attempts: u32,
    /// What the last of them ended with.
    pub error: String,
    /// When it was given up, in milliseconds since 1970.
    pub at: u64,
    /// When it entered the gateway, in milliseconds since 1970.
    pub received_at: u64,
    /// Its topic, as the source named it.
    pub topic: String,
    /// Its content type.
    pub content_type: Option<String>,
    /// Its headers.
    pub meta: Vec<(String, String)>,
    /// Its content.
    pub payload: Bytes,
}

impl Index {
    pub(crate) fn usage(&self, row: &DeadRow) -> Usage {
        let (message, causes) = (&row.message, [DropCause::TooLarge, DropCause::BadPayload]);
        Usage {
            lacks_payload: message.payload.is_empty()
                && causes.iter().any(|cause| cause.as_str() == row.cause),
            bytes: message.payload.len() as u64,
            topic: self.hasher.hash_one(&message.topic),
        }
    }

    pub(crate) fn insert(&mut self, number: u64, usage: Usage) {
        self.next = self.next.max(number + 1);
        self.rows.insert(number, usage);
        self.bytes += usage.bytes;
        let (bytes, numbers) = self.topics.entry(usage.topic).or_default();
        *bytes += usage.bytes;
        numbers.insert(number);
    }

    fn remove(&mut self, number: u64) -> Option<Usage> {
        let usage = self.rows.remove(&number)?;
        self.bytes -= usage.bytes;
        let (bytes, numbers) = self.topics.get_mut(&usage.topic)?;
        *bytes -= usage.bytes;
        numbers.remove(&number);
        if numbers.is_empty() {
            self.topics.remove(&usage.topic);
        }
        Some(usage)
    }

    /// Evicts letters until `bytes` more fit, and returns them. Returns `None` if there is no room
    /// and the route does not evict.
    fn make_room(&mut self, bytes: u64, bounds: &DeadLetterBounds) -> Option<Vec<(u64, Usage)>> {
        let mut evicted = Vec::new();
        while let Some(&oldest) = self.rows.keys().next() {
            let too_many = self.rows.len() >= bounds.max_messages;
            if !too_many && self.bytes + bytes <= bounds.max_bytes {
                break;
            }
            let victim = match bounds.on_full {
                DeadLetterOverflow::Block | DeadLetterOverflow::Refuse => return None,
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

impl Letters {
    pub(crate) fn new(shelf: Arc<Shelf>, found: Index) -> Arc<Self> {
        Arc::new(Self {
            shelf,
            index: Mutex::new(found),
        })
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many there are, and their payload bytes.
    #[must_use]
    pub fn held(&self) -> (usize, u64) {
        let index = self.index();
        (index.rows.len(), index.bytes)
    }

    /// Returns how many dead letters were evicted to make room for newer ones.
    #[must_use]
    pub fn overwritten(&self) -> u64 {
        self.index().evicted
    }

    /// Returns when a dead letter was last evicted.
    #[must_use]
    pub fn last_eviction(&self) -> Option<Instant> {
        self.index().last_eviction
    }

    /// Stores a dead letter, and removes the message's `spool_row` in the same write.
    ///
    /// # Errors
    /// Fails if there is no room within `bounds` or in the store.
    pub(crate) async fn keep(
        &self,
        letter: &DeadLetter,
        spool_row: Option<Bytes>,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreUnavailable> {
        let now = Instant::now();
        let row = DeadRow {
            message: MessageRow::new(&letter.envelope, &self.shelf),
            cause: letter.cause.as_str().to_owned(),
            attempts: letter.attempts,
            error: letter.reason.to_string(),
            at: self.shelf.clock.millis(now),
        };
        let (number, evicted) = {
            let mut index = self.index();
            let (number, usage) = (index.next, index.usage(&row));
            let evicted = index.make_room(usage.bytes, bounds);
            let evicted = evicted.ok_or(StoreUnavailable)?;
            index.insert(number, usage);
            (number, evicted)
        };
        let key = Table::Dead.key(self.shelf.hash, number);
        // Dead letters may use the disk's reserve, because the route waits for them.
        let mut batch = Batch::new().with_reserve();
        batch = batch.put(key.clone(), seal(&key, &row));
        for (number, _) in &evicted {
            batch = batch.delete(Table::Dead.key(self.shelf.hash, *number));
        }
        let moves = spool_row.is_some();
        if let Some(key) = spool_row {
            batch = batch.delete(key);
        }
        let written = self.shelf.write_some(batch, moves).await;
        let mut index = self.index();
        if written.is_err() {
            index.remove(number);
            for (number, usage) in evicted {
                index.insert(number, usage);
            }
            return Err(StoreUnavailable);
        }
        if !evicted.is_empty() {
            index.evicted += evicted.len() as u64;
            index.last_eviction = Some(now);
        }
        warn!(
            code = "RTE006",
            route = %self.shelf.route,
            cause = %letter.cause,
            attempts = letter.attempts,
            reason = %letter.reason,
            "message dead-lettered"
        );
        Ok(())
    }

    /// The first ones after number `after`, at most `limit`.
    ///
    /// # Errors
    /// What the store says.
    pub async fn list(&self, after: Option<u64>, limit: usize) -> Result<Vec<Letter>, StoreError> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let numbers: Vec<u64> = {
            let index = self.index();
            let rows = index.rows.range((from, Bound::Unbounded)).take(limit);
            rows.map(|(number, _)| *number).collect()
        };
        let mut letters = Vec::with_capacity(numbers.len());
        for number in numbers {
            // One that was removed meanwhile, or cannot be read, is none.
            letters.extend(self.read(number).await?.map(|row| Letter::new(number, row)));
        }
        Ok(letters)
    }

    /// One of them.
    ///
    /// # Errors
    /// What the store says.
    pub async fn get(&self, number: u64) -> Result<Option<Letter>, StoreError> {
        let row = self.read(number).await?;
        Ok(row.map(|row| Letter::new(number, row)))
    }

    /// The number that follows `after`.
    #[must_use]
    pub fn number_after(&self, after: Option<u64>) -> Option<u64> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let index = self.index();
        let mut rows = index.rows.range((from, Bound::Unbounded));
        rows.next().map(|(number, _)| *number)
    }

    /// Every number there is.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.index().rows.keys().copied().collect()
    }

    /// Returns whether a dead letter exists and has its payload.
    pub(crate) fn can_replay(&self, number: u64) -> bool {
        let index = self.index();
        index
            .rows
            .get(&number)
            .is_some_and(|usage| !usage.lacks_payload)
    }

    pub(crate) async fn read(&self, number: u64) -> Result<Option<DeadRow>, StoreError> {
        if !self.index().rows.contains_key(&number) {
            return Ok(None);
        }
        let key = Table::Dead.key(self.shelf.hash, number);
        let Some(value) = self.shelf.get(key.clone()).await? else {
            return Ok(None);
        };
        match open(&key, &value) {
            Ok(row) => Ok(Some(row)),
            Err(StoreError::Corrupt { .. }) => {
                self.shelf.put_aside(key, value).await;
                self.free(number);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes dead letters, and returns how many of them existed.
    pub async fn discard_all(&self, mut numbers: Vec<u64>) -> usize {
        numbers.retain(|number| self.free(*number).is_some());
        let discarded = numbers.len();
        self.remove_rows(numbers).await;
        discarded
    }

    /// Takes a dead letter out of the index while it is replayed. Its row stays.
    pub(crate) fn free(&self, number: u64) -> Option<Usage> {
        self.index().remove(number)
    }

    /// Undoes [`free`](Self::free).
    pub(crate) fn restore(&self, number: u64, usage: Usage) {
        self.index().insert(number, usage);
    }

    pub(crate) async fn remove_rows(&self, numbers: Vec<u64>) {
        for chunk in numbers.chunks(TOGETHER) {
            let key = |number: &u64| Table::Dead.key(self.shelf.hash, *number);
            self.shelf
                .remove(chunk.iter().map(key).collect::<Vec<_>>())
                .await;
        }
    }
}

impl Letter {
    fn new(number: u64, row: DeadRow) -> Self {
        let DeadRow {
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
            at,
            received_at: message.received_at,
            topic: message.topic,
            content_type: message.content_type.map(Into::into),
            meta: message
                .meta
                .into_iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            payload: message.payload,
        }
    }
}
