//! Converts the properties of an AMQP 0-9-1 message to an envelope's headers and back.

mod field_text;

use std::borrow::Cow;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{AMQP_APP_ID, AMQP_TYPE, TIME};
use weida_engine::message::header_value;
use weida_engine::{DropCause, Envelope, HeaderType, Headers, HeadersError, Reply, Trace, Via};

use crate::amqp091::client::value::{DeliveryMode, is_short_string};
use crate::amqp091::{INVALID_UTF8_MARKER, Properties, ReceivedMessage, Table, Value};
use crate::commands;
use crate::headers::{
    ANNOTATION_PREFIX, APP_ID, CONTENT_ENCODING, CORRELATION_ID, CREATION_TIME, EXCHANGE,
    EXPIRATION, Field, KIND, MESSAGE_ID, PERSISTENT, PRIORITY, REPLY_TO, TIMESTAMP, USER_ID,
    add_gateway_headers, content_type_for, fields, is_from_amqp, is_in_trace, merge_repeated,
    push_application_header, push_durability, trace_context,
};
use crate::metrics::DroppedHeaders;
use crate::text::random_id;
use crate::topic::{ERROR, ID, PEER, SENT_TO, VIA, VIA_PROPERTY, is_forged};
use field_text::{from_text, to_text};

/// RabbitMQ's direct reply-to pseudo-queue.
pub(super) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// Ten years. RabbitMQ closes the channel if `expiration` is longer.
const MAX_EXPIRATION_MILLIS: u128 = 315_360_000_000;

/// Returns the `expiration` property of a message that expires `at`.
pub(super) fn expiration(at: Instant, now: Instant) -> Option<Box<str>> {
    // With 0, the message would expire unless a consumer is ready immediately.
    let remaining = at.saturating_duration_since(now).as_millis().max(1);
    (remaining <= MAX_EXPIRATION_MILLIS).then(|| remaining.to_string().into())
}

/// Maps an incoming message's properties into an envelope.
pub(super) struct PropertyMapper<'a> {
    pub(super) message: &'a ReceivedMessage,
    /// Whether the route replaces the topic, so that the routing key must be kept as a header.
    pub(super) rewrites_topic: bool,
    /// Whether to add the publisher's `user-id` as a header.
    pub(super) add_client_headers: bool,
    /// Whether the gateway sends the reply itself, so that `reply-to` and `correlation-id` must not
    /// be forwarded.
    pub(super) is_request: bool,
}

impl PropertyMapper<'_> {
    /// Fills the envelope.
    ///
    /// # Errors
    ///
    /// Returns the drop cause if the headers are too large, or if a header name is not UTF-8.
    pub(super) fn fill(self, envelope: &mut Envelope) -> Result<DroppedHeaders, DropCause> {
        let message = self.message;
        let properties = &self.message.properties;
        // The route performs the loop check.
        let via = properties.text_header(VIA);
        let via = via.or_else(|| properties.text_header(VIA_PROPERTY));
        envelope.via = match via {
            Some(via) if !is_new_attempt(message) => Via::parse(via).unwrap_or_default(),
            _ => Via::default(),
        };
        let names = properties.headers.iter().map(|(name, _)| &**name);
        let text = |name: &str| properties.text_header(name);
        envelope.trace = trace_context(names, text, &mut envelope.headers);
        let millis = properties.expiration.as_deref().map(str::parse);
        // 0 means "only if a consumer is ready", which the destination decides again.
        if let Some(Ok(millis @ 1..)) = millis {
            let lifetime = Duration::from_millis(millis);
            envelope.expires_at = envelope.received_at.checked_add(lifetime);
        }
        let mut writer = HeaderWriter::new(&mut envelope.headers);
        envelope.content_type = writer
            .valid(properties.content_type.as_deref())
            .map(Into::into);
        if !self.is_request {
            writer.properties([
                (CORRELATION_ID, properties.correlation_id.as_deref()),
                (REPLY_TO, properties.reply_to.as_deref()),
            ])?;
        }
        if self.add_client_headers {
            writer.properties([(USER_ID, properties.user_id.as_deref())])?;
        }
        let has_routing_key = self.rewrites_topic && !message.routing_key.is_empty();
        writer.properties([
            (
                EXCHANGE,
                Some(&*message.exchange).filter(|name| !name.is_empty()),
            ),
            (
                "amqp.routing-key",
                has_routing_key.then_some(&*message.routing_key),
            ),
            ("amqp.redelivered", message.redelivered.then_some("1")),
        ])?;
        writer.finish(properties, envelope.trace.as_deref())
    }
}

