//! The interface through which an application accounts for the memory of an accepted connection.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The bytes of an incomplete message that may be read without an [`Upload`].
pub const UNRESERVED_BYTES: usize = 16 << 10;

/// The interval at which a message that waits for memory asks again.
pub const UPLOAD_RETRY: Duration = Duration::from_millis(50);

/// A charge for a message that all its copies share. Dropping the last clone refunds it.
pub type SharedCharge = Arc<dyn Any + Send + Sync>;

/// The account of one connection. No method may block.
///
/// The account pays for [`MIN_WINDOW_BYTES`](crate::relay::MIN_WINDOW_BYTES) of credit by itself, and
/// refunds all credit when it is dropped.
pub trait PeerMemory: Send + Sync + 'static {
    /// Returns how many bytes of flow-control credit the connection may add now.
    fn credit_room(&self) -> usize;

    /// Records the credit that the connection has beyond the minimum.
    fn set_credit(&self, bytes: usize);

    /// Records an estimate of the bytes that the connection holds outside of its credit, queues and
    /// uploads. The application closes the connection if it cannot afford them.
    fn set_overhead(&self, bytes: usize);

    /// Returns whether a message of `bytes` may join a subscriber's queue that has `queued` bytes.
    fn has_queue_room(&self, queued: usize, bytes: usize) -> bool;

    /// Charges one copy of `message`, if it may join a queue that has `queued` bytes.
    fn try_queue(&self, queued: usize, message: &MessageSize) -> Option<SharedCharge>;

    /// Refunds one copy of a message with these [`MessageSize::bytes`].
    fn dequeue(&self, bytes: usize);

    /// Returns an empty reservation for an incomplete message.
    fn upload(&self) -> Box<dyn Upload>;
}

/// The memory that is reserved for an incomplete message. Dropping it ends the reservation.
pub trait Upload: Send + Sync {
    /// Changes the reservation to `bytes`, and returns `false` if they do not fit.
    fn try_resize(&mut self, bytes: usize) -> bool;

    /// Like [`try_resize`](Self::try_resize), but one message at a time passes even if it does not
    /// fit, so that the reservations cannot wait for each other.
    fn try_resize_in_turn(&mut self, bytes: usize) -> bool;
}

/// The size of a message that is queued for subscribers.
#[derive(Clone, Copy, Debug)]
pub struct MessageSize {
    id: u64,
    pub(crate) payload: usize,
    /// The encoded metadata, and the allocations that the copies share.
    pub(crate) metadata: usize,
}

impl MessageSize {
    /// The bytes of one copy's entry in its queue.
    pub const COPY_BYTES: usize = 64;
    /// The bytes that a message needs besides its payload and its encoded metadata.
    const SHARED_BYTES: usize = 96;

    /// Creates the size of a new message.
    #[must_use]
    pub fn new(payload_bytes: usize, head_bytes: usize) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            payload: payload_bytes,
            metadata: head_bytes + Self::SHARED_BYTES,
        }
    }

    /// Returns a number that only the copies of this message have.
    #[must_use]
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the bytes that the copies share.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.payload + self.metadata
    }
}
