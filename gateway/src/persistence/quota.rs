//! `[[tenant]].store_bytes`: what all routes of a tenant keep on the disk together. `[gateway.md 11]`

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::StoreError;
use weida_bridge::store::Batch;

use super::history::History;
use super::keys::RouteHash;
use super::letters::Letters;
use super::spool::Spool;

/// Whether a message that is promised, or may become so, waits for room. Whoever waits asks again within a second.
#[derive(Debug)]
pub(crate) struct Needs {
    begun: Instant,
    /// Milliseconds after `begun` in which it was refused last, and one; zero: never.
    refused: AtomicU64,
}

impl Needs {
    pub(crate) fn note(&self) {
        let now = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.refused.store(now + 1, Ordering::Relaxed);
    }

    pub(crate) fn is_there(&self) -> bool {
        let refused = self.refused.load(Ordering::Relaxed);
        let since = self.begun.elapsed().as_millis();
        refused > 0 && since < u128::from(refused) + WAITS.as_millis()
    }
}

impl Default for Needs {
    fn default() -> Self {
        Self {
            begun: Instant::now(),
            refused: AtomicU64::new(0),
        }
    }
}

/// Longer than the longest pause between two questions.
const WAITS: Duration = Duration::from_secs(2);

/// The part of the store that one tenant has.
#[derive(Debug)]
pub(crate) struct Quota {
    max_bytes: u64,
    needs: Needs,
    keepers: Mutex<Vec<(RouteHash, Keeper)>>,
}

/// What keeps something for one of its routes.
#[derive(Debug)]
pub(crate) enum Keeper {
    Spool(Weak<Spool>),
    Letters(Weak<Letters>),
    History(Weak<History>),
}

impl Keeper {
    /// Payload bytes; `None` when it is gone.
    fn held(&self) -> Option<u64> {
        Some(match self {
            Self::Spool(spool) => spool.upgrade()?.held(),
            Self::Letters(letters) => letters.upgrade()?.held().1,
            Self::History(history) => history.upgrade()?.held(),
        })
    }
}

impl Quota {
    pub(crate) fn new(max_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            needs: Needs::default(),
            keepers: Mutex::default(),
        })
    }

    pub(crate) fn join(&self, route: RouteHash, keeper: Keeper) {
        let mut keepers = self.keepers();
        keepers.retain(|(_, it)| it.held().is_some());
        keepers.push((route, keeper));
    }

    /// The route is of another tenant, or of none.
    pub(crate) fn leave(&self, route: RouteHash) {
        self.keepers().retain(|(it, _)| *it != route);
    }

    /// Whether somebody waits for room in it.
    pub(crate) const fn needs(&self) -> &Needs {
        &self.needs
    }

    fn keepers(&self) -> MutexGuard<'_, Vec<(RouteHash, Keeper)>> {
        self.keepers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether so much more fits.
    ///
    /// # Errors
    /// [`StoreError::Full`], as the store itself would say it.
    pub(crate) fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        self.fits(batch).inspect_err(|_full| self.needs.note())
    }

    /// The same for somebody who does not wait for room.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub(crate) fn fits(&self, batch: &Batch) -> Result<(), StoreError> {
        let keepers = self.keepers();
        let held: u64 = keepers.iter().filter_map(|(_, it)| it.held()).sum();
        let needed = held.saturating_add(batch.bytes() as u64);
        let bound = batch.bound(self.max_bytes);
        match needed <= bound {
            true => Ok(()),
            false => Err(StoreError::Full {
                needed,
                bound,
                unit: "bytes of tenant quota",
            }),
        }
    }
}
