//! Metrics: the names that all adapters share, and the [`MetricsScope`] that creates series.
//!
//! An adapter declares the metrics of its own protocol with [`metrics!`](crate::metrics!).
//!
//! Label values come from the configuration or from a closed set, never from a topic, a client ID
//! or an address. The configuration therefore bounds the number of series.

mod histogram;
mod losses;
mod scope;

use std::fmt;
use std::sync::atomic::AtomicU64;

pub use prometheus_client::collector::Collector;
pub use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::encoding::MetricEncoder;
use prometheus_client::metrics::MetricType;
pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::Histogram;

pub use histogram::LatencyCounts;
pub(crate) use histogram::LatencyRecorder;
pub use losses::{LossCause, LossCounts};
pub use scope::{Labels, MetricsScope};

/// A gauge with a floating-point value.
pub type FloatGauge = Gauge<f64, AtomicU64>;

/// The prefix of every name, except the standard `process_` series.
pub const PREFIX: &str = "weida_gateway_";

/// The declaration of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The full name. A counter's name ends in `_total`.
    pub name: &'static str,
    /// The type.
    pub kind: Kind,
    /// The label keys, in order.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

impl Metric {
    /// Writes the metric's `HELP` and `TYPE` lines, and returns the encoder for its series. For use
    /// in a [`Collector`].
    ///
    /// # Errors
    ///
    /// Fails if the encoder's output does.
    pub fn describe<'a>(
        &self,
        encoder: &'a mut DescriptorEncoder<'_>,
    ) -> Result<MetricEncoder<'a>, fmt::Error> {
        // The encoder appends `_total` to counters.
        let (name, kind) = match self.kind {
            Kind::Counter => (self.name.trim_end_matches("_total"), MetricType::Counter),
            Kind::Gauge => (self.name, MetricType::Gauge),
            Kind::Histogram => (self.name, MetricType::Histogram),
        };
        encoder.encode_descriptor(name, self.help, None, kind)
    }
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A value that increases and decreases.
    Gauge,
    /// Observations in buckets.
    Histogram,
}

/// The keys of the labels that identify a part of the configuration.
pub mod label {
    /// The name of a route.
    pub const ROUTE: &str = "route";
    /// The name of a listener.
    pub const LISTENER: &str = "listener";
    /// The name of a broker.
    pub const BROKER: &str = "broker";
}

/// Declares a [`Metric`] constant for each line, and `ALL`, the list of them.
///
/// The macro prepends [`PREFIX`] to each name.
///
/// ```
/// weida_engine::metrics! {
///     FRAMES: Counter "demo_frames_total" ["listener", "dir"] "Frames received and sent.";
/// }
/// assert_eq!(FRAMES.name, "weida_gateway_demo_frames_total");
/// ```
#[macro_export]
macro_rules! metrics {
    ($($id:ident: $kind:ident $name:literal [$($label:expr),*] $help:literal;)+) => {
        $(
            #[doc = $help]
            pub const $id: $crate::metrics::Metric = $crate::metrics::Metric {
                name: concat!("weida_gateway_", $name),
                kind: $crate::metrics::Kind::$kind,
                labels: &[$($label),*],
                help: $help,
            };
        )+

        /// Every metric of this module, in the order of declaration.
        pub const ALL: &[$crate::metrics::Metric] = &[$($id),+];
    };
}