/// Returns whether the broker has dead-lettered `message` since a gateway published it. Retry
/// queues work this way, so the message may pass the same routes again.
///
/// `x-death` alone cannot tell: routes forward it, and RabbitMQ 4 resets its count on a publish.
fn is_new_attempt(message: &ReceivedMessage) -> bool {
    let properties = &message.properties;
    has_died(properties)
        && properties.text_header(SENT_TO)
            != Some(&sent_to(&message.exchange, &message.routing_key))
}

/// Adds the header by which [`is_new_attempt`] recognizes a message that has not moved since.
pub(super) fn record_destination(properties: &mut Properties, exchange: &str, routing_key: &str) {
    if has_died(properties) {
        let value = Value::Text(sent_to(exchange, routing_key).into());
        properties.headers.push((SENT_TO.into(), value));
    }
}

fn has_died(properties: &Properties) -> bool {
    matches!(properties.header("x-death"), Some(Value::Array(_)))
}

fn sent_to(exchange: &str, routing_key: &str) -> String {
    format!("{exchange}/{routing_key}")
}

/// Appends the properties and headers of a message or a reply.
struct HeaderWriter<'a> {
    headers: &'a mut Headers,
    dropped: DroppedHeaders,
}

impl<'a> HeaderWriter<'a> {
    fn new(headers: &'a mut Headers) -> Self {
        let dropped = DroppedHeaders::default();
        Self { headers, dropped }
    }

    /// Returns `text`, unless the sender's value was not UTF-8.
    fn valid<'t>(&mut self, text: Option<&'t str>) -> Option<&'t str> {
        let text = text?;
        if text.contains(INVALID_UTF8_MARKER) {
            self.dropped.others += 1;
            return None;
        }
        Some(text)
    }

    fn properties<'t>(
        &mut self,
        properties: impl IntoIterator<Item = (&'t str, Option<&'t str>)>,
    ) -> Result<(), DropCause> {
        for (name, value) in properties {
            let Some(value) = self.valid(value) else {
                continue;
            };
            // Only the IDs may be bytes in other protocols too.
            let (text, value_type) = match name {
                CORRELATION_ID | MESSAGE_ID => header_value::from_text(value),
                _ => (value, HeaderType::TEXT),
            };
            let pushed = self.headers.push_typed(name, text, value_type);
            pushed.map_err(too_large)?;
        }
        Ok(())
    }

    /// Appends everything that messages and replies have in common.
    fn finish(
        mut self,
        properties: &Properties,
        trace: Option<&Trace>,
    ) -> Result<DroppedHeaders, DropCause> {
        let priority = properties.priority.map(|value| value.to_string());
        let timestamp = properties.timestamp.map(|value| value.to_string());
        let millis = properties.timestamp.and_then(to_millis);
        let time = millis.map(|millis| millis.to_string());
        self.properties([
            (TIME, time.as_deref()),
            (CONTENT_ENCODING, properties.content_encoding.as_deref()),
            (MESSAGE_ID, properties.message_id.as_deref()),
            (PRIORITY, priority.as_deref()),
            (EXPIRATION, properties.expiration.as_deref()),
            (KIND, properties.kind.as_deref()),
            (APP_ID, properties.app_id.as_deref()),
            (TIMESTAMP, timestamp.as_deref()),
        ])?;
        for (name, value) in &properties.headers {
            if name.contains(INVALID_UTF8_MARKER) {
                return Err(DropCause::BadPayload);
            }
            match &**name {
                VIA | VIA_PROPERTY | ID | SENT_TO => {}
                name if is_in_trace(trace, self.headers, name) => {}
                name if is_forged(name) => self.dropped.reserved += 1,
                name => {
                    let (text, value_type) = to_text(value);
                    push_application_header(self.headers, name, &text, value_type)
                        .map_err(too_large)?;
                }
            }
        }
        let persistent = match properties.delivery_mode {
            DeliveryMode::Unset => "",
            DeliveryMode::Transient => "0",
            DeliveryMode::Persistent => "1",
        };
        push_durability(self.headers, PERSISTENT, persistent).map_err(too_large)?;
        Ok(self.dropped)
    }
}

