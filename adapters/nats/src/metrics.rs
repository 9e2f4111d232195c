//! The `weida_gateway_nats_*` metrics.

use weida_engine::adapter::status::BrokerStatus;
use weida_engine::metrics::{Counter, MetricsScope};

weida_engine::metrics! {
    PUBLISH_ACKS: Counter "nats_publish_acks_total" ["broker", "duplicate"]
        "Publishes that a stream acknowledged, by whether it already had the message.";
    ACKED: Counter "nats_acked_total" ["broker"]
        "Stream messages that the gateway acknowledged.";
    NACKED: Counter "nats_nacked_total" ["broker"]
        "Stream messages that the gateway returned for redelivery.";
    TERMINATED: Counter "nats_terminated_total" ["broker"]
        "Stream messages that the gateway terminated.";
    REDELIVERED: Counter "nats_redelivered_total" ["broker"]
        "Stream messages that the server delivered again.";
    MAX_DELIVERIES: Counter "nats_max_deliveries_total" ["broker"]
        "Stream messages that reached their consumer's delivery limit.";
    SLOW_CONSUMER: Counter "nats_slow_consumer_total" ["broker"]
        "Core messages dropped because their route was full.";
    LAME_DUCK: Counter "nats_lame_duck_total" ["broker"]
        "Announcements that a server is shutting down.";
    DENIED: Counter "nats_denied_total" ["broker"]
        "Publishes and subscriptions that the server did not permit.";
    SERVER_ERRORS: Counter "nats_server_errors_total" ["broker"]
        "Other errors that the server reported.";
    NOTICES_LOST: Counter "nats_notices_lost_total" ["broker"]
        "Server errors and announcements that were lost in a burst.";
    NO_REPLY_SUBJECT: Counter "nats_no_reply_subject_total" ["broker"]
        "Requests dropped because their reply subject is not allowed.";
    REPLY_UNDELIVERABLE: Counter "nats_reply_undeliverable_total" ["broker"]
        "Replies that could not be sent.";
    RESERVED_META_REMOVED: Counter "nats_reserved_meta_removed_total" ["broker"]
        "Received headers removed because their names are reserved.";
    NO_ACK_SUBJECT: Counter "nats_no_ack_subject_total" ["broker"]
        "Stream messages ignored because their acknowledgement subject was malformed.";
}

/// One connection's handles to the metrics of its broker.
#[derive(Debug, Clone)]
pub(crate) struct BrokerMetrics {
    pub(crate) status: BrokerStatus,
    pub(crate) published: Counter,
    pub(crate) duplicates: Counter,
    pub(crate) acked: Counter,
    pub(crate) nacked: Counter,
    pub(crate) terminated: Counter,
    pub(crate) redelivered: Counter,
    pub(crate) max_deliveries: Counter,
    pub(crate) slow_consumer: Counter,
    pub(crate) lame_duck: Counter,
    pub(crate) denied: Counter,
    pub(crate) server_errors: Counter,
    pub(crate) notices_lost: Counter,
    pub(crate) no_reply_subject: Counter,
    pub(crate) reply_undeliverable: Counter,
    pub(crate) reserved_headers_removed: Counter,
    pub(crate) no_ack_subject: Counter,
}

impl BrokerMetrics {
    /// Creates the series in `scope`, which has the `broker` label.
    pub(crate) fn new(scope: &MetricsScope, status: BrokerStatus) -> Self {
        Self {
            status,
            published: scope.with_label("duplicate", "no").counter(&PUBLISH_ACKS),
            duplicates: scope.with_label("duplicate", "yes").counter(&PUBLISH_ACKS),
            acked: scope.counter(&ACKED),
            nacked: scope.counter(&NACKED),
            terminated: scope.counter(&TERMINATED),
            redelivered: scope.counter(&REDELIVERED),
            max_deliveries: scope.counter(&MAX_DELIVERIES),
            slow_consumer: scope.counter(&SLOW_CONSUMER),
            lame_duck: scope.counter(&LAME_DUCK),
            denied: scope.counter(&DENIED),
            server_errors: scope.counter(&SERVER_ERRORS),
            notices_lost: scope.counter(&NOTICES_LOST),
            no_reply_subject: scope.counter(&NO_REPLY_SUBJECT),
            reply_undeliverable: scope.counter(&REPLY_UNDELIVERABLE),
            reserved_headers_removed: scope.counter(&RESERVED_META_REMOVED),
            no_ack_subject: scope.counter(&NO_ACK_SUBJECT),
        }
    }
}
