//! The metrics of one listener.

use weida_bridge::metrics::{self as general, Counter, Gauge, MetricsScope};

use crate::metrics;

/// Declares the closed set of values of a label.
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
    /// What a client was refused.
    RefusedOp {
        /// To connect.
        Connect = "connect",
        /// To send there.
        Publish = "publish",
        /// To read there.
        Subscribe = "subscribe",
    }
}

labels! {
    /// Why: the part of the closed list of [gateway 6] that happens here.
    Refusal {
        /// Wrong or missing proof.
        NotAuthenticated = "not_authenticated",
        /// No grant, or no such address: the client cannot tell either.
        NotAuthorized = "not_authorized",
        /// A count is at its bound.
        Limit = "limit",
        /// Something this version does not have.
        Unsupported = "unsupported",
        /// Bytes that break the protocol.
        Malformed = "malformed",
        /// Its address broke the protocol again and again.
        Banned = "banned",
    }
}

labels! {
    /// Why a connection ended.
    Closed {
        /// The client said goodbye.
        Client = "client",
        /// It went without a word.
        Lost = "lost",
        /// It did not open in time, or could not log in.
        Handshake = "handshake",
        /// It broke the protocol, or fell silent.
        Violation = "violation",
        /// The gateway stops.
        Shutdown = "shutdown",
        /// An operator ended it.
        Admin = "admin",
    }
}

/// Everything that is counted for one listener.
#[derive(Debug)]
pub struct ListenerMetrics {
    /// Open connections.
    pub sessions: Gauge,
    /// Connections that were accepted.
    pub accepted: Counter,
    /// Messages of clients.
    pub received: Counter,
    /// Messages to clients.
    pub sent: Counter,
    /// Messages that went back to their sender untouched.
    pub released: Counter,
    /// Messages that a client gave back, and that go to another one.
    pub returned: Counter,
    /// Copies that a client was too slow for.
    pub copies_dropped: Counter,
    /// Answers whose requester was gone or took none.
    pub reply_undeliverable: Counter,
    /// Answers that nobody waits for.
    pub reply_orphan: Counter,
    /// Application properties with reserved names that were removed.
    pub reserved_meta_removed: Counter,
    /// Sections and properties that do not cross and were left out.
    pub meta_left_out: Counter,
    refused: [[Counter; Refusal::ALL.len()]; RefusedOp::ALL.len()],
    closed: [Counter; Closed::ALL.len()],
}

impl ListenerMetrics {
    pub(super) fn new(listener: &str, scope: &MetricsScope) -> Self {
        let scope = scope.with_label("listener", listener);
        let refused = |op: RefusedOp, cause: Refusal| {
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
            reserved_meta_removed: scope.counter(&metrics::RESERVED_META_REMOVED),
            meta_left_out: scope.counter(&metrics::META_LEFT_OUT),
            refused: std::array::from_fn(|op| {
                std::array::from_fn(|cause| refused(RefusedOp::ALL[op], Refusal::ALL[cause]))
            }),
            closed: std::array::from_fn(|reason| {
                let scope = scope.with_label("reason", Closed::ALL[reason].as_str());
                scope.counter(&general::LISTENER_CLOSED)
            }),
        }
    }

    /// Refusals of one kind for one reason.
    #[must_use]
    pub fn refused(&self, op: RefusedOp, why: Refusal) -> &Counter {
        &self.refused[op as usize][why as usize]
    }

    /// Connections that ended for one reason.
    #[must_use]
    pub fn closed(&self, why: Closed) -> &Counter {
        &self.closed[why as usize]
    }
}