/// Converts a `timestamp` to the message's time. Several clients write 0 for none.
fn to_millis(seconds: u64) -> Option<i64> {
    let millis = i64::try_from(seconds).ok()?.checked_mul(1000)?;
    (millis > 0).then_some(millis)
}

const fn too_large(_error: HeadersError) -> DropCause {
    DropCause::HeadersTooLarge
}

/// Builds the properties of outgoing messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct PropertyBuilder {
    /// Whether a message is persistent unless a 0-9-1 publisher chose its delivery mode.
    pub(super) persistent: bool,
    /// Whether `CC` and `BCC` are forwarded. They add routing keys, so the operator must opt in.
    pub(super) allow_cc: bool,
    /// Whether `user-id` is forwarded. The broker checks it against the gateway's login.
    pub(super) allow_user_id: bool,
}

impl PropertyBuilder {
    /// Returns the properties for an envelope, and the number of dropped headers.
    pub(super) fn for_envelope(self, envelope: &Envelope, now: Instant) -> (Properties, u64) {
        let envelope = &*envelope.to_binding(Binding::Amqp);
        let declared = envelope.content_type.as_deref();
        let content_type = content_type_for(declared, &envelope.headers, &envelope.payload);
        let (mut properties, dropped) = self.for_headers(&envelope.headers, content_type);
        if envelope.dead_letter.is_some() {
            // A dead letter must stay until an operator has seen it.
            properties.expiration = None;
        } else if properties.expiration.is_none() {
            properties.expiration = envelope.expires_at.and_then(|at| expiration(at, now));
        }
        add_gateway_headers(envelope, |name, value| {
            properties.headers.push((name.into(), value.into()));
        });
        identify(&mut properties, &envelope.headers, || {
            envelope.id.to_string().into()
        });
        (properties, dropped)
    }

    /// Returns the properties of a reply to a 0-9-1 requester.
    pub(super) fn for_reply(self, reply: &Reply) -> Properties {
        let reply = &*reply.to_binding(Binding::Amqp);
        let declared = reply.content_type.as_deref();
        let content_type = content_type_for(declared, &reply.headers, &reply.payload);
        let (mut properties, _) = self.for_headers(&reply.headers, content_type);
        if let Some(peer) = &reply.peer {
            let peer = peer.to_string();
            properties.headers.push((PEER.into(), Value::from(&*peer)));
        }
        if let Some(failure) = reply.failure {
            properties
                .headers
                .push((ERROR.into(), failure.as_str().into()));
        }
        identify(&mut properties, &reply.headers, random_id);
        properties
    }

    fn for_headers(self, headers: &Headers, content_type: Option<&str>) -> (Properties, u64) {
        let mut properties = Properties {
            delivery_mode: match (headers.get(PERSISTENT), self.persistent) {
                (Some(""), _) => DeliveryMode::Unset,
                (Some("1"), _) | (None, true) => DeliveryMode::Persistent,
                (Some(_), _) | (None, false) => DeliveryMode::Transient,
            },
            ..Properties::default()
        };
        if let Some(text) = content_type {
            let text = encode(text, HeaderType::TEXT);
            properties.content_type =
                short_or_header(&text, "x-content-type", &mut properties.headers);
        }
        let mut dropped = 0;
        for (field, text, value_type) in fields(headers) {
            match field {
                Field::Property(USER_ID) if !self.allow_user_id => {}
                // RabbitMQ's time to live is per queue, so the sender's value applies again.
                Field::Property(EXPIRATION) if headers.get(PERSISTENT).is_none() => {}
                Field::Property(name) => set_property(&mut properties, name, text, value_type),
                Field::Application(name) if !self.allow_cc && commands::AMQP091.contains(&name) => {
                    dropped += 1;
                }
                Field::Application(name) => {
                    properties
                        .headers
                        .push((name.into(), to_value(text, value_type)));
                }
            }
        }
        merge_repeated(&mut properties.headers, |name| &**name, append);
        (properties, dropped)
    }
}

