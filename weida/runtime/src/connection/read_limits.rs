//! Limits the data read before the application asks for it: frame heads (preamble and header) and
//! the payload bytes that arrive with them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Semaphore;
use weida_core::Limits;

/// Read-ahead is limited to the connection window divided by this value.
const READ_AHEAD_DIVISOR: u64 = 64;

/// Read limits of one connection and their current usage.
#[derive(Debug)]
pub(crate) struct ReadLimits {
    /// One permit for each stream that may read its frame head at the same time
    /// (`max_header_streams`).
    header_permits: Arc<Semaphore>,
    /// Payload bytes read together with heads and not consumed yet.
    read_ahead_bytes: AtomicUsize,
    /// Limit for `read_ahead_bytes`, which can be exceeded by at most one packet.
    max_read_ahead_bytes: u64,
}

impl ReadLimits {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            header_permits: Arc::new(Semaphore::new(limits.header_slots())),
            read_ahead_bytes: AtomicUsize::new(0),
            max_read_ahead_bytes: limits.connection_receive_window / READ_AHEAD_DIVISOR,
        }
    }

    pub(crate) fn header_permits(&self) -> &Arc<Semaphore> {
        &self.header_permits
    }

    /// Returns whether payload may be read together with a head. Such bytes no longer count against
    /// the flow-control window, so they need their own limit.
    pub(crate) fn may_read_ahead(&self) -> bool {
        (self.read_ahead_bytes.load(Ordering::Relaxed) as u64) < self.max_read_ahead_bytes
    }

    pub(crate) fn add_read_ahead(&self, bytes: usize) {
        if bytes > 0 {
            self.read_ahead_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn release_read_ahead(&self, bytes: usize) {
        if bytes > 0 {
            self.read_ahead_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}
