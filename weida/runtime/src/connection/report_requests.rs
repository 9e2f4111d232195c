//! Tracks the progress reports requested on a connection until their CURSOR streams arrive. See
//! `docs/internals/wire-protocol.md#cursors`.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::watch;
use weida_core::{CursorLevel, Error, Result};

use crate::cursor_set::CursorSet;

/// Maximum number of pending report requests per connection. Beyond that, a transfer fails with
/// [`Error::Full`] before it is sent.
const MAX_PENDING_REPORTS: usize = 4096;

/// The pending report requests of one connection, by report ID.
///
/// An entry is removed when its CURSOR stream arrives, its `Cursors` is dropped, or the
/// connection closes. An unknown ID from the peer never allocates state.
#[derive(Default)]
pub(crate) struct ReportRequests {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    pub(super) open: HashMap<u64, ReportRequest>,
    closed: bool,
}

/// A report whose stream has not ended yet.
#[derive(Debug)]
pub(crate) struct ReportRequest {
    /// Requested levels in ascending order; at most 16.
    pub(crate) levels: Box<[CursorLevel]>,
    /// Publishes the latest offsets to the `Cursors` handle. Dropping this sender ends the report.
    pub(crate) latest: watch::Sender<CursorSet>,
}

impl ReportRequests {
    /// Registers `request` and returns its report ID. IDs start at 1.
    pub(crate) fn insert(&self, request: ReportRequest) -> Result<u64> {
        let id = self.allocate_id();
        let mut state = self.state.lock();
        if state.open.len() >= MAX_PENDING_REPORTS {
            return Err(Error::Full);
        }
        // On a closed connection, dropping the request ends its report.
        if !state.closed {
            state.open.insert(id, request);
        }
        Ok(id)
    }

    /// Allocates an ID without registering it.
    pub(crate) fn allocate_id(&self) -> u64 {
        let mut state = self.state.lock();
        state.last_id += 1;
        state.last_id
    }

    /// Removes a request when its CURSOR stream arrives or its handle is dropped.
    pub(crate) fn remove(&self, id: u64) -> Option<ReportRequest> {
        let mut state = self.state.lock();
        let request = state.open.remove(&id);
        if state.open.is_empty() {
            state.open.shrink_to(IDLE_CAPACITY);
        }
        request
    }

    /// Ends all pending reports when the connection closes.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.open = HashMap::new();
    }
}

/// Capacity to which an empty table is shrunk.
const IDLE_CAPACITY: usize = 64;
