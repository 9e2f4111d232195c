//! Counters of one listener: atomics that the connections write and the gateway reads. [gateway 6]

use weida_bridge::metrics as general;

use crate::metrics::{Counter, Kind, Sample, Samples, labels};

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
#[derive(Debug, Default)]
pub struct ListenerMetrics {
    /// Open connections.
    pub sessions: Counter,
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
    /// Refusals of one kind for one reason.
    #[must_use]
    pub fn refused(&self, op: RefusedOp, why: Refusal) -> &Counter {
        &self.refused[op.index()][why.index()]
    }

    /// Connections that ended for one reason.
    #[must_use]
    pub fn closed(&self, why: Closed) -> &Counter {
        &self.closed[why.index()]
    }

    /// Every value now, labelled with `listener`.
    #[must_use]
    pub fn snapshot(&self, listener: &str) -> Vec<Sample> {
        let mut out = Samples::new(("listener", listener));
        out.gauge(general::LISTENER_SESSIONS.name, self.sessions.get());
        out.counter(general::LISTENER_ACCEPTED.name, &self.accepted, &[]);
        for op in RefusedOp::ALL {
            for why in Refusal::ALL {
                let labels = [("op", op.as_str()), ("cause", why.as_str())];
                let counter = self.refused(*op, *why);
                out.counter(general::LISTENER_REFUSED.name, counter, &labels);
            }
        }
        for why in Closed::ALL {
            let labels = [("reason", why.as_str())];
            out.counter(general::LISTENER_CLOSED.name, self.closed(*why), &labels);
        }
        for (name, counter) in [
            ("received_total", &self.received),
            ("sent_total", &self.sent),
            ("released_total", &self.released),
            ("returned_total", &self.returned),
            ("copies_dropped_total", &self.copies_dropped),
            ("reply_undeliverable_total", &self.reply_undeliverable),
            ("reply_orphan_total", &self.reply_orphan),
            ("reserved_meta_removed_total", &self.reserved_meta_removed),
            ("meta_left_out_total", &self.meta_left_out),
        ] {
            out.amqp(name, Kind::Counter, counter.get(), &[]);
        }
        out.into_vec()
    }
}
