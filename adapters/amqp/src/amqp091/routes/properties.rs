//! Converts the properties of an AMQP 0-9-1 message to an envelope's headers and back.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_bridge::{DropCause, Envelope, HeaderType, Headers, HeadersError, Reply, Trace, Via};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

use super::field_text::{from_text, to_text};
use crate::amqp091::{INVALID_UTF8_MARKER, Properties, ReceivedMessage, Table, Value};
use crate::metrics::DroppedHeaders;
use crate::names::{ERROR, PEER, VIA, is_forged};
use crate::text::LEGACY_TYPE_PREFIX;

const CONTENT_ENCODING: &str = "content-encoding";
const MESSAGE_ID: &str = "message-id";
const PERSISTENT: &str = "amqp.persistent";
const PRIORITY: &str = "amqp.priority";
const KIND: &str = "amqp.type";
const APP_ID: &str = "amqp.app-id";
const TIMESTAMP: &str = "amqp.timestamp";

/// Maps an incoming message's properties into an envelope.
pub(super) struct PropertyMapper<'a> {
    pub(super) message: &'a ReceivedMessage,
    /// Whether the route replaces the topic, so that the routing key must be kept as a header.
    pub(super) rewrites_topic: bool,
    /// Whether to add the publisher's `user-id` as a header.
    pub(super) add_client_headers: bool,
}

impl PropertyMapper<'_> {
    /// Fills the envelope.
    ///
    /// # Errors
    ///
    /// Returns the drop cause if the headers are too large, or if a header name is not UTF-8.
    pub(super) fn fill(self, envelope: &mut Envelope) -> Result<DroppedHeaders, DropCause> {
        let properties = &self.message.properties;
        let mut dropped = DroppedHeaders::default();
        envelope.content_type = self
            .valid_text(properties.content_type.as_deref(), &mut dropped)
            .map(Into::into);
        if let Some(text) = &properties.expiration
            && let Ok(millis) = text.parse()
        {
            envelope.expires_at = envelope
                .received_at
                .checked_add(Duration::from_millis(millis));
        }
        // Add the properties that round-trip before the informational headers, which are optional.
        let number = |value: Option<u64>| value.map(|value| value.to_string());
        let text = |value: &Option<Box<str>>| value.as_deref().map(str::to_owned);
        for (name, value) in [
            (CONTENT_ENCODING, text(&properties.content_encoding)),
            (MESSAGE_ID, text(&properties.message_id)),
            (PERSISTENT, (!properties.persistent).then(|| "0".to_owned())),
            (PRIORITY, number(properties.priority.map(u64::from))),
            (KIND, text(&properties.kind)),
            (APP_ID, text(&properties.app_id)),
            (TIMESTAMP, number(properties.timestamp)),
        ] {
            if let Some(value) = self.valid_text(value.as_deref(), &mut dropped) {
                let pushed = envelope.headers.push(name, value);
                pushed.map_err(|_too_large| DropCause::HeadersTooLarge)?;
            }
        }
        self.copy_headers(envelope, &mut dropped)?;
        self.add_origin_headers(&mut envelope.headers);
        Ok(dropped)
    }

    fn copy_headers(
        &self,
        envelope: &mut Envelope,
        dropped: &mut DroppedHeaders,
    ) -> Result<(), DropCause> {
        let (mut parent, mut state) = (None, None);
        for (name, value) in &self.message.properties.headers {
            if name.contains(INVALID_UTF8_MARKER) {
                return Err(DropCause::BadPayload);
            }
            match (&**name, value) {
                // The route performs the loop check.
                (VIA, Value::Text(text)) => envelope.via = Via::parse(text).unwrap_or_default(),
                ("traceparent", Value::Text(text))
                    if TraceContext::parse_traceparent(text).is_ok() =>
                {
                    parent = Some(text.to_string());
                }
                ("tracestate", Value::Text(text)) => {
                    state = fit_tracestate(text).map(str::to_owned);
                }
                // The broker sets these. `add_origin_headers` adds them under other names.
                ("x-delivery-count" | "x-death", _) => {}
                (name, _) if is_forged(name) => dropped.reserved += 1,
                (name, value) => {
                    let (text, value_type) = to_text(value);
                    let pushed = envelope.headers.push_typed(name, text, value_type);
                    pushed.map_err(|_too_large| DropCause::HeadersTooLarge)?;
                }
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        Ok(())
    }

    /// Adds informational headers about the message's origin, as far as the size limit allows.
    fn add_origin_headers(&self, headers: &mut Headers) {
        let message = self.message;
        let properties = &message.properties;
        let header = |name| {
            properties
                .header(name)
                .map(|value| to_text(value).0.into_owned())
        };
        let text = |value: &str| {
            (!value.is_empty() && !value.contains(INVALID_UTF8_MARKER)).then(|| value.to_owned())
        };
        let owned = |value: &Option<Box<str>>| value.as_deref().and_then(text);
        let user_id = owned(&properties.user_id).filter(|_| self.add_client_headers);
        let key = text(&message.routing_key).filter(|_| self.rewrites_topic);
        for (name, value) in [
            ("amqp.user-id", user_id),
            ("amqp.exchange", text(&message.exchange)),
            ("amqp.routing-key", key),
            ("amqp.correlation-id", owned(&properties.correlation_id)),
            ("amqp.reply-to", owned(&properties.reply_to)),
            (
                "amqp.redelivered",
                message.redelivered.then(|| "1".to_owned()),
            ),
            ("amqp.delivery-count", header("x-delivery-count")),
            ("amqp.death", header("x-death")),
        ] {
            if let Some(value) = value {
                let _: Result<(), HeadersError> = headers.push(name, value);
            }
        }
    }

    fn valid_text<'t>(
        &self,
        text: Option<&'t str>,
        dropped: &mut DroppedHeaders,
    ) -> Option<&'t str> {
        let is_invalid = text.is_some_and(|text| text.contains(INVALID_UTF8_MARKER));
        dropped.others += u64::from(is_invalid);
        text.filter(|_| !is_invalid)
    }
}

