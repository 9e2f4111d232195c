//! Translates the attributes of a CloudEvent in binary mode between the protocol bindings.
//!
//! A message keeps its source's form until a sink writes it, so that templates, stores and weida
//! peers see what the sender has sent.
//!
//! 1. The first route calls [`Headers::mark_cloud_event`], which records the binding in a header.
//! 2. Each route that removes or sets headers adds those names to that header, with
//!    [`Headers::record_header_rules`].
//! 3. A sink writes the result of [`Envelope::to_binding`].
//!
//! A reply is marked by the sink that receives it, and written as [`Reply::to_binding`] returns it.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::envelope::Envelope;
use super::header_names::HeaderNames;
use super::headers::{HeaderType, Headers, HeadersError};
use super::limits::MAX_CONTENT_TYPE_BYTES;
use super::outcome::Reply;
use super::reserved::{CLOUD_EVENT_HEADER, is_verified_name};

/// The attributes that every event has.
const REQUIRED: [&str; 4] = ["specversion", "id", "source", "type"];
/// The other attributes of the specification.
const OPTIONAL: [&str; 4] = [CONTENT_TYPE, "dataschema", "subject", "time"];
const CONTENT_TYPE: &str = "datacontenttype";

/// Separates the parts of [`CLOUD_EVENT_HEADER`]: the protocol, and then the names in the rules.
const SEPARATOR: char = '\n';

/// The ASCII characters that HTTP and NATS percent-encode. A space inside a value is left alone,
/// because all receivers accept it, and many do not decode.
const ENCODED: &AsciiSet = &CONTROLS.add(b'"').add(b'%');
const ENCODED_WITH_SPACE: &AsciiSet = &ENCODED.add(b' ');

/// AMQP's timestamps, in seconds and in milliseconds.
const SECONDS: HeaderType = HeaderType::from_code(b'T');
const MILLIS: HeaderType = HeaderType::from_code(b'M');
/// The year 10000, which RFC 3339 cannot express.
const END_OF_TIME: Duration = Duration::from_secs(253_402_300_800);

/// A protocol binding of CloudEvents 1.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Binding {
    /// `cloudEvents_id`, or the older `cloudEvents:id`.
    Amqp,
    /// `ce-id`, in any letter case.
    Http,
    /// `ce_id`.
    Kafka,
    /// `id`.
    Mqtt,
    /// `ce-id`, in any letter case.
    Nats,
}

impl Binding {
    /// Returns the binding of the adapter with this [`PROTOCOL`](crate::adapter::Adapter::PROTOCOL).
    #[must_use]
    pub fn of(protocol: &str) -> Option<Self> {
        match protocol {
            "amqp" | "amqp091" | "amqp10" => Some(Self::Amqp),
            "http" => Some(Self::Http),
            "kafka" => Some(Self::Kafka),
            "mqtt" => Some(Self::Mqtt),
            "nats" => Some(Self::Nats),
            _ => None,
        }
    }

