//! The metrics of one ZeroMQ socket. Each metric has the label `listener` or `broker`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use weida_engine::DropCause;
use weida_engine::adapter::ComponentContext;
use weida_engine::metrics::{
    self as shared, Counter, Gauge, LossCause, LossCounts, Metric, MetricsScope, RefusedCause,
    RefusedOp, label,
};

use super::SocketPattern;
use super::config::settings::{Side, SocketSettings};
use crate::engine::SharedSocket;

weida_engine::metrics! {
    PEERS: Gauge "zmq_peers" []
        "Connected peers.";
    SUBSCRIPTIONS: Gauge "zmq_subscriptions" []
        "Prefixes that the peers, or the gateway, subscribe to.";
    PENDING: Gauge "zmq_pending" []
        "Requests that wait for their reply.";
    LATE_REPLY: Counter "zmq_late_reply_total" []
        "Replies that arrived after their request had ended.";
    UNANSWERED: Counter "zmq_unanswered_total" []
        "Requests whose sender received no reply.";
    DUPLICATE_IDS: Counter "zmq_duplicate_ids_total" []
        "Peers rejected for a routing ID that is in use.";
    REFUSED_PEERS: Counter "zmq_refused_peers_total" ["reason"]
        "Connected peers that were refused, by reason.";
    LOST: Counter "zmq_lost_total" ["cause"]
        "Messages that the socket lost outside any route, by cause.";
}

/// The `cause` labels of [`LOST`].
const LOSS_CAUSES: [&str; 7] = [
    "queue_full",
    "unroutable",
    "disconnected",
    "in_flight",
    "refused",
    "unread",
    "unwanted",
];

