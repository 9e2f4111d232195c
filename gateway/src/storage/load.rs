//! Recovers route data from the store at startup, and hands each route its storage.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::engine::{Engine, SpoolContents};
use weida_engine::store::{Batch, ClockReading, KeyRange, SingleRow, StoreClock, Write};
use weida_engine::{RouteId, Store, StoreError};

use super::clock;
use super::dead_letter::{
    DeadLetterIndex, DeadLetterQueue, IndexLimits, SharedRoom, TrackedKey, TrackedValues,
};
use super::keys::{RouteHash, Table, quarantine_key, route_hash};
use super::moves::PendingMoves;
use super::route_storage::RouteStorage;
use super::route_store::{ScopedStore, StoreLimit};
use super::row::{DeadLetterRow, MessageRow, decode_row};
use super::spool::Spool;

/// Limits of one scan.
const PAGE_ROWS: usize = 32;
const PAGE_BYTES: u64 = 1 << 20;

/// The most rows that one write deletes.
const DELETE_ROWS: usize = 1024;

/// How many bytes at the start of each spool are read at startup.
const SAMPLE_BYTES: usize = 1 << 20;

/// The store together with the spools and dead letters of all routes.
#[derive(Debug)]
pub struct Persistence {
    store: Arc<dyn Store>,
    clock: StoreClock,
    clock_row: SingleRow,
    is_durable: bool,
    store_failed: CancellationToken,
    routes: Mutex<RouteData>,
    dead_letter_room: Arc<SharedRoom>,
    /// The size of the rows of messages without an acknowledgement in all open spools.
    adopted_bytes: Arc<AtomicU64>,
    index_limits: IndexLimits,
    moves: Arc<PendingMoves>,
}

#[derive(Debug, Default)]
struct RouteData {
    /// Data recovered at startup that no route has opened yet.
    recovered: HashMap<RouteHash, RecoveredRoute>,
    /// The spool of each route that has been opened. An entry of these maps stays while it is used
    /// or has messages, so a route that one reload removes and another adds again finds them.
    spools: HashMap<RouteHash, Arc<Spool>>,
    dead_letters: HashMap<RouteHash, Arc<DeadLetterQueue>>,
    /// One handle per route, shared by its spool and dead letters, so that both see a failed write.
    stores: HashMap<RouteHash, Arc<ScopedStore>>,
}

/// The recovered data of one route.
#[derive(Debug, Default)]
struct RecoveredRoute {
    route: String,
    spool: SpoolContents,
    /// When the first message of the spool arrived, by the store's clock.
    first_received_at: Option<u64>,
    dead_letters: DeadLetterIndex,
    value_keys: HashMap<u64, TrackedKey>,
    /// The key of an undecodable row, until it has been reported under the route's name.
    undecodable: Option<Bytes>,
}

impl RecoveredRoute {
    fn messages(&self) -> u64 {
        self.spool.messages + self.dead_letters.size().0 as u64
    }
}

