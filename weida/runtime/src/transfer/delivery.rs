//! The receipt of a finished transfer.

use std::fmt;

use tokio::time::Instant;
use weida_core::{Error, Result};

use super::failure::{TransferFailure, stop_of};
use crate::connection::{Connection, InUse, SendFail, SendHalf, closing};
use crate::shared::Shared;

/// The transport receipt of a finished transfer.
///
/// [`Delivery::delivered`] resolving with `Ok` means that the peer's
/// *transport* holds every byte and the FIN. It does not mean that anybody read
/// them: the application may still refuse or drop the transfer, and nobody is
/// told afterwards. Whoever needs an answer asks with a request.
/// `[weida TX-3, TX-6]`
///
/// Dropping it waits for nothing. The receipt is then kept for
/// [`Runtime::drain`](crate::Runtime::drain) to count.
pub struct Delivery {
    stream: Option<SendHalf>,
    connection: InUse,
    deadline: Option<Instant>,
}

impl Delivery {
    pub(super) fn new(stream: SendHalf, connection: InUse, deadline: Option<Instant>) -> Self {
        Self {
            stream: Some(stream),
            connection,
            deadline,
        }
    }

    /// Waits until the peer's transport holds the whole payload.
    ///
    /// # Errors
    ///
    /// What the peer stopped the stream with; [`Error::Indeterminate`] when the
    /// connection was lost first; [`Error::Expired`] when the transfer's
    /// deadline passed first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future observes nothing and changes nothing: the payload is
    /// on its way.
    pub async fn delivered(self) -> Result<()> {
        self.settled().await.map_err(Error::from)
    }

    /// [`Delivery::delivered`], with the reason the peer gave on the stream.
    ///
    /// # Errors
    ///
    /// The same outcomes; [`TransferFailure::is_shutdown`] tells a peer that
    /// drains from one that declines, which both are [`Error::Rejected`].
    ///
    /// # Cancel safety
    ///
    /// As [`Delivery::delivered`].
    pub async fn settled(mut self) -> Result<(), TransferFailure> {
        // It stays here meanwhile, so that a wait that is given up is parked like one that never began.
        let stream = self.stream.as_mut().expect("taken only here and on drop");
        let shared = self.connection.shared();
        let settled = match self.deadline {
            None => Some(stream.settled().await),
            // Boxed: most transfers have no deadline, and many wait at once.
            Some(deadline) => Box::pin(settled_by(shared, stream, deadline)).await,
        };
        self.stream = None;
        settled.ok_or(Error::Expired)?.map_err(|fail| {
            let stop = stop_of(&fail);
            TransferFailure::new(closing::receipt_error(fail), stop)
        })
    }
}

/// The receipt; `None` when the deadline came first, and the stream is reset.
async fn settled_by(
    shared: &Shared,
    stream: &mut SendHalf,
    deadline: Instant,
) -> Option<Result<(), SendFail>> {
    tokio::select! {
        biased;
        settled = stream.settled() => Some(settled),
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
            park(&self.connection, stream, self.deadline);
        }
    }
}

/// Leaves a finished stream to the drain; one with a deadline is watched until
/// then, because the deadline holds after the FIN too. `[weida TX-8]`
fn park(connection: &Connection, mut stream: SendHalf, deadline: Option<Instant>) {
    let Some(deadline) = deadline else {
        return connection.park_receipt(stream);
    };
    let connection = InUse::of(connection.clone());
    let shared = connection.shared().clone();
    shared.tasks.spawn(async move {
        drop(settled_by(connection.shared(), &mut stream, deadline).await);
    });
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("connection", &self.connection.id())
            .finish_non_exhaustive()
    }
}