/// Declares an enum of label values together with their strings.
macro_rules! labels {
    (
        $(#[$doc:meta])*
        $name:ident { $($(#[$each:meta])* $variant:ident = $text:literal),+ $(,)? }
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$each])* $variant),+ }

        impl $name {
            /// All values.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the label value used in metrics and logs.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

labels! {
    /// The reason for rejecting a connected peer, as sent in the ERROR command.
    RejectReason {
        /// No ACL rule allows the operation.
        NotAllowed = "not allowed",
        /// The prefix is not UTF-8, or cannot match any route.
        BadPrefix = "bad prefix",
        /// The per-connection or total subscription limit is reached.
        Limit = "limit",
        /// The weida publisher rejected the gateway's subscription.
        UpstreamRefused = "upstream refused",
        /// The peer sent a request before it received the previous reply.
        OneAtATime = "one request at a time",
    }
}

labels! {
    /// The reason a connection closed.
    DisconnectReason {
        /// The peer closed the connection.
        Client = "client",
        /// The transport failed.
        Lost = "lost",
        /// A heartbeat timed out.
        HeartbeatTimeout = "silent",
        /// The gateway rejected the peer.
        Refused = "refused",
        /// The peer rejected the gateway.
        RefusedByPeer = "declined",
        /// The peer violated the protocol.
        ProtocolError = "protocol_error",
        /// The socket was closed.
        Shutdown = "shutdown",
    }
}

/// The metric handles of one socket.
#[derive(Debug)]
pub struct SocketMetrics {
    /// Connected peers.
    pub peers: Gauge,
    /// Prefixes that the peers, or the gateway, subscribe to.
    pub subscriptions: Gauge,
    /// Requests that wait for their reply.
    pub pending: Gauge,
    /// Replies that arrived after their request had ended.
    pub late_reply: Counter,
    /// Requests whose sender received no reply.
    pub unanswered: Counter,
    /// Peers rejected for a routing ID that is in use.
    pub duplicate_ids: Counter,
    /// Connections accepted by a listener.
    pub(super) accepted: Counter,
    /// The same as `duplicate_ids`, under the name that all listeners share.
    pub(super) takeovers: Counter,
    refused_peers: Vec<Counter>,
    refused: Vec<Vec<Counter>>,
    disconnects: Vec<Counter>,
    /// Each counter of [`LOST`], and how much this socket has added to it.
    lost: Mutex<[(Counter, u64); LOSS_CAUSES.len()]>,
    sessions: Gauge,
    in_flight: Gauge,
    /// Keeps the series exported.
    pattern: SocketPattern,
    /// The copies that the socket has dropped, of messages that their route retries or counts as
    /// dropped. It changes only while the socket is locked.
    pub(super) left_to_routes: AtomicU64,
    /// What this socket has added to the gateway's total of losses.
    reported: Mutex<LossCounts>,
    scope: MetricsScope,
}

impl SocketMetrics {
    pub(super) fn new(settings: &SocketSettings, cx: &ComponentContext) -> Self {
        let is_listener = matches!(settings.side, Side::Listener(_));
        let role = if is_listener {
            label::LISTENER
        } else {
            label::BROKER
        };
        let scope = cx.metrics.with_label(role, &*settings.name);
        // A broker's listener metrics go to a registry that nothing exports.
        let listener = if is_listener {
            scope.clone()
        } else {
            MetricsScope::default()
        };
        let labelled =
            |metric: &Metric, key, value: &str| scope.with_label(key, value).counter(metric);
        let takeovers = |same| {
            let scope = listener.with_label("same_principal", same);
            scope.counter(&shared::SESSION_TAKEOVERS)
        };
        takeovers("yes");
        let refused = |op: &RefusedOp| {
            let scope = listener.with_label("op", op.as_str());
            let causes = RefusedCause::ALL.iter();
            let causes = causes.map(|cause| scope.with_label("cause", cause.as_str()));
            causes
                .map(|scope| scope.counter(&shared::LISTENER_REFUSED))
                .collect()
        };
        let disconnects = |reason: &DisconnectReason| {
            if is_listener {
                labelled(&shared::LISTENER_CLOSED, "reason", reason.as_str())
            } else {
                cx.status.disconnects(reason.as_str())
            }
        };
        let refused_peers =
            |reason: &RejectReason| labelled(&REFUSED_PEERS, "reason", reason.as_str());
        Self {
            peers: scope.gauge(&PEERS),
            subscriptions: scope.gauge(&SUBSCRIPTIONS),
            pending: scope.gauge(&PENDING),
            late_reply: scope.counter(&LATE_REPLY),
            unanswered: scope.counter(&UNANSWERED),
            duplicate_ids: scope.counter(&DUPLICATE_IDS),
            accepted: listener.counter(&shared::LISTENER_ACCEPTED),
            takeovers: takeovers("no"),
            refused_peers: RejectReason::ALL.iter().map(refused_peers).collect(),
            refused: RefusedOp::ALL.iter().map(refused).collect(),
            disconnects: DisconnectReason::ALL.iter().map(disconnects).collect(),
            lost: Mutex::new(LOSS_CAUSES.map(|cause| (labelled(&LOST, "cause", cause), 0))),
            sessions: listener.gauge(&shared::LISTENER_SESSIONS),
            in_flight: if is_listener {
                Gauge::default()
            } else {
                cx.status.in_flight().clone()
            },
            pattern: settings.pattern,
            left_to_routes: AtomicU64::new(0),
            reported: Mutex::default(),
            scope,
        }
    }

    /// Returns the counter of connected peers that were refused for `reason`.
    #[must_use]
    pub fn refused_peers(&self, reason: RejectReason) -> &Counter {
        &self.refused_peers[reason as usize]
    }

    /// Returns the counter of operations that a listener refused for `cause`.
    #[must_use]
    pub fn refused(&self, op: RefusedOp, cause: RefusedCause) -> &Counter {
        &self.refused[op as usize][cause as usize]
    }

    /// Returns the counter of connections that ended for `reason`.
    #[must_use]
    pub fn disconnects(&self, reason: DisconnectReason) -> &Counter {
        &self.disconnects[reason as usize]
    }

    pub(super) fn set_peers(&self, count: usize) {
        self.peers.set(to_gauge(count));
        self.sessions.set(to_gauge(count));
    }

    pub(super) fn set_pending(&self, count: usize) {
        self.pending.set(to_gauge(count));
        self.in_flight.set(to_gauge(count));
    }

    pub(super) fn add_pending(&self, change: i64) {
        self.pending.inc_by(change);
        self.in_flight.inc_by(change);
    }

    pub(super) fn set_subscriptions(&self, count: usize) {
        self.subscriptions.set(to_gauge(count));
    }

    /// Copies the loss counters that the socket keeps itself.
    pub(super) fn refresh(&self, socket: &SharedSocket) {
        let mut lost = self.lost.lock();
        let core = socket.core.lock();
        let counters = core.counters;
        let left_to_routes = self.left_to_routes.load(Relaxed);
        drop(core);
        let totals = [
            counters.dropped_hwm,
            counters.dropped_unroutable,
            counters.lost_on_disconnect,
            counters.lost_in_flight,
            counters.lost_on_refuse,
            counters.lost_unread,
            counters.dropped_unwanted + counters.dropped_malformed,
        ];
        for ((counter, added), total) in lost.iter_mut().zip(totals) {
            counter.inc_by(total.saturating_sub(std::mem::replace(added, total)));
        }
        let overflowed = counters.dropped_hwm.saturating_sub(left_to_routes);
        let unsent =
            counters.lost_on_disconnect + counters.lost_in_flight + counters.lost_on_refuse;
        let mut losses = LossCounts::default();
        match self.pattern {
            // These receive only subscriptions.
            SocketPattern::Pub | SocketPattern::XPub => {
                losses.add(DropCause::QueueFull, overflowed);
                losses.add(LossCause::SubscriberLeft, unsent);
                return self.report(losses);
            }
            // These send only subscriptions.
            SocketPattern::Sub | SocketPattern::XSub => {
                losses.add(DropCause::QueueFull, overflowed)
            }
            SocketPattern::Push | SocketPattern::Dealer | SocketPattern::Pair => {
                losses.add(LossCause::ConnectionLost, unsent);
            }
            SocketPattern::Rep | SocketPattern::Router => {
                losses.add(LossCause::SubscriberLeft, unsent);
            }
            // A route counts each request that gets no reply.
            SocketPattern::Pull | SocketPattern::Req => {}
        }
        losses.add(LossCause::ConnectionLost, counters.lost_unread);
        losses.add(DropCause::BadPayload, counters.dropped_malformed);
        self.report(losses);
    }

    /// Adds the increase of `losses` to the gateway's total.
    fn report(&self, losses: LossCounts) {
        let earlier = std::mem::replace(&mut *self.reported.lock(), losses);
        for (cause, increase) in losses.since(&earlier).iter() {
            self.scope.loss_counter(cause).inc_by(increase);
        }
    }

    /// Records the final loss counts and resets the gauges, which a replacement socket shares.
    pub(super) fn close(&self, socket: &SharedSocket) {
        self.refresh(socket);
        self.set_peers(0);
        self.set_pending(0);
        self.set_subscriptions(0);
    }
}

fn to_gauge(count: usize) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