/// Ten years. RabbitMQ closes the channel if `expiration` is longer.
const MAX_EXPIRATION_MILLIS: u128 = 315_360_000_000;

/// Builds the properties of outgoing messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct PropertyBuilder {
    pub(super) persistent: bool,
    /// Whether `CC` and `BCC` are forwarded. They add routing keys, so the operator must opt in.
    pub(super) allow_cc: bool,
}

impl PropertyBuilder {
    /// Returns the properties for an envelope, and the number of dropped headers.
    pub(super) fn for_envelope(self, envelope: &Envelope, now: Instant) -> (Properties, u64) {
        let (mut properties, dropped) = self.for_headers(&envelope.headers);
        properties.content_type = envelope.content_type.clone();
        properties.expiration = envelope.expires_at.and_then(|at| {
            // With 0, the message would expire unless a consumer is ready immediately.
            let remaining = at.saturating_duration_since(now).as_millis().max(1);
            (remaining <= MAX_EXPIRATION_MILLIS).then(|| remaining.to_string().into())
        });
        let mut push = |name: &str, value: &str| {
            properties.headers.push((name.into(), value.into()));
        };
        if let Some(trace) = &envelope.trace {
            push("traceparent", &trace.parent);
            if let Some(state) = &trace.state {
                push("tracestate", state);
            }
        }
        if let Some(peer) = envelope.peer_text() {
            push(PEER, &peer);
        }
        if !envelope.via.is_empty() {
            push(VIA, &envelope.via.to_string());
        }
        (properties, dropped)
    }

    fn for_headers(self, headers: &Headers) -> (Properties, u64) {
        let mut properties = Properties {
            persistent: self.persistent && headers.get(PERSISTENT) != Some("0"),
            ..Properties::default()
        };
        let mut dropped = 0;
        let mut table = Table::new();
        // Earlier versions sent a header's type as a separate header. Such messages may still come
        // from a spool or from an older gateway.
        let tags = headers.iter().filter_map(|(name, code)| {
            Some((
                name.strip_prefix(LEGACY_TYPE_PREFIX)?,
                HeaderType::from_code(*code.as_bytes().first()?),
            ))
        });
        let tags: HashMap<&str, HeaderType> = tags.collect();
        for (name, value, value_type) in headers.iter_typed() {
            let owned = || Some(Box::from(value));
            match name {
                CONTENT_ENCODING => properties.content_encoding = owned(),
                MESSAGE_ID => properties.message_id = owned(),
                PRIORITY => properties.priority = value.parse().ok(),
                KIND => properties.kind = owned(),
                APP_ID => properties.app_id = owned(),
                TIMESTAMP => properties.timestamp = value.parse().ok(),
                "CC" | "BCC" if !self.allow_cc => dropped += 1,
                _ if is_reserved(name, HeaderDirection::External) || is_protocol_field(name) => {}
                _ => {
                    let typed = from_text(value, tags.get(name).copied().unwrap_or(value_type));
                    table.push((name.into(), typed.unwrap_or_else(|| value.into())));
                }
            }
        }
        properties.headers = table;
        (properties, dropped)
    }

