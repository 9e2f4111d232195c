//! Decides when publishers pause so that a subscriber can catch up with a burst.
//!
//! ```text
//!             more than half full           the pause times out
//! Keeping up ---------------------> Behind ---------------------> Lagging
//!     ^                                |                             |
//!     +---------- caught up -----------+-----------------------------+
//! ```
//!
//! Publishers pause only while the subscriber is behind. The queue of a lagging subscriber fills up
//! and overflows.

use tokio_util::sync::CancellationToken;

use super::OutboundQueue;

impl OutboundQueue {
    /// If the client is behind, returns a token that is cancelled when publishers may continue.
    pub(crate) fn behind(&mut self) -> Option<CancellationToken> {
        let is_behind = self.keeps_up() && (self.is_qos0_above(4) || self.is_unacked_above(4));
        is_behind.then(|| self.caught_up.get_or_insert_default().clone())
    }

    /// Records that the client did not catch up in time.
    pub(crate) fn mark_lagging(&mut self) {
        self.is_lagging = true;
        self.resume_publishers();
    }

    pub(super) fn keeps_up(&self) -> bool {
        self.is_responsive() && !self.is_lagging
    }

    /// Updates the state after copies have left the queue.
    ///
    /// The distance from the half-full mark sets how fast a client must be to count as keeping up.
    /// It is smaller for QoS 0, whose buffer is larger.
    pub(super) fn check_caught_up(&mut self) {
        if self.caught_up.is_some() && !self.is_qos0_above(3) && !self.is_unacked_above(1) {
            self.resume_publishers();
        }
        if self.is_lagging {
            self.is_lagging = self.is_qos0_above(1) || self.is_unacked_above(1);
        }
    }

    pub(super) fn resume_publishers(&mut self) {
        if let Some(caught_up) = self.caught_up.take() {
            caught_up.cancel();
        }
    }

    /// Returns whether the QoS 0 copies use more than this many eighths of one of their limits.
    fn is_qos0_above(&self, eighths: usize) -> bool {
        is_above(self.qos0.len(), self.limits.qos0_messages(), eighths)
            || is_above(self.qos0_bytes, self.limits.write_buffer_bytes, eighths)
    }

    /// Like [`is_qos0_above`](Self::is_qos0_above), for QoS 1 and 2.
    fn is_unacked_above(&self, eighths: usize) -> bool {
        is_above(self.unacked, self.limits.messages, eighths)
            || is_above(self.unacked_bytes, self.limits.bytes, eighths)
    }
}

const fn is_above(used: usize, limit: usize, eighths: usize) -> bool {
    used.saturating_mul(8) > limit.saturating_mul(eighths)
}
