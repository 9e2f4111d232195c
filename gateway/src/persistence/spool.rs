//! The stored rows of a route's spool. The route's engine decides which to write and read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use weida_bridge::engine::{Rows, SpoolContents, StoreUnavailable};
use weida_bridge::store::Batch;
use weida_bridge::{Envelope, StoreError};

use super::keys::Table;
use super::route_store::ScopedStore;
use super::row::{MessageRow, decode_row};

/// Rows per scan. A row can be as large as a message.
const SCAN_ROWS: usize = 32;

/// Consecutive rows of a spool, with their numbers.
pub(crate) type SpoolPage = Vec<(u64, MessageRow<'static>)>;

#[derive(Debug)]
pub(crate) struct Spool {
    store: Arc<ScopedStore>,
    /// The contents of the spool at startup.
    pub(super) recovered: SpoolContents,
    /// The payload bytes that count toward the tenant's quota.
    pub(super) bytes: AtomicU64,
}

impl Spool {
    pub(super) fn new(store: Arc<ScopedStore>, recovered: SpoolContents) -> Arc<Self> {
        Arc::new(Self {
            store,
            bytes: AtomicU64::new(recovered.bytes),
            recovered,
        })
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
        for (seq, envelope) in rows {
            let key = self.key(seq);
            let value = MessageRow::new(&envelope, &self.store).encode(&key);
            batch = batch.put(key, value);
        }
        self.store.write(batch).await.map_err(|_| StoreUnavailable)
    }

    /// Reads rows. A damaged one is quarantined and returned as `None`.
    pub(super) async fn read(
        &self,
        rows: Rows,
    ) -> Result<Vec<(u64, Option<MessageRow<'static>>)>, StoreUnavailable> {
        let ranges = match rows {
            Rows::Range(range, limit) => vec![(range, limit)],
            Rows::List(seqs) => (seqs.chunk_by(|a, b| a + 1 == *b))
                .map(|run| (run[0]..run[0] + run.len() as u64, run.len()))
                .collect(),
        };
        let mut decoded = Vec::new();
        for (range, limit) in ranges {
            let range = Table::Spool.range(self.store.hash, range.start, range.end);
            for (key, value) in self
                .store
                .read(range, limit)
                .await
                .ok_or(StoreUnavailable)?
            {
                let Some((_, seq)) = Table::Spool.parse(&key) else {
                    continue;
                };
                let row = decode_row(&key, &value).ok();
                if row.is_none() {
                    self.store.quarantine(key, value).await;
                }
                decoded.push((seq, row));
            }
        }
        Ok(decoded)
    }

    /// Reads up to `max_rows` rows that start at `from`, and stops after `max_bytes`.
    pub(super) async fn read_page(
        &self,
        from: u64,
        max_rows: usize,
        max_bytes: usize,
    ) -> Result<SpoolPage, StoreError> {
        let mut range = Table::Spool.range(self.store.hash, from, u64::MAX);
        let (mut page, mut bytes) = (SpoolPage::new(), 0);
        loop {
            let rows = self.store.scan(range.clone(), SCAN_ROWS).await?;
            let Some((last, _)) = rows.last() else {
                return Ok(page);
            };
            range = range.after(last);
            for (key, value) in rows {
                match (Table::Spool.parse(&key), decode_row(&key, &value)) {
                    (Some((_, seq)), Ok(row)) => {
                        bytes += value.len();
                        page.push((seq, row));
                    }
                    _ => self.store.quarantine(key, value).await,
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
