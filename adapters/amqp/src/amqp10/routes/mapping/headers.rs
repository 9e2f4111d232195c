//! Converts the sections of an AMQP 1.0 message to an envelope's headers and back.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{AMQP_APP_ID, AMQP_TYPE, TIME};
use weida_engine::{Envelope, HeaderNames, HeaderType, Headers, HeadersError, Via};

use super::body::{read_body, write_body};
use super::value_text::{from_text, to_text};
use super::{JMS_REPLY_TO, LOCKED_UNTIL};
use crate::amqp10::codec::{Message, Value};
use crate::commands::CC_ANNOTATION;
use crate::headers::{
    ANNOTATION_PREFIX, APP_ID_ANNOTATION, CONTENT_ENCODING, CORRELATION_ID, CREATION_TIME, DURABLE,
    EXCHANGE, EXPIRATION, Field, KIND_ANNOTATION, MESSAGE_ID, PERSISTENT, PRIORITY, REPLY_TO,
    TIMESTAMP, add_gateway_headers, fields, is_in_trace, merge_repeated, push_application_header,
    push_durability, trace_context,
};
use crate::metrics::DroppedHeaders;
use crate::stream::STREAM_OFFSET;
use crate::topic::{VIA, VIA_PROPERTY, is_forged, property_name};

const TO: &str = "amqp.to";
const ABSOLUTE_EXPIRY_TIME: &str = "amqp.absolute-expiry-time";
const GROUP_ID: &str = "amqp.group-id";
const GROUP_SEQUENCE: &str = "amqp.group-sequence";
const REPLY_TO_GROUP_ID: &str = "amqp.reply-to-group-id";
const FOOTER_PREFIX: &str = "amqp.footer.";

/// Maps an incoming message's properties and body into an envelope.
pub(crate) struct PropertyMapper<'a> {
    /// Whether a string or binary `amqp-value` body becomes its plain bytes.
    pub(crate) text_body: bool,
    /// Headers that describe the client.
    pub(crate) client_headers: &'a [(&'static str, &'a str)],
    /// The headers that the route removes.
    pub(crate) removed_headers: &'a HeaderNames,
    /// Whether the sender is a broker. Clients of a listener could forge loop marks and origins.
    pub(crate) is_from_broker: bool,
    /// Whether the gateway sends the reply itself, so that `reply-to` and `correlation-id` must not
    /// be forwarded.
    pub(crate) is_request: bool,
}

