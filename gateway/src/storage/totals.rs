//! The stored totals of a route with `report.every`.
//!
//! Each is a complete summary of its period so far, as a row of a spool that no engine reads. So the
//! totals of a route that is gone raise the same alarm as its other messages, and the same commands
//! export, move and discard them.

use std::sync::Arc;

use weida_engine::engine::{RouteStore as _, Rows, SpoolContents, StoreUnavailable};
use weida_engine::{Envelope, RouteId};

use super::load::Persistence;
use super::route_storage::RouteStorage;

/// Limits of one read or write.
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 4 << 20;

/// The store, scoped to the totals of one route.
#[derive(Debug, Clone)]
pub(crate) struct TotalsStore {
    persistence: Arc<Persistence>,
    id: RouteId,
    spool: Arc<RouteStorage>,
}

impl TotalsStore {
    /// Returns `None` if the store does not survive a restart.
    pub(crate) fn open(persistence: &Arc<Persistence>, id: &RouteId) -> Option<Self> {
        let spool = persistence.route(id);
        spool.is_durable().then(|| Self {
            persistence: Arc::clone(persistence),
            id: id.clone(),
            spool,
        })
    }

    /// Reads all rows, in order. A damaged one is quarantined, and has no message.
    pub(crate) async fn read(&self) -> Result<Vec<(u64, Option<Envelope>)>, StoreUnavailable> {
        self.set_orphaned(SpoolContents::default());
        let mut all = Vec::<(u64, Option<Envelope>)>::new();
        loop {
            let next = all.last().map_or(0, |(number, _)| number + 1);
            let rows = Rows::Range(next..u64::MAX, PAGE_ROWS);
            let page = self.spool.read(rows, PAGE_BYTES).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page.into_iter().map(|row| (row.seq, row.envelope)));
        }
    }

    /// Writes or replaces rows, and returns when they are synced.
    pub(crate) async fn write(&self, rows: Vec<(u64, Envelope)>) -> Result<(), StoreUnavailable> {
        let mut rows = rows.into_iter().peekable();
        while rows.peek().is_some() {
            let mut page = Vec::new();
            let mut bytes = 0;
            while page.len() < PAGE_ROWS
                && bytes < PAGE_BYTES
                && let Some((number, message)) = rows.next()
            {
                bytes += message.payload.len();
                page.push((number, Arc::new(message)));
            }
            self.spool.append(page).await?;
        }
        Ok(())
    }

    /// Deletes rows, without waiting for a sync.
    pub(crate) async fn remove(&self, numbers: Vec<u64>) {
        self.spool.spool.remove(numbers).await;
    }

    /// Declares the rows that no route will send.
    pub(crate) fn set_orphaned(&self, contents: SpoolContents) {
        self.persistence.set_unopened(&self.id, contents);
    }
}
