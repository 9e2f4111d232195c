//! Converts a delivery to an AMQP message.

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::{AckOn, DropCause, Envelope, Outcome, Refusal, Untrusted};

use super::ExchangePublisher;
use crate::amqp091::config::ORIGINAL_EXCHANGE;
use crate::amqp091::routes::headers::{PropertyBuilder, cc_keys, record_destination};
use crate::amqp091::{Channel, DeliveryMode, Properties};
use crate::headers::EXCHANGE;
use crate::topic::{TOPIC, reserved_routing_keys};

/// A message that is ready to publish.
pub(super) struct Message {
    pub(super) routing_key: String,
    pub(super) properties: Properties,
    pub(super) payload: Bytes,
}

impl ExchangePublisher {
    /// Returns whether each message goes to the exchange to which it was originally published.
    pub(super) fn keeps_exchange(&self) -> bool {
        *self.config.exchange == *ORIGINAL_EXCHANGE
    }

    /// Returns the exchange to publish `envelope` to.
    pub(super) fn exchange<'a>(&'a self, envelope: &'a Envelope) -> &'a str {
        if self.keeps_exchange() {
            envelope.headers.get(EXCHANGE).unwrap_or_default()
        } else {
            &self.config.exchange
        }
    }

    /// Converts `envelope` to a message. On failure, returns the delivery's outcome and the reason.
    pub(super) fn convert(
        &self,
        envelope: &Envelope,
        now: Instant,
    ) -> Result<Message, (Outcome, String)> {
        let route = &self.config.route;
        let size = envelope.payload.len();
        let limit = route.max_message_bytes;
        if size > limit {
            let reason = format!("the message has {size} bytes; max_message_bytes is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        let reserved = reserved_routing_keys(self.exchange(envelope));
        let routing_key = match &self.config.queue {
            Some(queue) => queue.clone(),
            None => route
                .destination_name(envelope, &reserved)
                .map_err(|error| (Outcome::Dropped(error.cause), error.reason))?,
        };
        let builder = PropertyBuilder {
            persistent: self.config.persistent,
            allow_cc: self.allow_cc,
            allow_user_id: self.allow_user_id,
        };
        let (mut properties, dropped) = builder.for_envelope(envelope, now);
        let topic = envelope.topic.as_str();
        if self.config.queue.is_some() && !topic.is_empty() && envelope.dead_letter.is_none() {
            properties.headers.push((TOPIC.into(), topic.into()));
        }
        record_destination(&mut properties, self.exchange(envelope), &routing_key);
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
        if route.ack_on == AckOn::Stored {
            // The broker would not store a transient message.
            properties.delivery_mode = DeliveryMode::Persistent;
        } else if !self.config.persistent {
            properties.delivery_mode = DeliveryMode::Transient;
        }
        if properties.user_id.is_none() {
            properties.user_id.clone_from(&self.user_id);
        }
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
