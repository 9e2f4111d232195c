//! The operations of a [`SpoolLock`](crate::engine::SpoolLock).

use tokio::time::Instant;

use super::{Entry, RouteCore, Row, State};
use crate::engine::settings::Overflow;
use crate::engine::store::SpoolContents;

impl RouteCore {
    /// Writes the messages in memory to the spool, and then drops them from memory. Returns whether
    /// that is complete.
    pub(crate) fn unload_all(&mut self, now: Instant) -> bool {
        self.release_reports(None, now);
        let may_spool = self.settings.can_spool || self.settings.overflow == Overflow::Spill;
        let needs_row = |entry: &Entry| {
            let may_be_sent_again = match entry.state {
                State::Queued | State::Spilling | State::Held => true,
                State::InFlight { .. } => !self.is_at_most_once(&entry.envelope) && !entry.recalled,
                State::DeadLettering => false,
            };
            may_spool && may_be_sent_again && entry.row == Row::None
        };
        for index in self.select(needs_row) {
            self.request_row(index);
        }
        let is_stored = |entry: &Entry| entry.row == Row::Written;
        if !self.dead_letters.is_empty() || !self.entries.iter().all(|(_, entry)| is_stored(entry))
        {
            return false;
        }
        self.close(true, now);
        self.is_store_idle()
    }

    pub(crate) fn add_rows(&mut self, added: &SpoolContents, oldest: Option<Instant>) {
        self.spool.cursor = self.spool.cursor.min(added.range.start);
        self.next_seq = self.next_seq.max(added.range.end);
        self.spool.bypass.forget_lanes(self.next_seq);
        self.spool.oldest = oldest.unwrap_or(self.spool.oldest);
        self.spool.messages += added.messages;
        self.spool.bytes += added.bytes;
        self.spool.largest = None;
        // The route continues as after a restart with these rows.
        self.spool.at_last_delivery = (self.spool.messages, self.spool.bytes);
        self.newest_delivered = 0;
        self.counters.receive_many(added.messages, added.bytes);
    }
}