impl Persistence {
    /// Reads the start of each spool and dead-letter queue. `failed` is cancelled if the store later
    /// closes.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn load(
        store: Arc<dyn Store>,
        failed: CancellationToken,
    ) -> Result<Self, StoreError> {
        Self::load_with(store, failed, StoreClock::start, IndexLimits::default()).await
    }

    /// Like [`load`](Self::load), with another way to start the clock, or other limits.
    pub(super) async fn load_with(
        store: Arc<dyn Store>,
        failed: CancellationToken,
        start_clock: fn(Option<ClockReading>) -> StoreClock,
        index_limits: IndexLimits,
    ) -> Result<Self, StoreError> {
        let mut scanner = TableScanner {
            store: &*store,
            index_limits,
            damaged: 0,
            undecodable: HashMap::new(),
        };
        let mut recovered = scanner.spools().await?;
        scanner.dead_letters(&mut recovered).await?;
        scanner.value_keys(&mut recovered).await?;
        for (route, key) in scanner.undecodable {
            recovered.entry(route).or_default().undecodable = Some(key);
        }
        let damaged = scanner.damaged;
        if damaged > 0 {
            warn!(
                code = "RTE005",
                rows = damaged,
                "found unreadable route records; they are quarantined unless the store is full"
            );
        }
        let clock_row = clock::row();
        Ok(Self {
            clock: start_clock(clock_row.load_or_default(&*store).await?),
            clock_row,
            moves: Arc::new(PendingMoves::load(Arc::clone(&store)).await?),
            store,
            is_durable: true,
            store_failed: failed,
            dead_letter_room: Arc::default(),
            adopted_bytes: Arc::default(),
            index_limits,
            routes: Mutex::new(RouteData {
                recovered,
                ..RouteData::default()
            }),
        })
    }

    pub(crate) const fn moves(&self) -> &Arc<PendingMoves> {
        &self.moves
    }

    pub(crate) const fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Returns the queues that cannot store more, by the names of their spools.
    pub(crate) fn full_queues(&self) -> BTreeMap<RouteId, StoreLimit> {
        let routes = self.routes.lock();
        (routes.stores.values())
            // Such as `queue:/jobs`, which no route can have as its ID.
            .filter(|store| store.route.as_str().contains(":/"))
            .filter_map(|store| Some((store.route.clone(), store.reached_limit()?)))
            .collect()
    }

    pub(crate) const fn clock(&self) -> &StoreClock {
        &self.clock
    }

    /// Keeps the clock's reading in the store until `stop`. The first step of the system clock also
    /// corrects the messages that the `engines` have in memory.
    pub(crate) async fn track_clock(
        &self,
        engines: impl Fn() -> Vec<Engine>,
        stop: CancellationToken,
    ) {
        let correct = |step| {
            for engine in engines() {
                engine.correct_times(|envelope| clock::correct(&self.clock, step, envelope));
            }
        };
        clock::track(&self.clock_row, &*self.store, &self.clock, correct, stop).await;
    }

    /// Sets whether the store survives a restart. The default is `true`.
    #[must_use]
    pub const fn with_durability(mut self, is_durable: bool) -> Self {
        self.is_durable = is_durable;
        self
    }

    fn route_store(&self, routes: &mut RouteData, route: &RouteId) -> Arc<ScopedStore> {
        let hash = route_hash(route.as_str());
        if let Some(recovered) = routes.recovered.get_mut(&hash)
            && let Some(key) = recovered.undecodable.take()
        {
            self.store.report_undecodable(route.as_str(), &key);
        }
        let entry = routes.stores.entry(hash);
        let store = entry.or_insert_with(|| {
            let store = Arc::clone(&self.store);
            let failed = self.store_failed.clone();
            ScopedStore::new(store, self.clock.clone(), route.clone(), failed)
        });
        Arc::clone(store)
    }

    /// Returns the storage for a route's engine. At most one engine per route ID may have it.
    pub(crate) fn route(&self, route: &RouteId) -> Arc<RouteStorage> {
        let store = self.route_store(&mut self.routes.lock(), route);
        Arc::new(RouteStorage {
            store,
            spool: self.spool(route),
            dead_letters: self.dead_letters(route),
            moves: Arc::clone(&self.moves),
            is_durable: self.is_durable,
            settings: Default::default(),
        })
    }

    fn spool(&self, route: &RouteId) -> Arc<Spool> {
        let key = route_hash(route.as_str());
        let mut routes = self.routes.lock();
        let spool = routes.recovered.get_mut(&key);
        let first_received_at = spool.as_ref().and_then(|route| route.first_received_at);
        let spool = spool.map_or_else(SpoolContents::default, |recovered| {
            std::mem::take(&mut recovered.spool)
        });
        if spool.messages > 0 {
            info!(
                code = "RTE007",
                %route,
                messages = spool.messages,
                bytes = spool.bytes,
                "restored queued messages from the store"
            );
        }
        let spool = Spool::new(
            self.route_store(&mut routes, route),
            spool,
            first_received_at,
            Arc::clone(&self.adopted_bytes),
        );
        routes.spools.insert(key, Arc::clone(&spool));
        spool
    }

    /// Returns the dead-letter queue of a route.
    fn dead_letters(&self, route: &RouteId) -> Arc<DeadLetterQueue> {
        let key = route_hash(route.as_str());
        let mut routes = self.routes.lock();
        if let Some(dead_letters) = routes.dead_letters.get(&key) {
            return Arc::clone(dead_letters);
        }
        let mut index = DeadLetterIndex::default();
        let mut value_keys = HashMap::new();
        if let Some(recovered) = routes.recovered.get_mut(&key) {
            index = std::mem::take(&mut recovered.dead_letters);
            value_keys = std::mem::take(&mut recovered.value_keys);
        }
        index.limits = self.index_limits;
        let values = TrackedValues::new(value_keys, self.index_limits.max_value_keys());
        let room = self.is_durable.then(|| Arc::clone(&self.dead_letter_room));
        let store = self.route_store(&mut routes, route);
        let dead_letters = DeadLetterQueue::new(store, index, values, room);
        routes.dead_letters.insert(key, Arc::clone(&dead_letters));
        dead_letters
    }

    /// Forgets the empty storage of routes and queues that no longer exist.
    pub(crate) fn release_unused(&self) {
        fn is_shared<T>(value: &Arc<T>) -> bool {
            Arc::strong_count(value) > 1
        }
        let routes = &mut *self.routes.lock();
        let spools = &mut routes.spools;
        let dead_letters = &mut routes.dead_letters;
        spools.retain(|_, spool| is_shared(spool) || spool.stored_bytes() > 0);
        dead_letters.retain(|_, queue| is_shared(queue) || queue.size().0 > 0);
        for (key, _) in routes.stores.extract_if(|_, store| !is_shared(store)) {
            if routes
                .recovered
                .get(&key)
                .is_some_and(|data| data.messages() == 0)
            {
                routes.recovered.remove(&key);
            }
        }
    }

    /// Sets the contents of a spool that is not open. A queue calls this when it starts and stops.
    pub(super) fn set_unopened(&self, name: &RouteId, spool: SpoolContents) {
        let mut routes = self.routes.lock();
        let recovered = routes.recovered.entry(route_hash(name.as_str()));
        let recovered = recovered.or_default();
        recovered.route = name.to_string();
        recovered.spool = spool;
    }

    /// Returns the name and the number of spooled messages and dead letters of each route that is
    /// in the store and has not been opened.
    pub(crate) fn unopened_spools(&self) -> Vec<(String, u64)> {
        let routes = self.routes.lock();
        let stored = routes
            .recovered
            .values()
            // Only a readable row tells the route's name.
            .filter(|recovered| recovered.messages() > 0 && !recovered.route.is_empty());
        stored
            .map(|recovered| (recovered.route.clone(), recovered.messages()))
            .collect()
    }

    /// Logs the stored messages of each route that is not running. They stay in the store.
    pub fn log_orphans(&self, disabled: &[crate::config::RouteConfig]) {
        for recovered in self.routes.lock().recovered.values() {
            if let Some(key) = &recovered.undecodable {
                self.store.report_undecodable("removed routes", key);
            }
            let messages = recovered.spool.messages;
            let dead_letter_count = recovered.dead_letters.size().0;
            let is_disabled = disabled
                .iter()
                .any(|config| config.route.id.as_str() == recovered.route);
            Self::warn_orphans(&recovered.route, is_disabled, messages, dead_letter_count);
        }
    }

    /// Logs that a route that is not running has stored messages, if it has any.
    pub(crate) fn warn_orphans(route: &str, is_disabled: bool, messages: u64, dead_letters: usize) {
        if messages == 0 && dead_letters == 0 {
            return;
        }
        if is_disabled {
            warn!(
                code = "RTE008",
                route,
                messages,
                dead_letters,
                "disabled route holds messages, which it delivers when it is enabled again"
            );
        } else {
            warn!(
                code = "RTE008",
                route,
                messages,
                dead_letters,
                "store contains messages for a route that is not configured"
            );
        }
    }
}

