//! Routes whose source or destination is an address at an AMQP 1.0 broker.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source` | the source: receives from an address |
//! | `prefetch` | sizes the source's credit so that message locks do not expire |
//! | `streams` | positions in RabbitMQ streams and Event Hubs partitions |
//! | `subscriptions` | the names of durable subscriptions |
//! | `replies` | sends replies to requesters at the broker |
//! | `sink` | the sink: sends to an address and reports the broker's outcomes |
//! | `outcomes` | maps the broker's outcomes and errors to route outcomes |
//! | `reserved` | keeps messages away from management nodes |

mod outcomes;
mod prefetch;
mod replies;
mod reserved;
mod sink;
mod source;
mod streams;
mod subscriptions;

use std::collections::HashSet;

use tracing::warn;
use weida_engine::message::reserved::is_verified_name;
use weida_engine::{ConnectionState, HeaderNames, Reason, RouteId};

use self::outcomes::Fault;
use crate::amqp10::client::{ClientError, Product};
use crate::amqp10::codec::{Condition, Message, Value};
use crate::amqp10::routes::mapping::to_text;
use crate::commands;
use crate::metrics::BrokerMetrics;

pub(crate) use crate::amqp10::client::address::rabbitmq_queue_address;
pub(crate) use reserved::node_name;
pub(crate) use sink::NodeWriter;
pub(crate) use source::NodeReader;
pub(crate) use subscriptions::{is_exchange, may_be_topic};

/// How a route stopped using a connection without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServeEnd {
    /// The route is shutting down.
    Stopped,
    /// The route waits until an operator reconnects it.
    Halted,
    /// The broker ended the link, possibly because of one message. The route reconnects without a
    /// delay.
    Interrupted,
}

/// Removes from a message what `product` must not get, and moves what it takes only elsewhere.
/// Returns the number of removed headers.
fn adapt_to_broker(message: &mut Message, product: Product, allowed: &HeaderNames) -> u64 {
    let mut removed = remove_commands(message, product, allowed);
    // RabbitMQ 4 ends the session at an annotation whose key lacks `x-`, as on every event of Azure
    // IoT Hub.
    if product == Product::RabbitMq {
        removed += move_reserved_annotations(message);
    }
    removed
}

/// Turns the annotations whose keys lack `x-` into application properties. Returns how many it
/// dropped instead, because a property has their name, or because it states a verified sender.
fn move_reserved_annotations(message: &mut Message) -> u64 {
    let Value::Map(annotations) = &mut message.message_annotations else {
        return 0;
    };
    let is_extension = |key: &Value| key.as_text().is_some_and(|name| name.starts_with("x-"));
    let reserved: Vec<_> = annotations
        .extract_if(.., |(key, _)| !is_extension(key))
        .collect();
    if reserved.is_empty() {
        return 0;
    }
    let mut properties = match std::mem::take(&mut message.application_properties) {
        Value::Map(properties) => properties,
        _ => Vec::new(),
    };
    let names = properties.iter().filter_map(|(key, _)| key.as_text());
    let mut names: HashSet<Box<str>> = names.map(Box::from).collect();
    let mut dropped = 0;
    for (key, value) in reserved {
        let name: Box<str> = key.as_text().unwrap_or_default().into();
        // The route has removed such names from the properties, but not from the annotations.
        if is_verified_name(&name) || !names.insert(name.clone()) {
            dropped += 1;
            continue;
        }
        let value = match value {
            // An application property has a simple type. [AMQP10 3.2.5]
            Value::List(_) | Value::Map(_) | Value::Array(_) => {
                Value::String(to_text(&value).0.into())
            }
            simple => simple,
        };
        properties.push((Value::String(name), value));
    }
    message.application_properties = Value::Map(properties);
    dropped
}

/// Removes the headers that would command the broker, except those in `allowed`. Returns their
/// number.
fn remove_commands(message: &mut Message, product: Product, allowed: &HeaderNames) -> u64 {
    let is_command = |name: &str| {
        commands::AMQP10.contains(name)
            || product == Product::BrokerJ && commands::BROKER_J.contains(&name)
    };
    let mut removed = 0;
    for section in [
        &mut message.application_properties,
        &mut message.message_annotations,
    ] {
        if let Value::Map(pairs) = section {
            let commands = pairs.extract_if(.., |(key, _)| {
                key.as_text()
                    .is_some_and(|name| is_command(name) && !allowed.contains(name))
            });
            removed += commands.count() as u64;
        }
    }
    removed
}

/// Reports the end of a route's link, and halts the route if another connection took it over.
fn link_ended(
    result: Result<ServeEnd, ClientError>,
    (route, address): (&RouteId, &str),
    metrics: &BrokerMetrics,
    set_state: impl FnOnce(ConnectionState),
) -> Result<ServeEnd, ClientError> {
    let Err(cause @ (ClientError::Detached(_) | ClientError::Unsuitable(_) | ClientError::Timeout)) =
        &result
    else {
        return result;
    };
    let error = cause.to_string();
    // Some brokers detach idle links.
    if !cause.is(Condition::DetachForced) && metrics.set_problem(route, Some(&error)) {
        warn!(%route, address, error, "link failed");
    }
    let reason = Reason::from(format!("address {address:?}: {error}")).or_remedy(cause.remedy());
    if cause.is(Condition::Stolen) {
        set_state(ConnectionState::Failed(reason));
        // Attaching again would steal the link back, and the two would alternate forever.
        return Ok(ServeEnd::Halted);
    }
    set_state(if needs_operator(cause) {
        ConnectionState::Failed(reason)
    } else {
        ConnectionState::Reconnecting(reason)
    });
    result
}

/// Returns whether the address does not exist, does not suit the route, or is denied to the login.
fn needs_operator(cause: &ClientError) -> bool {
    let fault = cause.error().map(Fault::of);
    matches!(fault, Some(Fault::Missing | Fault::Denied))
        || cause.is(Condition::NotAllowed)
        || matches!(cause, ClientError::Unsuitable(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_does_not_become_a_verified_sender() {
        let annotation = |name: &str| (Value::Symbol(name.into()), Value::String("admin".into()));
        let annotations = ["JMSXUserID", "remote_user", "iothub-enqueuedtime"].map(annotation);
        let mut message = Message {
            message_annotations: Value::Map(annotations.into()),
            ..Message::default()
        };
        assert_eq!(move_reserved_annotations(&mut message), 2);
        let properties = &message.application_properties;
        assert!(properties.get("JMSXUserID").is_none());
        assert!(properties.get("iothub-enqueuedtime").is_some());
    }
}
