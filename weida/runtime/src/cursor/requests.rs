//! Tracks the reports requested on a connection until their CURSOR streams arrive.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use weida_core::{CursorLevel, Error, Result};

use super::{CursorSet, Cursors};
use crate::connection::Connection;
use crate::transfer::TransferMeta;

/// Maximum number of pending report requests per connection. Beyond that, a transfer fails with
/// [`Error::LimitExceeded`] before it is sent.
pub(crate) const MAX_PENDING_REPORTS: usize = 4096;

/// The pending report requests of one connection, by report ID.
///
/// An entry is removed when its CURSOR stream arrives, its [`Cursors`] is dropped, or the
/// connection closes. An unknown ID from the peer never allocates state.
#[derive(Debug, Default)]
pub(crate) struct ReportRequests {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
enum State {
    /// No report has been requested, so no table is allocated.
    #[default]
    Unused,
    Used(Box<RequestTable>),
    /// The connection is closed.
    Closed,
}

#[derive(Debug, Default)]
struct RequestTable {
    last_id: u64,
    open: HashMap<u64, ReportRequest>,
}

/// A report whose stream has not ended yet.
#[derive(Debug)]
pub(super) struct ReportRequest {
    /// Requested levels in ascending order; at most 16.
    pub(super) levels: Box<[CursorLevel]>,
    /// Dropping it ends the report.
    pub(super) latest: watch::Sender<CursorSet>,
}

/// The report requested by an outgoing transfer.
#[derive(Debug)]
pub(crate) enum RequestedReport {
    /// No report is requested.
    None,
    /// A report is requested and delivered to this handle.
    Tracked(Cursors),
    /// A report is requested, but the sender keeps no handle. The ID is never registered, so the
    /// peer's CURSOR stream is stopped.
    Untracked(u64),
}

impl RequestedReport {
    /// Registers the report requested in `meta`. Call this before writing the head, so that the
    /// report cannot arrive first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] for more than 16 levels, for a reserved level, or if
    /// [`MAX_PENDING_REPORTS`] requests are pending.
    pub(crate) fn tracked(connection: &Connection, meta: &TransferMeta) -> Result<Self> {
        if meta.report.is_empty() {
            return Ok(Self::None);
        }
        let levels = normalize_levels(&meta.report)?;
        let (latest, reader) = watch::channel(CursorSet::default());
        let id = connection
            .report_requests()
            .insert(ReportRequest { levels, latest })?;
        Ok(Self::Tracked(Cursors::new(
            id,
            reader,
            connection.downgrade(),
        )))
    }

    /// Allocates an ID for the report requested in `meta` without registering it.
    pub(crate) fn untracked(connection: &Connection, meta: &TransferMeta) -> Self {
        if meta.report.is_empty() {
            Self::None
        } else {
            Self::Untracked(connection.report_requests().allocate_id())
        }
    }

    /// Returns a placeholder for validating a header before a connection is chosen.
    pub(crate) fn placeholder(meta: &TransferMeta) -> Self {
        if meta.report.is_empty() {
            Self::None
        } else {
            Self::Untracked(1)
        }
    }

    /// Returns the report ID for the transfer's header.
    pub(crate) fn id(&self) -> Option<u64> {
        match self {
            Self::None => None,
            Self::Tracked(cursors) => Some(cursors.id()),
            Self::Untracked(id) => Some(*id),
        }
    }

    pub(crate) fn into_cursors(self) -> Option<Cursors> {
        match self {
            Self::Tracked(cursors) => Some(cursors),
            Self::None | Self::Untracked(_) => None,
        }
    }
}

impl ReportRequests {
    fn insert(&self, request: ReportRequest) -> Result<u64> {
        let mut state = self.lock();
        let Some(table) = state.table() else {
            // The connection is closed, so writing the head will fail and the ID is never used.
            return Ok(0);
        };
        if table.open.len() >= MAX_PENDING_REPORTS {
            return Err(Error::LimitExceeded(None));
        }
        let id = table.next_id();
        table.open.insert(id, request);
        Ok(id)
    }

    /// Allocates an ID without registering it.
    fn allocate_id(&self) -> u64 {
        self.lock().table().map_or(0, RequestTable::next_id)
    }

    /// Removes the request for an arriving CURSOR stream. Returns `None` for a second stream with
    /// the same ID.
    pub(super) fn claim(&self, id: u64) -> Option<ReportRequest> {
        match &mut *self.lock() {
            State::Used(table) => table.remove(id),
            State::Unused | State::Closed => None,
        }
    }

    /// Removes the request after its handle was dropped.
    pub(super) fn release(&self, id: u64) {
        drop(self.claim(id));
    }

    /// Ends all pending reports when the connection closes.
    pub(crate) fn close(&self) {
        *self.lock() = State::Closed;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the table, allocating it on first use, or `None` if the connection is closed.
    fn table(&mut self) -> Option<&mut RequestTable> {
        if matches!(self, Self::Unused) {
            *self = Self::Used(Box::default());
        }
        match self {
            Self::Used(table) => Some(table),
            Self::Unused | Self::Closed => None,
        }
    }
}

impl RequestTable {
    /// Returns the next report ID. IDs start at 1.
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn remove(&mut self, id: u64) -> Option<ReportRequest> {
        let request = self.open.remove(&id);
        if self.open.is_empty() && self.open.capacity() > IDLE_CAPACITY {
            self.open.shrink_to_fit();
        }
        request
    }
}

/// Capacity above which an empty table is shrunk.
const IDLE_CAPACITY: usize = 64;

/// Sorts, deduplicates and validates `levels`.
fn normalize_levels(levels: &[CursorLevel]) -> Result<Box<[CursorLevel]>> {
    let mut levels = levels.to_vec();
    levels.sort_unstable();
    levels.dedup();
    let reserved = |level: &CursorLevel| CursorLevel::from_wire(level.to_wire()).is_none();
    if levels.len() > weida_protocol::caps::MAX_REPORT_LEVELS || levels.iter().any(reserved) {
        return Err(Error::LimitExceeded(None));
    }
    Ok(levels.into())
}
