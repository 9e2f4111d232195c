//! The receipt of a finished transfer. `docs/internals/wire-protocol.md#dispatch` defines receipts.

use std::fmt;

use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;
use weida_core::{Error, Result};

use super::failure::{TransferFailure, stop_reason_of};
use crate::connection::{Connection, InUseGuard, closing};
use crate::link::{SendError, SendHalf};
use crate::shared::RuntimeShared;

/// The transport receipt of a finished transfer.
///
/// If [`Delivery::delivered`] returns `Ok`, the peer's *transport* has received all data and the
/// FIN. The application may still reject or drop the transfer without the sender being notified.
/// Use a request if you need confirmation from the application.
///
/// Dropping the receipt does not block or cancel the transfer.
/// [`Runtime::drain`](crate::Runtime::drain) still waits for it.
pub struct Delivery {
    stream: Option<SendHalf>,
    connection: InUseGuard,
    deadline: Option<Instant>,
    /// For a reply: makes a shutdown wait until the receipt has arrived, or the connection tracks it.
    pub(super) unanswered: Option<TaskTrackerToken>,
}

impl Delivery {
    pub(super) fn new(stream: SendHalf, connection: InUseGuard, deadline: Option<Instant>) -> Self {
        Self {
            stream: Some(stream),
            connection,
            deadline,
            unanswered: None,
        }
    }

    /// Waits until the peer's transport has acknowledged the whole payload.
    ///
    /// # Errors
    ///
    /// - The error for the peer's stop code, if it stopped the stream.
    /// - [`Error::Indeterminate`] if the connection was lost first.
    /// - [`Error::Expired`] if the transfer's deadline passed first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not affect the transfer.
    pub async fn delivered(self) -> Result<()> {
        self.settled().await.map_err(Error::from)
    }

    /// Like [`Delivery::delivered`], but the error includes the peer's stop reason.
    ///
    /// # Errors
    ///
    /// Same as [`Delivery::delivered`]. Use [`TransferFailure::is_shutdown`] to distinguish a
    /// draining peer from one that rejected the transfer; both yield [`Error::Rejected`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Delivery::delivered`].
    pub async fn settled(mut self) -> Result<(), TransferFailure> {
        // Keep the stream in `self`, so that `Drop` tracks it if this future is cancelled.
        let stream = self.stream.as_mut().expect("taken only here and on drop");
        let shared = self.connection.shared();
        let receipt = match self.deadline {
            None => Some(stream.acknowledged().await),
            // Boxed to keep this future small, because most transfers have no deadline.
            Some(deadline) => Box::pin(receipt_before(shared, stream, deadline)).await,
        };
        self.stream = None;
        receipt.ok_or(Error::Expired)?.map_err(|error| {
            let stop = stop_reason_of(&error);
            TransferFailure::new(closing::receipt_error(error), stop)
        })
    }
}

/// Waits for the receipt. At the deadline, resets the stream and returns `None`.
async fn receipt_before(
    shared: &RuntimeShared,
    stream: &mut SendHalf,
    deadline: Instant,
) -> Option<Result<(), SendError>> {
    tokio::select! {
        biased;
        receipt = stream.acknowledged() => Some(receipt),
        () = shared.exec.sleep_until(deadline) => {
            stream.reset(weida_core::codes::CANCELED);
            shared.count_expired();
            None
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            detach(&self.connection, stream, self.deadline);
        }
    }
}

/// Tracks a finished stream for a drain. If it has a deadline, a task enforces that instead.
fn detach(connection: &Connection, mut stream: SendHalf, deadline: Option<Instant>) {
    let Some(deadline) = deadline else {
        return connection.track_receipt(stream);
    };
    let connection = InUseGuard::new(connection.clone());
    let shared = connection.shared().clone();
    shared.spawn_sender(async move {
        drop(receipt_before(connection.shared(), &mut stream, deadline).await);
    });
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("connection", &self.connection.id())
            .finish_non_exhaustive()
    }
}
