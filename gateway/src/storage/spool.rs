//! The stored rows of a route's spool. The route's engine decides which to write and read.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::engine::{Rows, SpoolContents, StoreUnavailable};
use weida_engine::store::Batch;
use weida_engine::{Envelope, StoreError};

use super::keys::Table;
use super::route_storage::RouteStorage;
use super::route_store::ScopedStore;
use super::row::{MessageRow, decode_or_quarantine, encode_row};

/// Rows whose numbers differ by at most this much are read in one scan, with those between them.
/// The store reads its files in larger pieces anyway.
const MAX_GAP: u64 = 32;
/// The most bytes in one such scan.
const MAX_SCAN_BYTES: usize = 256 << 10;

/// The most rows that are renumbered in one write, and the size above which fewer are.
const MOVE_ROWS: u64 = 1024;
const MOVE_BYTES: u64 = 1 << 20;

/// Consecutive rows of a spool, with their numbers.
pub(crate) type SpoolPage = Vec<(u64, MessageRow<'static>)>;

/// A read in progress.
struct Read {
    rows: Vec<(u64, Option<MessageRow<'static>>)>,
    max_rows: usize,
    /// The bytes that may still be read.
    room: usize,
}

impl Read {
    const fn is_full(&self) -> bool {
        self.room == 0 || self.rows.len() >= self.max_rows
    }
}

#[derive(Debug)]
pub(crate) struct Spool {
    store: Arc<ScopedStore>,
    /// The contents of the spool at startup.
    pub(super) recovered: SpoolContents,
    /// When the first of those messages arrived, by the store's clock.
    first_received_at: Option<u64>,
    /// The payload bytes of the messages that are only in the spool.
    pub(super) bytes: AtomicU64,
}

impl Spool {
    pub(super) fn new(
        store: Arc<ScopedStore>,
        recovered: SpoolContents,
        first_received_at: Option<u64>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            bytes: AtomicU64::new(recovered.bytes),
            recovered,
            first_received_at,
        })
    }

    /// Returns when the first message that the spool held at startup arrived.
    pub(super) fn first_recovered_at(&self) -> Option<Instant> {
        let now = Instant::now();
        now.checked_sub(self.store.clock.age(self.first_received_at?, now))
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn key(&self, seq: u64) -> Bytes {
        Table::Spool.key(self.store.hash, seq)
    }

    pub(super) async fn append(
        &self,
        rows: Vec<(u64, Arc<Envelope>)>,
    ) -> Result<(), StoreUnavailable> {
        let mut batch = Batch::new();
        // No sender waits for such messages.
        if rows
            .iter()
            .all(|(_, row)| row.is_adopted() || row.is_kept_while_room())
        {
            batch = batch.with_deferred_sync();
        }
        for (seq, envelope) in rows {
            let key = self.key(seq);
            let value = encode_row(&key, &MessageRow::new(&envelope, &self.store));
            batch = batch.put(key, value);
        }
        self.store.write(batch).await.map_err(|_| StoreUnavailable)
    }

    /// Reads rows until they amount to `max_bytes`. A damaged one is quarantined and returned as
    /// `None`. An undecodable one fails the read, so that no later message passes it.
    pub(super) async fn read(
        &self,
        rows: Rows,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Option<MessageRow<'static>>)>, StoreUnavailable> {
        let mut read = Read {
            rows: Vec::new(),
            max_rows: usize::MAX,
            room: max_bytes.max(1),
        };
        match rows {
            Rows::Range(range, limit) => {
                read.max_rows = limit;
                self.scan(range, Some, &mut read).await?;
            }
            Rows::List(seqs) => {
                for run in seqs.chunk_by(|a, b| a < b && b - a <= MAX_GAP) {
                    let range = run[0]..run[run.len() - 1] + 1;
                    let next = |from| run.get(run.partition_point(|seq| *seq < from)).copied();
                    self.scan(range, next, &mut read).await?;
                }
            }
        }
        Ok(read.rows)
    }

    /// Adds the wanted rows of `range` to `read`. `next_wanted` returns the first from a number on.
    async fn scan(
        &self,
        Range { mut start, end }: Range<u64>,
        next_wanted: impl Fn(u64) -> Option<u64>,
        read: &mut Read,
    ) -> Result<(), StoreUnavailable> {
        while start < end && !read.is_full() {
            let range = Table::Spool.range(self.store.hash, start, end);
            let limit = read.max_rows - read.rows.len();
            let found = self.store.read(range, limit, read.room.min(MAX_SCAN_BYTES));
            start = end;
            for (key, value) in found.await.ok_or(StoreUnavailable)? {
                let Some(seq) = row_number(&key) else {
                    continue;
                };
                start = next_wanted(seq + 1).unwrap_or(end);
                if next_wanted(seq) != Some(seq) || read.is_full() {
                    continue;
                }
                read.room = read.room.saturating_sub(value.len());
                let row = decode_or_quarantine(&self.store, key, value).await;
                read.rows.push((seq, row.map_err(|_| StoreUnavailable)?));
            }
        }
        Ok(())
    }

    /// Reads up to `max_rows` rows that start at `from`, and stops after `max_bytes`. A page ends
    /// before an undecodable row, and the next one fails.
    pub(super) async fn read_page(
        &self,
        from: u64,
        max_rows: usize,
        max_bytes: usize,
    ) -> Result<SpoolPage, StoreError> {
        let mut range = Table::Spool.range(self.store.hash, from, u64::MAX);
        let mut page = SpoolPage::new();
        let mut bytes = 0;
        loop {
            let limit = max_rows - page.len();
            let rows = self
                .store
                .scan_page(range.clone(), limit, MAX_SCAN_BYTES)
                .await?;
            let Some((last, _)) = rows.last() else {
                return Ok(page);
            };
            range = range.after(last);
            for (key, value) in rows {
                let Some(seq) = row_number(&key) else {
                    continue;
                };
                bytes += value.len();
                match decode_or_quarantine(&self.store, key, value).await {
                    Ok(Some(row)) => page.push((seq, row)),
                    Ok(None) => continue,
                    Err(error) if page.is_empty() => return Err(error),
                    Err(_) => return Ok(page),
                }
                if page.len() >= max_rows || bytes >= max_bytes {
                    return Ok(page);
                }
            }
        }
    }

    pub(super) async fn remove(&self, seqs: Vec<u64>) {
        let keys = seqs.into_iter().map(|seq| self.key(seq));
        self.store.remove(keys).await;
    }
}

/// The operations that move rows between spools. No engine may use those spools meanwhile.
impl RouteStorage {
    /// Returns the numbers and the count of the spool's rows, without their size.
    pub(crate) async fn spool_extent(&self) -> Result<SpoolContents, StoreError> {
        let all = Table::Spool.range(self.store.hash, 0, u64::MAX);
        let first = self.store.scan(all.clone(), 1).await?.pop();
        let summary = self.store.summarize(all).await?;
        let first = first.and_then(|(key, _)| row_number(&key));
        let last = summary.last_key.and_then(|key| row_number(&key));
        Ok(SpoolContents {
            range: first.unwrap_or(0)..last.map_or(0, |last| last + 1),
            messages: summary.entries,
            bytes: 0,
            adopted_bytes: 0,
        })
    }

    /// Reads the last rows below `end`, oldest first, and lowers `end` past them. Returns `None` if
    /// there are none. Damaged rows are quarantined, and an undecodable one is an error.
    pub(crate) async fn read_spool_backward(
        &self,
        end: &mut u64,
    ) -> Result<Option<SpoolPage>, StoreError> {
        let store = &self.store;
        let mut span = MOVE_ROWS;
        let rows = loop {
            let range = Table::Spool.range(store.hash, end.saturating_sub(span), *end);
            let summary = store.summarize(range.clone()).await?;
            if summary.entries == 0 {
                let rest = store.summarize(Table::Spool.range(store.hash, 0, *end));
                match rest.await?.last_key.and_then(|key| row_number(&key)) {
                    Some(last) => *end = last + 1,
                    None => return Ok(None),
                }
            } else if summary.value_bytes > MOVE_BYTES && span > 1 {
                span /= 2;
            } else {
                break store.scan(range, usize::MAX).await?;
            }
        };
        *end = end.saturating_sub(span);
        let mut page = SpoolPage::new();
        for (key, value) in rows {
            if let Some(number) = row_number(&key)
                && let Some(row) = decode_or_quarantine(store, key, value).await?
            {
                page.push((number, row));
            }
        }
        Ok(Some(page))
    }

    /// Deletes rows from the spool of `from`, and writes them to this one with consecutive numbers
    /// that start at `first`. This is atomic, ignores size limits, and does not wait for a sync.
    pub(crate) async fn move_rows(
        &self,
        from: &Self,
        rows: Vec<(u64, MessageRow<'_>)>,
        first: u64,
    ) -> Result<(), StoreError> {
        let mut batch = Batch::new().without_size_limit().with_deferred_sync();
        for (number, _) in &rows {
            batch = batch.delete(Table::Spool.key(from.store.hash, *number));
        }
        for (number, (_, row)) in (first..).zip(rows) {
            let key = Table::Spool.key(self.store.hash, number);
            batch = batch.put(key.clone(), encode_row(&key, &row));
        }
        self.store.write(batch).await
    }
}

fn row_number(key: &[u8]) -> Option<u64> {
    Table::Spool.parse(key).map(|(_, number)| number)
}
