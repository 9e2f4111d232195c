//! What an earlier run of the process left of its routes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::engine::SpoolContents;
use weida_bridge::store::{Batch, KeyRange, Write};
use weida_bridge::{RouteId, Store, StoreError};

use super::clock::Clock;
use super::history::History;
use super::keys::{RouteHash, Table, aside, hash};
use super::letters::{Index, Letters};
use super::quota::{Keeper, Needs, Quota};
use super::row::{DeadRow, MessageRow, open};
use super::shelf::Shelf;
use super::spool::Spool;
use super::storage::RouteStorage;

/// Rows of one look at the store. A row may be as large as a message.
const PAGE: usize = 32;

/// Rows of routes that are gone, removed with one write.
const REMOVED_AT_ONCE: usize = 4096;

/// The store, with what is in it for routes.
#[derive(Debug)]
pub struct Kept {
    store: Arc<dyn Store>,
    clock: Clock,
    is_durable: bool,
    lost: CancellationToken,
    /// Whether any route waits for room.
    needs: Arc<Needs>,
    /// How long delivered messages are kept; `None`: not at all.
    window: Option<Duration>,
    /// What tenants may keep, by name.
    quotas: HashMap<Arc<str>, Arc<Quota>>,
    routes: Mutex<Routes>,
}

#[derive(Debug, Default)]
struct Routes {
    /// What is left from before; what no route has taken belongs to none.
    left: HashMap<RouteHash, Left>,
    /// What routes of this process have: one that comes back after a reload finds it again.
    spools: HashMap<RouteHash, Arc<Spool>>,
    letters: HashMap<RouteHash, Arc<Letters>>,
    histories: HashMap<RouteHash, Arc<History>>,
    /// One for all that a route keeps: what the store refuses of one is known to the others.
    shelves: HashMap<RouteHash, Arc<Shelf>>,
    quotas: HashMap<RouteHash, Arc<Quota>>,
}

/// What is left of one route.
#[derive(Debug, Default)]
struct Left {
    route: String,
    spool: Found,
    letters: Index,
}

#[derive(Debug, Default)]
struct Found {
    /// The first number, and the one after the last.
    numbers: Option<(u64, u64)>,
    messages: u64,
    bytes: u64,
}

impl Kept {
    /// Reads what the routes of an earlier run left. It looks at every row of theirs, which takes about a second for each
    /// gigabyte. `lost` ends the process when the store does.
    ///
    /// # Errors
    /// [`StoreError`] when the store cannot be read, or another release wrote a row that this one does not know.
    pub async fn load(store: Arc<dyn Store>, lost: CancellationToken) -> Result<Self, StoreError> {
        let begun = Instant::now();
        let mut left: HashMap<RouteHash, Left> = HashMap::new();
        let mut damaged = 0;
        let mut reader = Reader {
            store: &*store,
            damaged: &mut damaged,
        };
        reader
            .each(Table::Spool, |route, number, row: Option<MessageRow>| {
                let of = left.entry(route).or_default();
                let (first, end) = of.spool.numbers.unwrap_or((number, number));
                of.spool.numbers = Some((first.min(number), end.max(number + 1)));
                of.spool.messages += 1;
                let Some(row) = row else { return };
                of.spool.bytes += row.payload.len() as u64;
                of.route = row.route;
            })
            .await?;
        reader
            .each(Table::Dead, |route, number, row: Option<DeadRow>| {
                let of = left.entry(route).or_default();
                of.letters.next = of.letters.next.max(number + 1);
                let Some(row) = row else { return };
                of.letters.insert(number, of.letters.usage(&row));
                of.route = row.message.route;
            })
            .await?;
        if damaged > 0 {
            warn!(
                code = "RTE005",
                rows = damaged,
                "found unreadable route records; they are quarantined unless the store is full"
            );
        }
        Ok(Self {
            clock: Clock::new(begun, SystemTime::now()),
            store,
            is_durable: true,
            lost,
            needs: Arc::default(),
            window: None,
            quotas: HashMap::new(),
            routes: Mutex::new(Routes {
                left,
                ..Routes::default()
            }),
        })
    }

    /// Keeps delivered messages for so long; zero is not at all.
    #[must_use]
    pub fn remembering(mut self, window: Duration) -> Self {
        self.window = (!window.is_zero()).then_some(window);
        self
    }

    /// Sets whether the store survives a restart, which is the default.
    #[must_use]
    pub const fn durable(mut self, is_durable: bool) -> Self {
        self.is_durable = is_durable;
        self
    }