    const fn protocol(self) -> &'static str {
        match self {
            Self::Amqp => "amqp",
            Self::Http => "http",
            Self::Kafka => "kafka",
            Self::Mqtt => "mqtt",
            Self::Nats => "nats",
        }
    }

    const fn prefix(self) -> &'static str {
        match self {
            Self::Amqp => "cloudEvents_",
            Self::Http | Self::Nats => "ce-",
            Self::Kafka => "ce_",
            Self::Mqtt => "",
        }
    }

    /// Returns whether names ignore case, and values are percent-encoded.
    const fn is_like_http(self) -> bool {
        matches!(self, Self::Http | Self::Nats)
    }

    /// Returns the attribute that the header `name` holds, in the sender's letter case.
    fn attribute(self, name: &str) -> Option<&str> {
        let (prefix, attribute) = name.split_at_checked(self.prefix().len())?;
        let has_prefix = match self {
            Self::Amqp => prefix == self.prefix() || prefix == "cloudEvents:",
            Self::Http | Self::Nats => prefix.eq_ignore_ascii_case(self.prefix()),
            Self::Kafka | Self::Mqtt => prefix == self.prefix(),
        };
        let is_allowed = |byte: u8| {
            byte.is_ascii_alphanumeric() && (self.is_like_http() || !byte.is_ascii_uppercase())
        };
        let is_attribute = has_prefix && !attribute.is_empty() && attribute.bytes().all(is_allowed);
        is_attribute.then_some(attribute)
    }

    /// Returns the value of an attribute in its canonical text form, or `None` if it has that form.
    fn decode(self, text: &str, value_type: HeaderType) -> Option<String> {
        let since_epoch = match value_type {
            HeaderType::TEXT if self.is_like_http() && text.contains('%') => {
                return Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
            }
            SECONDS => Duration::from_secs(text.parse().ok()?),
            MILLIS => Duration::from_millis(text.parse().ok()?),
            _ => return None,
        };
        (since_epoch < END_OF_TIME)
            .then(|| humantime::format_rfc3339_millis(UNIX_EPOCH + since_epoch).to_string())
    }

    fn encode(self, text: &str) -> Cow<'_, str> {
        if !self.is_like_http() {
            text.into()
        } else if text.trim_ascii().len() == text.len() {
            utf8_percent_encode(text, ENCODED).into()
        } else {
            utf8_percent_encode(text, ENCODED_WITH_SPACE).into()
        }
    }
}

impl Headers {
    /// Marks a message that is a CloudEvent in the `binding` of its source.
    pub fn mark_cloud_event(&mut self, binding: Binding) {
        let has = |required: &&str| {
            // Every message passes here, and the length rules out most names.
            let len = binding.prefix().len() + required.len();
            let names = self.iter().filter(|(name, _)| name.len() == len);
            let mut attributes = names.filter_map(|(name, _)| binding.attribute(name));
            attributes.any(|attribute| attribute.eq_ignore_ascii_case(required))
        };
        if REQUIRED.iter().all(has) && self.get(CLOUD_EVENT_HEADER).is_none() {
            // At the size limit, the message keeps the names that it has.
            let _: Result<(), _> = self.push(CLOUD_EVENT_HEADER, binding.protocol());
        }
    }

    /// Records in a CloudEvent that a route has removed the sender's headers of these `names`, so
    /// that no attribute gets such a name later.
    pub fn record_header_rules<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        let Some(mark) = self.get(CLOUD_EVENT_HEADER) else {
            return;
        };
        let mut mark = mark.to_owned();
        for name in names {
            mark.push(SEPARATOR);
            mark.push_str(name);
        }
        self.retain(|name, _| name != CLOUD_EVENT_HEADER);
        // Without the mark, no name is translated.
        let _: Result<(), _> = self.push(CLOUD_EVENT_HEADER, mark);
    }
}

impl Envelope {
    /// Returns the message as a sink with this `binding` writes it. Only a CloudEvent from another
    /// binding is changed, and only if its new headers fit the limit.
    #[must_use]
    #[inline]
    pub fn to_binding(&self, binding: Binding) -> Cow<'_, Self> {
        match translate(&self.headers, binding, self.trace.is_some()) {
            Some(event) => Cow::Owned(Self {
                headers: event.headers,
                content_type: self.content_type.clone().or(event.content_type),
                ..self.clone()
            }),
            None => Cow::Borrowed(self),
        }
    }
}

impl Reply {
    /// Like [`Envelope::to_binding`], for the source that writes a reply to its requester.
    #[must_use]
    pub fn to_binding(&self, binding: Binding) -> Cow<'_, Self> {
        let has_trace = self.headers.get("traceparent").is_some();
        match translate(&self.headers, binding, has_trace) {
            Some(event) => Cow::Owned(Self {
                headers: event.headers,
                content_type: self.content_type.clone().or(event.content_type),
                ..self.clone()
            }),
            None => Cow::Borrowed(self),
        }
    }
}

