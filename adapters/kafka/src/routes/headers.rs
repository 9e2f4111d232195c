//! Converts between Kafka records and envelopes.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{DELETION, EXPIRY, Field, Header, TIME};
use weida_engine::message::header_value;
use weida_engine::message::identity::{Spelling, identity_headers};
use weida_engine::message::limits::MAX_CONTENT_TYPE_BYTES;
use weida_engine::message::names::syntax::STORED;
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{
    Envelope, HeaderType, HeadersError, SourceKind, SourceMode, Topic, TopicSyntax, Trace, Via,
    WEIDA,
};

use crate::client::{ConsumerRecord, Record, TimestampType};
use crate::topic::KAFKA;

const CONTENT_TYPE: &str = "content-type";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
const VIA: &str = "weida-via";
/// The time of a record that Kafka has accepted only with the current time, in milliseconds.
const ORIGINAL_TIME: &str = "kafka-original-timestamp";
/// The fields that a record has itself. A header of such a name is an ordinary one.
const NATIVE_FIELDS: [&str; 3] = [DELETION, "kafka-tombstone", TIME];

/// The Kafka topic from which a message was read.
pub(crate) const SOURCE_TOPIC: &str = "kafka.topic";
const TIMESTAMP: &str = "kafka.timestamp";
const PARTITION: &str = "kafka.partition";
/// The number of partitions of [`SOURCE_TOPIC`].
const PARTITION_COUNT: &str = "kafka.partitions";
const KEY: &str = "kafka.key";
/// The ordering key of a record that has no key.
const KEYLESS: &str = "kafka.keyless";
/// Keeps the place and the spelling of a header whose value has its own field in the envelope.
const PLACEHOLDER: &str = "kafka.header";

/// Converts a record of a topic with `partitions` partitions. After an error, the envelope has the
/// parts that could be converted.
pub(super) fn to_envelope(
    record: &ConsumerRecord,
    partitions: usize,
    now: Instant,
) -> (Envelope, Result<(), HeadersError>) {
    // A slice would keep the whole response in memory for as long as the message waits.
    let payload = Bytes::copy_from_slice(record.value.as_deref().unwrap_or_default());
    let topic = Topic::new(&KAFKA, Arc::clone(&record.topic));
    let mut envelope = Envelope::new(topic, payload, now);
    envelope.source_mode = SourceMode::Redelivers;
    envelope.source_kind = SourceKind::Log;
    // Any other time comes from the producer's clock, and may be that of a past event.
    if record.timestamp_type == TimestampType::LogAppendTime
        && let Ok(millis) = u64::try_from(record.timestamp)
    {
        envelope.set_storage_time(millis.saturating_mul(1_000_000));
    }
    envelope.ordering_key = Some(match &record.key {
        Some(key) => Bytes::copy_from_slice(key),
        None => format!("{}-{}", record.topic, record.partition).into(),
    });
    let result = read_headers(record, &mut envelope)
        .and_then(|()| add_origin(record, partitions, &mut envelope));
    (envelope, result)
}

fn read_headers(record: &ConsumerRecord, envelope: &mut Envelope) -> Result<(), HeadersError> {
    for (name, value) in &record.headers {
        let text = value
            .as_deref()
            .and_then(|value| str::from_utf8(value).ok());
        if is_reserved(name, HeaderDirection::Weida) {
            match (name.as_str(), text) {
                (VIA, Some(text)) => envelope.via = Via::parse(text).unwrap_or_default(),
                // The name is reserved, so that no other source can set it.
                (_, Some(text)) if topic_syntax(name).is_some() => {
                    envelope.headers.push(name, text)?;
                }
                _ => {}
            }
            continue;
        }
        match (text, value) {
            (Some(text), _) if read_property(name, text, envelope) => {
                envelope.headers.push(PLACEHOLDER, name)?;
            }
            (_, Some(bytes)) => {
                let (text, value_type) = header_value::from_bytes(bytes);
                let headers = &mut envelope.headers;
                headers.push_received(name, (&text, value_type), &NATIVE_FIELDS)?;
            }
            (_, None) => envelope.headers.push_typed(name, "", HeaderType::NULL)?,
        }
    }
    if record.value.is_none() {
        envelope.mark_deletion()?;
    }
    if record.timestamp > 0 {
        let mut digits = itoa::Buffer::new();
        envelope
            .headers
            .push(TIME, digits.format(record.timestamp))?;
    }
    Ok(())
}

