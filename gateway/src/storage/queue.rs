//! The stored messages and durable subscriptions of a queue.
//!
//! The messages are the rows of a spool whose name no route can have. So the spool of a queue that
//! is no longer configured raises the same alarm as that of a route, and the same commands export,
//! move and discard it.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::adapter::{QueueStorage, RecordDecoder, SpooledMessage};
use weida_engine::engine::{RouteStore, SpoolContents};
use weida_engine::store::{Batch, Claims, StoreSpace};
use weida_engine::{BoxFuture, RouteId, StoreError};

use super::keys::Table;
use super::load::Persistence;
use super::route_storage::RouteStorage;

/// Limits of one page of the index.
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 1 << 20;
/// Subscriptions per scan.
const SCAN_ROWS: usize = 256;

/// The store, scoped to one queue.
#[derive(Debug)]
pub(crate) struct QueueStore {
    persistence: Arc<Persistence>,
    name: RouteId,
    spool: Arc<RouteStorage>,
}

impl QueueStore {
    pub(crate) fn open(persistence: &Arc<Persistence>, name: &RouteId) -> Self {
        Self {
            spool: persistence.route(name),
            persistence: Arc::clone(persistence),
            name: name.clone(),
        }
    }
}

impl QueueStorage for QueueStore {
    fn spool(&self) -> &dyn RouteStore {
        &*self.spool
    }

    fn is_durable(&self) -> bool {
        self.spool.is_durable()
    }

    fn store_space(&self) -> Option<StoreSpace> {
        self.persistence.store().space()
    }

    fn claims(&self) -> Option<Arc<Claims>> {
        self.persistence.store().claims()
    }

    fn set_orphaned(&self, contents: SpoolContents) {
        self.persistence.set_unopened(&self.name, contents);
    }

    fn index(&self, from: u64) -> BoxFuture<'_, Result<Vec<SpooledMessage>, StoreError>> {
        Box::pin(async move {
            let page = self.spool.read_spool_page(from, PAGE_ROWS, PAGE_BYTES);
            let page = page.await?;
            let now = Instant::now();
            let messages = page.into_iter().map(|(seq, row)| {
                // `StoreClock::instant` would limit the age to the time since the start.
                let age = self.spool.clock().age(row.received_at, now);
                let headers = row.headers.iter();
                SpooledMessage {
                    seq,
                    size: row.size(),
                    expires_at: row.deadline().map(|at| self.spool.clock().instant(at)),
                    has_timeout: row.has_timeout(),
                    topic: row.topic.into(),
                    received_at: now.checked_sub(age).unwrap_or(now),
                    headers: headers
                        .map(|(name, value)| (name.into(), value.into()))
                        .collect(),
                }
            });
            Ok(messages.collect())
        })
    }

    fn has_provisional_times(&self) -> bool {
        !self.spool.clock().is_settled()
    }

    fn record_key(&self, id: u64) -> Bytes {
        Table::Subscription.key(self.spool.store.hash, id)
    }

    fn read_records<'a>(
        &'a self,
        decode: &'a mut RecordDecoder<'a>,
    ) -> BoxFuture<'a, Result<usize, StoreError>> {
        Box::pin(async move {
            let store = &self.spool.store;
            let mut range = Table::Subscription.range(store.hash, 0, u64::MAX);
            let mut damaged = 0;
            loop {
                let rows = store.scan(range.clone(), SCAN_ROWS).await?;
                let Some((last, _)) = rows.last() else {
                    return Ok(damaged);
                };
                range = range.after(last);
                for (key, value) in rows {
                    let id = Table::Subscription.parse(&key);
                    match id.map(|(_, id)| decode(id, &key, &value)) {
                        Some(Ok(())) => {}
                        Some(Err(StoreError::Undecodable { .. })) => {
                            return Err(store.report_undecodable(&key));
                        }
                        Some(Err(_)) | None => {
                            store.quarantine(key, value).await;
                            damaged += 1;
                        }
                    }
                }
            }
        })
    }

    fn write_records(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.spool.store.write(batch))
    }
}
