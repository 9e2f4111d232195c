//! Cursor levels and report modes.

// See `docs/internals/wire-protocol.md#cursors`.

use std::cmp::Ordering;

use crate::guarantee::{Acknowledgement, wire_levels};

/// The processing stage that a cursor reports: a standard level or an application-defined one.
///
/// Wire values 0..=5 are [`Acknowledgement`] levels. Values from 16 are application-defined and not
/// interpreted. Values 6..=15 are reserved; receiving one is a protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CursorLevel {
    /// A standard acknowledgement level.
    Known(Acknowledgement),
    /// An application stage, at least [`Self::APPLICATION_FLOOR`].
    Application(u64),
}

impl CursorLevel {
    /// Lowest wire value of an application-defined level.
    pub const APPLICATION_FLOOR: u64 = 16;

    /// Returns the wire value.
    pub const fn to_wire(self) -> u64 {
        match self {
            Self::Known(level) => level.to_wire(),
            Self::Application(value) => value,
        }
    }

    /// Converts a wire value. Returns `None` for the reserved range.
    pub const fn from_wire(value: u64) -> Option<Self> {
        if value >= Self::APPLICATION_FLOOR {
            return Some(Self::Application(value));
        }
        match Acknowledgement::from_wire(value) {
            Some(level) => Some(Self::Known(level)),
            None => None,
        }
    }

    /// Creates an application-defined level. Returns `None` below [`Self::APPLICATION_FLOOR`].
    pub const fn application(value: u64) -> Option<Self> {
        if value >= Self::APPLICATION_FLOOR {
            Some(Self::Application(value))
        } else {
            None
        }
    }
}

impl From<Acknowledgement> for CursorLevel {
    fn from(level: Acknowledgement) -> Self {
        Self::Known(level)
    }
}

impl PartialOrd for CursorLevel {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for CursorLevel {
    /// Compares by wire value, the order in which levels must be encoded.
    fn cmp(&self, other: &Self) -> Ordering {
        self.to_wire().cmp(&other.to_wire())
    }
}

wire_levels! {
    /// How often a reporter sends cursor records. Neither mode is a stronger guarantee.
    ReportMode {
        /// Whenever the level advances, at a granularity that the reporter chooses.
        Progress = 0,
        /// One record per level, at the end.
        FinalOnly = 1,
    } default Progress
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_levels_are_rejected() {
        for value in 0..40 {
            let level = CursorLevel::from_wire(value);
            assert_eq!(level.is_none(), (6..=15).contains(&value), "{value}");
            assert!(level.is_none_or(|level| level.to_wire() == value));
            assert_eq!(CursorLevel::application(value).is_some(), value >= 16);
        }
    }
}
