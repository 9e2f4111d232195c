//! The routes that an operator has paused.
//!
//! A pause belongs to the route's ID, and ends when the route is resumed or removed. The pauses are
//! a row of the store, so that they hold after a restart or a failover.

use std::collections::{BTreeMap, HashSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::adapter::Process;
use weida_engine::store::{Batch, RowEncoding, SingleRow, Table};
use weida_engine::{Engine, RouteId, StoreError};

use super::{RouteRegistry, RouteSet};

/// The key of the row, whose value is [`Pauses::since`] as JSON.
const KEY: Bytes = Table::Gateway.fixed(b"!paused");
/// How long a route may be paused without an alarm.
const REMINDER_DELAY: Duration = Duration::from_hours(1);

/// The paused routes, and their row in the store.
#[derive(Debug)]
pub(crate) struct Pauses {
    process: Arc<Process>,
    /// When each ID was paused, as a timestamp of the store's clock.
    since: Mutex<BTreeMap<String, u64>>,
    row: SingleRow,
}

impl Pauses {
    pub(super) fn new(process: Arc<Process>) -> Self {
        // A full store or disk still accepts a batch that deletes a row and adds a slightly larger
        // one. The number of routes bounds the growth.
        let batch = Batch::new().delete(KEY).with_reserve();
        Self {
            process,
            since: Mutex::default(),
            row: SingleRow::new("paused routes", KEY, RowEncoding::Json).with_batch(batch),
        }
    }

    /// Reads the pauses of the last run. Call this before the first routes are activated.
    pub(crate) async fn load(&self) {
        // A store that cannot be read ends the gateway.
        if let Some(store) = &self.process.store
            && let Ok(Some(since)) = self.row.load(&**store).await
        {
            *self.since.lock() = since;
        }
    }

    /// Pauses or resumes a route, and returns whether that changed anything.
    pub(crate) fn set(&self, engine: &Engine, paused: bool) -> bool {
        let mut since = self.since.lock();
        let id = engine.id().to_string();
        if paused {
            let now = self.process.clock.millis(Instant::now());
            since.entry(id).or_insert(now);
        } else {
            since.remove(&id);
        }
        self.row.mark_changed();
        engine.set_paused(paused)
    }

    /// Returns whether a route has been paused for so long that it may have been forgotten.
    pub(crate) fn needs_reminder(&self, id: &RouteId, now: Instant) -> bool {
        let since = self.since.lock().get(id.as_str()).copied();
        since.is_some_and(|since| self.process.clock.age(since, now) >= REMINDER_DELAY)
    }

    /// Writes the pauses, and waits until they are synced.
    pub(crate) async fn save(&self) -> Result<(), StoreError> {
        let Some(store) = &self.process.store else {
            return Ok(());
        };
        self.row.save(&**store, || self.since.lock()).await
    }

    /// Saves each change until that succeeds, in case its own [`save`](Self::save) has failed or was
    /// cancelled. Never returns.
    pub(crate) async fn save_changes(&self) {
        let Some(store) = &self.process.store else {
            return pending().await;
        };
        self.row.save_changes(&**store, || self.since.lock()).await;
    }

    /// Ends the pauses of the routes that are not `configured`.
    async fn retain(&self, configured: &HashSet<RouteId>) {
        let is_removed = |id: &String| !configured.contains(&RouteId::new(id));
        if !self.since.lock().keys().any(is_removed) {
            return;
        }
        self.since.lock().retain(|id, _| !is_removed(id));
        if self.save().await.is_err() {
            self.row.mark_changed();
        }
    }
}

impl RouteRegistry {
    pub(crate) const fn pauses(&self) -> &Pauses {
        &self.pauses
    }

    /// Ends the pauses of the routes that `next` removes, and applies the others to the routes that
    /// do not run yet.
    pub(crate) async fn carry_pauses(&self, next: &RouteSet) {
        self.pauses.retain(&next.configured).await;
        let since = self.pauses.since.lock();
        let active = self.active();
        for route in next.all() {
            let old = active.get(route.id());
            if old.is_none_or(|old| !Arc::ptr_eq(old.shared(), route.shared())) {
                let is_paused = since.contains_key(route.id().as_str());
                route.engine().set_paused(is_paused);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;
    use weida_engine::Store;
    use weida_engine::store::{MemoryStore, StoreClock};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    /// A system time, in milliseconds.
    const WALL: u64 = 1_800_000_000_000;

    async fn start(store: Arc<dyn Store>, clock: StoreClock) -> Pauses {
        let pauses = Pauses::new(Arc::new(Process {
            store: Some(store),
            clock,
            ..Process::default()
        }));
        pauses.load().await;
        pauses
    }

    #[tokio::test(start_paused = true)]
    async fn reminder_counts_from_the_first_pause_across_a_restart_with_a_full_store() {
        let store = Arc::new(MemoryStore::new(1, 1));
        let route = Engine::new("r".into(), None);
        let clock = StoreClock::boot_at(None, WALL);
        let pauses = start(store.clone(), clock.clone()).await;
        pauses.set(&route, true);
        pauses.save().await.unwrap();

        let clock = StoreClock::boot_at(Some(clock.reading()), WALL + 40 * 60_000);
        let pauses = start(store, clock).await;
        pauses.set(&route, true);
        let is_due =
            |minutes: u32| pauses.needs_reminder(route.id(), Instant::now() + MINUTE * minutes);
        assert_eq!([19, 21].map(is_due), [false, true]);
        pauses.set(&route, false);
        assert!(!is_due(21));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_write_is_repeated() {
        // The other row takes the only entry.
        let store = Arc::new(MemoryStore::new(1, u64::MAX));
        let other = Batch::new().put("other", "row");
        store.batch(other).await.unwrap().await.unwrap();
        let pauses = start(store.clone(), StoreClock::start(None)).await;
        pauses.set(&Engine::new("r".into(), None), true);
        let mut saving = std::pin::pin!(pauses.save_changes());
        for is_saved in [false, true] {
            timeout(MINUTE, &mut saving).await.unwrap_err();
            assert_eq!(store.get(KEY).await.unwrap().is_some(), is_saved);
            store.delete("other".into()).await.unwrap().await.unwrap();
        }
    }
}