    /// Gives some tenants a part of the store, in payload bytes.
    #[must_use]
    pub fn shared_by(mut self, tenants: impl IntoIterator<Item = (Arc<str>, u64)>) -> Self {
        let each = tenants.into_iter();
        self.quotas = each.map(|(name, max)| (name, Quota::new(max))).collect();
        self
    }

    /// Says whose a route is from now on, with what it has.
    pub(crate) fn belongs(&self, route: &RouteId, tenant: Option<&Arc<str>>) {
        let (key, quota) = (
            hash(route.as_str()),
            tenant.and_then(|it| self.quotas.get(it)),
        );
        let mut routes = self.routes();
        let before = routes.quotas.get(&key);
        if before.map(Arc::as_ptr) == quota.map(Arc::as_ptr) {
            return;
        }
        if let Some(before) = before {
            before.leave(key);
        }
        self.shelf(&mut routes, route).set_quota(quota.cloned());
        let Some(quota) = quota else {
            routes.quotas.remove(&key);
            return;
        };
        if let Some(spool) = routes.spools.get(&key) {
            quota.join(key, Keeper::Spool(Arc::downgrade(spool)));
        }
        if let Some(letters) = routes.letters.get(&key) {
            quota.join(key, Keeper::Letters(Arc::downgrade(letters)));
        }
        if let Some(history) = routes.histories.get(&key) {
            quota.join(key, Keeper::History(Arc::downgrade(history)));
        }
        routes.quotas.insert(key, Arc::clone(quota));
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shelf(&self, routes: &mut Routes, route: &RouteId) -> Arc<Shelf> {
        let shelf = routes.shelves.entry(hash(route.as_str()));
        let shelf = shelf.or_insert_with(|| {
            let store = Arc::clone(&self.store);
            let (lost, needs) = (self.lost.clone(), Arc::clone(&self.needs));
            Shelf::new(store, self.clock, route.clone(), lost, needs)
        });
        Arc::clone(shelf)
    }

    /// Returns the storage for a route's engine. Only one engine of a name may have the spool.
    pub(crate) fn route(&self, route: &RouteId, with_spool: bool) -> Arc<RouteStorage> {
        let shelf = self.shelf(&mut self.routes(), route);
        Arc::new(RouteStorage {
            shelf,
            spool: with_spool.then(|| self.spool(route)),
            letters: self.letters(route),
            history: self.history(route),
            is_durable: self.is_durable,
            settings: Default::default(),
        })
    }

    fn spool(&self, route: &RouteId) -> Arc<Spool> {
        let key = hash(route.as_str());
        let mut routes = self.routes();
        let found = routes.left.get_mut(&key);
        let found = found.map_or_else(Found::default, |left| std::mem::take(&mut left.spool));
        if found.messages > 0 {
            info!(
                code = "RTE007",
                %route,
                messages = found.messages,
                bytes = found.bytes,
                "restored pending messages from the store"
            );
        }
        let (first, end) = found.numbers.unwrap_or_default();
        let contents = SpoolContents {
            range: first..end,
            messages: found.messages,
            bytes: found.bytes,
        };
        let spool = Spool::new(self.shelf(&mut routes, route), contents);
        if let Some(quota) = routes.quotas.get(&key) {
            quota.join(key, Keeper::Spool(Arc::downgrade(&spool)));
        }
        routes.spools.insert(key, Arc::clone(&spool));
        spool
    }

    /// The dead letters of a route.
    fn letters(&self, route: &RouteId) -> Arc<Letters> {
        let key = hash(route.as_str());
        let mut routes = self.routes();
        if let Some(letters) = routes.letters.get(&key) {
            return Arc::clone(letters);
        }
        let found = routes.left.get_mut(&key);
        let found = found.map_or_else(Index::default, |left| std::mem::take(&mut left.letters));
        let letters = Letters::new(self.shelf(&mut routes, route), found);
        if let Some(quota) = routes.quotas.get(&key) {
            quota.join(key, Keeper::Letters(Arc::downgrade(&letters)));
        }
        routes.letters.insert(key, Arc::clone(&letters));
        letters
    }

    /// What a route delivered lately, where that is kept.
    fn history(&self, route: &RouteId) -> Option<Arc<History>> {
        let window = self.window?;
        let key = hash(route.as_str());
        let mut routes = self.routes();
        if let Some(history) = routes.histories.get(&key) {
            return Some(Arc::clone(history));
        }
        let history = History::new(self.shelf(&mut routes, route), window);
        if let Some(quota) = routes.quotas.get(&key) {
            quota.join(key, Keeper::History(Arc::downgrade(&history)));
        }
        routes.histories.insert(key, Arc::clone(&history));
        Some(history)
    }

    /// Removes what routes delivered that keep no history any more, and counts what the others have where tenants share the store.
    ///
    /// # Errors
    /// What the store says; the rest stays until the next start.
    pub async fn forget_histories(&self) -> Result<(), StoreError> {
        let table = Table::History;
        let (mut range, mut batch) = (table.all(), Batch::new());
        loop {
            let rows = self.store.scan(range.clone(), PAGE).await?;
            let is_last = rows.is_empty();
            for (key, value) in rows {
                range = range.after(&key);
                let route = table.parse(&key).map(|(route, _)| route);
                let kept = route.and_then(|it| self.routes().histories.get(&it).cloned());
                match (route, kept) {
                    (Some(route), Some(_)) if self.quotas.is_empty() => {
                        // All of that route is passed over.
                        range = range.after(&table.key(route, u64::MAX));
                        break;
                    }
                    (_, Some(history)) => history.found(&key, &value),
                    (_, None) => batch.push(Write::Delete(key)),
                }
            }
            if batch.len() >= REMOVED_AT_ONCE || (is_last && !batch.is_empty()) {
                let removed = std::mem::take(&mut batch);
                self.store.batch(removed).await?.await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns the name and the number of spooled messages and dead letters of each route that is
    /// in the store and has not been opened.
    pub(crate) fn unopened_spools(&self) -> Vec<(String, u64)> {
        let count = |left: &Left| left.spool.messages + left.letters.rows.len() as u64;
        let routes = self.routes();
        let stored = routes.left.values().filter(|left| count(left) > 0);
        stored
            .map(|left| (left.route.clone(), count(left)))
            .collect()
    }

    /// Logs the stored messages of each route that is not running. They stay in the store.
    pub fn tell_orphans(&self, disabled: &[crate::config::RouteConfig]) {
        for left in self.routes().left.values() {
            let (messages, letters) = (left.spool.messages, left.letters.rows.len());
            let is_disabled = disabled
                .iter()
                .any(|config| config.route.id.as_str() == left.route);
            Self::warn_of_orphans(&left.route, is_disabled, messages, letters);
        }
    }

    /// Logs that a route that is not running has stored messages, if it has any.
    pub(crate) fn warn_of_orphans(
        route: &str,
        is_disabled: bool,
        messages: u64,
        dead_letters: usize,
    ) {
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

struct Reader<'a> {
    store: &'a dyn Store,
    damaged: &'a mut u64,
}

impl Reader<'_> {
    /// Every row of a table that can be read; the others are put aside. A store that is full must not keep the process from starting:
    /// then they stay, and are found as `None`.
    async fn each<T: DeserializeOwned>(
        &mut self,
        table: Table,
        mut found: impl FnMut(RouteHash, u64, Option<T>),
    ) -> Result<(), StoreError> {
        let mut range: KeyRange = table.all();
        loop {
            let rows = self.store.scan(range.clone(), PAGE).await?;
            let Some((last, _)) = rows.last() else {
                return Ok(());
            };
            range = range.after(last);
            let (mut batch, mut unread) = (Batch::new(), Vec::new());
            for (key, value) in rows {
                match (table.parse(&key), open(&key, &value)) {
                    (Some((route, number)), Ok(row)) => found(route, number, Some(row)),
                    (_, Err(error @ StoreError::Version { .. })) => return Err(error),
                    (place, Ok(_) | Err(_)) => {
                        *self.damaged += 1;
                        unread.extend(place);
                        put_aside(&mut batch, key, value);
                    }
                }
            }
            if !batch.is_empty() {
                let written = match self.store.batch(batch).await {
                    Ok(token) => token.await,
                    Err(refused) => Err(refused),
                };
                match written {
                    Ok(()) => {}
                    Err(StoreError::Full { .. } | StoreError::DiskFull { .. }) => {
                        for (route, number) in unread {
                            found(route, number, None);
                        }
                    }
                    Err(error) => return Err(error),
                }
            }
        }
    }
}

fn put_aside(batch: &mut Batch, key: Bytes, value: Bytes) {
    batch.push(Write::Put(aside(&key), value));
    batch.push(Write::Delete(key));
}
