//! The operations of a [`SpoolLock`](crate::engine::SpoolLock).

use std::collections::HashSet;

use tokio::time::Instant;

use super::{Entry, RouteCore, Row, State};
use crate::engine::store::SpoolContents;

impl RouteCore {
    /// Writes the messages in memory to the spool, and then drops them from memory. Returns whether
    /// that is complete.
    pub(crate) fn unload_all(&mut self, now: Instant) -> bool {
        self.release_reports(None, now);
        let may_spool = self.settings.can_spool || self.settings.spool.takes_late();
        let needs_row = |entry: &Entry| {
            let may_be_sent_again = match entry.state {
                State::Queued | State::Spilling | State::Held => true,
                State::InFlight { .. } => {
                    entry.guarantee().resends() && !entry.ownership.is_recalled()
                }
                State::DeadLettering => false,
            };
            may_spool && may_be_sent_again && !entry.is_request() && entry.row == Row::None
        };
        for index in self.entries.select(needs_row) {
            self.request_row(index);
        }
        let is_stored = |entry: &Entry| entry.row.is_written();
        if !self.dead_letters.is_empty() || !self.entries.iter().all(|(_, entry)| is_stored(entry))
        {
            return false;
        }
        self.close(true, now);
        self.calls.is_flushed()
    }

    pub(crate) fn in_memory(&self) -> HashSet<u64> {
        self.entries.iter().map(|(_, entry)| entry.seq).collect()
    }

    pub(crate) fn add_rows(&mut self, added: &SpoolContents, oldest: Option<Instant>) {
        // The route continues as after a restart with these rows.
        self.spool.restart(added.range.clone());
        self.backlog.add_unknown(added, oldest);
        self.evidence.forget_sequence_numbers();
        self.counters.receive_many(added.messages, added.bytes);
    }
}
