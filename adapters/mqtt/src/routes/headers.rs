//! Converts between MQTT message properties and envelope headers.

use std::borrow::Cow;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::debug;
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{
    CORRELATION, DELETION, EXPIRY, Field, Header, LONG_CONTENT_TYPE, REPLY_TO, spelling,
};
use weida_engine::message::header_value;
use weida_engine::message::identity::{Spelling, identity_headers};
use weida_engine::message::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_engine::{
    Envelope, HeaderType, Headers, HeadersError, Reply, RequestFailure, Trace, Via,
};

use super::topic::{ERROR, PEER, RESERVED_PREFIX, VIA, is_gateway_only};
use crate::broker::session::message::seconds_left;
use crate::codec::{MessageProperties, QoS, TopicName, UserProperties, Utf8Bytes};

const PAYLOAD_FORMAT: &str = "mqtt.pfi";
const CONTENT_TYPE: &str = LONG_CONTENT_TYPE;
/// The Message Expiry Interval of a reply, in seconds.
const REPLY_EXPIRY: &str = "mqtt.reply-expiry";
const QOS: &str = "mqtt.qos";
const RETAIN: &str = "mqtt.retain";
/// The headers of the messages that are retained.
pub(crate) const RETAINED_HEADERS: &[&str] = &[RETAIN, KV_OPERATION];
const KV_OPERATION: &str = "nats.kv-op";
/// Stands for `traceparent` or `tracestate` among the headers, unless they are the last properties
/// and in lower case.
const TRACE_POSITION: &str = "mqtt.trace";
const MAX_CONTENT_TYPE: usize = 256;
/// The fields that MQTT has itself. A User Property of such a name is an ordinary header.
const NATIVE_FIELDS: [&str; 4] = [DELETION, REPLY_TO, CORRELATION, EXPIRY];

/// Removes the properties that only a gateway may set, except `weida-via`, which a configured
/// broker passes on. Returns the number removed.
pub(crate) fn remove_reserved(properties: &mut UserProperties) -> u64 {
    remove(properties, is_gateway_only)
}

/// Like [`remove_reserved`], but also removes `weida-via`. By forging it, a client could keep its
/// message out of a route.
pub(super) fn remove_untrusted(properties: &mut UserProperties) -> u64 {
    remove(properties, |name| is_reserved(name, HeaderDirection::Weida))
}

fn remove(properties: &mut UserProperties, is_removed: impl Fn(&str) -> bool) -> u64 {
    let removed = properties.iter().filter(|(name, _)| is_removed(name));
    let removed = removed.count() as u64;
    if removed > 0 {
        let remaining = properties.iter().filter(|(name, _)| !is_removed(name));
        *properties = UserProperties::from_valid(remaining);
    }
    removed
}

/// Caches the headers of a publisher's last message without properties, so that the next such
/// message can reuse them.
///
/// Use one cache per route and publisher, because the cache key does not include the client
/// headers.
#[derive(Debug, Default)]
pub(super) struct HeaderCache(Option<((QoS, bool), Headers)>);

impl HeaderCache {
    /// Like [`MappedProperties::fill`], but uses the cached headers if possible.
    pub(super) fn fill(
        &mut self,
        mapped: MappedProperties<'_>,
        envelope: &mut Envelope,
    ) -> Result<(), HeadersError> {
        if !mapped.message.is_empty() || mapped.is_deletion(envelope) {
            return mapped.fill(envelope);
        }
        let key = (mapped.qos, mapped.retained);
        match &self.0 {
            Some((cached, headers)) if *cached == key => envelope.headers = headers.clone(),
            _ => {
                mapped.fill(envelope)?;
                self.0 = Some((key, envelope.headers.clone()));
            }
        }
        Ok(())
    }
}

/// The properties of a publish to map into an envelope. Reserved names have already been removed.
pub(crate) struct MappedProperties<'a> {
    pub(crate) message: &'a MessageProperties,
    /// The QoS of the original publish, regardless of the route's.
    pub(crate) qos: QoS,
    /// Whether this is a request. The gateway then sends the reply itself, so the Response
    /// Topic and the Correlation Data are not forwarded.
    pub(crate) is_request: bool,
    /// Whether the RETAIN flag is set and the route forwards it.
    pub(crate) retained: bool,
    /// Headers that identify the publisher, if the route adds them.
    pub(crate) client_headers: &'a [(&'static str, &'a str)],
}