    /// Returns the properties of a reply to a 0-9-1 requester.
    pub(super) fn for_reply(self, reply: &Reply) -> Properties {
        let (mut properties, _) = self.for_headers(&reply.headers);
        properties.content_type = reply.content_type.clone();
        if let Some(peer) = &reply.peer {
            let peer = peer.to_string();
            properties.headers.push((PEER.into(), Value::from(&*peer)));
        }
        properties
    }
}

/// Returns the properties of the empty reply that reports a failed request.
pub(super) fn error_properties(error: &str) -> Properties {
    Properties {
        headers: vec![(ERROR.into(), error.into())],
        ..Properties::default()
    }
}

/// Converts a 0-9-1 responder's reply. Headers beyond the size limit are dropped.
pub(super) fn to_reply(message: ReceivedMessage) -> Reply {
    let mut reply = Reply {
        content_type: message.properties.content_type.clone(),
        payload: message.payload,
        ..Reply::default()
    };
    for (name, value) in &message.properties.headers {
        if &**name == VIA || is_forged(name) || name.contains(INVALID_UTF8_MARKER) {
            continue;
        }
        let (text, value_type) = to_text(value);
        if reply.headers.push_typed(name, text, value_type).is_err() {
            break;
        }
    }
    reply
}

/// Returns the routing keys that the `CC` and `BCC` headers add to a message.
pub(super) fn cc_keys(properties: &Properties) -> impl Iterator<Item = &str> {
    let headers = properties.headers.iter();
    let keys = headers.flat_map(|(name, value)| match (&**name, value) {
        ("CC" | "BCC", Value::Array(keys)) => keys.as_slice(),
        _ => &[],
    });
    keys.filter_map(|key| match key {
        Value::Text(key) => Some(&**key),
        Value::Octets(key) | Value::Bytes(key) => std::str::from_utf8(key).ok(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_bridge::Topic;

    use super::*;

    const BUILDER: PropertyBuilder = PropertyBuilder {
        persistent: true,
        allow_cc: false,
    };

    #[test]
    fn cc_and_bcc_headers_are_routing_keys() {
        let header = |name: &str, key: &str| (name.into(), Value::Array(vec![key.into()]));
        let properties = Properties {
            headers: vec![header("CC", "a"), header("x", "b"), header("BCC", "c")],
            ..Properties::default()
        };
        assert_eq!(cc_keys(&properties).collect::<Vec<_>>(), ["a", "c"]);
    }

    fn envelope() -> Envelope {
        Envelope::new(Topic::default(), Bytes::new(), Instant::now())
    }

    #[test]
    fn stored_message_keeps_its_peer_header() {
        let mut stored = envelope();
        stored.stored_peer_id = Some("sha256:ab".into());
        let (properties, _) = BUILDER.for_envelope(&stored, Instant::now());
        assert_eq!(
            properties.headers,
            [(PEER.into(), Value::from("sha256:ab"))]
        );
    }

    fn received(properties: Properties) -> ReceivedMessage {
        ReceivedMessage {
            exchange: "orders".into(),
            routing_key: "eu.new".into(),
            redelivered: false,
            properties,
            payload: Bytes::new(),
        }
    }

    fn convert(message: &ReceivedMessage) -> Result<(Envelope, DroppedHeaders), DropCause> {
        let mut envelope = envelope();
        let mapper = PropertyMapper {
            message,
            rewrites_topic: false,
            add_client_headers: false,
        };
        let dropped = mapper.fill(&mut envelope)?;
        Ok((envelope, dropped))
    }

    /// Properties and their types survive a route from a queue to an exchange.
    #[test]
    fn every_property_round_trips() {
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let sent = Properties {
            content_type: Some("text/plain".into()),
            content_encoding: Some("gzip".into()),
            headers: vec![
                ("site".into(), "7".into()),
                ("count".into(), Value::I32(5)),
                ("list".into(), Value::Array(vec![Value::Bool(true)])),
                ("traceparent".into(), trace.into()),
            ],
            persistent: true,
            priority: Some(4),
            expiration: Some("60000".into()),
            message_id: Some("id-1".into()),
            timestamp: Some(1_700_000_000),
            kind: Some("order".into()),
            app_id: Some("shop".into()),
            ..Properties::default()
        };
        let (converted, dropped) = convert(&received(sent.clone())).unwrap();
        assert_eq!(dropped, DroppedHeaders::default());
        assert_eq!(converted.headers.get("count"), Some("5"));
        assert_eq!(converted.headers.get("amqp.t.count"), None);
        assert_eq!(converted.headers.get("amqp.exchange"), Some("orders"));
        assert_eq!(converted.trace.as_ref().unwrap().parent, trace);
        let (restored, dropped) = BUILDER.for_envelope(&converted, converted.received_at);
        assert_eq!((restored, dropped), (sent, 0));
    }

    /// A publisher's `user-id` becomes a header only if the route enables it, and is never
    /// forwarded as a property.
    #[test]
    fn user_id_is_not_an_identity() {
        let message = received(Properties {
            user_id: Some("root".into()),
            ..Properties::default()
        });
        let (converted, _) = convert(&message).unwrap();
        assert_eq!(converted.headers.get("amqp.user-id"), None);
        let mut with_client_headers = envelope();
        let mapper = PropertyMapper {
            message: &message,
            rewrites_topic: false,
            add_client_headers: true,
        };
        mapper.fill(&mut with_client_headers).unwrap();
        assert_eq!(
            with_client_headers.headers.get("amqp.user-id"),
            Some("root")
        );
        assert!(with_client_headers.peer.is_none());
        let (restored, _) =
            BUILDER.for_envelope(&with_client_headers, with_client_headers.received_at);
        assert_eq!(restored.user_id, None);
    }

    /// Reserved headers are removed in both directions.
    #[test]
    fn reserved_headers_are_removed_and_counted() {
        let names = ["X-Weida-Peer", "gateway.principal", "mqtt.retain", "ok"];
        let headers = names.map(|name| (Box::from(name), Value::from("x")));
        let (converted, dropped) = convert(&received(Properties {
            headers: headers.into(),
            persistent: true,
            ..Properties::default()
        }))
        .unwrap();
        assert_eq!(dropped.reserved, 3);
        assert_eq!(converted.headers.get("ok"), Some("x"));
        let mut from_peer = envelope();
        for name in ["x-weida-peer", "gateway.principal", "mqtt.qos", "CC", "ok"] {
            from_peer.headers.push(name, "x").unwrap();
        }
        let (restored, dropped) = BUILDER.for_envelope(&from_peer, from_peer.received_at);
        assert_eq!(restored.headers, vec![("ok".into(), "x".into())]);
        assert_eq!(dropped, 1, "CC would add a routing key");
    }

    #[test]
    fn oversized_headers_and_invalid_names_are_rejected() {
        let header_count = |count: usize, name: &str| {
            let header = |n: usize| (format!("{name}{n}").into(), Value::I32(7));
            convert(&received(Properties {
                headers: (0..count).map(header).collect(),
                persistent: true,
                ..Properties::default()
            }))
            .map(|(converted, _)| converted.headers.len())
        };
        assert_eq!(
            header_count(1000, "k"),
            Ok(1001),
            "1000 headers plus `amqp.exchange`"
        );
        assert_eq!(header_count(20_000, "k"), Err(DropCause::HeadersTooLarge));
        assert_eq!(header_count(1, "\u{1a}"), Err(DropCause::BadPayload));
    }

    #[test]
    fn legacy_type_headers_are_applied() {
        let mut old = envelope();
        old.headers.push("count", "5").unwrap();
        old.headers.push("amqp.t.count", "I").unwrap();
        let (properties, _) = BUILDER.for_envelope(&old, old.received_at);
        assert_eq!(properties.headers, [("count".into(), Value::I32(5))]);
    }

    #[test]
    fn expiration_is_in_milliseconds() {
        let mut converted = envelope();
        let now = converted.received_at;
        for (remaining, expected) in [(1500, "1500"), (0, "1")] {
            converted.expires_at = Some(now + Duration::from_millis(remaining));
            let (properties, _) = BUILDER.for_envelope(&converted, now);
            assert_eq!(properties.expiration.as_deref(), Some(expected));
        }
        converted.expires_at = Some(now + Duration::from_secs(u32::MAX.into()));
        let (properties, _) = BUILDER.for_envelope(&converted, now);
        assert_eq!(properties.expiration, None, "the broker would reject it");
    }
}