/// Returns the syntax of the topic in a header such as `weida-mqtt-topic`.
fn topic_syntax(name: &str) -> Option<&'static TopicSyntax> {
    let protocol = name.strip_prefix("weida-")?.strip_suffix("-topic")?;
    let (_, syntax) = STORED.iter().find(|(known, _)| *known == protocol)?;
    Some(syntax)
}

/// Gives a message the topic in its last header such as `weida-mqtt-topic`, and removes them all.
pub(super) fn restore_topic(envelope: &mut Envelope) {
    let topic = &mut envelope.topic;
    envelope.headers.retain(|name, text| {
        let Some(syntax) = topic_syntax(name) else {
            return true;
        };
        *topic = Topic::new(syntax, text);
        false
    });
}

/// Stores a header in its own field of the envelope, and returns whether it has one. Repeated and
/// invalid values stay ordinary headers.
fn read_property(name: &str, text: &str, envelope: &mut Envelope) -> bool {
    match &mut envelope.trace {
        trace @ None
            if name.eq_ignore_ascii_case(TRACEPARENT)
                && TraceContext::parse_traceparent(text).is_ok() =>
        {
            let parent = text.to_owned();
            let state = None;
            *trace = Some(Box::new(Trace { parent, state }));
        }
        Some(trace)
            if name.eq_ignore_ascii_case(TRACESTATE)
                && trace.state.is_none()
                && fit_tracestate(text) == Some(text) =>
        {
            trace.state = Some(text.to_owned());
        }
        _ if name.eq_ignore_ascii_case(CONTENT_TYPE)
            && envelope.content_type.is_none()
            && text.len() <= MAX_CONTENT_TYPE_BYTES =>
        {
            envelope.content_type = Some(text.into());
        }
        _ => return false,
    }
    true
}

/// Adds the `kafka.*` headers that describe the record.
fn add_origin(
    record: &ConsumerRecord,
    partitions: usize,
    envelope: &mut Envelope,
) -> Result<(), HeadersError> {
    let headers = &mut envelope.headers;
    let mut digits = itoa::Buffer::new();
    headers.push(SOURCE_TOPIC, &*record.topic)?;
    headers.push(PARTITION, digits.format(record.partition))?;
    headers.push(PARTITION_COUNT, digits.format(partitions))?;
    headers.push("kafka.offset", digits.format(record.offset))?;
    headers.push(TIMESTAMP, digits.format(record.timestamp))?;
    let key = envelope.ordering_key.as_deref().unwrap_or_default();
    let (text, value_type) = header_value::from_bytes(key);
    let name = if record.key.is_some() { KEY } else { KEYLESS };
    headers.push_typed(name, text, value_type)
}

/// Returns a message's ordering key, which is the key of its record and selects the partition.
pub(super) fn ordering_key(envelope: &Envelope) -> Cow<'_, [u8]> {
    if let Some(key) = &envelope.ordering_key {
        return Cow::Borrowed(key);
    }
    // A record that has crossed a link between gateways has its key only in a header.
    let mut headers = envelope.headers.outgoing();
    if let Some(header) = headers.find(|header| matches!(header.name, KEY | KEYLESS)) {
        return header.bytes();
    }
    let topic = envelope.topic.as_str();
    match envelope.peer_name() {
        Some(site) => Cow::Owned(format!("{site}.{topic}").into_bytes()),
        None => Cow::Borrowed(topic.as_bytes()),
    }
}

/// Returns the partition from which a message was read, if its topic has `partitions` of them.
pub(super) fn source_partition(envelope: &Envelope, partitions: usize) -> Option<usize> {
    let number = |name| envelope.headers.get(name)?.parse::<usize>().ok();
    if number(PARTITION_COUNT)? != partitions {
        return None;
    }
    number(PARTITION).filter(|index| *index < partitions)
}

/// Returns the time of a message's record in milliseconds since the Unix epoch.
pub(super) fn record_time(envelope: &Envelope) -> i64 {
    // A record's time may be 0, which other protocols take for none.
    let of_source = || {
        let millis = envelope.headers.get(TIMESTAMP)?.parse().ok();
        millis.filter(|millis| *millis >= 0)
    };
    let arrival = || i64::try_from(envelope.arrival_nanos() / 1_000_000).unwrap_or(i64::MAX);
    envelope.time().or_else(of_source).unwrap_or_else(arrival)
}

/// Gives a record the time `now`, and keeps its own in a header.
pub(super) fn restamp(record: &mut Record, now: i64) {
    if let Some(original) = record.timestamp.replace(now) {
        let value = Some(original.to_string().into());
        record.headers.push((ORIGINAL_TIME.to_owned(), value));
    }
}