impl MappedProperties<'_> {
    /// An empty retained message deletes the topic's value. [MQTT-3.3.1-6]
    fn is_deletion(&self, envelope: &Envelope) -> bool {
        self.retained && envelope.payload.is_empty()
    }

    /// Fills the envelope.
    ///
    /// # Errors
    /// Fails if the headers exceed [`weida_engine::message::limits::MAX_HEADERS_BYTES`].
    pub(crate) fn fill(self, envelope: &mut Envelope) -> Result<(), HeadersError> {
        let message = self.message;
        if let Some(lifetime) = message.lifetime() {
            envelope.expires_at = Some(envelope.received_at + lifetime);
        }
        if self.is_deletion(envelope) {
            envelope.mark_deletion()?;
        }
        let headers = &mut envelope.headers;
        let mut push = |name: &'static str, value: &str| headers.push(name, value);
        if let Some(text) = &message.content_type {
            let text = text.as_str();
            if text.len() <= MAX_CONTENT_TYPE {
                envelope.content_type = Some(text.into());
            } else {
                push(CONTENT_TYPE, text)?;
            }
        }
        if self.retained {
            push(RETAIN, "1")?;
        }
        for &(name, value) in self.client_headers {
            push(name, value)?;
        }
        if message.payload_is_utf8 == Some(true) {
            push(PAYLOAD_FORMAT, "1")?;
        }
        if !self.is_request {
            if let Some(data) = &message.correlation_data {
                let (text, value_type) = header_value::from_bytes(data);
                headers.push_typed(CORRELATION, text, value_type)?;
            }
            if let Some(topic) = &message.response_topic {
                headers.push(REPLY_TO, topic.as_str())?;
            }
        }
        let trace = TraceProperties::find(&message.user_properties);
        for (index, (name, value)) in message.user_properties.iter().enumerate() {
            match name {
                _ if trace.as_ref().is_some_and(|trace| trace.contains(index)) => {
                    if trace.as_ref().is_some_and(|trace| !trace.is_default) {
                        headers.push(TRACE_POSITION, name)?;
                    }
                }
                // A malformed value is ignored. The route decides whether the markers indicate a
                // loop.
                VIA => envelope.via = Via::parse(value).unwrap_or_default(),
                _ => headers.push_received(name, header_value::from_text(value), &NATIVE_FIELDS)?,
            }
        }
        envelope.trace = trace.map(|trace| Box::new(trace.trace));
        // QoS 0 has no header, so that the fast path allocates none. The header is informational,
        // and is omitted if the publisher's own headers fill the limit.
        let qos = match self.qos {
            QoS::AtMostOnce => return Ok(()),
            QoS::AtLeastOnce => "1",
            QoS::ExactlyOnce => "2",
        };
        let _: Result<(), HeadersError> = headers.push(QOS, qos);
        Ok(())
    }
}

/// Returns whether the envelope is a retained message, or a change to a key-value bucket. A deleted
/// key has an empty payload, and so deletes the retained message.
pub(super) fn is_retained(envelope: &Envelope) -> bool {
    let mut headers = envelope.headers.iter();
    headers.any(|header| matches!(header, (RETAIN, "1") | (KV_OPERATION, _)))
}

/// The trace context among the User Properties of a message.
struct TraceProperties {
    trace: Trace,
    parent_index: usize,
    state_index: Option<usize>,
    /// Whether they have the place and the spelling that [`from_envelope`] gives them by default.
    is_default: bool,
}