impl PropertyMapper<'_> {
    /// Fills an envelope with everything but its topic.
    ///
    /// # Errors
    /// Fails if the headers are too large.
    pub(crate) fn fill(
        self,
        message: &Message,
        envelope: &mut Envelope,
    ) -> Result<DroppedHeaders, HeadersError> {
        let mut dropped = DroppedHeaders::default();
        read_body(message, self.text_body, envelope)?;
        envelope.expires_at = expiry_time(message, envelope.received_at);
        let properties = &message.application_properties;
        let names = pairs(properties)
            .iter()
            .filter_map(|(key, _)| key.as_text());
        let text = |name: &str| properties.get(name)?.as_text();
        envelope.trace = trace_context(names, text, &mut envelope.headers);
        let headers = &mut envelope.headers;
        self.push_properties(message, headers)?;
        for (name, value) in entries(&message.application_properties, &mut dropped.others) {
            match (name, value.as_text()) {
                (VIA | VIA_PROPERTY, Some(text)) if self.is_from_broker => {
                    envelope.via = Via::parse(text).unwrap_or_default();
                }
                _ if name == VIA || is_forged(name) => dropped.reserved += 1,
                _ if is_in_trace(envelope.trace.as_deref(), headers, name)
                    || self.is_removed(name) => {}
                _ => {
                    let (text, value_type) = to_text(value);
                    push_application_header(headers, name, &text, value_type)?;
                }
            }
        }
        for (name, value) in entries(&message.message_annotations, &mut dropped.others) {
            match (name, value.as_text()) {
                // Brokers add these to describe the delivery.
                ("x-exchange", Some("")) | ("x-routing-key" | STREAM_OFFSET | LOCKED_UNTIL, _)
                    if self.is_from_broker => {}
                ("x-exchange", _) if self.is_from_broker => self.push(headers, EXCHANGE, value)?,
                (JMS_REPLY_TO, _) if self.is_request => {}
                _ if !is_forwarded(name) => dropped.reserved += 1,
                _ => self.push(headers, &format!("{ANNOTATION_PREFIX}{name}"), value)?,
            }
        }
        for (name, value) in entries(&message.footer, &mut dropped.others) {
            if is_forwarded(name) {
                self.push(headers, &format!("{FOOTER_PREFIX}{name}"), value)?;
            } else {
                dropped.reserved += 1;
            }
        }
        // This section is addressed to the gateway, as the next hop. [AMQP10 3.2.2]
        if message.delivery_annotations != Value::Null {
            dropped.others += 1;
        }
        let durable = if message.header.durable { "1" } else { "0" };
        push_durability(headers, DURABLE, durable)?;
        Ok(dropped)
    }

    fn push_properties(
        &self,
        message: &Message,
        headers: &mut Headers,
    ) -> Result<(), HeadersError> {
        let header = &message.header;
        let properties = &message.properties;
        let reply_to = if self.is_request {
            None
        } else {
            properties.reply_to.as_deref()
        };
        let texts = [
            (CONTENT_ENCODING, properties.content_encoding.as_deref()),
            (TO, properties.to.as_deref()),
            (REPLY_TO, reply_to),
            (GROUP_ID, properties.group_id.as_deref()),
            (REPLY_TO_GROUP_ID, properties.reply_to_group_id.as_deref()),
        ];
        let texts = texts
            .into_iter()
            .filter_map(|(name, text)| Some((name, text?)));
        for (name, text) in texts.chain(self.client_headers.iter().copied()) {
            if !self.is_removed(name) {
                headers.push(name, text)?;
            }
        }
        for (name, number) in [
            // Several clients write 0 for a message without a time.
            (TIME, properties.creation_time.filter(|millis| *millis > 0)),
            (PRIORITY, header.priority.map(i64::from)),
            (EXPIRATION, header.ttl_millis.map(i64::from)),
            (ABSOLUTE_EXPIRY_TIME, properties.absolute_expiry_time),
            (CREATION_TIME, properties.creation_time),
            (GROUP_SEQUENCE, properties.group_sequence.map(i64::from)),
        ] {
            if let Some(number) = number
                && !self.is_removed(name)
            {
                headers.push(name, number.to_string())?;
            }
        }
        if properties.message_id != Value::Null {
            self.push(headers, MESSAGE_ID, &properties.message_id)?;
        }
        if properties.correlation_id != Value::Null && !self.is_request {
            self.push(headers, CORRELATION_ID, &properties.correlation_id)?;
        }
        Ok(())
    }

    fn push(&self, headers: &mut Headers, name: &str, value: &Value) -> Result<(), HeadersError> {
        if self.is_removed(name) {
            return Ok(());
        }
        let (text, value_type) = to_text(value);
        headers.push_typed(name, text, value_type)
    }

    fn is_removed(&self, name: &str) -> bool {
        self.removed_headers.contains(name)
    }
}

fn pairs(section: &Value) -> &[(Value, Value)] {
    match section {
        Value::Map(pairs) => pairs,
        _ => &[],
    }
}

/// Iterates over the entries of a map section, and counts those without a text key in `dropped`.
fn entries<'a>(
    section: &'a Value,
    dropped: &mut u64,
) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
    let pairs = pairs(section);
    *dropped += pairs
        .iter()
        .filter(|(key, _)| key.as_text().is_none())
        .count() as u64;
    pairs
        .iter()
        .filter_map(|(key, value)| Some((key.as_text()?, value)))
}

/// Returns whether an annotation of this name may pass the gateway.
fn is_forwarded(name: &str) -> bool {
    !matches!(name, VIA | CC_ANNOTATION) && !is_forged(name)
}

/// Returns the earlier of the expiry times from `ttl` and `absolute-expiry-time`.
fn expiry_time(message: &Message, now: Instant) -> Option<Instant> {
    let ttl = message.header.ttl_millis;
    let ttl = ttl.map(|millis| Duration::from_millis(millis.into()));
    let until = message.properties.absolute_expiry_time;
    // Several clients write 0 for a message that does not expire.
    let until = until.and_then(|millis| u64::try_from(millis).ok().filter(|millis| *millis > 0));
    let until = until.map(|millis| {
        let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH);
        Duration::from_millis(millis).saturating_sub(wall_clock.unwrap_or_default())
    });
    let remaining = ttl.into_iter().chain(until).min()?;
    now.checked_add(remaining)
}

