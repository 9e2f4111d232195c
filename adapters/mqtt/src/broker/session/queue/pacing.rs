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
//!
//! Publishers also wait, in a [`Line`], while a queue that is not stored is short but memory is
//! scarce.

use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use super::{MessageCopy, OutboundQueue};
use crate::codec::QoS;

/// The publishers that wait for memory in one queue.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// Held by the first. The others wait for it in the order of their arrival.
    pub(in crate::broker::session) order: Mutex<()>,
    /// Notified when copies have left the queue.
    pub(in crate::broker::session) released: Notify,
}

impl Line {
    /// Returns the line that `slot` refers to, or starts one. It exists while a publisher waits.
    pub(crate) fn join(slot: &mut Weak<Self>) -> Arc<Self> {
        let line = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&line);
        line
    }

    /// Lets the first publisher in the line of `slot` try again.
    pub(crate) fn wake(slot: &Weak<Self>) {
        if let Some(line) = slot.upgrade() {
            line.released.notify_one();
        }
    }
}

impl OutboundQueue {
    /// Returns whether the publisher of `copy` should wait if there is no memory for it.
    pub(super) fn is_worth_a_wait(&self, copy: &MessageCopy) -> bool {
        // A stored copy waits in the store. It must also be written together with the packet
        // identifier of a QoS 2 publisher, whose resend after a crash would count as a duplicate.
        let is_stored = copy.qos != QoS::AtMostOnce && self.persister.is_durable();
        self.is_draining() && !is_stored
    }

    /// Returns whether the client reads, and its backlog is below three quarters of its limit.
    pub(crate) fn is_draining(&self) -> bool {
        let is_short = !is_above(self.qos0_bytes + self.unacked_bytes, self.limits.bytes, 6);
        self.is_responsive() && is_short && !self.has_waited_out
    }

    /// Returns whether `copy` has to wait behind those of other publishers.
    pub(in crate::broker::session) fn must_line_up(&self, copy: &MessageCopy) -> bool {
        self.line.strong_count() > 0 && self.is_worth_a_wait(copy)
    }

    /// Returns the line of publishers that wait for memory.
    pub(in crate::broker::session) fn line(&mut self) -> Arc<Line> {
        Line::join(&mut self.line)
    }

    /// Records that a publisher has waited for memory in vain.
    pub(in crate::broker::session) const fn mark_waited_out(&mut self) {
        self.has_waited_out = true;
    }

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
        Line::wake(&self.line);
        self.has_waited_out &= self.qos0_bytes + self.unacked_bytes > 0;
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
