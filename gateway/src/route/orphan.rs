//! Exports, sends and discards the stored messages of a route that is not running, or is paused.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use tracing::{info, warn};
use weida_engine::engine::RouteStore as _;
use weida_engine::{RouteId, TopicSyntax};

use super::{RouteHandle, RouteShared};
use crate::storage::{MessageRow, RouteStorage, SpoolPage};

/// The most rows and bytes that are moved or discarded at once.
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 8 << 20;
/// How long a paused route may take to write the messages that it has in memory.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Exclusive access to the spool and dead letters of a route that is not running, or is paused.
#[derive(Debug)]
pub(crate) struct Orphan {
    pub(super) route: Arc<RouteShared>,
    pub(super) storage: Arc<RouteStorage>,
    /// The syntax of the route's source, if the route is running.
    source_syntax: Option<&'static TopicSyntax>,
    _exclusive: OwnedMutexGuard<()>,
}

/// The reason why an orphan's messages cannot be accessed or moved.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OrphanError {
    #[error("the route is running, or has no stored messages")]
    NotFound,
    #[error("the route is still draining, or its messages are being moved; try again later")]
    Busy,
}

impl RouteShared {
    /// Sets whether the route has stopped reading its spool.
    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Ordering::Release);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    pub(crate) fn orphan(self: &Arc<Self>) -> Result<Orphan, OrphanError> {
        let storage = self.storage.clone().ok_or(OrphanError::NotFound)?;
        let exclusive = Arc::clone(&self.orphan_lock)
            .try_lock_owned()
            .map_err(|_| OrphanError::Busy)?;
        if !self.is_stopped() {
            return Err(OrphanError::Busy);
        }
        Ok(Orphan {
            route: Arc::clone(self),
            storage,
            source_syntax: None,
            _exclusive: exclusive,
        })
    }
}

impl RouteHandle {
    /// Opens the stored messages of a paused route.
    pub(crate) fn open_paused(&self) -> Result<Orphan, OrphanError> {
        let storage = self.shared.storage.clone().ok_or(OrphanError::NotFound)?;
        if !self.engine().is_paused() {
            return Err(OrphanError::NotFound);
        }
        let exclusive = Arc::clone(&self.shared.orphan_lock).try_lock_owned();
        Ok(Orphan {
            route: Arc::clone(&self.shared),
            storage,
            source_syntax: Some(self.config().route.source_syntax),
            _exclusive: exclusive.map_err(|_| OrphanError::Busy)?,
        })
    }
}

impl Orphan {
    pub(crate) fn storage(&self) -> &RouteStorage {
        &self.storage
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.source_syntax.is_some()
    }

    /// Returns the syntax of the oldest spooled message, or else of the source or a dead letter.
    pub(crate) async fn syntax(&self) -> Option<&'static TopicSyntax> {
        if let Some((_, row)) = self.storage.read_spool_page(0, 1, 1).await.ok()?.pop() {
            return row.syntax();
        }
        let first = self.storage.dead_letters().page(0..u64::MAX, 1).await;
        self.source_syntax
            .or_else(|| first.ok()?.pop()?.1.message.syntax())
    }

    /// Deletes the selected messages from the spool, and returns how many there were.
    pub(crate) async fn discard_spooled(
        self,
        is_selected: impl Fn(&MessageRow<'_>) -> bool,
    ) -> Result<usize, OrphanError> {
        let lock = self.route.engine.lock_spool();
        let mut discarded = 0;
        if self.is_running() && timeout(UNLOAD_TIMEOUT, lock.unload()).await.is_err() {
            // A full store has no room for the messages in memory, until others are deleted.
            let in_memory = lock.in_memory();
            discarded = self
                .remove_where(|number, row| !in_memory.contains(&number) && is_selected(row))
                .await;
            if timeout(UNLOAD_TIMEOUT, lock.unload()).await.is_err() {
                return (discarded > 0)
                    .then_some(discarded)
                    .ok_or(OrphanError::Busy);
            }
        }
        Ok(discarded + self.remove_where(|_, row| is_selected(row)).await)
    }

    async fn remove_where(&self, is_selected: impl Fn(u64, &MessageRow<'_>) -> bool) -> usize {
        let mut from = 0;
        let mut removed = 0;
        while let Some(mut page) = self.next_page(&mut from).await {
            page.retain(|(number, row)| is_selected(*number, row));
            removed += page.len();
            self.remove(&page).await;
        }
        removed
    }

    /// Deletes all messages, and returns how many there were.
    pub(crate) async fn discard(self) -> usize {
        let discarded = self.remove_where(|_, _| true).await;
        self.forget_damaged().await;
        let dead_letters = self.storage.dead_letters();
        let (numbers, rest) = dead_letters.select(None);
        discarded + dead_letters.discard_selected(numbers, rest).await
    }

    pub(crate) fn log_move(&self, to: &RouteId) {
        let route = self.route.engine.id();
        match self.route.stored_messages() {
            0 => info!(code = "RTE016", %route, %to, "moved all stored messages"),
            left => warn!(
                code = "RTE017", %route, %to, left,
                "some stored messages were not moved; see `{}`",
                crate::hints::command(&format!("spool export {}", crate::hints::word(route.as_str())))
            ),
        }
    }

    /// Reads the rows that start at `from`, unless a reload has started the route again.
    pub(crate) async fn next_page(&self, from: &mut u64) -> Option<SpoolPage> {
        let page = self.storage.read_spool_page(*from, PAGE_ROWS, PAGE_BYTES);
        let page = page.await.ok()?;
        *from = page.last()?.0 + 1;
        (self.is_running() || self.route.is_stopped()).then_some(page)
    }

    /// Resets the count of an empty spool, which still includes the rows that were quarantined.
    pub(crate) async fn forget_damaged(&self) {
        let first = self.storage.read_spool_page(0, 1, 1).await;
        if first.is_ok_and(|page| page.is_empty()) && self.route.is_stopped() {
            self.route.engine.forget_spooled(u64::MAX, u64::MAX);
        }
    }

    pub(crate) async fn remove(&self, page: &SpoolPage) {
        let bytes = page.iter().map(|(_, row)| row.spooled_bytes() as u64).sum();
        let numbers = page.iter().map(|(number, _)| *number).collect();
        // The store retries a removal until it succeeds.
        let _: Result<(), _> = self.storage.remove(numbers).await;
        self.route.engine.forget_spooled(page.len() as u64, bytes);
    }
}