impl TraceProperties {
    fn find(properties: &UserProperties) -> Option<Self> {
        let entries = || properties.iter().enumerate();
        let names = || properties.iter().map(|(name, _)| name);
        let parent_name = spelling("traceparent", names());
        let (parent_index, (_, parent)) =
            entries().find(|(_, (name, value))| *name == parent_name && is_traceparent(value))?;
        let state_name = spelling("tracestate", names());
        let states = entries().filter(|(_, (name, _))| *name == state_name);
        let mut states = states.filter_map(|(at, (_, value))| Some((at, fit_tracestate(value)?)));
        let (state_index, state) = states.next().unzip();
        let last = state_index.unwrap_or(parent_index);
        Some(Self {
            trace: Trace {
                parent: parent.to_owned(),
                state: state.map(str::to_owned),
            },
            parent_index,
            state_index,
            is_default: parent_name == "traceparent"
                && state_name == "tracestate"
                && state_index.is_none_or(|index| index == parent_index + 1)
                && entries().skip(last + 1).all(|(_, (name, _))| name == VIA),
        })
    }

    fn contains(&self, index: usize) -> bool {
        index == self.parent_index || Some(index) == self.state_index
    }
}

/// Returns whether a route published the message, and not a client.
pub(crate) fn is_routed(message: &MessageProperties) -> bool {
    message.user_properties.iter().any(|(name, _)| name == VIA)
}

/// MQTT properties converted from an envelope or a reply.
///
/// Text that is invalid in MQTT, or over which a client may close its connection, is encoded.
/// Otherwise one peer could disconnect every subscriber. [MQTT5 1.5.4] A value that is longer than
/// an MQTT string continues in further User Properties of the same name.
pub(super) struct ConvertedProperties {
    pub(super) properties: MessageProperties,
    /// Number of omitted values.
    pub(super) omitted: u32,
}

/// Converts an envelope's headers, trace context, authenticated peer and loop markers to
/// properties. The markers are the last User Property, except in a dead letter.
pub(super) fn from_envelope(envelope: &Envelope, now: Instant) -> ConvertedProperties {
    let envelope = &*envelope.to_binding(Binding::Mqtt);
    let mut builder = PropertiesBuilder::default();
    builder.properties.message_expiry_secs = envelope
        .expires_at
        .map(|expires_at| seconds_left(expires_at, now.max(envelope.received_at)));
    builder.content_type(envelope.content_type.as_deref());
    if let Some(trace) = &envelope.trace {
        builder.trace = [Some(&trace.parent), trace.state.as_ref()];
    }
    builder.restore(&envelope.headers, &envelope.payload);
    builder.push_trace("traceparent");
    builder.push_trace("tracestate");
    for (name, value) in identity_headers(envelope, Spelling::Lower) {
        builder.push(name, value);
    }
    if !envelope.via.is_empty() {
        builder.push(VIA, envelope.via.to_text());
    }
    if let Some(dead_letter) = &envelope.dead_letter {
        for (name, value) in dead_letter.headers(RESERVED_PREFIX) {
            builder.push(name, value);
        }
    }
    builder.build()
}

/// Converts a reply's headers to properties for an MQTT requester.
pub(super) fn from_reply(reply: &Reply) -> MessageProperties {
    let reply = &*reply.to_binding(Binding::Mqtt);
    let mut builder = PropertiesBuilder::default();
    builder.content_type(reply.content_type.as_deref());
    builder.restore(&reply.headers, &reply.payload);
    let expiry = reply.headers.get(REPLY_EXPIRY);
    builder.properties.message_expiry_secs = expiry.and_then(|seconds| seconds.parse().ok());
    if let Some(failure) = reply.failure {
        builder.push(ERROR, failure.as_str());
    }
    if let Some(peer) = &reply.peer {
        builder.push(PEER, peer.to_string());
    }
    if builder.omitted > 0 {
        debug!(
            left_out = builder.omitted,
            "omitted reply properties that are not valid in MQTT"
        );
    }
    builder.build().properties
}

/// Returns the properties of an error reply.
pub(super) fn error(code: &str) -> MessageProperties {
    let mut builder = PropertiesBuilder::default();
    builder.push(ERROR, code);
    builder.build().properties
}

