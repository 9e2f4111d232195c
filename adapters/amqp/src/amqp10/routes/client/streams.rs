//! Positions in RabbitMQ streams and Event Hubs partitions, as link filters and annotations.

use super::outcomes::{Fault, is_rabbitmq_queue};
use crate::amqp10::client::ClientError;
use crate::amqp10::codec::{Condition, Message, Value};
use crate::stream::{EventOffset, STREAM_OFFSET, Start, StreamMessage};

/// A kind of node that keeps no position for its consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// A RabbitMQ queue. It is a stream if its messages have offsets.
    RabbitMq,
    /// A partition of Azure Event Hubs or IoT Hub.
    EventHub,
}

impl StreamKind {
    /// Recognizes a partition by its address, because a queue may hold forwarded events with all
    /// their annotations.
    pub(super) fn of(address: &str, is_rabbitmq: bool) -> Option<Self> {
        if is_rabbitmq {
            return is_rabbitmq_queue(address).then_some(Self::RabbitMq);
        }
        let address = address.to_ascii_lowercase();
        let (_, group) = address.split_once("/consumergroups/")?;
        group.contains("/partitions/").then_some(Self::EventHub)
    }

    /// Returns the name and the value of the filter that selects the first message.
    pub(super) fn filter(kind: Option<Self>, start: Start) -> (&'static str, Value) {
        if kind == Some(Self::EventHub) {
            let condition = match start {
                Start::Named("first") => "offset > '-1'".to_owned(),
                Start::Named(_) => "offset > '@latest'".to_owned(),
                Start::EventOffset(offset) => format!("offset >= '{offset}'"),
                Start::Offset(number) => format!("sequence-number >= '{number}'"),
                Start::Time(seconds) => format!("enqueued-time >= '{seconds}000'"),
            };
            let selector = format!("amqp.annotation.x-opt-{condition}");
            return (
                "apache.org:selector-filter:string",
                Value::String(selector.into()),
            );
        }
        let offset = match start {
            Start::Named(name) => Value::String(name.into()),
            Start::Offset(offset) | Start::EventOffset(offset) => Value::Long(offset),
            Start::Time(seconds) => Value::Timestamp(seconds.saturating_mul(1000).cast_signed()),
        };
        ("rabbitmq:stream-offset-spec", offset)
    }

    /// Returns the place and the fingerprint of a message.
    pub(super) fn locate(self, message: &Message) -> Option<StreamMessage> {
        let annotation = |name| message.message_annotations.get(name);
        let number = |name| match annotation(name)? {
            Value::Long(number) => Some(*number),
            Value::Ulong(number) => i64::try_from(*number).ok(),
            value => value.as_text()?.parse().ok(),
        };
        let id = || message.properties.message_id.to_bytes();
        let payload = message.body.first();
        let payload = payload.map_or(&[][..], |section| section.bytes());
        match self {
            Self::RabbitMq => Some(StreamMessage::new(number(STREAM_OFFSET)?, &id(), payload)),
            Self::EventHub => {
                let offset = number("x-opt-offset");
                let sequence_number = number("x-opt-sequence-number").or(offset)?;
                // Events rarely have an ID, and their payloads often repeat.
                let id = annotation("x-opt-enqueued-time").map_or_else(id, Value::to_bytes);
                let offset = offset.map_or(EventOffset::Opaque, EventOffset::Number);
                Some(StreamMessage::new(sequence_number, &id, payload).into_event(offset))
            }
        }
    }
}

/// Returns whether Event Hubs ended the link because the partition does not have the requested
/// start.
pub(super) fn refuses_start(cause: &ClientError) -> bool {
    let Some(error) = cause.error() else {
        return false;
    };
    let text = error.description.as_deref().unwrap_or_default();
    let names_start = text.contains("offset") || text.contains("sequence number");
    let is_invalid = matches!(Fault::of(error), Fault::Message(_) | Fault::Unknown)
        && !error.is(Condition::InternalError);
    &*error.condition == "com.microsoft:argument-out-of-range" || names_start && is_invalid
}
