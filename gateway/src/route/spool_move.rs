//! Moves the spool of a route that is not running in front of the messages of another route.
//!
//! The rows are renumbered in pages, from the newest to the oldest, and each page is one atomic
//! write. So at any moment, the rows that the old route still has are older than all rows of the new
//! one, and both spools are in order. The new route sends nothing meanwhile. After a crash, the
//! stored record of the move makes it continue before the new route starts.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::warn;
use weida_engine::StoreError;
use weida_engine::engine::{SpoolContents, SpoolLock};
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};

use super::{Orphan, OrphanError, RouteHandle, RouteShared};
use crate::storage::{MoveTarget, RouteStorage};

/// How long a route may take to write its messages in memory to its spool.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a move continues after the store has rejected a write.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A move that waits for its turn at the new route.
pub(crate) struct SpoolMove {
    orphan: Orphan,
    queue: Option<String>,
    /// Holds the new route back until the move has finished.
    lock: SpoolLock,
}

#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the messages in memory could not be written to the spool")]
    NotUnloaded(#[from] tokio::time::error::Elapsed),
}

impl MoveError {
    const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Store(StoreError::DiskFull { .. } | StoreError::NoSpace(_) | StoreError::Io(_))
        )
    }
}

impl Orphan {
    /// Starts moving all messages to `target` in the background, and returns how many there are.
    /// With the path of a `queue` that `target` fills, they enter that queue as they are.
    pub(crate) async fn start_move(
        self,
        target: &RouteHandle,
        queue: Option<String>,
    ) -> Result<u64, OrphanError> {
        let messages = self.route.stored_messages();
        let permit = target.shared.moves.0.try_reserve();
        let permit = permit.map_err(|_| OrphanError::Busy)?;
        let storage = Arc::clone(&self.storage);
        let record = MoveTarget {
            route: target.id().to_string(),
            queue: queue.clone(),
        };
        storage
            .moves()
            .start(self.route.engine.id().as_str(), record);
        permit.send(SpoolMove {
            orphan: self,
            queue,
            lock: target.engine().lock_spool(),
        });
        // The move reports a store that fails.
        let _: Result<(), StoreError> = storage.moves().save().await;
        Ok(messages)
    }
}

impl RouteShared {
    /// Performs the moves to this route. Never returns.
    pub(super) async fn run_moves(&self, storage: &RouteStorage) {
        let mut moves = self.moves.1.lock().await;
        while let Some(SpoolMove {
            orphan,
            queue,
            lock,
        }) = moves.recv().await
        {
            // If this route is removed meanwhile, no command may work on its spool yet.
            let _exclusive = self.orphan_lock.lock().await;
            let old_id = orphan.route.engine.id().clone();
            // Giving up would let the new route's messages overtake the rest.
            while let Err(error) =
                Box::pin(self.prepend(storage, &orphan, queue.as_deref(), &lock)).await
            {
                warn!(code = "RTE017", route = %old_id, %error, "failed to move a spool");
                if !error.is_temporary() {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
            drop(lock);
            orphan.forget_damaged().await;
            Box::pin(storage.adopt_dead_letters(orphan.storage())).await;
            orphan.log_move(self.engine.id());
            storage.moves().finish(old_id.as_str());
            drop(orphan);
            // After a failure, the next start repeats the move, and finds nothing left to move.
            let _: Result<(), StoreError> = storage.moves().save().await;
        }
    }

    /// Moves the rows of `orphan`. Each passes this route's current rules in the form in which it
    /// arrived. A row that the rules filter or reject stays where it is.
    async fn prepend(
        &self,
        storage: &RouteStorage,
        orphan: &Orphan,
        queue: Option<&str>,
        lock: &SpoolLock,
    ) -> Result<(), MoveError> {
        let old = &orphan.route;
        let old_storage = orphan.storage();
        timeout(UNLOAD_TIMEOUT, old.engine.lock_spool().unload()).await?;
        let count = old_storage.spool_extent().await?.messages;
        if count == 0 {
            return Ok(());
        }
        storage.moves().save().await?;
        timeout(UNLOAD_TIMEOUT, lock.unload()).await?;
        let mut top = make_room(storage, lock, count).await?;
        let filter = self.engine.filter();
        let mut unread = u64::MAX;
        while let Some(page) = old_storage.read_spool_backward(&mut unread).await? {
            // If the old route is back, it keeps the rest.
            if !old.is_stopped() {
                break;
            }
            let mut rows = Vec::new();
            let mut old_bytes = 0;
            for (number, row) in page {
                let bytes = row.spooled_bytes() as u64;
                let Some(mut envelope) = storage.envelope(row).map(|read| read.into_original())
                else {
                    continue;
                };
                if let Some(queue) = queue {
                    let headers = &mut envelope.headers;
                    headers.retain(|name, _| name != QUEUE_HEADER && name != SUBSCRIPTION_HEADER);
                    if headers.push(QUEUE_HEADER, queue).is_err() {
                        continue;
                    }
                }
                let apply = |filter: &dyn weida_engine::engine::RouteFilter| {
                    filter.apply(&mut envelope, Some(old.engine.id())).is_ok()
                };
                if filter.as_deref().is_none_or(apply) {
                    old_bytes += bytes;
                    rows.push((number, envelope));
                }
            }
            let messages = rows.iter().map(|(_, envelope)| envelope);
            let added = SpoolContents {
                range: top.saturating_sub(rows.len() as u64)..top,
                messages: rows.len() as u64,
                bytes: messages
                    .clone()
                    .map(|message| message.spooled_bytes())
                    .sum(),
                adopted_bytes: 0,
            };
            let oldest = messages.map(|message| message.received_at).min();
            top = added.range.start;
            let encoded = rows.iter();
            let encoded = encoded.map(|(number, envelope)| (*number, storage.row(envelope)));
            let encoded = encoded.collect();
            storage.move_rows(old_storage, encoded, top).await?;
            lock.add_rows(&added, oldest);
            old.engine.forget_spooled(added.messages, old_bytes);
        }
        Ok(())
    }
}

/// Renumbers the rows of a spool if fewer than `count` numbers are free in front of them. Returns
/// the end of the free numbers.
async fn make_room(
    storage: &RouteStorage,
    lock: &SpoolLock,
    count: u64,
) -> Result<u64, StoreError> {
    let own = storage.spool_extent().await?;
    if own.messages == 0 || own.range.start >= count {
        return Ok(own.range.start.max(count));
    }
    let mut top = own.range.end + count;
    let mut unread = own.range.end;
    let renumbered = SpoolContents {
        range: own.range.start..top,
        ..SpoolContents::default()
    };
    lock.add_rows(&renumbered, None);
    while let Some(page) = storage.read_spool_backward(&mut unread).await? {
        top -= page.len() as u64;
        storage.move_rows(storage, page, top).await?;
    }
    Ok(top)
}
