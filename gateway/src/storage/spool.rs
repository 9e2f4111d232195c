//! The stored rows of a route's spool. The route's engine decides which to write and read.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::engine::{Rows, SpoolContents, StoreUnavailable};
use weida_engine::store::Batch;
use weida_engine::store::shares::Party;
use weida_engine::{Envelope, StoreError};

use super::keys::Table;
use super::route_store::ScopedStore;
use super::row::{MessageRow, decode_or_quarantine, encode_row};

/// Rows whose numbers differ by at most this much are read in one scan, with those between them.
/// The store reads its files in larger pieces anyway.
const MAX_GAP: u64 = 32;
/// The most bytes in one such scan.
const MAX_SCAN_BYTES: usize = 256 << 10;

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
    /// The size of the rows of messages without an acknowledgement, here and in all spools.
    adopted_bytes: AtomicU64,
    all_adopted_bytes: Arc<AtomicU64>,
}

impl Spool {
    pub(super) fn new(
        store: Arc<ScopedStore>,
        recovered: SpoolContents,
        first_received_at: Option<u64>,
        all_adopted_bytes: Arc<AtomicU64>,
    ) -> Arc<Self> {
        all_adopted_bytes.fetch_add(recovered.adopted_bytes, Relaxed);
        Arc::new(Self {
            store,
            adopted_bytes: AtomicU64::new(recovered.adopted_bytes),
            all_adopted_bytes,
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

    /// See [`RouteStore::share_for_adopted`](weida_engine::engine::RouteStore::share_for_adopted).
    pub(super) fn share_for_adopted(&self, held: u64) -> u64 {
        let before = self.set_adopted_bytes(held);
        let together = self.all_adopted_bytes.load(Relaxed);
        let party = Party::Unacknowledged { held, together };
        // A route at its limit cannot grow, so only a draining one claims nothing.
        if held > 0 && held >= before {
            self.store.claim(party);
        }
        let space = self.store.space();
        // The first row always fits, so that the route gets to claim more.
        space.map_or(u64::MAX, |space| (held + space.available_to(party)).max(1))
    }

    /// Returns the previous size.
    fn set_adopted_bytes(&self, bytes: u64) -> u64 {
        let before = self.adopted_bytes.swap(bytes, Relaxed);
        if bytes != before {
            // The sum wraps too, which subtracts.
            let change = bytes.wrapping_sub(before);
            self.all_adopted_bytes.fetch_add(change, Relaxed);
        }
        before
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

    /// Returns the number of the last row, if the store can be read and has one.
    pub(super) async fn last_row(&self) -> Option<u64> {
        let range = Table::Spool.range(self.store.hash, 0, u64::MAX);
        row_number(&self.store.summarize(range).await.ok()?.last_key?)
    }

    pub(super) async fn remove(&self, seqs: Vec<u64>) {
        let keys = seqs.into_iter().map(|seq| self.key(seq));
        self.store.remove(keys).await;
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.set_adopted_bytes(0);
    }
}

pub(super) fn row_number(key: &[u8]) -> Option<u64> {
    Table::Spool.parse(key).map(|(_, number)| number)
}
