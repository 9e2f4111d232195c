//! Converts routed messages to PUBLISH packets, for subscribers and for brokers.

use tokio::time::Instant;
use tracing::debug;
use weida_core::PeerIdentity;
use weida_engine::adapter::ValueKeys;
use weida_engine::{
    DropCause, Envelope, Headers, Outcome, Reason, Refusal, RetainPolicy, Route, Topic, Via,
};

use super::headers::{self, ConvertedProperties};
use super::topic::RESERVED_TOPICS;
use crate::codec::{BoxedProperties, Publish, PublishProperties, QoS, TopicName};

/// The limits of the listener or broker that receives the PUBLISH.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReceiverLimits {
    pub(super) qos: QoS,
    pub(super) max_message_bytes: usize,
    pub(super) retain_available: bool,
}

/// The converter of one route. It reuses the topic and properties of the previous message.
#[derive(Debug)]
pub(super) struct PublishConverter {
    route: Route,
    /// Whether every message is published with the RETAIN flag, even if it arrived without it.
    retain_all: bool,
    last_name: Option<(Topic, TopicName)>,
    last_properties: Option<CachedProperties>,
}

/// Encoded properties, and the parts of the envelope that they were made from.
#[derive(Debug)]
struct CachedProperties {
    headers: Headers,
    via: Via,
    content_type: Option<Box<str>>,
    peer: Option<PeerIdentity>,
    properties: BoxedProperties,
}

impl PublishConverter {
    pub(super) const fn new(route: Route, retain_all: bool) -> Self {
        Self {
            route,
            retain_all,
            last_name: None,
            last_properties: None,
        }
    }

    /// Returns whether the route publishes retained messages as such.
    pub(super) fn keeps_retain(&self) -> bool {
        !self.route.is_request && self.route.retain == RetainPolicy::AsPublished
    }

