//! One route's access to the store: writes that are safe when they return, and what is said when the store takes none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use weida_bridge::store::{Batch, KeyRange, Write};
use weida_bridge::{RouteId, Store, StoreError};

use super::clock::Clock;
use super::keys::{RouteHash, aside, hash};
use super::quota::{Needs, Quota};

/// First and longest wait before a store that refused is asked again.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The store as one route sees it.
#[derive(Debug)]
pub(crate) struct Shelf {
    store: Arc<dyn Store>,
    pub(crate) clock: Clock,
    pub(crate) route: RouteId,
    pub(crate) hash: RouteHash,
    /// The last write was refused.
    refuses: AtomicBool,
    /// Whether any route waits for the store.
    needs: Arc<Needs>,
    /// What its tenant may keep.
    quota: ArcSwapOption<Quota>,
    /// Ends the process: nothing that the store says is certain any more.
    lost: CancellationToken,
}

/// Waits that grow.
#[derive(Debug)]
struct Pause(Duration);

impl Pause {
    const fn new() -> Self {
        Self(ASK_AGAIN.0)
    }

    async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 * 2).min(ASK_AGAIN.1);
    }
}

impl Shelf {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        clock: Clock,
        route: RouteId,
        lost: CancellationToken,
        needs: Arc<Needs>,
    ) -> Arc<Self> {
        Arc::new(Self {
            hash: hash(route.as_str()),
            store,
            clock,
            route,
            refuses: AtomicBool::new(false),
            needs,
            quota: ArcSwapOption::empty(),
            lost,
        })
    }

    /// Whether the store takes nothing more of this route now: it is full, or its medium fails.
    pub(crate) fn refuses(&self) -> bool {
        self.refuses.load(Ordering::Relaxed)
    }

    /// Writes all of the batch, and returns when it is as safe as the store makes it.
    ///
    /// # Errors
    /// [`StoreError::Closed`] when the store will never write again; after any other error it may be asked again.
    pub(crate) async fn write(&self, batch: Batch) -> Result<(), StoreError> {
        self.write_some(batch, false).await
    }

    /// The same; `moves`: what it writes is there already, and leaves its old place with it, so its tenant has no more than before.
    pub(crate) async fn write_some(&self, batch: Batch, moves: bool) -> Result<(), StoreError> {
        let admitted = match moves {
            true => Ok(()),
            false => self.admit(&batch),
        };
        let written = match admitted {
            Ok(()) => {
                let written = match self.store.batch(batch).await {
                    Ok(token) => token.await,
                    Err(refused) => Err(refused),
                };
                written.inspect_err(|_refused| self.needs.note())
            }
            // Its tenant's part is full, which is nothing to the others.
            Err(refused) => Err(refused),
        };
        self.refuses.store(written.is_err(), Ordering::Relaxed);
        if matches!(written, Err(StoreError::Closed)) && !self.lost.is_cancelled() {
            error!(
                code = "RTE012",
                route = %self.route,
                "store stopped, shutting down"
            );
            self.lost.cancel();
        }
        written
    }

    /// Whether any route, or another one of its tenant, waits for room that a help must not have.
    pub(crate) fn is_short(&self) -> bool {
        let quota = self.quota.load();
        self.needs.is_there() || quota.as_ref().is_some_and(|it| it.needs().is_there())
    }

    /// Writes what is a help and no promise: where there is no room for it, nobody else has to know.
    ///
    /// # Errors
    /// What the store says.
    pub(crate) async fn help(&self, batch: Batch) -> Result<(), StoreError> {
        let quota = self.quota.load_full();
        if let Some(quota) = quota {
            quota.fits(&batch)?;
        }
        self.store.batch(batch).await?.await
    }

    /// Whose part of the store it uses.
    pub(crate) fn set_quota(&self, quota: Option<Arc<Quota>>) {
        self.quota.store(quota);
    }

    /// What makes the store smaller is always admitted.
    fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        let quota = self.quota.load();
        let grows = || batch.writes().iter().any(|it| matches!(it, Write::Put(..)));
        match &*quota {
            Some(quota) if grows() => quota.admit(batch),
            _ => Ok(()),
        }
    }

    /// Writes all of the batch, however often the store has to be asked.
    ///
    /// # Errors
    /// [`StoreError::Closed`] alone.
    pub(crate) async fn insist(&self, batch: Batch) -> Result<(), StoreError> {
        let mut pause = Pause::new();
        loop {
            match self.write(batch.clone()).await {
                Err(error) if !matches!(error, StoreError::Closed) => pause.wait().await,
                written => return written,
            }
        }
    }

    /// Removes rows, however often the store has to be asked; gives up when it has ended.
    pub(crate) async fn remove(&self, keys: impl IntoIterator<Item = Bytes>) {
        let mut batch = Batch::new();
        for key in keys {
            batch = batch.delete(key);
        }
        // A store that has ended has been told of.
        let _: Result<(), StoreError> = self.insist(batch).await;
    }

    /// Rows of a range, however often the store has to be asked; `None` when it has ended.
    pub(crate) async fn read(&self, range: KeyRange, limit: usize) -> Option<Vec<(Bytes, Bytes)>> {
        let mut pause = Pause::new();
        loop {
            match self.store.scan(range.clone(), limit).await {
                Ok(rows) => return Some(rows),
                Err(StoreError::Closed) => return None,
                Err(error) => {
                    warn!(code = "RTE004", route = %self.route, err = %error, "failed to read from the store");
                }
            }
            pause.wait().await;
        }
    }

    /// One row.
    ///
    /// # Errors
    /// What the store says.
    pub(crate) async fn get(&self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        self.store.get(key).await
    }

    /// Puts a row that cannot be read where it costs nobody anything, for whoever wants to look at it. A store that takes nothing more
    /// leaves it where it is until the next start.
    pub(crate) async fn put_aside(&self, key: Bytes, value: Bytes) {
        warn!(
            code = "RTE005",
            route = %self.route,
            bytes = value.len(),
            "quarantined unreadable route record"
        );
        let batch = Batch::new().put(aside(&key), value).delete(key);
        let _: Result<(), StoreError> = self.write(batch).await;
    }
}
