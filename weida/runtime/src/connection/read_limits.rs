//! Limits the data read before the application asks for it: frame heads and the payload bytes that
//! arrive with them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Semaphore;
use weida_core::Limits;

/// Read-ahead is limited to the connection window divided by this value.
const READ_AHEAD_DIVISOR: u64 = 64;

/// Read limits of one connection and their current usage.
#[derive(Debug)]
pub(crate) struct ReadLimits {
    /// Limits the number of streams that read a head concurrently.
    head_slots: Arc<Semaphore>,
    /// Payload bytes read together with heads and not consumed yet.
    ahead: AtomicUsize,
    /// Limit for `ahead`, which can be exceeded by at most one packet.
    max_ahead_bytes: u64,
}

impl ReadLimits {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            head_slots: Arc::new(Semaphore::new(limits.header_slots())),
            ahead: AtomicUsize::new(0),
            max_ahead_bytes: limits.connection_receive_window / READ_AHEAD_DIVISOR,
        }
    }

    pub(crate) fn head_slots(&self) -> &Arc<Semaphore> {
        &self.head_slots
    }

    /// Returns whether payload may be read together with a head. Such bytes no longer count against
    /// the flow-control window, so they need their own limit.
    pub(crate) fn may_read_ahead(&self) -> bool {
        (self.ahead.load(Ordering::Relaxed) as u64) < self.max_ahead_bytes
    }

    pub(crate) fn read_ahead(&self, bytes: usize) {
        if bytes > 0 {
            self.ahead.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(crate) fn consumed_ahead(&self, bytes: usize) {
        if bytes > 0 {
            self.ahead.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}
