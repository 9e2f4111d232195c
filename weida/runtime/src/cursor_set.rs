//! The latest reported offset per level. See `docs/internals/wire-protocol.md#cursors`.

use std::fmt;

use weida_core::CursorLevel;
use weida_protocol::caps::MAX_REPORT_LEVELS;

/// The latest reported offset of each level for one transfer.
///
/// Offsets are absolute, so a newer set supersedes all earlier ones. A set holds at most 16 levels.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct CursorSet {
    /// Sorted by level, with unused entries at the end.
    entries: [Option<(CursorLevel, u64)>; MAX_REPORT_LEVELS],
}

impl CursorSet {
    /// Returns the offset of `level` in payload bytes, or `None` if it has not been reported.
    pub fn offset(&self, level: CursorLevel) -> Option<u64> {
        self.iter()
            .find_map(|(known, offset)| (known == level).then_some(offset))
    }

    /// Iterates over the reported levels and their offsets in ascending level order.
    pub fn iter(&self) -> impl Iterator<Item = (CursorLevel, u64)> + '_ {
        self.entries.iter().map_while(|entry| *entry)
    }

    /// Returns the number of reported levels.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns `true` if no level has been reported.
    pub fn is_empty(&self) -> bool {
        self.entries[0].is_none()
    }

    /// Advances `level` to `offset` and returns whether the set changed. Offsets never decrease.
    pub(crate) fn advance(&mut self, level: CursorLevel, offset: u64) -> bool {
        let used = self.len();
        let index =
            self.entries[..used].partition_point(|entry| entry.is_some_and(|(l, _)| l < level));
        match &mut self.entries[index..] {
            [Some((known, reached)), ..] if *known == level => {
                let advanced = offset > *reached;
                *reached = offset.max(*reached);
                advanced
            }
            // Only requested levels reach this point, and they always fit.
            rest if used < MAX_REPORT_LEVELS => {
                rest.rotate_right(1);
                rest[0] = Some((level, offset));
                true
            }
            _ => false,
        }
    }
}

impl fmt::Debug for CursorSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