/// Converts the messages of one sink.
#[derive(Debug, Default)]
pub(super) struct RecordEncoder {
    /// The previous loop marks and their text, which rarely change within a route.
    via: (Via, Bytes),
}

impl RecordEncoder {
    pub(super) fn encode(&mut self, topic: &str, envelope: &Envelope) -> Record {
        let envelope = &*envelope.to_binding(Binding::Kafka);
        let text = |text: &str| Some(Bytes::copy_from_slice(text.as_bytes()));
        let mut record = Record::new(topic, envelope.payload.clone());
        let key = ordering_key(envelope);
        let copy = || Bytes::copy_from_slice(&key);
        record.key = Some(envelope.ordering_key.clone().unwrap_or_else(copy));
        record.timestamp = Some(record_time(envelope));
        if envelope.is_deletion() {
            record.value = None;
        }
        let trace = envelope.trace.as_deref();
        let mut properties = [
            (CONTENT_TYPE, envelope.content_type.as_deref()),
            (TRACEPARENT, trace.map(|trace| &*trace.parent)),
            (TRACESTATE, trace.and_then(|trace| trace.state.as_deref())),
        ];
        let mut headers = Vec::new();
        let mut source_topic = None;
        for header in envelope.headers.outgoing() {
            let name = header.name;
            let value = header.text;
            match name {
                DELETION if header.field.is_some() && record.value.is_none() => {}
                TIME if matches!(header.field, Some(Field::Time(_))) => {}
                PLACEHOLDER => {
                    let mut named = properties.iter_mut();
                    let property = named.find(|(name, _)| name.eq_ignore_ascii_case(value));
                    if let Some(content) = property.and_then(|(_, content)| content.take()) {
                        headers.push((value.to_owned(), text(content)));
                    }
                }
                KEYLESS if value.as_bytes() == &*key => record.key = None,
                SOURCE_TOPIC => source_topic = Some(value),
                _ if topic_syntax(name).is_some() => headers.push((name.to_owned(), text(value))),
                _ if is_reserved(name, HeaderDirection::Weida) => {}
                _ => headers.push((name.to_owned(), header_bytes(header))),
            }
        }
        for (name, content) in properties {
            headers.extend(content.map(|content| (name.to_owned(), text(content))));
        }
        if let Some(millis) = envelope.missing_expiry_header() {
            headers.push((EXPIRY.to_owned(), Some(millis.into())));
        }
        if source_topic != Some(envelope.topic.as_str()) {
            headers.extend(topic_header(&envelope.topic));
        }
        for (name, value) in identity_headers(envelope, Spelling::Lower) {
            headers.push((name.to_owned(), text(&value)));
        }
        if !envelope.via.is_empty() {
            if self.via.0 != envelope.via {
                self.via = (envelope.via.clone(), envelope.via.to_text().into());
            }
            headers.push((VIA.to_owned(), Some(self.via.1.clone())));
        }
        if let Some(dead_letter) = &envelope.dead_letter {
            let details = dead_letter.headers("weida-");
            headers.extend(details.map(|(name, value)| (name, Some(value.into()))));
        }
        record.headers = headers;
        record
    }
}

fn header_bytes(header: Header<'_>) -> Option<Bytes> {
    (header.value_type != HeaderType::NULL).then(|| header.bytes().into_owned().into())
}

/// Returns the header from which a source with `restore_topic` takes the topic.
fn topic_header(topic: &Topic) -> Option<(String, Option<Bytes>)> {
    let known = STORED.iter().find(|(_, syntax)| *syntax == topic.syntax());
    let (protocol, name) = match known {
        Some((protocol, _)) => (*protocol, Bytes::copy_from_slice(topic.as_str().as_bytes())),
        None => ("weida", topic.to_syntax(&WEIDA.unbounded()).ok()?.into()),
    };
    Some((["weida-", protocol, "-topic"].concat(), Some(name)))
}

#[cfg(test)]
mod tests {
    use weida_engine::message::names::syntax::MQTT;

    use super::*;

    const PARENT: &[u8] = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn header(name: &str, value: Option<&'static [u8]>) -> (String, Option<Bytes>) {
        (name.to_owned(), value.map(Bytes::from_static))
    }

    fn read(record: &ConsumerRecord) -> Envelope {
        let (envelope, result) = to_envelope(record, 4, Instant::now());
        result.unwrap();
        envelope
    }

