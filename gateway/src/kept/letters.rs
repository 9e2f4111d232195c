//! The dead letters of one route: messages that nobody took, with the reason, until an operator looks at them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;
use weida_bridge::store::Batch;
use weida_bridge::{DropCause, Envelope, StoreError};

use super::keys::Table;
use super::row::{DeadRow, MessageRow, open, seal};
use super::shelf::{Pause, Shelf};
use crate::config::valid::{DeadLetterBounds, OnFull};

/// Rows that one write removes.
const TOGETHER: usize = 1024;
/// Messages that wait for a store which takes nothing more before the route does so too: one that nobody takes does not stop the
/// others.
const MAX_UNWRITTEN: u64 = 16;

/// The dead letters of one route.
///
/// # Limits
/// `dead_letter.max_messages` and `dead_letter.max_bytes`; a single message may be larger than all of it. In memory each has two
/// numbers.
#[derive(Debug)]
pub struct Letters {
    shelf: Arc<Shelf>,
    index: Mutex<Index>,
    freed: watch::Sender<()>,
    overwritten: AtomicU64,
    /// Messages that wait for room here.
    waiting: AtomicU64,
    /// Messages that wait for the store.
    unwritten: AtomicU64,
}

/// Which ones there are.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    pub(crate) next: u64,
    /// Payload bytes by number.
    pub(crate) rows: BTreeMap<u64, u64>,
    pub(crate) bytes: u64,
}

/// Why a message was given up.
#[derive(Clone, Debug)]
pub(crate) struct Why {
    pub(crate) cause: DropCause,
    pub(crate) attempts: u32,
    pub(crate) error: String,
    /// Its row among the messages that wait on the disk: the dead letter takes the place of that one.
    pub(crate) row: Option<Bytes>,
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
    /// Its topic in weida spelling.
    pub topic: String,
    /// Its content type.
    pub content_type: Option<String>,
    /// Its headers.
    pub meta: Vec<(String, String)>,
    /// Its content.
    pub payload: Bytes,
}

impl Index {
    pub(crate) fn insert(&mut self, number: u64, bytes: u64) {
        self.next = self.next.max(number + 1);
        self.bytes += bytes;
        if let Some(before) = self.rows.insert(number, bytes) {
            self.bytes -= before;
        }
    }

    fn remove(&mut self, number: u64) -> Option<u64> {
        let bytes = self.rows.remove(&number)?;
        self.bytes -= bytes;
        Some(bytes)
    }
}