/// Sets the property that the envelope header `name` holds, or its equivalent.
fn set_property(properties: &mut Properties, name: &str, text: &str, value_type: HeaderType) {
    let owned = || Some(Box::from(text));
    let headers = &mut properties.headers;
    let mut encoded = |header| short_or_header(&encode(text, value_type), header, headers);
    match name {
        CONTENT_ENCODING => properties.content_encoding = encoded("x-content-encoding"),
        // `lapin` reads a short string with NUL, but cannot write it.
        MESSAGE_ID if text.contains('\0') => headers.push(("x-message-id".into(), text.into())),
        MESSAGE_ID => properties.message_id = encoded("x-message-id"),
        PRIORITY => properties.priority = text.parse().ok(),
        EXPIRATION => {
            let millis = text.parse::<u128>();
            if millis.is_ok_and(|millis| millis <= MAX_EXPIRATION_MILLIS) {
                properties.expiration = owned();
            }
        }
        AMQP_TYPE => properties.kind = short_or_header(text, name, headers),
        AMQP_APP_ID => properties.app_id = short_or_header(text, name, headers),
        USER_ID => properties.user_id = owned(),
        TIMESTAMP => properties.timestamp = text.parse().ok(),
        TIME | CREATION_TIME => {
            properties.timestamp = text.parse().ok().map(|millis: u64| millis / 1000);
        }
        CORRELATION_ID => properties.correlation_id = encoded("x-correlation-id"),
        // RabbitMQ would close the channel, which has no consumer for direct replies.
        REPLY_TO if text == DIRECT_REPLY_TO => headers.push(("x-reply-to".into(), text.into())),
        REPLY_TO => properties.reply_to = short_or_header(text, "x-reply-to", headers),
        _ => {
            // RabbitMQ converts the same annotations to headers.
            if let Some(name) = name.strip_prefix(ANNOTATION_PREFIX)
                && name.starts_with("x-")
                && name != VIA
                && !is_forged(name)
            {
                headers.push((name.into(), to_value(text, value_type)));
            }
        }
    }
}

/// Returns `text` if a property can hold it, and otherwise adds it as the header `name`.
fn short_or_header(text: &str, name: &str, headers: &mut Table) -> Option<Box<str>> {
    if is_short_string(text) {
        return Some(text.into());
    }
    headers.push((name.into(), text.into()));
    None
}

/// Encodes a property that `lapin` cannot write, or that would change if the broker returned it.
fn encode(text: &str, value_type: HeaderType) -> Cow<'_, str> {
    let is_allowed = |text: &str| !text.contains(['\0', INVALID_UTF8_MARKER]);
    header_value::to_text(text, value_type, is_allowed)
}

fn to_value(text: &str, value_type: HeaderType) -> Value {
    from_text(text, value_type).unwrap_or_else(|| text.into())
}

/// Collects the values of a repeated header in an array.
fn append(first: &mut Value, later: &Value) {
    match first {
        Value::Array(values) => values.push(later.clone()),
        _ => *first = Value::Array(vec![first.clone(), later.clone()]),
    }
}

/// Gives a message without a `message-id` the ID by which a `basic.return` is matched to it. A
/// resend has the same one, so consumers can detect it.
fn identify(properties: &mut Properties, headers: &Headers, id: impl FnOnce() -> Box<str>) {
    match (&properties.message_id, is_from_amqp(headers)) {
        (Some(_), _) => {}
        (None, true) => properties.headers.push((ID.into(), Value::Text(id()))),
        (None, false) => properties.message_id = Some(id()),
    }
}

/// Returns the properties of the empty reply that reports a failed request.
pub(super) fn error_properties(error: &str) -> Properties {
    Properties {
        headers: vec![(ERROR.into(), error.into())],
        delivery_mode: DeliveryMode::Transient,
        message_id: Some(random_id()),
        ..Properties::default()
    }
}

/// Converts a 0-9-1 responder's reply. Its correlation ID is the gateway's, and is left out.
///
/// # Errors
///
/// Returns the drop cause if the headers are too large, or if a header name is not UTF-8.
pub(super) fn to_reply(message: ReceivedMessage) -> Result<Reply, DropCause> {
    let properties = &message.properties;
    let mut reply = Reply {
        payload: message.payload,
        ..Reply::default()
    };
    let mut writer = HeaderWriter::new(&mut reply.headers);
    reply.content_type = writer
        .valid(properties.content_type.as_deref())
        .map(Into::into);
    writer.properties([(REPLY_TO, properties.reply_to.as_deref())])?;
    writer.finish(properties, None)?;
    reply.headers.mark_cloud_event(Binding::Amqp);
    Ok(reply)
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
mod tests;
