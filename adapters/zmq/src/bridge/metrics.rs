//! Counters of one socket: atomics that its tasks write and the gateway reads. [gateway.md 6] [zmq 17.4]
//!
//! Labels come from closed enums and from the configuration, never from a peer.

use std::borrow::Cow;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::time::Instant;
use weida_bridge::metrics::{self as general, RefusedCause, RefusedOp};

use crate::context::lock;
use crate::engine::Shared;

/// A number that only grows, or a gauge; relaxed because nothing is ordered by it.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn sub(&self, count: u64) {
        self.0.fetch_sub(count, Ordering::Relaxed);
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The value now.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Declares a closed label: variants and texts cannot drift apart.
macro_rules! labels {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$each])* $variant),+ }

        impl $name {
            /// Every value.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The label as metrics and logs spell it.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

labels! {
    /// Why a connected peer was refused: the word that it hears in ERROR. [zmq 17.4]
    Reason {
        /// No grant allows what it asked for.
        NotAllowed = "not allowed",
        /// The prefix is no text, too long, nothing here begins so, or it ends within a segment and the route is strict.
        BadPrefix = "bad prefix",
        /// It, or everybody together, has as many subscriptions as may be.
        Limit = "limit",
        /// The weida publisher takes no more subscriptions of this gateway.
        UpstreamRefused = "upstream refused",
        /// It sent a request before the answer to the one before.
        OneAtATime = "one request at a time",
        /// The way back of a request has more than 16 frames.
        BadEnvelope = "bad envelope",
    }
}

labels! {
    /// Why a connection ended.
    Ended {
        /// The peer closed it.
        Client = "client",
        /// The network went away.
        Lost = "lost",
        /// It was silent for too long.
        Silent = "silent",
        /// We refused the peer.
        Refused = "refused",
        /// The peer refused us.
        Declined = "declined",
        /// The peer broke the protocol.
        ProtocolError = "protocol_error",
        /// The socket was closed.
        Shutdown = "shutdown",
    }
}

/// How the other side of a socket is, as it sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// `running`, `connecting` or `broken`.
    pub state: &'static str,
    /// Why it is not running.
    pub reason: Option<String>,
    /// Since when.
    pub since: Instant,
}

/// Everything that one socket counts.
pub struct SocketMetrics {
    is_listener: bool,
    status: Mutex<Status>,
    /// Connected peers now.
    pub peers: Counter,
    /// Connections that opened.
    pub connects: Counter,
    /// Prefixes that peers are subscribed to here, or that we are subscribed to there.
    pub subscriptions: Counter,
    /// Requests that wait for their answer.
    pub pending: Counter,
    /// Answers that nobody waits for any more.
    pub late_reply: Counter,
    /// Requests that got no answer because ZeroMQ has no word for that.
    pub unanswered: Counter,
    /// Second claims of a routing id in use.
    pub duplicate_ids: Counter,
    refused_peers: [Counter; Reason::ALL.len()],
    refused: [[Counter; RefusedCause::ALL.len()]; RefusedOp::ALL.len()],
    ended: [Counter; Ended::ALL.len()],
    /// The socket's own counters.
    socket: OnceLock<Arc<Shared>>,
}

impl SocketMetrics {
    pub(super) fn new(is_listener: bool, now: Instant) -> Self {
        Self {
            is_listener,
            status: Mutex::new(Status {
                state: "connecting",
                reason: Some("not connected yet".to_owned()),
                since: now,
            }),
            peers: Counter::default(),
            connects: Counter::default(),
            subscriptions: Counter::default(),
            pending: Counter::default(),
            late_reply: Counter::default(),
            unanswered: Counter::default(),
            duplicate_ids: Counter::default(),
            refused_peers: Default::default(),
            refused: Default::default(),
            ended: Default::default(),
            socket: OnceLock::new(),
        }
    }

    /// How the other side is; of no meaning for a listener.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Peers refused with this reason.
    #[must_use]
    pub fn refused_peers(&self, reason: Reason) -> &Counter {
        &self.refused_peers[reason as usize]
    }

    /// What was refused to peers, by what they wanted and why not.
    #[must_use]
    pub fn refused(&self, op: RefusedOp, cause: RefusedCause) -> &Counter {
        &self.refused[op as usize][cause as usize]
    }

    /// Connections that ended for this reason.
    #[must_use]
    pub fn ended(&self, why: Ended) -> &Counter {
        &self.ended[why as usize]
    }

    pub(super) fn reads(&self, socket: &Arc<Shared>) {
        let _: Result<(), Arc<Shared>> = self.socket.set(Arc::clone(socket)); // there is one socket
    }

    /// Says how the other side is now; true when that is new.
    pub(super) fn set_status(
        &self,
        state: &'static str,
        reason: Option<&str>,
        now: Instant,
    ) -> bool {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        if (status.state, status.reason.as_deref()) == (state, reason) {
            return false;
        }
        *status = Status {
            state,
            reason: reason.map(str::to_owned),
            since: now,
        };
        true
    }

