//! The dead-letter queue of a route.

mod carried;
mod expendable;
mod index;
mod selection;
mod values;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::engine::{DeadLetter, RouteEnds, StoreUnavailable};
use weida_engine::store::{Batch, StoreClock};
use weida_engine::{StoreError, WeakList};

use self::index::ROW_OVERHEAD_BYTES;
pub(crate) use self::index::{DeadLetterGroup, DeadLetterIndex, DeadLetterUsage, IndexLimits};
pub(crate) use self::selection::{SelectedDeadLetter, Unindexed};
pub(crate) use self::values::{Freshness, KeyedRoute, TrackedKey, TrackedValues};
use super::keys::Table;
use super::route_store::ScopedStore;
use super::row::{DeadLetterRow, MessageRow, decode_or_quarantine, encode_row};
use crate::plan::DeadLetterBounds;
use weida_engine::adapter::DeadLetterOverflow;

/// Maximum number of rows deleted in one batch.
const DELETE_BATCH_ROWS: usize = 1024;
/// The most bytes in one scan.
const PAGE_BYTES: usize = 1 << 20;

/// Dead letters with their numbers, oldest first.
type DeadLetterPage = Vec<(u64, DeadLetterRow<'static>)>;

/// The dead-letter queues that share the room in a store on disk.
pub(super) type SharedRoom = WeakList<DeadLetterQueue>;

/// The dead letters of one route, limited by `dead_letter.max_messages` and `max_bytes`. A single
/// message may exceed the byte limit.
///
/// The parts of a split message count as one message. Once they are in the spool, the whole message
/// is gone and cannot stand for them, and a single one would otherwise fill the queue.
#[derive(Debug)]
pub struct DeadLetterQueue {
    store: Arc<ScopedStore>,
    index: Mutex<DeadLetterIndex>,
    /// `None` for a store in memory.
    room: Option<Arc<SharedRoom>>,
    /// The route that carries the dead letters to `dead_letter.to`.
    carrier: Mutex<Weak<RouteEnds>>,
    /// Held while dead letters are evicted from that route's spool.
    evicting_carried: tokio::sync::Mutex<()>,
    /// The numbers whose rows are being written. Indexing the tail must not pass them.
    writing: Mutex<BTreeSet<u64>>,
    /// Held while the tail is indexed, and while busy numbers are forgotten.
    refilling: tokio::sync::Mutex<()>,
    pub(crate) values: Arc<TrackedValues>,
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

impl DeadLetterQueue {
    pub(super) fn new(
        store: Arc<ScopedStore>,
        recovered: DeadLetterIndex,
        values: TrackedValues,
        room: Option<Arc<SharedRoom>>,
    ) -> Arc<Self> {
        let queue = Arc::new(Self {
            store,
            index: Mutex::new(recovered),
            room,
            carrier: Mutex::default(),
            evicting_carried: tokio::sync::Mutex::default(),
            writing: Mutex::default(),
            refilling: tokio::sync::Mutex::default(),
            values: Arc::new(values),
        });
        if let Some(room) = &queue.room {
            room.push(&queue);
        }
        queue
    }

    /// Returns the number of dead letters and their total payload size in bytes.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        self.index.lock().size()
    }

    /// Like [`size`](Self::size), but counts the messages as `max_messages` does.
    pub(crate) fn counted_size(&self) -> (usize, u64) {
        let index = self.index.lock();
        let (messages, bytes) = index.size();
        (messages - index.uncounted(), bytes)
    }

    fn queues_of_store(&self) -> Vec<Arc<Self>> {
        let Some(room) = &self.room else {
            return Vec::new();
        };
        room.to_vec()
    }

    /// Replaces the default limits by the room that the store has for this queue now.
    fn bounds_by_room(&self, mut bounds: DeadLetterBounds) -> DeadLetterBounds {
        let (Some(_), Some(space)) = (&self.room, self.store.space()) else {
            return bounds;
        };
        if bounds.has_default_messages {
            bounds.max_messages = usize::MAX;
        }
        if bounds.has_default_bytes {
            let mut others = self.carried_bytes(false);
            for queue in self.queues_of_store() {
                if !std::ptr::eq(&*queue, self) {
                    others += stored_bytes(queue.index.lock().size_of(false));
                }
            }
            let least = bounds.max_bytes.min(space.margin());
            let room = space.limit_for_dead_letters().saturating_sub(others);
            let room = room.max(least);
            let (messages, bytes) = self.index.lock().size_of(false);
            // The size of the rows counts, but `max_bytes` is compared with their payloads.
            let row_bytes = bytes / messages.max(1) as u64 + ROW_OVERHEAD_BYTES;
            let fitting = usize::try_from(room / row_bytes).unwrap_or(usize::MAX);
            bounds.max_messages = bounds.max_messages.min(fitting.max(1));
            bounds.max_bytes = room;
        }
        bounds
    }

    /// Raises the default limits for the overflow of queues to what the other dead letters leave of
    /// their half of the store, and the overflow of other routes of the memory for its index.
    fn overflow_bounds(&self, mut bounds: DeadLetterBounds) -> DeadLetterBounds {
        let (Some(_), Some(space)) = (&self.room, self.store.space()) else {
            return bounds;
        };
        let mut room = space
            .limit_for_dead_letters()
            .saturating_sub(self.carried_bytes(true));
        let mut entries = self.index.lock().limits.max_overflow;
        for queue in self.queues_of_store() {
            let index = queue.index.lock();
            room = room.saturating_sub(stored_bytes(index.size_of(false)));
            if !std::ptr::eq(&*queue, self) {
                let overflow = index.size_of(true);
                room = room.saturating_sub(stored_bytes(overflow));
                entries = entries.saturating_sub(overflow.0);
            }
        }
        if bounds.has_default_bytes {
            let (messages, bytes) = self.index.lock().size_of(true);
            let row_bytes = bytes / messages.max(1) as u64 + ROW_OVERHEAD_BYTES;
            entries = entries.min(usize::try_from(room / row_bytes).unwrap_or(usize::MAX));
            bounds.max_bytes = bounds.max_bytes.max(room);
        }
        if bounds.has_default_messages {
            bounds.max_messages = bounds.max_messages.max(entries);
        }
        bounds
    }

    /// Returns the limits of the overflow if that is most of the queue, and else those of the rest.
    pub(crate) fn nearest_bounds(&self, bounds: &DeadLetterBounds) -> DeadLetterBounds {
        let index = self.index.lock();
        let is_overflow = index.size_of(true).0 > index.size_of(false).0;
        drop(index);
        if is_overflow {
            self.overflow_bounds(*bounds)
        } else {
            self.bounds_by_room(*bounds)
        }
    }

    /// See [`RouteStore::overflow_room`](weida_engine::engine::RouteStore::overflow_room).
    pub(crate) fn overflow_room(&self, bounds: &DeadLetterBounds) -> Option<(usize, u64)> {
        let bounds = self.overflow_bounds(*bounds);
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

    /// Returns how many replays have ended with a dead letter again.
    pub(crate) fn failed_replays(&self) -> u64 {
        self.index.lock().failed_replays
    }

    /// Counts a replay that has ended with a dead letter again.
    pub(crate) fn count_failed_replay(&self) {
        self.index.lock().failed_replays += 1;
    }

    /// Returns when a dead letter was last evicted.
    #[must_use]
    pub fn last_eviction(&self) -> Option<Instant> {
        self.index.lock().last_eviction
    }

    /// Stores a dead letter, and removes the message's `spool_row` in the same write. `value_key`
    /// is the [key](values) of the value that the message would replace.
    ///
    /// # Errors
    /// Fails if `bounds` would be exceeded or the store rejects the write.
    pub(crate) async fn push(
        &self,
        dead_letter: &DeadLetter,
        value_key: Option<u64>,
        spool_row: Option<Bytes>,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreUnavailable> {
        let mut message = MessageRow::new(&dead_letter.envelope, &self.store);
        message.set_value_key(value_key, dead_letter.envelope.arrival_nanos());
        let row = DeadLetterRow {
            message,
            cause: dead_letter.cause.as_str().to_owned(),
            attempts: dead_letter.attempts,
            error: dead_letter.reason.to_string(),
            at: self.store.clock.millis(Instant::now()),
        };
        // Dead letters may use the reserved disk space, because the route is blocked until they are
        // written.
        let batch = if dead_letter.envelope.is_kept_while_room() && spool_row.is_none() {
            // No route waits for this one, and no sender for its sync.
            Batch::new().with_deferred_sync()
        } else {
            Batch::new().with_reserve()
        };
        let mut bounds = *bounds;
        if spool_row.is_some() {
            bounds.on_full = bounds.on_full_if_spooled.unwrap_or(bounds.on_full);
        }
        self.insert(batch, &row, spool_row, &bounds).await
    }

    /// Moves the dead letters of `other` to this queue, until it is full or the store fails.
    pub(crate) async fn adopt(&self, other: &Self, mut bounds: DeadLetterBounds) {
        bounds.on_full = DeadLetterOverflow::Refuse;
        bounds.evicts_overflow = false;
        let mut from = 0;
        while let Ok(mut page) = other.page(from..u64::MAX, 1).await
            && let Some((number, mut row)) = page.pop()
        {
            from = number + 1;
            row.message.route = self.store.route.as_str().to_owned().into();
            self.values.adopt(&other.values, &row.message);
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
            let usage = other.index.lock().usage(&row);
            other.take(number, usage);
            other.forget([number]).await;
        }
        other.refill().await;
    }

    /// Writes a row, and deletes the row that it `replaces` in the same `batch`.
    async fn insert(
        &self,
        mut batch: Batch,
        row: &DeadLetterRow<'_>,
        replaces: Option<Bytes>,
        bounds: &DeadLetterBounds,
    ) -> Result<(), StoreUnavailable> {
        self.refill().await;
        let usage = self.index.lock().usage(row);
        let current_bounds = || match usage.overflow_of {
            Some(_) => self.overflow_bounds(*bounds),
            None => self.bounds_by_room(*bounds),
        };
        self.make_room(usage, current_bounds).await;
        let mut bounds = current_bounds();
        let (number, evicted) = {
            let mut index = self.index.lock();
            let number = index.next_number;
            if usage.overflow_of.is_some()
                && bounds.evicts_overflow
                && let Some(space) = self.store.space()
                && space.bytes > space.limit_for_absent()
            {
                index.shrink_overflow(usage, space.capacity(), &mut bounds);
            }
            let evicted = index.evict_for(usage, &bounds);
            let evicted = evicted.ok_or(StoreUnavailable)?;
            index.insert(number, usage);
            self.writing.lock().insert(number);
            (number, evicted)
        };
        self.values.add_letter(number, &row.message);
        let key = Table::DeadLetter.key(self.store.hash, number);
        batch = batch.put(key.clone(), encode_row(&key, row));
        for (number, _) in &evicted {
            batch = batch.delete(Table::DeadLetter.key(self.store.hash, *number));
        }
        if let Some(key) = replaces {
            batch = batch.delete(key);
        }
        let written = self.store.write(batch).await;
        let unused = {
            let mut index = self.index.lock();
            self.writing.lock().remove(&number);
            if written.is_err() {
                index.take(number, usage);
                index.busy.remove(&number);
                for (number, usage) in evicted {
                    index.restore(number, usage);
                }
                return Err(StoreUnavailable);
            }
            if evicted.is_empty() {
                return Ok(());
            }
            index.evicted += evicted.len() as u64;
            index.last_eviction = Some(Instant::now());
            evicted.into_iter().map(|(number, _)| number)
        };
        self.forget(unused).await;
        Ok(())
    }

    /// Indexes more of the tail if the index has room. A store that cannot be read postpones that.
    pub(crate) async fn refill(&self) {
        if self.index.lock().refill_from().is_none() {
            return;
        }
        let _refilling = self.refilling.lock().await;
        loop {
            let numbers = {
                let index = self.index.lock();
                let Some(start) = index.refill_from() else {
                    return;
                };
                let writing = self.writing.lock().range(start..).next().copied();
                start..writing.unwrap_or(index.next_number)
            };
            let start = numbers.start;
            let Ok((found, end)) = self.scan(numbers).await else {
                return;
            };
            self.index.lock().refill(found, end);
            if end == start {
                return;
            }
        }
    }

    /// Reads the first rows of `numbers`, and returns them with the number up to which it has read.
    async fn scan_rows(
        &self,
        numbers: Range<u64>,
        limit: usize,
    ) -> Result<(DeadLetterPage, u64), StoreError> {
        let range = Table::DeadLetter.range(self.store.hash, numbers.start, numbers.end);
        let rows = self.store.scan_page(range, limit, PAGE_BYTES).await?;
        let mut found = Vec::new();
        let mut end = numbers.end;
        let mut bytes = 0;
        for (key, value) in rows {
            // A store in memory returns more, and decoding copies each row.
            if bytes >= PAGE_BYTES {
                break;
            }
            let Some((_, number)) = Table::DeadLetter.parse(&key) else {
                continue;
            };
            end = number + 1;
            bytes += value.len();
            match decode_or_quarantine(&self.store, key, value).await {
                Ok(Some(row)) => found.push((number, row)),
                // An undecodable dead letter stays in the store, and holds up no other.
                Ok(None) | Err(_) => {
                    self.index.lock().remove(number);
                }
            }
        }
        Ok((found, end))
    }

    /// Like [`scan_rows`](Self::scan_rows), for the index.
    async fn scan(
        &self,
        numbers: Range<u64>,
    ) -> Result<(Vec<(u64, DeadLetterUsage)>, u64), StoreError> {
        let page_rows = self.index.lock().limits.page_rows;
        let (rows, end) = self.scan_rows(numbers, page_rows).await?;
        let usage = |(number, row)| (number, self.index.lock().usage(&row));
        Ok((rows.into_iter().map(usage).collect(), end))
    }

    /// Returns up to `limit` of the first dead letters in `numbers`. Only an empty page is the end.
    pub(crate) async fn page(
        &self,
        mut numbers: Range<u64>,
        limit: usize,
    ) -> Result<DeadLetterPage, StoreError> {
        while !numbers.is_empty() {
            let (mut rows, end) = self.scan_rows(numbers.clone(), limit).await?;
            numbers.start = end;
            let index = self.index.lock();
            rows.retain(|(number, _)| index.rows.contains_key(number) || index.is_in_tail(*number));
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }

    /// Returns one dead letter.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn get(&self, number: u64) -> Result<Option<StoredDeadLetter>, StoreError> {
        let row = self.read(number).await?;
        Ok(row.map(|row| StoredDeadLetter::new(number, row, &self.store.clock)))
    }

    /// Like [`page`](Self::page), as the admin API shows the dead letters from the number `from` on.
    pub(crate) async fn list(
        &self,
        from: u64,
        limit: usize,
    ) -> Result<Vec<StoredDeadLetter>, StoreError> {
        let rows = self.page(from..u64::MAX, limit).await?;
        let show = |(number, row)| StoredDeadLetter::new(number, row, &self.store.clock);
        Ok(rows.into_iter().map(show).collect())
    }

    /// Returns the numbers of the oldest dead letters, which are all of them unless there are many
    /// thousands.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.select(None).0
    }

    /// Groups the dead letters by their reason. Of those from before a restart, only the indexed ones
    /// are counted.
    pub(crate) fn groups(&self) -> Vec<DeadLetterGroup> {
        self.index.lock().groups()
    }

    /// Describes a dead letter, if it exists.
    pub(crate) async fn usage(&self, number: u64) -> Option<DeadLetterUsage> {
        let indexed = self.index.lock().rows.get(&number).copied();
        if indexed.is_some() {
            return indexed;
        }
        let row = self.read(number).await.ok()??;
        Some(self.index.lock().usage(&row))
    }

    pub(crate) async fn read(
        &self,
        number: u64,
    ) -> Result<Option<DeadLetterRow<'static>>, StoreError> {
        let mut page = self.page(number..number.saturating_add(1), 1).await?;
        Ok(page.pop().map(|(_, row)| row))
    }

    /// Takes a dead letter out of the queue, and returns whether it was there. Its row remains in
    /// the store.
    pub(crate) fn take(&self, number: u64, usage: DeadLetterUsage) -> bool {
        self.index.lock().take(number, usage)
    }

    /// Undoes [`take`](Self::take).
    pub(crate) fn restore(&self, number: u64, usage: DeadLetterUsage) {
        self.index.lock().restore(number, usage);
    }

    /// Deletes the rows of dead letters that were taken out of the queue. Call
    /// [`refill`](Self::refill) after the last ones, so that it reads no row that is about to go.
    pub(crate) async fn remove_rows(&self, numbers: Vec<u64>) {
        for chunk in numbers.chunks(DELETE_BATCH_ROWS) {
            let key = |number: &u64| Table::DeadLetter.key(self.store.hash, *number);
            self.store
                .remove(chunk.iter().map(key).collect::<Vec<_>>())
                .await;
        }
        self.forget(numbers).await;
    }

    /// Forgets busy numbers whose rows are gone, once no scan can return them any more.
    async fn forget(&self, numbers: impl IntoIterator<Item = u64>) {
        let _refilling = self.refilling.lock().await;
        let mut index = self.index.lock();
        for number in numbers {
            index.busy.remove(&number);
        }
    }
}

/// Returns the size of the rows of that many dead letters with that many payload bytes.
const fn stored_bytes((messages, bytes): (usize, u64)) -> u64 {
    bytes + messages as u64 * ROW_OVERHEAD_BYTES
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