    #[test]
    fn record_is_unchanged_between_two_topics() {
        let bytes = |bytes: &'static [u8]| Some(Bytes::from_static(bytes));
        for (key, value) in [
            (bytes(b"\xff"), None),
            (None, bytes(b"")),
            (bytes(b""), bytes(b"text")),
        ] {
            let mut record = ConsumerRecord::new("in", 2, 7, key, value);
            record.timestamp = 1_700_000_000_000;
            record.headers = vec![
                header("tag", Some(b"b")),
                header("Content-Type", Some(b"text/plain")),
                header("binary", Some(b"\xff\0")),
                header("Traceparent", Some(PARENT)),
                header("null", None),
                header("reply-to", Some(b"answers")),
                header(TIME, Some(b"7")),
                header(DELETION, Some(b"true")),
                header("content-type", Some(b"again")),
                header("tag", Some(b"")),
            ];
            let envelope = read(&record);
            assert_eq!(envelope.content_type.as_deref(), Some("text/plain"));
            assert!(envelope.trace.is_some());
            assert_eq!(source_partition(&envelope, 4), Some(2));
            assert_eq!(source_partition(&envelope, 5), None);
            // A link between gateways carries the headers, but not the ordering key.
            let mut forwarded = envelope.clone();
            forwarded.ordering_key = None;
            for envelope in [envelope, forwarded] {
                let copy = RecordEncoder::default().encode("out", &envelope);
                assert_eq!((&copy.key, &copy.value), (&record.key, &record.value));
                assert_eq!(copy.headers, record.headers);
                assert_eq!(copy.timestamp, Some(record.timestamp));
            }
        }
    }

    #[test]
    fn message_gets_its_topic_back() {
        let topic = Topic::new(&MQTT, "plant//v1.0/100%");
        let mut sent = Envelope::new(topic, "21.5".into(), Instant::now());
        sent.via.push([7; 8]).unwrap();
        let written = RecordEncoder::default().encode("readings", &sent);
        assert_eq!(written.key.as_deref(), Some(&b"plant//v1.0/100%"[..]));
        let mut record = ConsumerRecord::new("readings", 0, 0, written.key, written.value);
        record.headers = written.headers;
        let mut back = read(&record);
        restore_topic(&mut back);
        assert_eq!((&back.topic, &back.via), (&sent.topic, &sent.via));
        let copy = RecordEncoder::default().encode("archive", &back);
        assert_eq!(copy.headers, record.headers);
    }

    #[test]
    fn topic_header_is_passed_on_but_not_obeyed() {
        let mut record = ConsumerRecord::new("weather", 0, 0, None, Some("x".into()));
        record.headers = vec![header("weida-mqtt-topic", Some(b"cmd/door/open"))];
        let envelope = read(&record);
        assert_eq!(envelope.topic.as_str(), "weather");
        let copy = RecordEncoder::default().encode("archive", &envelope);
        assert_eq!(copy.headers, record.headers);
    }

    #[test]
    fn record_names_the_sender_but_not_the_claims_of_a_peer() {
        let mut envelope = read(&ConsumerRecord::new("in", 0, 0, None, Some("x".into())));
        for name in ["gateway.principal", "gateway.forwarded-principal"] {
            envelope.headers.push(name, "user:ann").unwrap();
        }
        let record = RecordEncoder::default().encode("out", &envelope);
        let expected = [header("weida-principal", Some(b"user:ann"))];
        assert_eq!(record.headers, expected);
    }

    #[test]
    fn producer_cannot_set_the_fields_of_the_gateway() {
        let mut record = ConsumerRecord::new("in", 3, 0, None, Some("x".into()));
        let names = [
            "weida-peer",
            "mqtt.retain",
            "kafka.key",
            "gateway.principal",
        ];
        record.headers = names.map(|name| header(name, Some(b"forged"))).into();
        let envelope = read(&record);
        assert!(envelope.headers.iter().all(|(_, value)| value != "forged"));
        assert_eq!(&*ordering_key(&envelope), b"in-3");
    }

    #[test]
    fn default_key_has_the_sending_site() {
        let topic = Topic::new(&WEIDA, "plant.temp");
        let mut envelope = Envelope::new(topic, Bytes::new(), Instant::now());
        envelope.stored_peer_id = Some("key".into());
        envelope
            .headers
            .push("gateway.peer-name", "site-7")
            .unwrap();
        assert_eq!(&*ordering_key(&envelope), b"site-7.plant.temp");
        envelope.headers.push(KEY, "own").unwrap();
        assert_eq!(&*ordering_key(&envelope), b"own");
    }
}