struct TableScanner<'a> {
    store: &'a dyn Store,
    index_limits: IndexLimits,
    damaged: u64,
    /// The first undecodable row of each route.
    undecodable: HashMap<RouteHash, Bytes>,
}

impl TableScanner<'_> {
    /// Finds the spools of all routes.
    async fn spools(&mut self) -> Result<HashMap<RouteHash, RecoveredRoute>, StoreError> {
        let mut routes = HashMap::new();
        let mut range = Table::Spool.all();
        while let Some((key, _)) = self.store.scan(range.clone(), 1).await?.pop() {
            let Some((route, first)) = Table::Spool.parse(&key) else {
                range = range.after(&key);
                continue;
            };
            routes.insert(route, self.spool(route, first).await?);
            range = range.after(&Table::Spool.key(route, u64::MAX));
        }
        Ok(routes)
    }

    /// Finds the dead letters of all routes.
    async fn dead_letters(
        &mut self,
        routes: &mut HashMap<RouteHash, RecoveredRoute>,
    ) -> Result<(), StoreError> {
        let table = Table::DeadLetter;
        let mut range = table.all();
        while let Some((key, _)) = self.store.scan(range.clone(), 1).await?.pop() {
            let Some((route, first)) = table.parse(&key) else {
                range = range.after(&key);
                continue;
            };
            let recovered = routes.entry(route).or_default();
            self.dead_letter_queue(route, first, recovered).await?;
            range = range.after(&table.key(route, u64::MAX));
        }
        Ok(())
    }

    /// Loads the tracked keys of dead letters, and deletes those of routes without messages.
    async fn value_keys(
        &mut self,
        routes: &mut HashMap<RouteHash, RecoveredRoute>,
    ) -> Result<(), StoreError> {
        let table = Table::ValueKey;
        let mut unused = Vec::new();
        let visit = |route: RouteHash, key: u64, row: Option<(TrackedKey, usize)>| match (
            routes.get_mut(&route),
            row,
        ) {
            (Some(recovered), Some((row, _))) => {
                recovered.value_keys.insert(key, row);
            }
            (Some(_), None) => {}
            (None, _) => unused.push(table.key(route, key)),
        };
        self.visit(table, table.all(), usize::MAX, visit).await?;
        for keys in unused.chunks(DELETE_ROWS) {
            let batch = Batch::new().with_deferred_sync();
            let batch = keys.iter().cloned().fold(batch, Batch::delete);
            // Rows that stay are deleted at the next start.
            let _: Result<(), StoreError> = async { self.store.batch(batch).await?.await }.await;
        }
        Ok(())
    }

    /// Indexes the oldest dead letters of a route, and summarizes the others like a spool.
    async fn dead_letter_queue(
        &mut self,
        route: RouteHash,
        mut next: u64,
        recovered: &mut RecoveredRoute,
    ) -> Result<(), StoreError> {
        let table = Table::DeadLetter;
        let mut sampled = 0u64;
        let mut overhead = 0u64;
        recovered.dead_letters.limits = self.index_limits;
        while recovered.dead_letters.room() > 0 {
            let visit = |_, number, row: Option<(DeadLetterRow<'_>, usize)>| {
                let index = &mut recovered.dead_letters;
                let Some((row, size)) = row else {
                    index.next_number = index.next_number.max(number + 1);
                    return;
                };
                sampled += 1;
                overhead += (size - row.message.payload.len()) as u64;
                index.index(number, index.usage(&row));
                recovered.route = row.message.route.into();
            };
            let range = table.range(route, next, u64::MAX);
            match self.visit(table, range, 1, visit).await? {
                Some(last) => next = last + 1,
                None => return Ok(()),
            }
        }
        let summary = self.store.summarize(table.range(route, next, u64::MAX));
        let summary = summary.await?;
        if let Some((_, last)) = summary.last_key.and_then(|key| table.parse(&key)) {
            let overhead = overhead.saturating_mul(summary.entries) / sampled.max(1);
            let bytes = summary.value_bytes.saturating_sub(overhead);
            let messages = usize::try_from(summary.entries).unwrap_or(usize::MAX);
            recovered.dead_letters.set_tail(next, last, messages, bytes);
        }
        Ok(())
    }

    /// Summarizes a spool without reading all of it. The store knows only the size of whole rows,
    /// so the payload size of a large spool is estimated from its first rows.
    async fn spool(&mut self, route: RouteHash, first: u64) -> Result<RecoveredRoute, StoreError> {
        let range = Table::Spool.range(route, first, u64::MAX);
        let mut recovered = RecoveredRoute::default();
        let mut sampled = 0u64;
        let mut overhead = 0u64;
        let mut adopted = 0u64;
        let visit = |_, _, row: Option<(MessageRow<'_>, usize)>| {
            let Some((row, size)) = row else { return };
            recovered.first_received_at.get_or_insert(row.received_at);
            sampled += 1;
            overhead += (size - row.spooled_bytes()) as u64;
            if row.is_kept_while_room() {
                adopted += size as u64;
            }
            recovered.route = row.route.into();
        };
        self.visit(Table::Spool, range.clone(), SAMPLE_BYTES, visit)
            .await?;
        let summary = self.store.summarize(range).await?;
        let last = summary.last_key.and_then(|key| Table::Spool.parse(&key));
        let overhead = overhead.saturating_mul(summary.entries) / sampled.max(1);
        recovered.spool = SpoolContents {
            range: first..last.map_or(first, |(_, number)| number + 1),
            messages: summary.entries,
            bytes: summary.value_bytes.saturating_sub(overhead),
            adopted_bytes: adopted.saturating_mul(summary.entries) / sampled.max(1),
        };
        Ok(recovered)
    }

    /// Visits the rows of `range` with their sizes until `max_bytes` are read, and quarantines
    /// damaged ones. If the store is too full for that, they stay and are visited as `None`, like
    /// undecodable ones, so that the process can still start. Returns the number of the last row.
    async fn visit<T: DeserializeOwned>(
        &mut self,
        table: Table,
        mut range: KeyRange,
        mut max_bytes: usize,
        mut visit: impl FnMut(RouteHash, u64, Option<(T, usize)>),
    ) -> Result<Option<u64>, StoreError> {
        let mut last_number = None;
        while max_bytes > 0 {
            let rows = self.store.scan_page(range.clone(), PAGE_ROWS, PAGE_BYTES);
            let rows = rows.await?;
            let Some((last, _)) = rows.last() else {
                break;
            };
            range = range.after(last);
            last_number = last_number.max(table.parse(last).map(|(_, number)| number));
            let mut batch = Batch::new();
            let mut unreadable = Vec::new();
            for (key, value) in rows {
                max_bytes = max_bytes.saturating_sub(value.len());
                match (table.parse(&key), decode_row(&key, &value)) {
                    (Some((route, number)), Ok(row)) => {
                        visit(route, number, Some((row, value.len())));
                    }
                    (Some((route, number)), Err(StoreError::Undecodable { .. })) => {
                        self.undecodable.entry(route).or_insert(key);
                        visit(route, number, None);
                    }
                    (row_id, Ok(_) | Err(_)) => {
                        self.damaged += 1;
                        unreadable.extend(row_id);
                        quarantine(&mut batch, key, value);
                    }
                }
            }
            if !batch.is_empty() {
                let written = match self.store.batch(batch).await {
                    Ok(token) => token.await,
                    Err(error) => Err(error),
                };
                match written {
                    Ok(()) => {}
                    Err(error) if error.is_refusal() => {
                        for (route, number) in unreadable {
                            visit(route, number, None);
                        }
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(last_number)
    }
}

fn quarantine(batch: &mut Batch, key: Bytes, value: Bytes) {
    batch.push(Write::Put(quarantine_key(&key), value));
    batch.push(Write::Delete(key));
}