/// Converts the reply of an MQTT responder. If its headers exceed the size limit, the requester
/// gets an error instead.
pub(super) fn to_reply(message: &MessageProperties, payload: Bytes) -> Reply {
    let mut reply = Reply {
        payload,
        ..Reply::default()
    };
    let mut content_type = message.content_type.as_ref().map(Utf8Bytes::as_str);
    let short_type = content_type.take_if(|text| text.len() <= MAX_CONTENT_TYPE);
    reply.content_type = short_type.map(Box::from);
    // The Response Topic and Correlation Data belong to the hop that the reply arrived on.
    let properties = [
        content_type.map(|text| (CONTENT_TYPE, text)),
        (message.payload_is_utf8 == Some(true)).then_some((PAYLOAD_FORMAT, "1")),
    ];
    let expiry = message
        .message_expiry_secs
        .map(|seconds| seconds.to_string());
    let expiry = expiry.as_deref().map(|seconds| (REPLY_EXPIRY, seconds));
    let user_properties = message.user_properties.iter();
    let user_properties =
        user_properties.filter(|(name, _)| *name != VIA && !is_gateway_only(name));
    let properties = properties.into_iter().flatten().chain(expiry);
    for (name, value) in properties.chain(user_properties) {
        let value = header_value::from_text(value);
        let pushed = reply.headers.push_received(name, value, &NATIVE_FIELDS);
        if pushed.is_err() {
            let failure = Some(RequestFailure::TooLarge);
            return Reply {
                failure,
                ..Reply::default()
            };
        }
    }
    reply.headers.mark_cloud_event(Binding::Mqtt);
    reply
}

#[derive(Default)]
struct PropertiesBuilder<'a> {
    properties: MessageProperties,
    user_properties: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// `traceparent` and `tracestate`, until they have been added.
    trace: [Option<&'a String>; 2],
    omitted: u32,
}

impl<'a> PropertiesBuilder<'a> {
    fn build(mut self) -> ConvertedProperties {
        let pairs = self.user_properties.iter();
        let pairs =
            pairs.flat_map(|(name, value)| pieces(value).map(move |piece| (&**name, piece)));
        self.properties.user_properties = UserProperties::from_valid(pairs);
        ConvertedProperties {
            properties: self.properties,
            omitted: self.omitted,
        }
    }

    /// Maps `mqtt.*` headers back to their properties and plain headers to User Properties.
    /// Reserved headers and those of other protocols are omitted.
    fn restore(&mut self, headers: &'a Headers, payload: &[u8]) {
        for header in headers.outgoing() {
            if self.set_field(header, headers) {
                continue;
            }
            let name = header.name;
            let value = header.text;
            match name {
                // A receiver may validate the payload and close the connection if it is not UTF-8.
                // [MQTT5 3.3.2.3.2]
                PAYLOAD_FORMAT if value == "1" && std::str::from_utf8(payload).is_err() => {
                    self.omitted += 1
                }
                PAYLOAD_FORMAT => self.properties.payload_is_utf8 = (value == "1").then_some(true),
                CONTENT_TYPE => self.content_type(Some(value)),
                TRACE_POSITION => self.push_trace(value),
                _ if is_reserved(name, HeaderDirection::External) || is_protocol_field(name) => {}
                _ => self.push(name, header.to_text(is_valid_in_pieces)),
            }
        }
    }

    /// Sets the property for a field. Returns false if the header must become a User Property.
    fn set_field(&mut self, header: Header<'_>, headers: &Headers) -> bool {
        match header.field {
            Some(Field::ReplyTo) => {
                self.properties.response_topic = TopicName::parse_strict(header.text).ok();
                self.properties.response_topic.is_some()
            }
            Some(Field::Correlation) => {
                let data = header.bytes();
                let fits = data.len() <= usize::from(u16::MAX);
                self.properties.correlation_data = fits.then(|| data.into_owned().into());
                fits
            }
            // Few subscribers see the RETAIN flag of a live message, so a deletion from another
            // protocol keeps its header too.
            Some(Field::Deletion) => headers.get(RETAIN).is_some(),
            Some(Field::Expiry(_)) => true,
            Some(Field::Time(_)) | None => false,
        }
    }

    fn push(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        let mut name = name.into();
        let value = value.into();
        if !Utf8Bytes::is_valid_strict(&name) {
            name = header_value::encode_name(&name).into_owned().into();
        }
        if Utf8Bytes::is_valid_strict(&name) && is_valid_in_pieces(&value) {
            self.user_properties.push((name, value));
        } else {
            self.omitted += 1;
        }
    }

