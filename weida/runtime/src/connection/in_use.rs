//! Tracks whether the application has streams open on a connection.

use std::ops::Deref;
use std::sync::atomic::Ordering;

use super::Connection;

/// A connection handle that marks the connection as in use. A stream holds one, so that its
/// connection is not closed as idle when the endpoint is dropped first or the peer is slow.
#[derive(Debug)]
pub(crate) struct InUseGuard(Connection);

impl InUseGuard {
    pub(crate) fn new(connection: Connection) -> Self {
        connection.0.in_use.fetch_add(1, Ordering::Relaxed);
        Self(connection)
    }
}

impl Clone for InUseGuard {
    fn clone(&self) -> Self {
        Self::new(self.0.clone())
    }
}

impl Deref for InUseGuard {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

impl Drop for InUseGuard {
    fn drop(&mut self) {
        self.0.0.in_use.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// Returns whether the application holds a stream, or a finished stream is unacknowledged.
    pub(crate) fn is_in_use(&self) -> bool {
        self.0.in_use.load(Ordering::Relaxed) > 0 || self.has_pending_receipts()
    }

    /// Frees the receipts that have arrived, and returns whether the connection is still in use.
    pub(crate) fn release_receipts(&self) -> bool {
        self.0.receipts.lock().release();
        self.is_in_use()
    }

    /// Returns whether a finished stream is unacknowledged.
    pub(crate) fn has_pending_receipts(&self) -> bool {
        self.0.receipts.lock().any_pending()
    }
}
