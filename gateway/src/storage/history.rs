//! The recently delivered messages of a route, for `routes replay` (`store.replay_window`).
//!
//! The history is best effort: messages that the store rejects are skipped, and the oldest are
//! deleted when the store is full.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weida_bridge::store::Batch;
use weida_bridge::{Envelope, StoreError};

use super::keys::Table;
use super::route_store::ScopedStore;
use super::row::{MessageRow, decode_row, encode_row};

/// Rows per scan. A row can be as large as a message.
const PAGE_ROWS: usize = 32;
/// Interval between checks for expired rows.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between two deletions that free space for other writers.
const EVICTION_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of messages in one replay.
const MAX_REPLAY: usize = 100_000;

/// The delivered messages of one route.
#[derive(Debug)]
pub(crate) struct ReplayHistory {
    store: Arc<ScopedStore>,
    window: Duration,
    /// Counter that distinguishes messages within one millisecond.
    next_counter: AtomicU64,
    /// Total size of the stored rows, in bytes.
    stored_bytes: AtomicU64,
    /// Whether the store rejected the last write.
    is_full: AtomicBool,
    /// Whether the last cleanup left rows. `stored_bytes` can omit those of an earlier run.
    found_rows: AtomicBool,
}

impl ReplayHistory {
    pub(crate) fn new(store: Arc<ScopedStore>, window: Duration) -> Arc<Self> {
        Arc::new(Self {
            store,
            window,
            next_counter: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            found_rows: AtomicBool::new(false),
        })
    }

    /// Returns the total size of the stored rows, in bytes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether [`clean`](Self::clean) may have rows left to delete.
    pub(crate) fn has_rows(&self) -> bool {
        self.stored_bytes() > 0 || self.found_rows.load(Ordering::Relaxed)
    }

    /// Accounts for a row written before the last restart.
    pub(crate) fn add_recovered(&self, key: &[u8], value: &[u8]) {
        self.stored_bytes
            .fetch_add(row_size(key, value), Ordering::Relaxed);
    }

    /// Returns the row number for a message delivered at `millis`: the timestamp, followed by a
    /// counter.
    fn number(&self, millis: u64) -> u64 {
        let counter = self.next_counter.fetch_add(1, Ordering::Relaxed);
        (millis << COUNTER_BITS) | (counter & ((1 << COUNTER_BITS) - 1))
    }

    /// Stores delivered messages as they arrived, unless the store is short of space.
    pub(crate) async fn append(&self, messages: &[Arc<Envelope>]) {
        for chunk in messages.chunks(PAGE_ROWS * 8) {
            if self.store.is_short_of_space() {
                return;
            }
            let (mut batch, mut bytes) = (Batch::new(), 0);
            let now = self.store.clock.millis(Instant::now());
            for envelope in chunk {
                let key = Table::History.key(self.store.hash, self.number(now));
                let original = Envelope::clone(envelope).into_original();
                let value = encode_row(&key, &MessageRow::new(&original, &self.store));
                bytes += row_size(&key, &value);
                batch = batch.put(key, value);
            }
            if self.store.write_best_effort(batch).await.is_err() {
                return self.is_full.store(true, Ordering::Relaxed);
            }
            self.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Deletes expired rows, and the oldest rows while the store is full. Never returns.
    pub(crate) async fn clean(self: Arc<Self>) {
        let all = Table::History.range(self.store.hash, 0, u64::MAX);
        loop {
            let first = self.store.read(all.clone(), 1).await.unwrap_or_default();
            self.found_rows.store(!first.is_empty(), Ordering::Relaxed);
            sleep(CLEANUP_INTERVAL).await;
            let cutoff = self.first_number_within(self.window);
            while self.remove_below(cutoff).await == PAGE_ROWS {}
            if self.is_full.swap(false, Ordering::Relaxed) {
                self.remove_below(u64::MAX).await;
            }
            // Free one page at a time, so that a blocked writer can proceed before the whole
            // history is deleted.
            while self.store.is_short_of_space() && self.remove_below(u64::MAX).await > 0 {
                sleep(EVICTION_DELAY).await;
            }
        }
    }

    /// Returns the lowest row number within the last `period`.
    fn first_number_within(&self, period: Duration) -> u64 {
        let now = self.store.clock.millis(Instant::now());
        let period = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        now.saturating_sub(period) << COUNTER_BITS
    }

    /// Deletes up to one page of the oldest rows below `number`, and returns how many.
    async fn remove_below(&self, number: u64) -> usize {
        let range = Table::History.range(self.store.hash, 0, number);
        let rows = self.store.read(range, PAGE_ROWS).await.unwrap_or_default();
        let count = rows.len();
        if count > 0 {
            let bytes: u64 = rows.iter().map(|(key, value)| row_size(key, value)).sum();
            self.store
                .remove(rows.into_iter().map(|(key, _)| key))
                .await;
            let subtract = |total: u64| Some(total.saturating_sub(bytes));
            // The closure never returns `None`.
            let _: Result<u64, u64> =
                self.stored_bytes
                    .fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        }
        count
    }

    /// Returns the numbers of the messages delivered in the last `period`, oldest first, at most
    /// [`MAX_REPLAY`].
    pub(crate) async fn numbers(&self, period: Duration) -> Vec<u64> {
        let mut range =
            Table::History.range(self.store.hash, self.first_number_within(period), u64::MAX);
        let mut numbers = Vec::new();
        while numbers.len() < MAX_REPLAY {
            let rows = self.store.read(range.clone(), PAGE_ROWS).await;
            let rows: Vec<(Bytes, Bytes)> = rows.unwrap_or_default();
            let Some((last, _)) = rows.last() else { break };
            range = range.after(last);
            let keys = rows.iter().filter_map(|(key, _)| Table::History.parse(key));
            numbers.extend(keys.map(|(_, number)| number));
        }
        numbers
    }

    /// Reads one message, if it is still stored.
    pub(crate) async fn read(
        &self,
        number: u64,
    ) -> Result<Option<MessageRow<'static>>, StoreError> {
        let key = Table::History.key(self.store.hash, number);
        let Some(value) = self.store.get(key.clone()).await? else {
            return Ok(None);
        };
        decode_row(&key, &value).map(Some)
    }
}

const fn row_size(key: &[u8], value: &[u8]) -> u64 {
    key.len() as u64 + value.len() as u64
}

/// Low bits of a row number that distinguish messages within one millisecond.
const COUNTER_BITS: u32 = 20;
