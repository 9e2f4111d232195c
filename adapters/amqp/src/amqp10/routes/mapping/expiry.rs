//! Recognizes an expiry that a broker has lifted by dead-lettering the message.
//!
//! A broker must not change `absolute-expiry-time`, which is part of the bare message
//! [AMQP10 3.2], so the property outlasts its meaning.

use weida_engine::Envelope;
use weida_engine::message::fields::EXPIRY_ORIGINS;

use crate::amqp10::codec::{Message, Value};

/// RabbitMQ adds one of these annotations to a message that it dead-letters.
const RABBITMQ_DEATHS: [&str; 2] = ["x-opt-deaths", "x-first-death-reason"];
/// The time at which Artemis moved a message to its expiry address.
const ARTEMIS_EXPIRED_AT: &str = "x-opt-ACTUAL-EXPIRY";
/// The dead-letter queues of Azure Service Bus, which do not observe a time to live.
const SERVICE_BUS_QUEUE: &str = "$DeadLetterQueue";

/// Removes the expiry of a message that was read from a broker's `address`, if the broker no longer
/// enforces it. Its headers go too, or the destination would discard the message.
pub(crate) fn remove_lifted_expiry(message: &Message, address: &str, envelope: &mut Envelope) {
    if envelope.expires_at.is_some() && is_lifted(message, address) {
        envelope.clear_expiry();
        envelope
            .headers
            .retain(|name, _| !EXPIRY_ORIGINS.contains(&name));
    }
}

fn is_lifted(message: &Message, address: &str) -> bool {
    let annotation = |name| message.message_annotations.get(name);
    // RabbitMQ removes `ttl`. An application that publishes the message again can set a new one.
    let is_from_rabbitmq = message.header.ttl_millis.is_none()
        && RABBITMQ_DEATHS.into_iter().find_map(annotation).is_some();
    let until = message.properties.absolute_expiry_time;
    let is_from_artemis = match annotation(ARTEMIS_EXPIRED_AT) {
        Some(Value::Long(expired_at)) => until.is_some_and(|until| until <= *expired_at),
        _ => false,
    };
    let is_from_service_bus = address
        .rsplit_once('/')
        .is_some_and(|(_, last)| last.eq_ignore_ascii_case(SERVICE_BUS_QUEUE));
    is_from_rabbitmq || is_from_artemis || is_from_service_bus
}
