//! The sender's handle for receiving a progress report. See
//! `docs/internals/wire-protocol.md#cursors`.

use std::fmt;

use tokio::sync::watch;
use weida_core::CursorLevel;

use crate::connection::WeakConnection;
use crate::cursor_set::CursorSet;

/// Receives the progress report for one outgoing transfer.
///
/// The handle is independent of the transfer, because levels such as "accepted" are reported after
/// the payload's FIN. Dropping it releases the report ID and stops the peer's report stream. It
/// does not keep the connection alive, so keep the sending endpoint while you wait.
pub struct Cursors {
    id: u64,
    latest: watch::Receiver<CursorSet>,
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

    /// Returns the report ID that is sent in the transfer's header.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns the latest offsets without waiting.
    pub fn snapshot(&self) -> CursorSet {
        *self.latest.borrow()
    }

    /// Returns the latest offset for `level` in payload bytes, without waiting.
    pub fn offset(&self, level: CursorLevel) -> Option<u64> {
        self.latest.borrow().offset(level)
    }

    /// Waits for the next change and returns the new offsets. Changes since the last call are
    /// merged into one.
    ///
    /// Returns `None` when the report has ended: the reporter finished or reset it, or the
    /// connection closed. These cases are indistinguishable, and none implies that the transfer
    /// failed. A peer may never report at all, so use a timeout.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No change is lost.
    pub async fn changed(&mut self) -> Option<CursorSet> {
        self.latest.changed().await.ok()?;
        Some(*self.latest.borrow_and_update())
    }

    /// Waits until the transfer's connection is closed. Returns immediately if a close ended the
    /// report.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connection_lost(&self) {
        if let Some(connection) = self.connection.upgrade()
            && !connection.is_closed()
        {
            connection.closed().await;
        }
    }
}

impl Drop for Cursors {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.upgrade() {
            connection.report_requests().remove(self.id);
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
