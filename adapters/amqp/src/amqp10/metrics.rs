//! The metrics of one listener.

use weida_bridge::metrics::{self as general, Counter, Gauge, MetricsScope};

use crate::metrics;

/// Defines an enum for the values of a metric label.
macro_rules! labels {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$each])* $variant),+ }

        impl $name {
            const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the label value.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

labels! {
    /// The operation that was rejected.
    RejectedOp {
        /// Connecting.
        Connect = "connect",
        /// Sending to an address.
        Publish = "publish",
        /// Receiving from an address.
        Subscribe = "subscribe",
    }
}

labels! {
    /// The cause of a rejection.
    RejectionCause {
        /// The credentials were wrong or missing.
        NotAuthenticated = "not_authenticated",
        /// No ACL rule allows the address, or it does not exist.
        NotAuthorized = "not_authorized",
        /// A limit was reached.
        Limit = "limit",
        /// The feature is not supported.
        Unsupported = "unsupported",
        /// The client violated the protocol.
        Malformed = "malformed",
        /// The client's IP address is banned for repeated protocol violations.
        Banned = "banned",
    }
}

labels! {
    /// The reason why a connection ended.
    CloseReason {
        /// The client sent `close`.
        Client = "client",
        /// The socket closed or failed without a `close`.
        Lost = "lost",
        /// The client did not open in time, or failed to authenticate.
        Handshake = "handshake",
        /// The client violated the protocol or exceeded the idle timeout.
        Violation = "violation",
        /// The gateway is shutting down.
        Shutdown = "shutdown",
        /// An operator disconnected the client.
        Admin = "admin",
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
    /// Replies that could not be delivered to their requester.
    pub reply_undeliverable: Counter,
    /// Replies that matched no pending request.
    pub reply_orphan: Counter,
    /// Application properties with reserved names that were removed.
    pub reserved_headers_removed: Counter,
    /// Sections and properties that cannot be forwarded and were dropped.
    pub headers_dropped: Counter,
    refused: [[Counter; RejectionCause::ALL.len()]; RejectedOp::ALL.len()],
    closed: [Counter; CloseReason::ALL.len()],
}

impl ListenerMetrics {
    pub(super) fn new(listener: &str, scope: &MetricsScope) -> Self {
        let scope = scope.with_label("listener", listener);
        let refused = |op: RejectedOp, cause: RejectionCause| {
            let scope = scope.with_labels(&[("op", op.as_str()), ("cause", cause.as_str())]);
            scope.counter(&general::LISTENER_REFUSED)
        };
        Self {
            sessions: scope.gauge(&general::LISTENER_SESSIONS),
            accepted: scope.counter(&general::LISTENER_ACCEPTED),
            received: scope.counter(&metrics::RECEIVED),
            sent: scope.counter(&metrics::SENT),
            released: scope.counter(&metrics::RELEASED),
            returned: scope.counter(&metrics::RETURNED),
            copies_dropped: scope.counter(&metrics::COPIES_DROPPED),
            reply_undeliverable: scope.counter(&metrics::REPLY_UNDELIVERABLE),
            reply_orphan: scope.counter(&metrics::REPLY_ORPHAN),
            reserved_headers_removed: scope.counter(&metrics::RESERVED_META_REMOVED),
            headers_dropped: scope.counter(&metrics::META_LEFT_OUT),
            refused: std::array::from_fn(|op| {
                std::array::from_fn(|cause| {
                    refused(RejectedOp::ALL[op], RejectionCause::ALL[cause])
                })
            }),
            closed: std::array::from_fn(|reason| {
                let scope = scope.with_label("reason", CloseReason::ALL[reason].as_str());
                scope.counter(&general::LISTENER_CLOSED)
            }),
        }
    }

    /// Returns the counter of rejections for an operation and a cause.
    #[must_use]
    pub fn refused(&self, op: RejectedOp, cause: RejectionCause) -> &Counter {
        &self.refused[op as usize][cause as usize]
    }

    /// Returns the counter of connections that ended for `reason`.
    #[must_use]
    pub fn closed(&self, reason: CloseReason) -> &Counter {
        &self.closed[reason as usize]
    }
}