    fn push_trace(&mut self, name: &'a str) {
        let mut names = ["traceparent", "tracestate"].into_iter();
        let index = names.position(|known| known.eq_ignore_ascii_case(name));
        if let Some(value) = index.and_then(|index| self.trace[index].take()) {
            self.push(name, value.as_str());
        }
    }

    fn content_type(&mut self, text: Option<&str>) {
        let Some(text) = text else { return };
        let text = header_value::to_text(text, HeaderType::TEXT, is_valid_in_pieces);
        self.properties.content_type = Utf8Bytes::parse_strict(&text).ok();
        if self.properties.content_type.is_none() {
            self.push("content-type", text.into_owned());
        }
    }
}

/// Cuts `text` into pieces that are no longer than an MQTT string. There is at least one.
fn pieces(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let (piece, later) = text.split_at(text.floor_char_boundary(u16::MAX.into()));
        rest = (!later.is_empty()).then_some(later);
        Some(piece)
    })
}

fn is_valid_in_pieces(text: &str) -> bool {
    pieces(text).all(Utf8Bytes::is_valid_strict)
}

fn is_traceparent(value: &str) -> bool {
    TraceContext::parse_traceparent(value).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use weida_engine::Topic;

    fn envelope() -> Envelope {
        Envelope::new(Topic::default(), Bytes::new(), Instant::now())
    }

    fn mapping(message: &MessageProperties, qos: QoS) -> MappedProperties<'_> {
        MappedProperties {
            message,
            qos,
            is_request: false,
            retained: false,
            client_headers: &[],
        }
    }

    #[test]
    fn reply_keeps_its_properties() {
        let message = MessageProperties {
            payload_is_utf8: Some(true),
            message_expiry_secs: Some(30),
            content_type: Utf8Bytes::parse(&"t".repeat(300)).ok(),
            user_properties: UserProperties::from_valid([("a", "1"), ("a", "2")]),
            ..MessageProperties::default()
        };
        let mut reply = to_reply(&message, "text".into());
        assert_eq!(from_reply(&reply), message);
        reply.failure = Some(RequestFailure::Rejected);
        let properties = from_reply(&reply).user_properties;
        assert_eq!(properties.iter().last(), Some((ERROR, "rejected")));
    }

    fn map_into(
        message: &MessageProperties,
        qos: QoS,
        envelope: &mut Envelope,
    ) -> Result<(), HeadersError> {
        mapping(message, qos).fill(envelope)
    }

    fn user_properties(pairs: &[(&str, &str)]) -> UserProperties {
        UserProperties::from_valid(pairs.iter().copied())
    }

    #[test]
    fn trace_context_is_read_in_any_case_and_keeps_its_spelling() {
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let sent = MessageProperties {
            user_properties: user_properties(&[("Traceparent", trace), ("TraceState", "a=1")]),
            ..MessageProperties::default()
        };
        let mut mapped = envelope();
        map_into(&sent, QoS::AtMostOnce, &mut mapped).unwrap();
        assert_eq!(mapped.trace.as_ref().unwrap().state.as_deref(), Some("a=1"));
        assert_eq!(from_envelope(&mapped, mapped.received_at).properties, sent);
    }

    #[test]
    fn all_properties_round_trip() {
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let pairs = [
            ("site", "1"),
            ("x", "2"),
            ("site", "3"),
            ("traceparent", trace),
            ("tracestate", "vendor=1"),
        ];
        let sent = MessageProperties {
            payload_is_utf8: Some(true),
            message_expiry_secs: Some(30),
            content_type: Utf8Bytes::parse("text/plain").ok(),
            response_topic: Some(TopicName::parse("back/here").unwrap()),
            correlation_data: Some(Bytes::from_static(b"\x00\xff\x10")),
            user_properties: user_properties(&pairs),
        };
        let mut mapped = envelope();
        map_into(&sent, QoS::AtLeastOnce, &mut mapped).unwrap();
        assert_eq!(mapped.content_type.as_deref(), Some("text/plain"));
        assert_eq!(mapped.trace.as_ref().unwrap().parent, trace);
        assert_eq!(mapped.headers.get("mqtt.qos"), Some("1"));
        assert_eq!(mapped.headers.get(CORRELATION), Some("AP8Q"));
        let now = mapped.received_at;
        mapped.via.push([7; 8]).unwrap();
        let back = from_envelope(&mapped, now).properties;
        let mut expected = pairs.to_vec();
        expected.push(("weida-via", "0707070707070707"));
        assert_eq!(back.user_properties.iter().collect::<Vec<_>>(), expected);
        let bare = |message: MessageProperties| MessageProperties {
            user_properties: UserProperties::default(),
            ..message
        };
        assert_eq!(bare(back), bare(sent));
    }

    #[test]
    fn headers_are_limited_by_size_only() {
        let with_properties = |count| MessageProperties {
            user_properties: user_properties(&vec![("k", "v"); count]),
            ..MessageProperties::default()
        };
        let mut mapped = envelope();
        map_into(&with_properties(1000), QoS::AtLeastOnce, &mut mapped).unwrap();
        let back = from_envelope(&mapped, mapped.received_at).properties;
        assert_eq!(back, with_properties(1000));
        let too_many = with_properties(weida_engine::message::limits::MAX_HEADERS_BYTES);
        assert!(map_into(&too_many, QoS::AtLeastOnce, &mut envelope()).is_err());
    }

    #[test]
    fn cached_headers_follow_qos_retain_and_properties() {
        let plain = MessageProperties::default();
        let tagged = MessageProperties {
            user_properties: user_properties(&[("k", "v")]),
            ..MessageProperties::default()
        };
        let mut cache = HeaderCache::default();
        for (message, qos, retained) in [
            (&plain, QoS::AtLeastOnce, false),
            (&plain, QoS::AtLeastOnce, false),
            (&tagged, QoS::AtLeastOnce, false),
            (&plain, QoS::AtLeastOnce, true),
            (&plain, QoS::AtMostOnce, true),
        ] {
            let make_mapping = || MappedProperties {
                retained,
                ..mapping(message, qos)
            };
            let mut cached = envelope();
            let mut fresh = envelope();
            cache.fill(make_mapping(), &mut cached).unwrap();
            make_mapping().fill(&mut fresh).unwrap();
            assert_eq!(cached.headers, fresh.headers);
        }
    }

    #[test]
    fn reserved_names_are_removed_and_counted() {
        let sent = [
            ("a", "1"),
            ("weida-peer", "me"),
            ("MQTT.retain", "1"),
            ("a", "2"),
        ];
        let mut properties = user_properties(&sent);
        assert_eq!(remove_reserved(&mut properties), 2);
        assert_eq!(
            properties.iter().collect::<Vec<_>>(),
            [("a", "1"), ("a", "2")]
        );
    }

    /// An overlong `weida-via` list stays overlong, so that the route can detect it. A malformed
    /// list is ignored.
    #[test]
    fn via_markers_are_forwarded_without_evaluation() {
        let read = |text: &str| {
            let sent = MessageProperties {
                user_properties: user_properties(&[("weida-via", text)]),
                ..MessageProperties::default()
            };
            let mut mapped = envelope();
            map_into(&sent, QoS::AtMostOnce, &mut mapped).unwrap();
            assert!(mapped.headers.is_empty());
            mapped.via.len()
        };
        let ids = |count: usize| vec!["0123456789abcdef"; count].join(",");
        assert_eq!(read(&ids(16)), 16);
        assert_eq!(read(&ids(40)), 17);
        assert_eq!(read("no mark"), 0);
    }

    #[test]
    fn reserved_headers_are_omitted_or_become_identity_headers() {
        let mut mapped = envelope();
        for (name, value) in [
            ("gateway.principal", "user:root"),
            ("Weida-Peer", "sha256:00"),
            ("amqp.user-id", "root"),
            ("site", "1"),
        ] {
            mapped.headers.push(name, value).unwrap();
        }
        let properties = from_envelope(&mapped, mapped.received_at).properties;
        let remaining: Vec<_> = properties.user_properties.iter().collect();
        let principal = ("weida-principal", "user:root");
        let user_id = ("weida-user-id", "root");
        assert_eq!(remaining, [("site", "1"), principal, user_id]);
    }

    #[test]
    fn correlation_and_reply_address_are_mapped() {
        for (text, code) in [("abc", 0), ("YWJj", b'x')] {
            let mut mapped = envelope();
            let kind = HeaderType::from_code(code);
            let headers = &mut mapped.headers;
            headers.push_typed(CORRELATION, text, kind).unwrap();
            headers.push(REPLY_TO, "answers").unwrap();
            let properties = from_envelope(&mapped, mapped.received_at).properties;
            assert_eq!(properties.correlation_data.unwrap(), "abc");
            assert_eq!(properties.response_topic.unwrap().as_str(), "answers");
        }
    }

    #[test]
    fn user_property_that_is_named_like_a_field_is_unchanged() {
        let pairs = [
            (REPLY_TO, "a"),
            (CORRELATION, "b"),
            (DELETION, "true"),
            (EXPIRY, "1"),
            ("number", "base64url:AAAAAQ"),
        ];
        let sent = MessageProperties {
            user_properties: user_properties(&pairs),
            ..MessageProperties::default()
        };
        let mut mapped = envelope();
        map_into(&sent, QoS::AtMostOnce, &mut mapped).unwrap();
        assert!(!mapped.is_deletion());
        assert_eq!(from_envelope(&mapped, mapped.received_at).properties, sent);
    }

    #[test]
    fn text_that_could_disconnect_clients_is_encoded() {
        for invalid in [
            "a\nb",
            "\u{7f}",
            "\t",
            "\u{85}",
            "\u{ffff}",
            "\u{fdd0}",
            "\u{1fffe}",
        ] {
            let mut mapped = envelope();
            mapped.content_type = Some(invalid.into());
            for (name, value) in [
                ("bad", invalid),
                (invalid, "bad"),
                ("good", "ü"),
                (REPLY_TO, invalid),
            ] {
                mapped.headers.push(name, value).unwrap();
            }
            let converted = from_envelope(&mapped, mapped.received_at);
            assert_eq!(converted.omitted, 0, "{invalid:?}");
            let properties = converted.properties;
            let encoded = &*header_value::encode(invalid.as_bytes());
            let expected = [
                ("bad", encoded),
                (&header_value::encode_name(invalid), "bad"),
                ("good", "ü"),
                (REPLY_TO, encoded),
            ];
            assert_eq!(Vec::from_iter(properties.user_properties.iter()), expected);
            assert_eq!(properties.content_type.unwrap().as_str(), encoded);
            assert_eq!(properties.response_topic, None);

            let mut reply = Reply::default();
            reply.headers.push("bad", invalid).unwrap();
            let properties = from_reply(&reply).user_properties;
            assert_eq!(Vec::from_iter(properties.iter()), [("bad", encoded)]);
        }
    }

    /// [MQTT5 3.3.2.3.2]
    #[test]
    fn payload_format_indicator_is_set_only_for_valid_utf8() {
        for (payload, expected) in [(&b"\xff"[..], None), (b"text", Some(true))] {
            let mut mapped = envelope();
            mapped.payload = Bytes::from_static(payload);
            mapped.headers.push(PAYLOAD_FORMAT, "1").unwrap();
            let converted = from_envelope(&mapped, mapped.received_at);
            assert_eq!(converted.properties.payload_is_utf8, expected);
        }
    }

    #[test]
    fn long_value_continues_in_further_properties() {
        let text = "ü".repeat(40_000);
        let control = "\0".repeat(60_000);
        let encoded = header_value::encode(control.as_bytes());
        for (name, value, expected) in [
            ("trace", &text, &text),
            ("trace", &control, &encoded),
            (CORRELATION, &text, &text),
        ] {
            let mut mapped = envelope();
            mapped.headers.push(name, value).unwrap();
            let converted = from_envelope(&mapped, mapped.received_at);
            let properties = converted.properties.user_properties;
            let (names, pieces): (Vec<_>, String) = properties.iter().unzip();
            assert_eq!(names, [name, name]);
            assert!(pieces == *expected, "{name}");
        }
    }
}
