//! Converts a delivery to an AMQP message.

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::{AckOn, DropCause, Envelope, Outcome, Refusal, Untrusted};

use super::ExchangePublisher;
use crate::amqp091::routes::properties::{PropertyBuilder, cc_keys};
use crate::amqp091::{Channel, Properties};
use crate::names::{TOPIC, reserved_routing_keys};

/// A message that is ready to publish.
pub(super) struct Message {
    pub(super) routing_key: String,
    pub(super) properties: Properties,
    pub(super) payload: Bytes,
}

impl ExchangePublisher {
    /// Converts `envelope` to a message. On failure, returns the delivery's outcome and the reason.
    pub(super) fn convert(
        &self,
        envelope: &Envelope,
        now: Instant,
    ) -> Result<Message, (Outcome, String)> {
        let route = &self.config.route;
        let (size, limit) = (envelope.payload.len(), route.max_message_bytes);
        if size > limit {
            let reason = format!("the message has {size} bytes; max_message_bytes is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        let reserved = reserved_routing_keys(&self.config.exchange);
        let routing_key = match &self.config.queue {
            Some(queue) => queue.clone(),
            None => route
                .destination_name(envelope, &reserved)
                .map_err(|error| (Outcome::Dropped(error.cause), error.reason))?,
        };
        let builder = PropertyBuilder {
            persistent: self.config.persistent,
            allow_cc: self.allow_cc,
        };
        let (mut properties, dropped) = builder.for_envelope(envelope, now);
        let topic = envelope.topic.as_str();
        if self.config.queue.is_some() && !topic.is_empty() {
            properties.headers.push((TOPIC.into(), topic.into()));
        }
        cc_keys(&properties)
            .try_for_each(|key| reserved.check(key, String::new))
            .map_err(|error| {
                (
                    Outcome::Dropped(route.reject_reserved(&error)),
                    error.to_string(),
                )
            })?;
        if dropped > 0 {
            self.metrics.headers_dropped.inc_by(dropped);
        }
        // The broker would not store a transient message.
        properties.persistent |= route.ack_on == AckOn::Stored;
        // Returned messages are matched by ID. A resend has the same one, so consumers can detect
        // it.
        properties
            .message_id
            .get_or_insert_with(|| envelope.id.to_string().into());
        properties.user_id.clone_from(&self.user_id);
        Ok(Message {
            routing_key,
            properties,
            payload: envelope.payload.clone(),
        })
    }
}

impl Message {
    /// Checks that AMQP 0-9-1 can encode the properties on `channel`.
    pub(super) fn check(&self, channel: &Channel) -> Result<(), (Outcome, String)> {
        if let Some(name) = self.properties.unencodable_key() {
            let reason = format!(
                "header {:?} cannot be encoded in AMQP 0-9-1",
                Untrusted(name)
            );
            return Err((Outcome::Dropped(DropCause::BadPayload), reason));
        }
        if !channel.fits_in_frame(&self.properties) {
            let size = self.properties.frame_len();
            let reason = format!("the headers have {size} bytes, which exceeds frame_max");
            return Err((Outcome::Dropped(DropCause::HeadersTooLarge), reason));
        }
        Ok(())
    }
}