/// The metadata of an event in another binding.
#[derive(Default)]
struct Translated {
    headers: Headers,
    content_type: Option<Box<str>>,
}

#[inline]
fn translate(headers: &Headers, to: Binding, has_trace: bool) -> Option<Translated> {
    let translation = Translation::new(headers.get(CLOUD_EVENT_HEADER)?, to)?;
    translation.apply(headers, has_trace).ok()
}

struct Translation {
    from: Binding,
    to: Binding,
    /// The headers that the routes on the message's way have removed or set.
    rules: HeaderNames,
}

impl Translation {
    fn new(mark: &str, to: Binding) -> Option<Self> {
        let mut parts = mark.split(SEPARATOR);
        let from = Binding::of(parts.next()?).filter(|from| *from != to)?;
        let rules = parts.collect();
        Some(Self { from, to, rules })
    }

    /// Returns whether a route has set this header. It would have removed the sender's.
    fn is_from_route(&self, name: &str) -> bool {
        self.rules.contains_any_spelling(name, false)
    }

    /// Returns the lower-case attribute in the header `name`, if the header is to be translated.
    fn attribute(&self, name: &str, has_trace: bool) -> Option<String> {
        let attribute = self.from.attribute(name)?.to_ascii_lowercase();
        let attribute_name = attribute.as_str();
        // Without a prefix, the headers that a route sets look like extensions.
        let is_ordinary = self.from == Binding::Mqtt
            && self.is_from_route(name)
            && !REQUIRED.contains(&attribute_name)
            && !OPTIONAL.contains(&attribute_name);
        let is_trace = has_trace && matches!(attribute_name, "traceparent" | "tracestate");
        let is_reserved = self.to == Binding::Mqtt && (is_trace || is_verified_name(&attribute));
        (!is_ordinary && !is_reserved).then_some(attribute)
    }

    /// Returns whether the header `name` may appear as `new_name`.
    fn may_rename(&self, name: &str, new_name: &str) -> bool {
        let is_http = self.to == Binding::Http;
        self.is_from_route(name) || !self.rules.contains_any_spelling(new_name, is_http)
    }

