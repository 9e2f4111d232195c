//! Requests a report for an outgoing transfer. See `docs/internals/wire-protocol.md#cursors`.

use tokio::sync::watch;
use weida_core::{CursorLevel, Error, Result};

use super::cursors::Cursors;
use crate::connection::{Connection, ReportRequest};
use crate::cursor_set::CursorSet;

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
    /// Registers a report for `levels`. Call this before writing the head, so that the
    /// report cannot arrive first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] for more than 16 levels or a reserved level, and
    /// [`Error::Full`] if too many requests are pending.
    pub(crate) fn tracked(connection: &Connection, levels: &[CursorLevel]) -> Result<Self> {
        if levels.is_empty() {
            return Ok(Self::None);
        }
        let levels = normalize_levels(levels)?;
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

    /// Allocates an ID for a report for `levels` without registering it.
    pub(crate) fn untracked(connection: &Connection, levels: &[CursorLevel]) -> Self {
        if levels.is_empty() {
            Self::None
        } else {
            Self::Untracked(connection.report_requests().allocate_id())
        }
    }

    /// Returns a placeholder for validating a header before a connection is chosen.
    pub(crate) fn placeholder(levels: &[CursorLevel]) -> Self {
        if levels.is_empty() {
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
