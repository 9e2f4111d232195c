//! A route's handle to the store, which adds retries and failure tracking.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use weida_engine::store::shares::{Claim, Party};
use weida_engine::store::{Batch, KeyRange, RangeSummary, StoreClock, StoreSpace};
use weida_engine::{RouteId, Store, StoreError};

use super::keys::{RouteHash, quarantine_key, route_hash};
use super::shares::open_room;

/// Initial and maximum delay between retries of a store operation.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// How long a route counts as full after a refused write. A full spool that drains slowly
/// alternates between accepted and refused writes.
pub(super) const MIN_FULL_DURATION: Duration = Duration::from_secs(5);

/// A limit at which writes are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreLimit {
    /// The route's share of `store.max_bytes`.
    Size,
    /// The route's share of the disk.
    Disk,
}

/// A write that was refused for lack of space.
#[derive(Clone, Copy, Debug)]
struct RefusedWrite {
    limit: StoreLimit,
    bytes: u64,
    at: Instant,
    /// Whether no write has succeeded since.
    is_latest: bool,
}

/// The store, scoped to one route.
#[derive(Debug)]
pub(crate) struct ScopedStore {
    store: Arc<dyn Store>,
    pub(crate) clock: StoreClock,
    pub(crate) route: RouteId,
    pub(crate) hash: RouteHash,
    refused: Mutex<Option<RefusedWrite>>,
    /// Cancelled when the store closes, which shuts the process down.
    failed: CancellationToken,
}

/// An exponential backoff.
#[derive(Debug)]
struct Backoff(Duration);

impl Backoff {
    const fn new() -> Self {
        Self(RETRY_DELAY.0)
    }

    async fn wait(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 * 2).min(RETRY_DELAY.1);
    }
}

impl ScopedStore {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        clock: StoreClock,
        route: RouteId,
        failed: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            hash: route_hash(route.as_str()),
            store,
            clock,
            route,
            refused: Mutex::new(None),
            failed,
        })
    }

    /// Returns the limit because of which the route cannot store more, if there is one.
    pub(crate) fn reached_limit(&self) -> Option<StoreLimit> {
        let mut slot = self.refused.lock();
        let refused = (*slot)?;
        // A route that keeps the refused messages in memory does not write again.
        let room = self.store.space().map_or(0, open_room);
        let has_room = !refused.is_latest || room >= refused.bytes;
        if has_room && refused.at.elapsed() >= MIN_FULL_DURATION {
            *slot = None;
        }
        slot.map(|refused| refused.limit)
    }

    /// Returns the size and the limits of the whole store, if it has any.
    pub(crate) fn space(&self) -> Option<StoreSpace> {
        self.store.space()
    }

    /// Asks absent clients to give way if `party` will soon be refused.
    pub(crate) fn claim(&self, party: Party) {
        let claim = Claim::of_present(party);
        let need = self.space().and_then(|space| space.need(claim));
        if need.is_some()
            && let Some(claims) = self.store.claims()
        {
            claims.send(claim);
        }
    }

    fn record_refusal(&self, limit: StoreLimit, bytes: u64) {
        *self.refused.lock() = Some(RefusedWrite {
            limit,
            bytes,
            at: Instant::now(),
            is_latest: true,
        });
    }

    /// Writes a batch atomically, and returns once it is committed.
    ///
    /// # Errors
    /// [`StoreError::Closed`] is permanent. Any other error can be retried.
    pub(crate) async fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let bytes = batch.bytes() as u64;
        let written = async { self.store.batch(batch).await?.await }.await;
        match &written {
            Err(StoreError::Full { .. }) => self.record_refusal(StoreLimit::Size, bytes),
            Err(StoreError::DiskFull { .. } | StoreError::NoSpace(_)) => {
                self.record_refusal(StoreLimit::Disk, bytes);
            }
            Err(_) => {}
            Ok(()) => {
                if let Some(refused) = &mut *self.refused.lock() {
                    refused.is_latest = false;
                }
            }
        }
        if matches!(written, Err(StoreError::Closed)) && !self.failed.is_cancelled() {
            error!(
                code = "RTE012",
                route = %self.route,
                "store stopped, shutting down"
            );
            self.failed.cancel();
        }
        written
    }

    /// Writes a batch, retrying until it succeeds.
    ///
    /// # Errors
    /// Fails only with [`StoreError::Closed`].
    pub(crate) async fn write_with_retry(&self, batch: Batch) -> Result<(), StoreError> {
        let mut backoff = Backoff::new();
        loop {
            match self.write(batch.clone()).await {
                Err(error) if !matches!(error, StoreError::Closed) => backoff.wait().await,
                written => return written,
            }
        }
    }

    /// Deletes rows, retrying until that succeeds or the store closes. This does not wait for a
    /// sync, so a power failure may bring the rows back.
    pub(crate) async fn remove(&self, keys: impl IntoIterator<Item = Bytes>) {
        let mut batch = Batch::new().with_deferred_sync();
        for key in keys {
            batch = batch.delete(key);
        }
        // `write` has already reported a closed store.
        let _: Result<(), StoreError> = self.write_with_retry(batch).await;
    }

    /// Scans a range, retrying on errors. Returns `None` if the store is closed.
    pub(crate) async fn read(
        &self,
        range: KeyRange,
        limit: usize,
        max_bytes: usize,
    ) -> Option<Vec<(Bytes, Bytes)>> {
        let mut backoff = Backoff::new();
        loop {
            match self
                .store
                .scan_page(range.clone(), limit, max_bytes as u64)
                .await
            {
                Ok(rows) => return Some(rows),
                Err(StoreError::Closed) => return None,
                Err(error) => {
                    warn!(
                        code = "RTE004", route = %self.route, err = %error,
                        "failed to read from the store"
                    );
                }
            }
            backoff.wait().await;
        }
    }

    /// Scans a range once.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub(crate) async fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store.scan(range, limit).await
    }

    /// Like [`scan`](Self::scan), but stops at about `max_bytes`.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub(crate) async fn scan_page(
        &self,
        range: KeyRange,
        limit: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store.scan_page(range, limit, max_bytes as u64).await
    }

    /// Counts the rows of a range.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub(crate) async fn summarize(&self, range: KeyRange) -> Result<RangeSummary, StoreError> {
        self.store.summarize(range).await
    }

    /// Records that the route cannot decode the row at `key`, and returns the error for that.
    pub(crate) fn report_undecodable(&self, key: &[u8]) -> StoreError {
        self.store.report_undecodable(self.route.as_str(), key)
    }

    /// Moves a damaged row to the quarantine table for later inspection. If the write fails,
    /// the row stays until the next start. This does not wait for a sync, because one damaged file
    /// can hold thousands of rows.
    pub(crate) async fn quarantine(&self, key: Bytes, value: Bytes) {
        warn!(
            code = "RTE005",
            route = %self.route,
            bytes = value.len(),
            "quarantined unreadable route record"
        );
        let batch = Batch::new().with_deferred_sync();
        let batch = batch.put(quarantine_key(&key), value).delete(key);
        let _: Result<(), StoreError> = self.write(batch).await;
    }
}