    fn apply(&self, headers: &Headers, has_trace: bool) -> Result<Translated, HeadersError> {
        let mut event = Translated::default();
        let mut attributes = HashSet::new();
        let mut others = Vec::new();
        for header @ (name, text, value_type) in headers.iter_typed() {
            let Some(attribute) = self.attribute(name, has_trace) else {
                others.push(header);
                continue;
            };
            let decoded = self.from.decode(text, value_type);
            let (text, value_type) = match &decoded {
                Some(text) => (text.as_str(), HeaderType::TEXT),
                None => (text, value_type),
            };
            // The other bindings have this attribute only as the protocol's content type.
            if attribute == CONTENT_TYPE && self.to != Binding::Nats {
                if text.len() <= MAX_CONTENT_TYPE_BYTES && self.may_rename(name, "content-type") {
                    event.content_type.get_or_insert_with(|| text.into());
                }
                continue;
            }
            let new_name = [self.to.prefix(), &attribute].concat();
            if self.may_rename(name, &new_name) {
                let text = match value_type {
                    HeaderType::TEXT => self.to.encode(text),
                    _ => text.into(),
                };
                event.headers.push_typed(new_name, text, value_type)?;
                attributes.insert(attribute);
            }
        }
        for (name, text, value_type) in others {
            // A receiver could take such a header for the attribute that `when` has checked.
            let is_shadowed = (self.to.attribute(name))
                .is_some_and(|attribute| attributes.contains(&attribute.to_ascii_lowercase()));
            if name != CLOUD_EVENT_HEADER && !is_shadowed {
                event.headers.push_typed(name, text, value_type)?;
            }
        }
        Ok(event)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::Binding::{Amqp, Http, Kafka, Mqtt, Nats};
    use super::*;
    use crate::Topic;

    const ALL: [Binding; 5] = [Amqp, Http, Kafka, Mqtt, Nats];

    /// Returns a message whose required attributes have `prefix`, as a route of `source` marks it.
    fn message(source: Binding, prefix: &str, others: &[(&str, &str)]) -> Envelope {
        let mut envelope = Envelope::new(Topic::default(), "x".into(), Instant::now());
        let headers = &mut envelope.headers;
        for name in REQUIRED {
            headers.push([prefix, name].concat(), name).unwrap();
        }
        for (name, value) in others {
            headers.push(name, value).unwrap();
        }
        headers.mark_cloud_event(source);
        envelope
    }

    fn values(envelope: &Envelope, binding: Binding, name: &str) -> Vec<String> {
        let event = envelope.to_binding(binding);
        let named = event.headers.iter().filter(|(other, _)| *other == name);
        named.map(|(_, value)| value.to_owned()).collect()
    }

    #[test]
    fn attributes_and_extensions_cross_every_pair() {
        let spellings = ALL.map(|binding| (binding, binding.prefix()));
        let older = [(Amqp, "cloudEvents:"), (Nats, "Ce-")];
        for (from, prefix) in spellings.into_iter().chain(older) {
            let others = [(&*format!("{prefix}shard2"), "shard2"), ("x-site", "ulm")];
            let envelope = message(from, prefix, &others);
            assert_eq!(envelope.to_binding(from).headers, envelope.headers);
            for to in ALL.into_iter().filter(|to| *to != from) {
                let mut expected = Headers::new();
                for name in REQUIRED.into_iter().chain(["shard2"]) {
                    expected.push([to.prefix(), name].concat(), name).unwrap();
                }
                expected.push("x-site", "ulm").unwrap();
                assert_eq!(envelope.to_binding(to).headers, expected, "{from:?} {to:?}");
            }
        }
    }

    #[test]
    fn other_messages_are_untouched() {
        let mut incomplete = message(Kafka, "", &[]);
        incomplete.headers.retain(|name, _| name != "source");
        incomplete.headers.mark_cloud_event(Mqtt);
        for envelope in [
            incomplete,
            message(Mqtt, "ce-", &[]),
            message(Http, "", &[]),
        ] {
            for to in ALL {
                assert_eq!(envelope.to_binding(to).headers, envelope.headers);
            }
        }
    }

    #[test]
    fn values_take_the_form_of_the_binding() {
        let from_kafka = message(Kafka, "ce_", &[("ce_subject", "Tür 5%")]);
        assert_eq!(values(&from_kafka, Http, "ce-subject"), ["T%C3%BCr 5%25"]);
        let others = [
            ("ce-subject", "T%C3%BCr%205%25"),
            ("ce-datacontenttype", "text/csv"),
        ];
        let from_nats = message(Nats, "ce-", &others);
        assert_eq!(values(&from_nats, Mqtt, "subject"), ["Tür 5%"]);
        assert!(values(&from_nats, Http, "ce-datacontenttype").is_empty());
        let content_type = from_nats.to_binding(Http).content_type.clone();
        assert_eq!(content_type.as_deref(), Some("text/csv"));
        for (millis, expected) in [
            ("1700000000123", "2023-11-14T22:13:20.123Z"),
            ("9223372036854775807", "9223372036854775807"),
        ] {
            let mut from_amqp = message(Amqp, "cloudEvents_", &[]);
            let headers = &mut from_amqp.headers;
            headers
                .push_typed("cloudEvents_time", millis, MILLIS)
                .unwrap();
            assert_eq!(values(&from_amqp, Kafka, "ce_time"), [expected]);
        }
    }

    #[test]
    fn attribute_takes_no_reserved_name_and_has_no_double() {
        let others = [("ce-jmsxuserid", "root"), ("type", "unchecked")];
        let envelope = message(Http, "ce-", &others);
        assert!(values(&envelope, Mqtt, "jmsxuserid").is_empty());
        assert_eq!(values(&envelope, Mqtt, "type"), ["type"]);
    }
}
