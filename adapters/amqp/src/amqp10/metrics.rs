//! The metrics of one listener.

use std::collections::HashMap;

use weida_engine::DropCause;
use weida_engine::adapter::{IdConflicts, SlowSubscriber};
use weida_engine::metrics::{
    self as general, Counter, Gauge, MetricsScope, RefusedCause, RefusedOp,
};

use crate::metrics;

/// The reason why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The client sent `close`.
    Client,
    /// The socket closed or failed without a `close`.
    Lost,
    /// The client did not open in time, or failed to authenticate.
    Handshake,
    /// The client violated the protocol or exceeded the idle timeout.
    Violation,
    /// The gateway is shutting down.
    Shutdown,
    /// An operator disconnected or banned the client, or its credentials became invalid.
    Admin,
}

impl CloseReason {
    /// The label values, in the order of the variants.
    const LABELS: [&str; 6] = [
        "client",
        "lost",
        "handshake",
        "violation",
        "shutdown",
        "admin",
    ];

    /// Returns the label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        Self::LABELS[self as usize]
    }
}

/// The metrics of one listener.
#[derive(Debug)]
pub struct ListenerMetrics {
    /// Open connections.
    pub sessions: Gauge,
    /// Accepted connections.
    pub accepted: Counter,
    /// Messages received from clients.
    pub received: Counter,
    /// Messages sent to clients.
    pub sent: Counter,
    /// Messages that were released back to their sender.
    pub released: Counter,
    /// Messages that a receiver returned for redelivery.
    pub returned: Counter,
    /// Fan-out copies that were dropped because a receiver was too slow.
    pub copies_dropped: Counter,
    /// Those of them that no route counts as dropped.
    copies_lost: Counter,
    pub(crate) slow_subscriber: SlowSubscriber,
    pub(crate) id_conflicts: IdConflicts,
    /// Replies that could not be delivered to their requester.
    pub reply_undeliverable: Counter,
    /// Replies that matched no pending request.
    pub reply_orphan: Counter,
    /// Application properties with reserved names that were removed.
    pub reserved_headers_removed: Counter,
    /// Sections and properties that cannot be forwarded and were dropped.
    pub headers_dropped: Counter,
    refused: HashMap<(RefusedOp, RefusedCause), Counter>,
    closed: [Counter; CloseReason::LABELS.len()],
}

impl ListenerMetrics {
    /// Counts the copies that clients have missed, of a message that its route counts as delivered.
    pub(crate) fn lose_copies(&self, copies: usize) {
        self.copies_dropped.inc_by(copies as u64);
        self.copies_lost.inc_by(copies as u64);
    }

    pub(super) fn new(listener: &str, scope: &MetricsScope) -> Self {
        let scope = scope.with_label("listener", listener);
        let mut refused = HashMap::new();
        for &op in RefusedOp::ALL {
            for &cause in RefusedCause::ALL {
                let scope = scope.with_labels(&[("op", op.as_str()), ("cause", cause.as_str())]);
                refused.insert((op, cause), scope.counter(&general::LISTENER_REFUSED));
            }
        }
        Self {
            sessions: scope.gauge(&general::LISTENER_SESSIONS),
            accepted: scope.counter(&general::LISTENER_ACCEPTED),
            received: scope.counter(&metrics::RECEIVED),
            sent: scope.counter(&metrics::SENT),
            released: scope.counter(&metrics::RELEASED),
            returned: scope.counter(&metrics::RETURNED),
            slow_subscriber: SlowSubscriber::default(),
            id_conflicts: IdConflicts::default(),
            copies_dropped: scope.counter(&metrics::COPIES_DROPPED),
            copies_lost: scope.loss_counter(DropCause::QueueFull),
            reply_undeliverable: scope.counter(&metrics::REPLY_UNDELIVERABLE),
            reply_orphan: scope.counter(&metrics::REPLY_ORPHAN),
            reserved_headers_removed: scope.counter(&metrics::RESERVED_HEADERS_REMOVED),
            headers_dropped: scope.counter(&metrics::HEADERS_DROPPED),
            refused,
            closed: CloseReason::LABELS.map(|reason| {
                let scope = scope.with_label("reason", reason);
                scope.counter(&general::LISTENER_CLOSED)
            }),
        }
    }

    /// Returns the counter of rejections for an operation and a cause.
    #[must_use]
    pub fn refused(&self, op: RefusedOp, cause: RefusedCause) -> &Counter {
        &self.refused[&(op, cause)]
    }

    pub(crate) fn count_rejection(&self, op: RefusedOp, cause: RefusedCause) {
        self.refused(op, cause).inc();
    }

    /// Returns the counter of connections that ended for `reason`.
    #[must_use]
    pub fn closed(&self, reason: CloseReason) -> &Counter {
        &self.closed[reason as usize]
    }
}
