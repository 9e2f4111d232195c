//! Lets the owner of a route's store put older rows in front of the route's messages.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::{Engine, FINISHED_POLL, RouteFilter, SpoolContents};

/// Keeps a route from admitting messages and from reading its spool, until it is dropped.
#[derive(Debug)]
pub struct SpoolLock(Engine);

impl Engine {
    /// Locks the spool. Several locks can exist at once.
    #[must_use]
    pub fn lock_spool(&self) -> SpoolLock {
        self.lock().core.controls.lock_spool();
        SpoolLock(self.clone())
    }

    /// Returns the filter of the latest configuration.
    #[must_use]
    pub fn filter(&self) -> Option<Arc<dyn RouteFilter>> {
        self.lock().filter.clone()
    }
}

impl SpoolLock {
    /// Waits until every message of the route is finished or only in the spool. The caller may then
    /// renumber the rows. Messages that were in flight are sent again later.
    ///
    /// This does not return while the store rejects the route's writes.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn unload(&self) {
        while self.0.update(|shared, now| shared.core.unload_all(now)) != Some(true) {
            sleep(FINISHED_POLL).await;
        }
    }

    /// Returns the numbers of the messages in memory. The caller may delete other rows, to make room
    /// for [`unload`](Self::unload).
    #[must_use]
    pub fn in_memory(&self) -> HashSet<u64> {
        self.0.lock().core.in_memory()
    }

    /// Records that rows were added or renumbered after [`unload`](Self::unload). `added.range`
    /// must contain the new numbers. `oldest` is the arrival time of the oldest added message.
    pub fn add_rows(&self, added: &SpoolContents, oldest: Option<Instant>) {
        self.0.lock().core.add_rows(added, oldest);
    }
}

impl Drop for SpoolLock {
    fn drop(&mut self) {
        self.0
            .update(|shared, _| shared.core.controls.unlock_spool());
    }
}
