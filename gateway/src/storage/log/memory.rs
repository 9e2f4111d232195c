//! The engine `memory`.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use weida_engine::store::{Batch, Claims, CommitToken, KeyRange, StoreSpace, StoreStats};
use weida_engine::{BoxFuture, MemoryStore, Store, StoreError};
use weida_store::GroupSizes;

use crate::storage::shares::{Growth, excess, party_of, row_sizes};

/// A [`MemoryStore`] that is divided like the store on disk.
#[derive(Debug)]
pub(super) struct DividedMemoryStore {
    rows: MemoryStore,
    /// Locked for the whole of a write.
    usage: Mutex<(GroupSizes, StoreSpace)>,
    claims: Arc<Claims>,
}

impl DividedMemoryStore {
    pub(super) fn new(max_bytes: u64) -> Self {
        let space = StoreSpace {
            bytes: 0,
            max_bytes,
            available_disk_bytes: u64::MAX,
        };
        Self {
            rows: MemoryStore::new(u64::MAX, max_bytes),
            usage: Mutex::new((GroupSizes::new(party_of), space)),
            claims: Arc::default(),
        }
    }

    fn write(&self, batch: Batch) -> Result<CommitToken, StoreError> {
        const IS_READY: &str = "a store in memory does not wait";
        let (held, space) = &mut *self.usage.lock();
        let mut growth = Growth::at_most(&batch);
        let mut changes = Vec::new();
        for (key, after) in row_sizes(&batch) {
            let value = self.rows.get(key.clone()).now_or_never().expect(IS_READY)?;
            let before = value.map_or(0, |value| key.len() + value.len()) as u64;
            growth.subtract(key, before);
            changes.push((key.clone(), before, after));
        }
        self.claims.observe(*space);
        if space.is_crowded() {
            growth.claim(held, &self.claims);
        }
        growth.check_shares(held, *space, 0)?;
        let limit = space.max_bytes + excess(held, space.max_bytes);
        self.rows.set_max_bytes(limit);
        let token = self.rows.batch(batch).now_or_never().expect(IS_READY)?;
        for (key, before, after) in changes {
            held.add(&key, after);
            held.subtract(&key, before);
            space.bytes = space.bytes + after - before;
        }
        Ok(token)
    }
}

impl Store for DividedMemoryStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.rows.get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.rows.scan(range, limit)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(ready(self.write(batch)))
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.rows.stats()
    }

    fn space(&self) -> Option<StoreSpace> {
        Some(self.usage.lock().1)
    }

    fn claims(&self) -> Option<Arc<Claims>> {
        Some(Arc::clone(&self.claims))
    }

    fn set_max_bytes(&self, max_bytes: u64) {
        self.usage.lock().1.max_bytes = max_bytes;
    }
}