    /// Converts a message, or returns the outcome and reason to fail its delivery with.
    pub(super) fn publish(
        &mut self,
        envelope: &Envelope,
        limits: ReceiverLimits,
        now: Instant,
    ) -> Result<Publish, (Outcome, Reason)> {
        if envelope.is_expired(now) {
            return Err((Outcome::Expired, "the message expired".into()));
        }
        let is_retained = headers::is_retained(envelope);
        let retain = match self.route.retain {
            _ if self.retain_all => true,
            RetainPolicy::NeverForward if is_retained => {
                return Err((Outcome::Filtered, "the message is retained".into()));
            }
            RetainPolicy::AsPublished => {
                (is_retained || envelope.is_deletion()) && limits.retain_available
            }
            RetainPolicy::NeverForward | RetainPolicy::Strip => false,
        };
        let bytes = envelope.payload.len();
        let max = limits.max_message_bytes;
        if bytes > max {
            let reason = format!("the payload has {bytes} bytes; the destination accepts {max}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason.into()));
        }
        Ok(Publish {
            qos: limits.qos,
            retain,
            topic: self.topic_name(envelope)?,
            properties: PublishProperties {
                message: self.properties(envelope, now),
                ..PublishProperties::default()
            },
            payload: envelope.payload.clone(),
            ..Publish::default()
        })
    }

    fn topic_name(&mut self, envelope: &Envelope) -> Result<TopicName, (Outcome, Reason)> {
        if let Some((topic, name)) = &self.last_name
            && *topic == envelope.topic
        {
            return Ok(name.clone());
        }
        let text = self.route.destination_name(envelope, &RESERVED_TOPICS);
        let text = text.map_err(|error| (Outcome::Dropped(error.cause), error.reason.into()))?;
        // A receiver may close its connection over a control character (MQTT 5.0 §1.5.4).
        let name = TopicName::parse_strict(&text).map_err(|error| {
            let cause = match u16::try_from(text.len()) {
                Ok(_) => DropCause::BadName,
                Err(_) => DropCause::NameTooLong,
            };
            let reason = format!("invalid MQTT topic: {error}");
            (Outcome::Dropped(cause), reason.into())
        })?;
        if self.route.name_depends_only_on_topic() {
            self.last_name = Some((envelope.topic.clone(), name.clone()));
        }
        Ok(name)
    }

    fn properties(&mut self, envelope: &Envelope, now: Instant) -> BoxedProperties {
        let cacheable = envelope.expires_at.is_none()
            && envelope.trace.is_none()
            && envelope.dead_letter.is_none()
            && envelope.stored_peer_id.is_none();
        if cacheable
            && let Some(last) = &mut self.last_properties
            && last.headers == envelope.headers
            && last.via.len() == envelope.via.len()
            && last.content_type == envelope.content_type
            && last.peer == envelope.peer
        {
            // The loop marks depend on the topic, so they differ where nothing else does.
            if last.via != envelope.via {
                last.via.clone_from(&envelope.via);
                let pairs = &mut last.properties.user_properties;
                pairs.replace_last_value(&envelope.via.to_text());
            }
            return last.properties.clone();
        }
        let ConvertedProperties {
            properties,
            omitted,
        } = headers::from_envelope(envelope, now);
        if omitted > 0 {
            debug!(
                route = %self.route.name,
                left_out = omitted,
                "omitted properties that are not valid in MQTT"
            );
        }
        // The Payload Format Indicator is checked against each payload.
        let cacheable = cacheable && omitted == 0 && properties.payload_is_utf8.is_none();
        let properties = BoxedProperties::from(properties);
        if cacheable {
            self.last_properties = Some(CachedProperties {
                headers: envelope.headers.clone(),
                via: envelope.via.clone(),
                content_type: envelope.content_type.clone(),
                peer: envelope.peer,
                properties: properties.clone(),
            });
        }
        properties
    }
}

/// The retained messages of a destination, of which each topic has one.
#[derive(Debug, PartialEq)]
pub(crate) struct RetainedValues {
    /// Whether the route retains every message.
    pub(crate) retain_all: bool,
}

impl ValueKeys for RetainedValues {
    fn has_key(&self, route: &Route, envelope: &Envelope) -> bool {
        let is_retained = self.retain_all
            || (route.retain == RetainPolicy::AsPublished
                && (headers::is_retained(envelope) || envelope.is_deletion()));
        is_retained && !route.expects_reply(envelope)
    }

    fn key(&self, _: &Route, _: &Envelope) -> Option<Vec<String>> {
        Some(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_engine::Template;

    use super::*;
    use crate::routes::topic::MQTT;

    #[test]
    fn cached_values_do_not_leak_into_other_messages() {
        let route = |template| Route::new("r".into(), Template::parse(template, &MQTT).unwrap());
        let limits = ReceiverLimits {
            qos: QoS::AtLeastOnce,
            max_message_bytes: 16,
            retain_available: true,
        };
        let now = Instant::now();
        let messages = [
            ("a", "site", "1", &b"text"[..]),
            ("a", "site", "1", b"text"),
            ("a", "site", "2", b"text"),
            ("b", "site", "2", b"text"),
            ("a", "site", "2", b"text"),
            ("ab", "site", "2", b"text"),
            ("ba", "site", "2", b"text"),
            ("b", "mqtt.pfi", "1", b"text"),
            ("b", "mqtt.pfi", "1", b"\xff"),
            ("b", "mqtt.pfi", "1", b"text"),
        ];
        for template in ["out/{topic}", "out/{meta.site}"] {
            let mut cached = PublishConverter::new(route(template), false);
            for (topic, name, value, payload) in messages {
                let payload = Bytes::from_static(payload);
                let mut envelope = Envelope::new(Topic::new(&MQTT, topic), payload, now);
                envelope.headers.push(name, value).unwrap();
                for byte in topic.bytes() {
                    envelope.via.push([byte; 8]).unwrap();
                }
                let fresh =
                    PublishConverter::new(route(template), false).publish(&envelope, limits, now);
                assert_eq!(cached.publish(&envelope, limits, now), fresh);
            }
        }
    }
}
