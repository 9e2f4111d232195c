//! The memory that all routes share for messages that exceed their own share.

use tokio::sync::{Semaphore, SemaphorePermit};

/// It is global because the memory limit applies to the process.
static SLOT: Semaphore = Semaphore::const_new(1);

/// The permission to hold one message of up to
/// [`max_oversize_bytes`](super::RouteSettings::max_oversize_bytes) in memory.
///
/// A source needs it for a message above [`max_read_bytes`](super::RouteSettings::max_read_bytes),
/// so that the dead letter has the payload. It drops the slot when the route has finished the
/// message.
#[derive(Debug)]
pub struct OversizeSlot {
    _permit: SemaphorePermit<'static>,
}

impl OversizeSlot {
    /// The status of a source that waits for the slot.
    pub const WAITING: &'static str = "the next message exceeds max_message_bytes, and waits for \
        memory until another such message has been dead-lettered";

    /// Takes the slot, unless another source holds it.
    #[must_use]
    pub fn try_acquire() -> Option<Self> {
        let permit = SLOT.try_acquire().ok()?;
        Some(Self { _permit: permit })
    }

    /// Waits for the slot. Sources get it in the order of their calls.
    ///
    /// # Cancel safety
    /// This method is cancel safe, but the caller loses its place in the queue.
    pub async fn acquire() -> Self {
        match SLOT.acquire().await {
            Ok(permit) => Self { _permit: permit },
            Err(_closed) => std::future::pending().await,
        }
    }
}
