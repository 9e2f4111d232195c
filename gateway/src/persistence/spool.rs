//! The rows of one route's spool. The route's engine decides what to write and read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use weida_bridge::Envelope;
use weida_bridge::engine::{Rows, SpoolContents, StoreUnavailable};
use weida_bridge::store::Batch;

use super::keys::Table;
use super::row::{MessageRow, open, seal};
use super::shelf::Shelf;

#[derive(Debug)]
pub(crate) struct Spool {
    shelf: Arc<Shelf>,
    /// What was in the spool at startup.
    pub(super) recovered: SpoolContents,
    /// The payload bytes that count toward the tenant's quota.
    pub(super) bytes: AtomicU64,
}

impl Spool {
    pub(super) fn new(shelf: Arc<Shelf>, recovered: SpoolContents) -> Arc<Self> {
        Arc::new(Self {
            shelf,
            bytes: AtomicU64::new(recovered.bytes),
            recovered,
        })
    }

    pub(super) fn held(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(super) fn key(&self, seq: u64) -> Bytes {
        Table::Spool.key(self.shelf.hash, seq)
    }

    pub(super) async fn append(
        &self,
        rows: Vec<(u64, Arc<Envelope>)>,
    ) -> Result<(), StoreUnavailable> {
        let mut batch = Batch::new();
        for (seq, envelope) in rows {
            let key = self.key(seq);
            let value = seal(&key, &MessageRow::new(&envelope, &self.shelf));
            batch = batch.put(key, value);
        }
        self.shelf.write(batch).await.map_err(|_| StoreUnavailable)
    }

    /// Reads rows. A damaged one is quarantined and returned as `None`.
    pub(super) async fn read(
        &self,
        rows: Rows,
    ) -> Result<Vec<(u64, Option<MessageRow>)>, StoreUnavailable> {
        let ranges = match rows {
            Rows::Range(range, limit) => vec![(range, limit)],
            Rows::List(seqs) => (seqs.chunk_by(|a, b| a + 1 == *b))
                .map(|run| (run[0]..run[0] + run.len() as u64, run.len()))
                .collect(),
        };
        let mut found = Vec::new();
        for (range, limit) in ranges {
            let range = Table::Spool.numbers(self.shelf.hash, range.start, range.end);
            for (key, value) in self
                .shelf
                .read(range, limit)
                .await
                .ok_or(StoreUnavailable)?
            {
                let Some((_, seq)) = Table::Spool.parse(&key) else {
                    continue;
                };
                let row = open(&key, &value).ok();
                if row.is_none() {
                    self.shelf.put_aside(key, value).await;
                }
                found.push((seq, row));
            }
        }
        Ok(found)
    }

    pub(super) async fn remove(&self, seqs: Vec<u64>) {
        let keys = seqs.into_iter().map(|seq| self.key(seq));
        self.shelf.remove(keys).await;
    }
}