/// Builds the AMQP message for an envelope.
pub(crate) fn from_envelope(
    envelope: &Envelope,
    subject: &str,
    delivery_count: u32,
    now: Instant,
) -> Message {
    let envelope = &*envelope.to_binding(Binding::Amqp);
    let content_type = envelope.content_type.as_deref();
    let mut message = from_headers(&envelope.headers, &envelope.payload, content_type);
    message.properties.subject = (!subject.is_empty()).then(|| subject.into());
    message.header.delivery_count = delivery_count;
    if envelope.dead_letter.is_some() {
        // A dead letter must stay until an operator has seen it.
        message.header.ttl_millis = None;
        message.properties.absolute_expiry_time = None;
    } else if let Some(at) = envelope.expires_at
        && message
            .properties
            .absolute_expiry_time
            .is_none_or(|millis| millis <= 0)
    {
        let remaining = at.saturating_duration_since(now).as_millis().max(1);
        let remaining = u32::try_from(remaining).unwrap_or(u32::MAX);
        // The time in the gateway is deducted in whole seconds, so a prompt message is unchanged.
        let ttl = message.header.ttl_millis.unwrap_or(remaining);
        message.header.ttl_millis = Some(ttl - ttl.saturating_sub(remaining) / 1000 * 1000);
    }
    add_gateway_headers(envelope, |name, value| set_text(&mut message, name, value));
    message
}

/// Sets one of the gateway's own application properties, replacing one of the same name.
pub(super) fn set_text(message: &mut Message, header: &str, text: &str) {
    let name = &*property_name(header);
    let section = &mut message.application_properties;
    if let Value::Map(pairs) = section {
        pairs.retain(|(key, _)| key.as_text() != Some(name));
    }
    insert(
        section,
        Value::String(name.into()),
        Value::String(text.into()),
    );
}

fn insert(section: &mut Value, key: Value, value: Value) {
    match section {
        Value::Map(pairs) => pairs.push((key, value)),
        absent => *absent = Value::Map(vec![(key, value)]),
    }
}

/// Builds a message from the headers and the payload of an envelope or a reply.
pub(super) fn from_headers(
    headers: &Headers,
    payload: &Bytes,
    content_type: Option<&str>,
) -> Message {
    let mut message = Message::default();
    write_body(&mut message, headers, payload, content_type);
    for (mut field, text, value_type) in fields(headers) {
        // RabbitMQ accepts a longer value, and then disconnects each 0-9-1 consumer of the queue.
        if let Field::Property(name @ (CONTENT_ENCODING | AMQP_TYPE | AMQP_APP_ID)) = field
            && text.len() > u8::MAX.into()
        {
            field = Field::Application(name);
        }
        match field {
            Field::Property(name) => set_property(&mut message, name, text, value_type),
            Field::Application(name) => insert(
                &mut message.application_properties,
                Value::String(name.into()),
                from_text(text, value_type),
            ),
        }
    }
    // Keys must be unique and values simple, so repeated headers are joined as in HTTP.
    if let Value::Map(pairs) = &mut message.application_properties {
        merge_repeated(
            pairs,
            |key| key.as_text().unwrap_or_default(),
            |first, later| {
                *first =
                    Value::String(format!("{}, {}", to_text(first).0, to_text(later).0).into());
            },
        );
    }
    message
}

/// Sets the property that the envelope header `name` holds, or its equivalent.
fn set_property(message: &mut Message, name: &str, text: &str, value_type: HeaderType) {
    let header = &mut message.header;
    let properties = &mut message.properties;
    let owned = || Some(Box::from(text));
    let typed = || from_text(text, value_type);
    let annotate = |section: &mut Value, name: &str| {
        if is_forwarded(name) {
            insert(section, Value::Symbol(name.into()), typed());
        }
    };
    match name {
        DURABLE | PERSISTENT => header.durable = text == "1",
        PRIORITY => header.priority = text.parse().ok(),
        EXPIRATION => header.ttl_millis = text.parse().ok(),
        MESSAGE_ID => properties.message_id = typed(),
        TO => properties.to = owned(),
        REPLY_TO => properties.reply_to = owned(),
        CORRELATION_ID => properties.correlation_id = typed(),
        CONTENT_ENCODING => properties.content_encoding = owned(),
        ABSOLUTE_EXPIRY_TIME => properties.absolute_expiry_time = text.parse().ok(),
        TIME | CREATION_TIME => properties.creation_time = text.parse().ok(),
        TIMESTAMP => {
            let seconds: Option<i64> = text.parse().ok();
            properties.creation_time = seconds.and_then(|seconds| seconds.checked_mul(1000));
        }
        GROUP_ID => properties.group_id = owned(),
        GROUP_SEQUENCE => properties.group_sequence = text.parse().ok(),
        REPLY_TO_GROUP_ID => properties.reply_to_group_id = owned(),
        AMQP_TYPE => annotate(&mut message.message_annotations, KIND_ANNOTATION),
        AMQP_APP_ID => annotate(&mut message.message_annotations, APP_ID_ANNOTATION),
        _ => {
            if let Some(name) = name.strip_prefix(ANNOTATION_PREFIX) {
                annotate(&mut message.message_annotations, name);
            } else if let Some(name) = name.strip_prefix(FOOTER_PREFIX) {
                annotate(&mut message.footer, name);
            }
        }
    }
}