metrics! {
    BUILD_INFO: Gauge "build_info" ["version", "commit", "target"]
        "Always 1; the labels identify the build.";
    START_TIME: Gauge "start_time_seconds" []
        "Process start time, in seconds since the Unix epoch.";
    READY: Gauge "ready" [] "1 when the gateway is ready for traffic.";
    DRAINING: Gauge "draining" [] "1 while the gateway is shutting down.";
    ALARM: Gauge "alarm" ["code", "severity", "subject"]
        "Active alarms. Above 20 subjects of a code, the rest count under the subject `(others)`.";
    CONFIG_GENERATION: Gauge "config_generation" []
        "Generation number of the active configuration.";
    CONFIG_LAST_RELOAD_SUCCESS: Gauge "config_last_reload_success" []
        "1 when the last reload was applied.";
    CONFIG_LAST_RELOAD_TIMESTAMP: Gauge "config_last_reload_timestamp_seconds" []
        "Time of the last reload attempt, in seconds since the Unix epoch.";
    RELOADS: Counter "reloads_total" ["result"] "Reloads by result.";
    MESSAGES_LOST: Counter "messages_lost_total" ["cause"]
        "All dropped, expired and evicted messages, by `route`, `listener`, `broker` or `queue`.";

    ROUTE_RECEIVED: Counter "route_received_total" ["route"] "Messages that entered the route.";
    ROUTE_RECEIVED_BYTES: Counter "route_received_bytes_total" ["route"]
        "Payload bytes that entered the route.";
    ROUTE_DELIVERED: Counter "route_delivered_total" ["route"]
        "Messages delivered at the acknowledgement level that the route requires.";
    ROUTE_DELIVERED_BYTES: Counter "route_delivered_bytes_total" ["route"]
        "Payload bytes of delivered messages.";
    ROUTE_FILTERED: Counter "route_filtered_total" ["route"]
        "Messages that did not match the route's conditions.";
    ROUTE_DROPPED: Counter "route_dropped_total" ["route", "cause"]
        "Messages dropped by the route, by cause.";
    ROUTE_DEAD_LETTERED: Counter "route_dead_lettered_total" ["route", "cause"]
        "Messages dead-lettered, by cause.";
    ROUTE_EXPIRED: Counter "route_expired_total" ["route"] "Messages that expired before delivery.";
    ROUTE_RETRIES: Counter "route_retries_total" ["route", "cause"]
        "Delivery retries, by the cause of the previous failure.";
    ROUTE_REQUEUED: Counter "route_requeued_total" ["route"]
        "Messages returned to a source that will redeliver them.";
    ROUTE_DUPLICATES_POSSIBLE: Counter "route_duplicates_possible_total" ["route"]
        "Resent messages that may be duplicates at the destination.";
    ROUTE_DUPLICATES_SUPPRESSED: Counter "route_duplicates_suppressed_total" ["route"]
        "Messages skipped because their ID was already delivered, or by a unique index.";
    ROUTE_INDETERMINATE: Counter "route_indeterminate_total" ["route"]
        "Delivery attempts with an unknown outcome.";
    ROUTE_COPIES_DROPPED: Counter "route_copies_dropped_total" ["route", "cause"]
        "Fan-out copies dropped for individual subscribers, by cause.";
    ROUTE_IN_FLIGHT: Gauge "route_in_flight" ["route"] "Messages in flight to the destination.";
    ROUTE_QUEUED: Gauge "route_queued" ["route"] "Messages queued in the route.";
    ROUTE_QUEUED_BYTES: Gauge "route_queued_bytes" ["route"] "Payload bytes queued in the route.";
    ROUTE_SPOOLED_BYTES: Gauge "route_spooled_bytes" ["route"]
        "Queued payload bytes that are held only in the disk spool.";
    ROUTE_DEAD_LETTERS: Gauge "route_dead_letters" ["route"]
        "Dead letters currently stored for the route.";
    ROUTE_DEAD_LETTERS_REMOVED: Counter "route_dead_letters_removed_total" ["route"]
        "Dead letters that were removed to make room for newer ones.";
    ROUTE_OLDEST_AGE: Gauge "route_oldest_age_seconds" ["route"]
        "Age of the oldest message in the route.";
    ROUTE_LAG: Gauge "route_lag" ["route"]
        "Messages of a Kafka or JetStream source that no reader has acknowledged.";
    ROUTE_MISSED: Counter "route_missed_total" ["route"]
        "Messages that the source lost before the route read them. An unknown number counts as 1.";
    ROUTE_DIFFERENCE: Gauge "route_conservation_difference" ["route"]
        "Messages received but not accounted for; a persistent value other than 0 is a bug.";
    ROUTE_STATE: Gauge "route_state" ["route", "state"] "1 for the current state of the route.";
    ROUTE_LATENCY: Histogram "route_latency_seconds" ["route"]
        "Time from receiving a message to its final outcome.";
    ROUTE_ATTEMPT: Histogram "route_attempt_seconds" ["route"] "Duration of each delivery attempt.";
    ROUTE_REFUSED: Counter "route_refused_total" ["route", "cause"]
        "Transfers, requests and subscriptions of weida peers refused at the route's path.";
    ROUTE_REDIALS: Counter "route_redials_total" ["route"]
        "Reconnects to the route's weida destination or publisher.";
    ROUTE_REPORTS_LOST: Counter "route_reports_lost_total" ["route", "cause"]
        "Delivery reports that could not be sent to weida pushers, by cause.";
    LOOP_SUPPRESSED: Counter "loop_suppressed_total" ["route", "how"]
        "Messages dropped by loop detection.";
    NAMES_RESPELLED: Counter "names_respelled_total" ["route"]
        "Topic names that changed because they have no reversible mapping.";

    LISTENER_SESSIONS: Gauge "listener_sessions" ["listener"] "Sessions of the listener.";
    LISTENER_ACCEPTED: Counter "listener_accepted_total" ["listener"]
        "Client connections accepted.";
    LISTENER_CLOSED: Counter "listener_closed_total" ["listener", "reason"]
        "Client connections closed, by reason.";
    LISTENER_REFUSED: Counter "listener_refused_total" ["listener", "op", "cause"]
        "Client operations refused, by operation and cause.";
    LISTENER_HANDSHAKE: Histogram "listener_handshake_seconds" ["listener"]
        "Time from accepting a connection to completing its handshake.";
    SESSION_TAKEOVERS: Counter "session_takeovers_total" ["listener", "same_principal"]
        "Attempts by a new connection to take over a connected session.";

    BROKER_UP: Gauge "broker_up" ["broker"] "1 while connected.";
    BROKER_CONNECTS: Counter "broker_connects_total" ["broker"]
        "Connections established to the broker.";
    BROKER_DISCONNECTS: Counter "broker_disconnects_total" ["broker", "reason"]
        "Broker connections closed, by reason.";
    BROKER_RTT: Gauge "broker_rtt_seconds" ["broker"]
        "Round-trip time of the last protocol-level ping, or 0 if there was none.";
    BROKER_IN_FLIGHT: Gauge "broker_in_flight" ["broker"]
        "Messages sent to the broker and not yet acknowledged.";
    BROKER_SEND_WINDOW: Gauge "broker_send_window" ["broker"]
        "Maximum number of unacknowledged messages that the broker allows, or 0 if unknown.";

    PEER_CONNECTIONS: Gauge "peer_connections" ["direction"] "Connections to weida peers.";
    PEER_ARRIVALS_LOST: Counter "peer_arrivals_lost_total" []
        "Transfers from disconnected peers that were still unread at shutdown.";
    QUIC_PACKETS_LOST: Counter "quic_packets_lost_total" ["direction"]
        "QUIC packets declared lost.";
    QUIC_UDP_BYTES: Counter "quic_udp_bytes_total" ["direction"] "Bytes of UDP payload.";
    QUIC_UDP_DATAGRAMS: Counter "quic_udp_datagrams_total" ["direction"] "UDP datagrams.";
    QUIC_UDP_IOS: Counter "quic_udp_ios_total" ["direction"]
        "UDP system calls; datagrams divided by this is the batching factor.";

    STORE_WRITE: Histogram "store_write_seconds" [] "Duration of store writes, excluding the sync.";
    STORE_SYNC: Histogram "store_sync_seconds" [] "Duration of store syncs.";
    STORE_BATCH_MESSAGES: Histogram "store_batch_messages" [] "Writes committed per sync.";
    STORE_BYTES: Gauge "store_bytes" [] "Bytes in the store.";
    STORE_LIMIT_BYTES: Gauge "store_limit_bytes" ["kind", "name"]
        "Size limit of the store, or of a queue or dead-letter queue in use.";
    STORE_FILL_RATIO: Gauge "store_fill_ratio" ["kind", "name"]
        "Used share of the nearest limit. Spools stop at 0.92 of the store; other kinds fill to 1.";
    STORE_FULL_IN: Gauge "store_full_in_seconds" ["kind", "name"]
        "Time until the limit is reached at the recent rate. Absent unless usage is growing.";
    STORE_MESSAGES: Gauge "store_messages" []
        "Rows in the store: messages, sessions, subscriptions.";
    STORE_FREE_DISK_BYTES: Gauge "store_free_disk_bytes" []
        "Free bytes on the store's file system.";
    STORE_ERRORS: Counter "store_errors_total" ["kind"] "Store operations that failed.";

    TLS_CERTIFICATE_EXPIRY: Gauge "tls_certificate_expiry_timestamp_seconds" ["listener"]
        "Expiry time of the listener's certificate, in seconds since the Unix epoch.";
    MEMORY_PRESSURE: Gauge "memory_pressure" []
        "Memory pressure: 0 none, 1 refusing new sessions, 2 reading paused.";
    ADMIN_REQUESTS: Counter "admin_requests_total" ["handler", "code"] "Requests to the admin API.";
    LOG_SUPPRESSED: Counter "log_suppressed_total" []
        "Log lines dropped by rate limiting or because the log output was too slow.";
    SPANS: Counter "spans_total" ["result"]
        "Trace spans by result: exported, queue_full, or not_taken (export failed).";
    AUDIT_LINES: Counter "audit_lines_total" [] "Audit lines written.";
}

