//! The reader's end of one report.

use std::fmt;

use tokio::sync::watch;
use weida_core::CursorLevel;

use super::CursorSet;
use crate::connection::WeakConnection;

/// The reader's end of one transfer's report.
///
/// Independent of the transfer it came from: a verdict such as "accepted"
/// arrives after the payload's FIN. Dropping it releases the report's number,
/// and the peer is told to stop reporting. It keeps no connection alive, so hold
/// the endpoint the transfer was sent with.
pub struct Cursors {
    id: u64,
    latest: watch::Receiver<CursorSet>,
    /// Weak: waiting for a report keeps no connection alive.
    connection: WeakConnection,
}

impl Cursors {
    pub(super) fn new(
        id: u64,
        latest: watch::Receiver<CursorSet>,
        connection: WeakConnection,
    ) -> Self {
        Self {
            id,
            latest,
            connection,
        }
    }

    /// The number this report has in the transfer's head.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The latest set, without waiting.
    pub fn snapshot(&self) -> CursorSet {
        *self.latest.borrow()
    }

    /// The latest offset for `level` in payload bytes, without waiting.
    pub fn offset(&self, level: CursorLevel) -> Option<u64> {
        self.latest.borrow().offset(level)
    }

    /// Waits for the next change and returns the new set. Changes that came
    /// while nobody waited are one change.
    ///
    /// `None` means that no more cursors are coming: the reporter ended the
    /// report, it was reset, or the connection is gone. The three look alike,
    /// and none says that the transfer failed. A peer that never reports says
    /// nothing at all, so bound the wait.
    ///
    /// # Cancel safety
    ///
    /// Safe: a change that was not returned is returned by the next call.
    pub async fn changed(&mut self) -> Option<CursorSet> {
        self.latest.changed().await.ok()?;
        Some(*self.latest.borrow_and_update())
    }

    /// Waits until the transfer's connection has ended. It is ready at once if that is what ended
    /// the report.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub async fn connection_lost(&self) {
        if let Some(connection) = self.connection.upgrade()
            && !connection.is_gone()
        {
            connection.closed().await;
        }
    }
}

impl Drop for Cursors {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.upgrade() {
            connection.orders().release(self.id);
        }
    }
}

impl fmt::Debug for Cursors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cursors")
            .field("latest", &self.snapshot())
            .finish_non_exhaustive()
    }
}
