//! The MQTT metrics. Label values come from closed enums and the configuration, never from clients.
//!
//! A series of a broker connection has the label `broker` in place of `listener`.

pub(crate) mod client;
mod handles;
mod listener;
mod traffic;

use weida_engine::metrics::{Histogram, MetricsScope};

pub use self::handles::{Counter, Gauge, LossCounter};
pub use self::listener::ListenerMetrics;
pub use self::traffic::Traffic;
use crate::codec::ReasonCode;

weida_engine::metrics! {
    CONNECTS: Counter "mqtt_connects_total" ["listener", "version", "result"]
        "Successful logins, by protocol version.";
    DISCONNECTS: Counter "mqtt_disconnects_total" ["listener", "reason", "side"]
        "Connections that ended, by reason and by the side that ended them.";
    SESSIONS: Gauge "mqtt_sessions" ["listener", "state"]
        "Sessions that are `connected` or `away`.";
    AUTH_SECONDS: Histogram "mqtt_auth_seconds" ["listener"]
        "Time to authenticate a client.";
    PACKETS: Counter "mqtt_packets_total" ["listener", "type", "dir"]
        "Packets received and sent, at a listener or broker.";
    PUBLISH: Counter "mqtt_publish_total" ["listener", "qos", "dir", "result"]
        "Messages received and sent, at a listener or broker.";
    SUBACK: Counter "mqtt_suback_total" ["listener", "code"]
        "Subscription results, at a listener or broker.";
    MALFORMED: Counter "mqtt_malformed_total" ["listener", "rule"]
        "Protocol violations of clients.";
    KEEPALIVE_TIMEOUTS: Counter "mqtt_keepalive_timeouts_total" ["listener"]
        "Connections closed by the keep-alive timeout.";
    INFLIGHT: Gauge "mqtt_inflight" ["listener"]
        "Received messages that are not acknowledged yet.";
    QUEUE_MESSAGES: Gauge "mqtt_queue_messages" ["listener"]
        "Messages of QoS 1 and 2 in session queues.";
    QUEUE_BYTES: Gauge "mqtt_queue_bytes" ["listener"]
        "Size of the messages in session queues.";
    QUEUE_DROPPED: Counter "mqtt_queue_dropped_total" ["listener", "policy"]
        "Messages that session queues dropped.";
    EXPIRED: Counter "mqtt_expired_total" ["listener", "where"]
        "Queued and retained messages that expired.";
    SHARED_GROUP_MESSAGES: Gauge "mqtt_shared_group_messages" ["listener"]
        "Messages of shared subscriptions that wait for a member.";
    WILLS_PENDING: Gauge "mqtt_wills_pending" ["listener"]
        "Wills that wait for their delay to pass.";
    SESSIONS_EVICTED: Counter "mqtt_sessions_evicted_total" ["listener"]
        "Sessions of absent clients that were deleted to make room.";
    RETAINED_MESSAGES: Gauge "mqtt_retained_messages" ["listener"]
        "Retained messages.";
    RETAINED_BYTES: Gauge "mqtt_retained_bytes" ["listener"]
        "Size of the retained messages.";
    DUP_IN: Counter "mqtt_dup_in_total" ["listener"]
        "Messages received with the DUP flag, at a listener or broker.";
    RETRANSMIT: Counter "mqtt_retransmit_total" ["listener"]
        "Messages sent again after a reconnect, at a listener or broker.";
    TOO_LARGE_FOR_PEER: Counter "mqtt_too_large_for_peer_total" ["listener"]
        "Messages above the Maximum Packet Size of a client or broker.";
    LATE_REPLY: Counter "mqtt_late_reply_total" ["listener"]
        "Replies that arrived after their request had ended, at a listener or broker.";
    RESERVED_META_REMOVED: Counter "mqtt_reserved_meta_removed_total" ["listener"]
        "User properties removed for their reserved names, at a listener or broker.";
    SESSION_LOST: Counter "mqtt_bridge_session_lost_total" ["broker"]
        "Reconnects at which the broker had lost the session.";
    ECHOES: Counter "mqtt_bridge_echoes_total" ["broker"]
        "The gateway's own messages that an MQTT 3.1.1 broker sent back.";
    RETAINED_KNOWN: Counter "mqtt_bridge_retained_known_total" ["broker"]
        "Retained messages that were skipped because they had been forwarded before.";
    UNMATCHED_ACKS: Counter "mqtt_bridge_unmatched_acks_total" ["broker"]
        "Acknowledgements that matched no message.";
    STORE_COMMIT_SECONDS: Histogram "mqtt_store_commit_seconds" []
        "Time to commit a batch of session changes.";
    STORE_BATCH_SIZE: Histogram "mqtt_store_batch_size" []
        "Rows in a batch of session changes.";
}