impl Letters {
    pub(crate) fn new(shelf: Arc<Shelf>, found: Index) -> Arc<Self> {
        Arc::new(Self {
            shelf,
            index: Mutex::new(found),
            freed: watch::Sender::new(()),
            overwritten: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            unwritten: AtomicU64::new(0),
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

    /// How many were removed to make room for newer ones.
    #[must_use]
    pub fn overwritten(&self) -> u64 {
        self.overwritten.load(Ordering::Relaxed)
    }

    /// Whether messages wait until there is room for them here.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
            || self.unwritten.load(Ordering::Relaxed) >= MAX_UNWRITTEN
    }

    /// Keeps a message; returns when it is on the disk. While there is no room, by its own bounds or the store's, it waits.
    ///
    /// # Errors
    /// [`StoreError::Closed`] when the store has ended: the message is nowhere but with its source.
    pub(crate) async fn keep(
        &self,
        envelope: &Envelope,
        why: &Why,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreError> {
        let row = DeadRow {
            message: MessageRow::new(envelope, &self.shelf.clock),
            cause: why.cause.as_str().to_owned(),
            attempts: why.attempts,
            error: why.error.clone(),
            at: self.shelf.clock.millis(Instant::now()),
        };
        let place = self.place(envelope.payload.len() as u64, bounds).await;
        let key = Table::Dead.key(self.shelf.hash, place.number);
        // What the disk's reserve is for: the route stands still when too many of them wait.
        let mut batch = Batch::new().with_reserve();
        batch = batch.put(key.clone(), seal(&key, &row));
        for number in &place.overwrites {
            batch = batch.delete(Table::Dead.key(self.shelf.hash, *number));
        }
        // Both at once: it is never there twice, and a store that is full has room for it.
        let moves = why.row.is_some();
        if let Some(row) = &why.row {
            batch = batch.delete(row.clone());
        }
        let mut pause = Pause::new();
        let mut waits = None;
        while let Err(error) = self.shelf.write_some(batch.clone(), moves).await {
            if matches!(error, StoreError::Closed) {
                return Err(error);
            }
            waits.get_or_insert_with(|| Waits::new(self, &self.unwritten));
            pause.wait().await;
        }
        place.taken();
        warn!(
            code = "RTE006",
            route = %self.shelf.route,
            cause = %why.cause,
            attempts = why.attempts,
            reason = why.error,
            "message dead-lettered"
        );
        Ok(())
    }

    /// Waits until no message waits for room.
    pub(crate) async fn has_room(&self) {
        let mut freed = self.freed.subscribe();
        while self.is_full() {
            let _: Result<(), watch::error::RecvError> = freed.changed().await;
        }
    }

    /// Room for so many bytes, as soon as there is some.
    async fn place(&self, bytes: u64, bounds: &DeadLetterBounds) -> Place<'_> {
        let mut freed = self.freed.subscribe();
        let mut waits = None;
        loop {
            if let Some(place) = self.try_place(bytes, bounds) {
                return place;
            }
            waits.get_or_insert_with(|| Waits::new(self, &self.waiting));
            let _: Result<(), watch::error::RecvError> = freed.changed().await;
        }
    }

    fn try_place(&self, bytes: u64, bounds: &DeadLetterBounds) -> Option<Place<'_>> {
        let mut index = self.index();
        let mut overwrites = Vec::new();
        let full = |index: &Index| {
            !index.rows.is_empty()
                && (index.rows.len() >= bounds.max_messages
                    || index.bytes + bytes > bounds.max_bytes)
        };
        while full(&index) {
            if bounds.on_full == OnFull::Block {
                return None;
            }
            let oldest = *index.rows.first_key_value()?.0;
            index.remove(oldest);
            overwrites.push(oldest);
        }
        let number = index.next;
        index.insert(number, bytes);
        Some(Place {
            letters: self,
            number,
            overwrites,
            taken: false,
        })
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

    /// Removes one for good; false when there is none of that number.
    pub async fn discard(&self, number: u64) -> bool {
        let known = self.free(number).is_some();
        if known {
            self.forget(number).await;
        }
        known
    }

    /// Removes these for good, many with one write; says how many there were.
    pub async fn discard_all(&self, numbers: Vec<u64>) -> usize {
        let mut discarded = 0;
        for some in numbers.chunks(TOGETHER) {
            let known = some.iter().filter(|number| self.free(**number).is_some());
            let keys: Vec<_> = known
                .map(|number| Table::Dead.key(self.shelf.hash, *number))
                .collect();
            discarded += keys.len();
            if !keys.is_empty() {
                self.shelf.remove(keys).await;
            }
        }
        discarded
    }

    /// Gives its room to others while it is on its way again; its row stays until [`Self::forget`].
    pub(crate) fn free(&self, number: u64) -> Option<u64> {
        let freed = self.index().remove(number);
        if freed.is_some() {
            self.freed.send_replace(());
        }
        freed
    }

    /// It did not get on its way: it is a dead letter as before.
    pub(crate) fn back(&self, number: u64, bytes: u64) {
        self.index().insert(number, bytes);
    }

    pub(crate) async fn forget(&self, number: u64) {
        let key = Table::Dead.key(self.shelf.hash, number);
        self.shelf.remove([key]).await;
    }

    pub(crate) fn shelf(&self) -> &Shelf {
        &self.shelf
    }
}

/// A number and its room. Given back when its row was not written.
#[derive(Debug)]
struct Place<'a> {
    letters: &'a Letters,
    number: u64,
    /// Older ones that go with its write.
    overwrites: Vec<u64>,
    taken: bool,
}

impl Place<'_> {
    fn taken(mut self) {
        self.taken = true;
        let overwritten = self.overwrites.len() as u64;
        self.letters
            .overwritten
            .fetch_add(overwritten, Ordering::Relaxed);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        if !self.taken {
            self.letters.free(self.number);
        }
    }
}

/// Counted as waiting while it lives.
struct Waits<'a>(&'a Letters, &'a AtomicU64);

impl<'a> Waits<'a> {
    fn new(letters: &'a Letters, count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(letters, count)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Ordering::Relaxed);
        self.0.freed.send_replace(());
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
