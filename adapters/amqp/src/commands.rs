//! The headers with which a sender commands a broker. They do not reach a broker unless the
//! configuration allows them, because they can discard, replace, delay or redirect the messages of
//! other senders. A name that ends in `*` is a prefix.

use std::sync::LazyLock;

use weida_engine::HeaderNames;

/// Headers of AMQP 0-9-1. RabbitMQ takes them as further routing keys.
pub(crate) const AMQP091: [&str; 2] = ["CC", "BCC"];

/// Their equivalent at RabbitMQ over AMQP 1.0. No configuration allows it.
pub(crate) const CC_ANNOTATION: &str = "x-cc";

/// Application properties and message annotations of AMQP 1.0.
pub(crate) static AMQP10: LazyLock<HeaderNames> = LazyLock::new(|| {
    HeaderNames::from_iter([
        // Artemis: deduplication, last-value queues, scheduling, routing and mirroring.
        "_AMQ_*",
        "x-opt-amq-*",
        // Artemis routes by these, whatever the link's target is. A message that is marked for a
        // topic is accepted at a queue, and discarded.
        "x-opt-jms-dest",
        "x-opt-to-type",
        "x-opt-routing-type",
        // Scheduling at Artemis, ActiveMQ Classic and Broker-J.
        "x-opt-delivery-*",
        "AMQ_SCHEDULED_*",
        // Broker-J: scheduling and last-value queues.
        "x-qpid-*",
        "qpid.LVQ_key",
        // Azure Service Bus and Event Hubs.
        "x-opt-scheduled-enqueue-time",
        "x-opt-partition-key",
        "x-opt-via-partition-key",
    ])
});

/// Application properties that replace the subject at an exchange of Broker-J. They are ordinary
/// names elsewhere.
pub(crate) const BROKER_J: [&str; 2] = ["routing-key", "routing_key"];
