//! Keeps at-most-once messages in line on a route that spools only the others.
//!
//! Such a message must not overtake the spool. It cannot wait in its source's backlog either,
//! because the messages behind it would then not reach the spool. So it is *parked*: it gets its
//! sequence number, and stays in memory until the spool's reader has come that far.

use tokio::time::Instant;

use super::keys::Queue;
use super::{ENTRY_OVERHEAD, PendingMessage, Phase, RouteCore, Row};

/// The parked entries. They count toward the bytes of the route's buffer, but not its messages.
#[derive(Debug, Default)]
pub(super) struct Parked {
    pub(super) queue: Queue,
    pub(super) bytes: usize,
}

impl RouteCore {
    /// Returns whether a message fits. Half of the buffer is left to the spool's reader.
    pub(super) fn can_park(&self, message: &PendingMessage) -> bool {
        let size = message.size + ENTRY_OVERHEAD;
        let buffer = self.settings.buffer_bytes;
        let max_messages = self.controls.memory_limit.unwrap_or(usize::MAX);
        self.parked.bytes + size <= buffer / 2
            && self.buffered_bytes() + size <= buffer
            && self.parked.queue.len() < max_messages
    }

    pub(super) fn park(&mut self, index: usize) {
        let entry = &self.entries[index];
        self.parked.queue.insert(entry.seq, index);
        self.parked.bytes += entry.size;
    }

    /// Takes an entry out of the parked ones, and returns whether it was one of them.
    pub(super) fn remove_parked(&mut self, index: usize) -> bool {
        let entry = &self.entries[index];
        let was_parked = self.parked.queue.remove(entry.seq);
        if was_parked {
            self.parked.bytes -= entry.size;
        }
        was_parked
    }

    /// Queues the parked messages whose sequence numbers are below `end`.
    pub(super) fn unpark_before(&mut self, end: u64, now: Instant) {
        while let Some((seq, index)) = self.parked.queue.front()
            && seq < end
        {
            self.remove_parked(index);
            self.enqueue_new(index, now);
        }
    }

    /// Queues the parked messages that are next in line.
    pub(super) fn unpark(&mut self, now: Instant) {
        self.unpark_before(self.spool.cursor, now);
        if self.controls.paused {
            return;
        }
        while let Some((seq, _)) = self.parked.queue.front()
            && seq == self.spool.cursor
            && self.free_slots() > 0
        {
            self.spool.cursor += 1;
            self.unpark_before(self.spool.cursor, now);
        }
        // The spool is no longer read, so a row is the only way to keep a place in line.
        if self.phase == Phase::Draining && self.is_connected() {
            let lacks_row = |index: &usize| self.entries[*index].row == Row::None;
            for index in Vec::from_iter(self.parked.queue.indices().filter(lacks_row)) {
                self.request_row(index);
            }
        }
    }
}