/// Upper bounds of the latency buckets, in seconds.
pub const LATENCY_BUCKETS: [f64; 17] = [
    0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
    2.5, 5.0, 10.0,
];

/// Upper bounds of the buckets for batch sizes.
pub const SIZE_BUCKETS: [f64; 8] = [1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16_384.0];

/// Declares an enum for a closed set of label values.
macro_rules! values {
    (
        $(#[$doc:meta])* $type:ident:
        $($(#[$variant_doc:meta])* $variant:ident = $value:literal,)+
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum $type {
            $($(#[$variant_doc])* $variant),+
        }

        impl $type {
            /// Every value.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The label value.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $value),+
                }
            }
        }
    };
}

values! {
    /// The operation that a listener rejected.
    RefusedOp:
    /// Connecting.
    Connect = "connect",
    /// Publishing.
    Publish = "publish",
    /// Subscribing.
    Subscribe = "subscribe",
}

values! {
    /// The reason why a listener rejected an operation.
    RefusedCause:
    /// Authentication failed.
    NotAuthenticated = "not_authenticated",
    /// The ACL does not allow it.
    NotAuthorized = "not_authorized",
    /// The topic is invalid or cannot be mapped.
    BadName = "bad_name",
    /// The topic is too long for the destination.
    NameTooLong = "name_too_long",
    /// The message is too large.
    TooLarge = "too_large",
    /// The headers are too large.
    HeadersTooLarge = "meta_too_large",
    /// A limit was reached.
    Limit = "limit",
    /// The client exceeded its rate, or is locked out after too many wrong passwords.
    RateLimited = "rate_limited",
    /// The client ID belongs to another principal.
    ClientIdInUse = "label_in_use",
    /// The client is banned.
    Banned = "banned",
    /// The gateway is shutting down.
    Draining = "draining",
    /// The feature is not supported.
    Unsupported = "unsupported",
    /// The client violated the protocol.
    Malformed = "malformed",
    /// An internal error occurred.
    Internal = "internal",
}

values! {
    /// The reason why a delivery report was not sent to a weida pusher.
    ReportLossCause:
    /// Too many reports are waiting.
    Full = "full",
    /// The pusher disconnected, cancelled the report, or did not read it in time.
    NotRead = "not_taken",
}

values! {
    /// The state of a route.
    RouteState:
    /// The route is delivering messages.
    Flowing = "flowing",
    /// The route has no messages.
    Idle = "idle",
    /// The destination applies backpressure.
    Blocked = "blocked",
    /// Deliveries fail and are retried.
    Retrying = "retrying",
    /// An operator paused it.
    Paused = "paused",
    /// It cannot continue without an operator.
    Broken = "broken",
    /// Messages are being dead-lettered or dropped.
    Failing = "failing",
}

values! {
    /// The reason why a delivery is retried.
    RetryCause:
    /// The attempt timed out.
    Timeout = "timeout",
    /// The destination was temporarily unavailable.
    Refused = "refused",
    /// The connection ended.
    Disconnected = "disconnected",
    /// The destination returned the message.
    Nack = "nack",
    /// Any other error.
    Error = "error",
}

values! {
    /// The reason why a single copy of a fan-out was dropped.
    CopyDropCause:
    /// The subscriber's memory budget is exhausted.
    SubscriberBudget = "subscriber_budget",
    /// The subscriber's queue is full.
    SubscriberQueue = "subscriber_queue",
    /// No connection of the subscriber is open.
    NoParkedConnection = "no_parked_connection",
    /// The ACL does not allow the subscriber to receive it.
    Declined = "declined",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_well_formed_and_unique() {
        let mut names = BTreeSet::new();
        for metric in ALL {
            assert!(names.insert(metric.name), "{} twice", metric.name);
            let bare = metric.name.strip_prefix(PREFIX).unwrap();
            assert!(
                bare.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                "{bare}"
            );
            assert_eq!(
                metric.kind == Kind::Counter,
                metric.name.ends_with("_total"),
                "{bare}"
            );
            assert!(
                metric.help.ends_with('.') && metric.help.len() > 10,
                "{bare}"
            );
            let distinct: BTreeSet<_> = metric.labels.iter().collect();
            assert_eq!(distinct.len(), metric.labels.len(), "{bare}");
        }
    }

    #[test]
    fn route_and_listener_names_are_stable() {
        let of = |prefix: &str| -> Vec<String> {
            ALL.iter()
                .filter_map(|metric| {
                    let bare = metric.name.strip_prefix(PREFIX)?;
                    bare.starts_with(prefix)
                        .then(|| format!("{bare}({})", metric.labels.join(",")))
                })
                .collect()
        };
        assert_eq!(
            of("route_").join(" "),
            "route_received_total(route) route_received_bytes_total(route) \
             route_delivered_total(route) route_delivered_bytes_total(route) \
             route_filtered_total(route) route_dropped_total(route,cause) \
             route_dead_lettered_total(route,cause) route_expired_total(route) \
             route_retries_total(route,cause) route_requeued_total(route) \
             route_duplicates_possible_total(route) route_duplicates_suppressed_total(route) \
             route_indeterminate_total(route) route_copies_dropped_total(route,cause) \
             route_in_flight(route) route_queued(route) route_queued_bytes(route) \
             route_spooled_bytes(route) route_dead_letters(route) \
             route_dead_letters_removed_total(route) route_oldest_age_seconds(route) \
             route_lag(route) route_missed_total(route) \
             route_conservation_difference(route) route_state(route,state) \
             route_latency_seconds(route) route_attempt_seconds(route) \
             route_refused_total(route,cause) route_redials_total(route) \
             route_reports_lost_total(route,cause)"
        );
        assert_eq!(
            of("listener_").join(" "),
            "listener_sessions(listener) listener_accepted_total(listener) \
             listener_closed_total(listener,reason) listener_refused_total(listener,op,cause) \
             listener_handshake_seconds(listener)"
        );
    }

    #[test]
    fn refused_causes_are_stable() {
        let values: Vec<_> = RefusedCause::ALL
            .iter()
            .map(|cause| cause.as_str())
            .collect();
        assert_eq!(
            values.join(" "),
            "not_authenticated not_authorized bad_name name_too_long too_large meta_too_large \
             limit rate_limited label_in_use banned draining unsupported malformed internal"
        );
    }

    #[test]
    fn route_states_are_stable() {
        let values: Vec<_> = RouteState::ALL.iter().map(|state| state.as_str()).collect();
        assert_eq!(
            values,
            [
                "flowing", "idle", "blocked", "retrying", "paused", "broken", "failing"
            ]
        );
    }

    #[test]
    fn latency_buckets_rise_from_50_us_to_10_s() {
        assert_eq!((LATENCY_BUCKETS[0], LATENCY_BUCKETS[16]), (0.00005, 10.0));
        assert!(
            LATENCY_BUCKETS
                .windows(2)
                .all(|pair| (1.9..2.6).contains(&(pair[1] / pair[0])))
        );
    }
}