    /// Every value now, labelled with the socket's name.
    #[must_use]
    pub fn snapshot(&self, name: &str) -> Vec<Sample> {
        let mut out = Samples {
            name,
            side: if self.is_listener {
                "listener"
            } else {
                "broker"
            },
            samples: Vec::with_capacity(80),
        };
        let ended = if self.is_listener {
            out.push(
                general::LISTENER_SESSIONS.name,
                Kind::Gauge,
                self.peers.get(),
                &[],
            );
            out.push(
                general::LISTENER_ACCEPTED.name,
                Kind::Counter,
                self.connects.get(),
                &[],
            );
            self.refusals(&mut out);
            general::LISTENER_CLOSED.name
        } else {
            let up = self.peers.get().min(1);
            out.push(general::BROKER_UP.name, Kind::Gauge, up, &[]);
            out.push(
                general::BROKER_CONNECTS.name,
                Kind::Counter,
                self.connects.get(),
                &[],
            );
            out.push(
                general::BROKER_IN_FLIGHT.name,
                Kind::Gauge,
                self.pending.get(),
                &[],
            );
            general::BROKER_DISCONNECTS.name
        };
        for why in Ended::ALL {
            let labels = [("reason", why.as_str())];
            out.push(ended, Kind::Counter, self.ended(*why).get(), &labels);
        }
        for (series, kind, value) in [
            ("peers", Kind::Gauge, &self.peers),
            ("subscriptions", Kind::Gauge, &self.subscriptions),
            ("pending", Kind::Gauge, &self.pending),
            ("late_reply_total", Kind::Counter, &self.late_reply),
            ("unanswered_total", Kind::Counter, &self.unanswered),
            ("duplicate_ids_total", Kind::Counter, &self.duplicate_ids),
        ] {
            out.zmq(series, kind, value.get(), &[]);
        }
        for reason in Reason::ALL {
            let labels = [("reason", reason.as_str())];
            let count = self.refused_peers(*reason).get();
            out.zmq("refused_peers_total", Kind::Counter, count, &labels);
        }
        for (cause, count) in self.losses() {
            out.zmq("lost_total", Kind::Counter, count, &[("cause", cause)]);
        }
        out.samples
    }

    fn refusals(&self, out: &mut Samples<'_>) {
        for op in RefusedOp::ALL {
            for cause in RefusedCause::ALL {
                let labels = [("op", op.as_str()), ("cause", cause.as_str())];
                let count = self.refused(*op, *cause).get();
                out.push(
                    general::LISTENER_REFUSED.name,
                    Kind::Counter,
                    count,
                    &labels,
                );
            }
        }
        let duplicates = self.duplicate_ids.get();
        for (same, count) in [("yes", 0), ("no", duplicates)] {
            let labels = [("same_principal", same)];
            out.push(
                general::SESSION_TAKEOVERS.name,
                Kind::Counter,
                count,
                &labels,
            );
        }
    }

    /// What the socket itself lost, beside what its routes count.
    fn losses(&self) -> [(&'static str, u64); 7] {
        let counters = self.socket.get().map(|socket| lock(&socket.core).counters);
        let counters = counters.unwrap_or_default();
        [
            ("queue_full", counters.dropped_hwm),
            ("unroutable", counters.dropped_unroutable),
            ("disconnected", counters.lost_on_disconnect),
            ("in_flight", counters.lost_in_flight),
            ("refused", counters.lost_on_refuse),
            ("unread", counters.lost_unread),
            (
                "unwanted",
                counters.dropped_unwanted + counters.dropped_malformed,
            ),
        ]
    }
}

impl fmt::Debug for SocketMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SocketMetrics")
            .field("peers", &self.peers.get())
            .finish_non_exhaustive()
    }
}

/// A series value with its labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// Full name.
    pub name: Cow<'static, str>,
    /// Counter or gauge.
    pub kind: Kind,
    /// Label keys and values; the first is the listener or broker.
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    /// The value.
    pub value: u64,
}

/// What a value means when it is read twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It only grows.
    Counter,
    /// It goes up and down.
    Gauge,
}

struct Samples<'a> {
    name: &'a str,
    side: &'static str,
    samples: Vec<Sample>,
}

impl Samples<'_> {
    fn zmq(
        &mut self,
        series: &str,
        kind: Kind,
        value: u64,
        labels: &[(&'static str, &'static str)],
    ) {
        let name = format!("{}zmq_{series}", general::PREFIX);
        self.push(name, kind, value, labels);
    }

    fn push(
        &mut self,
        series: impl Into<Cow<'static, str>>,
        kind: Kind,
        value: u64,
        labels: &[(&'static str, &'static str)],
    ) {
        let socket = (self.side, Cow::Owned(self.name.to_owned()));
        let more = labels
            .iter()
            .map(|(key, value)| (*key, Cow::Borrowed(*value)));
        self.samples.push(Sample {
            name: series.into(),
            kind,
            labels: std::iter::once(socket).chain(more).collect(),
            value,
        });
    }
}
