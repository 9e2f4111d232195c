//! Lets a site's message pass the backlog that other sites have in the spool.
//!
//! The spool is read in order. A new row whose [lane](super::lanes) has no unread rows stays in
//! memory instead, and the reader ignores it later.

use std::collections::{BTreeSet, HashMap};

use super::lanes::{Lane, SHARED_LANE};

/// The most lanes whose last row is known.
const MAX_LANES: usize = 1 << 14;
/// The most rows that the reader has to ignore.
const MAX_PASSED: usize = 1 << 17;

#[derive(Debug)]
pub(super) struct Bypass {
    /// The rows below this number may belong to any lane.
    unknown_before: u64,
    /// The newest row of each lane that was left to the reader.
    last_rows: HashMap<Lane, u64>,
    /// The rows ahead of the reader whose messages have been queued.
    passed: BTreeSet<u64>,
}

impl Bypass {
    pub(super) fn new(unknown_before: u64) -> Self {
        Self {
            unknown_before,
            last_rows: HashMap::new(),
            passed: BTreeSet::new(),
        }
    }

    /// Lets no message pass until the reader has reached `end`.
    pub(super) fn forget_lanes(&mut self, end: u64) {
        self.unknown_before = self.unknown_before.max(end);
        self.last_rows.clear();
    }

    /// Records that a row is left to the reader.
    pub(super) fn leave(&mut self, lane: Lane, seq: u64) {
        if lane == SHARED_LANE {
            return;
        }
        if self.last_rows.len() >= MAX_LANES {
            self.forget_lanes(seq);
        }
        self.last_rows.insert(lane, seq);
    }

    /// Takes a row from the reader at `cursor` if that keeps its lane in order, and returns whether
    /// it did.
    pub(super) fn try_pass(&mut self, lane: Lane, seq: u64, cursor: u64) -> bool {
        let is_first = self.unknown_before <= cursor
            && self.last_rows.get(&lane).is_none_or(|last| *last < cursor);
        is_first && self.passed.len() < MAX_PASSED && self.passed.insert(seq)
    }

    pub(super) fn has_passed(&self, seq: u64) -> bool {
        self.passed.contains(&seq)
    }

    /// Forgets rows that no read can return any more.
    pub(super) fn remove(&mut self, rows: &[u64]) {
        if !self.passed.is_empty() {
            for seq in rows {
                self.passed.remove(seq);
            }
        }
    }

    /// Forgets the rows behind the reader.
    pub(super) fn advance(&mut self, cursor: u64) {
        self.passed = self.passed.split_off(&cursor);
    }
}