/// Declares an enum of label values, with their texts and indexes.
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

            /// Returns the label value, as used in metrics and logs.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }

            pub(crate) const fn index(self) -> usize {
                self as usize
            }
        }
    };
}

labels! {
    /// The reason for which a connection ended.
    CloseCause {
        /// The client sent a normal DISCONNECT.
        Client = "client",
        /// The client sent DISCONNECT with 0x04 or an error code.
        ClientWithWill = "client_with_will",
        /// The network connection was lost.
        Lost = "lost",
        /// No packet arrived for one and a half keep-alive intervals.
        KeepAlive = "keep_alive",
        /// Malformed packet.
        Malformed = "malformed",
        /// Protocol error.
        ProtocolError = "protocol_error",
        /// A packet exceeded our Maximum Packet Size.
        TooLarge = "too_large",
        /// The client exceeded our Receive Maximum.
        ReceiveMaximum = "receive_maximum",
        /// An invalid topic alias.
        Alias = "alias",
        /// The client used a QoS or RETAIN flag that CONNACK ruled out.
        Unsupported = "unsupported",
        /// The same principal connected again.
        TakenOver = "taken_over",
        /// A publish of an MQTT 3.1.1 client was rejected.
        Refused = "refused",
        /// The ACL denied an operation, and the listener disconnects for that.
        NotAuthorized = "not_authorized",
        /// The session's queue was full.
        QueueFull = "queue_full",
        /// The client exceeded a rate limit or the shared memory budget.
        Limit = "limit",
        /// An acknowledgement was withheld, and the client resends only after a reconnect.
        Unanswered = "unanswered",
        /// The client did not read.
        WriteStall = "write_stall",
        /// The client's token or certificate expired.
        LoginExpired = "login_expired",
        /// The client was anonymous or had no permissions, and another client needed its slot.
        Evicted = "evicted",
        /// An operator ended it.
        Admin = "admin",
        /// The gateway is shutting down.
        Shutdown = "shutdown",
        /// The handshake did not complete.
        Handshake = "handshake",
        /// An internal error ended the connection's task.
        Internal = "internal",
    }
}

labels! {
    /// The result of one publish.
    PublishResult {
        /// Accepted by a local subscriber or a route, or sent to the client. Routes count their own
        /// outcomes.
        Ok = "ok",
        /// No subscriber or route matched.
        NoSubscriber = "no_subscriber",
        /// Rejected with a reason code or by closing the connection.
        Refused = "refused",
        /// Dropped and counted.
        Dropped = "dropped",
        /// The outcome is unknown.
        Indeterminate = "indeterminate",
    }
}

impl CloseCause {
    /// Returns the side that ended the connection: `client`, which includes its network, or
    /// `server`.
    pub const fn side(self) -> &'static str {
        match self {
            Self::Client | Self::ClientWithWill | Self::Lost => "client",
            _ => "server",
        }
    }
}

/// The metrics of the writer that persists the listeners' sessions.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) commits: Histogram,
    pub(crate) rows: Histogram,
}

impl StoreMetrics {
    pub(crate) fn new(scope: &MetricsScope) -> Self {
        Self {
            commits: scope.histogram(&STORE_COMMIT_SECONDS),
            rows: scope.size_histogram(&STORE_BATCH_SIZE),
        }
    }
}

pub(crate) fn suback_counter(scope: &MetricsScope, code: ReasonCode) -> Counter {
    Counter::new(
        scope,
        &SUBACK,
        &[("code", &format!("0x{:02x}", code.code()))],
    )
}
