//! Message properties to metadata and back. [mqtt 11.3]

use std::borrow::Cow;

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::reserved::{Toward, is_of_one_protocol, is_reserved};
use weida_bridge::{Envelope, Meta, MetaError, Reply, Trace, Via};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

use super::names::{ERROR, OWN, PEER, VIA, is_forged};
use crate::codec::{MessageProperties, QoS, TopicName, UserProperties, Utf8Bytes};
use crate::router::seconds_left;

const PFI: &str = "mqtt.pfi";
const CORRELATION: &str = "mqtt.correlation";
const RESPONSE_TOPIC: &str = "mqtt.response-topic";
const CONTENT_TYPE: &str = "mqtt.content-type";
const QOS: &str = "mqtt.qos";
const RETAIN: &str = "mqtt.retain";
const MAX_CONTENT_TYPE: usize = 256;

/// Removes the names that only a gateway may write, except the loop mark, which a configured broker
/// passes on. Returns how many properties it removed.
pub(super) fn remove_reserved(properties: &mut UserProperties) -> u64 {
    remove(properties, is_forged)
}

/// Like [`remove_reserved`], and also removes the loop mark. With a forged mark, a client could
/// keep its message out of a route.
pub(super) fn remove_untrusted(properties: &mut UserProperties) -> u64 {
    remove(properties, |name| is_reserved(name, Toward::Weida))
}

fn remove(properties: &mut UserProperties, is_removed: impl Fn(&str) -> bool) -> u64 {
    let removed = properties.iter().filter(|(name, _)| is_removed(name));
    let removed = removed.count() as u64;
    if removed > 0 {
        let kept = properties.iter().filter(|(name, _)| !is_removed(name));
        *properties = UserProperties::from_valid(kept);
    }
    removed
}

/// The headers of a publisher's last message without properties, which its next one can share.
///
/// Use one cache per route and publisher, because it does not compare labels.
#[derive(Debug, Default)]
pub(super) struct HeaderCache(Option<((QoS, bool), Meta)>);

impl HeaderCache {
    /// Like [`Crossing::fill`].
    pub(super) fn fill(
        &mut self,
        crossing: Crossing<'_>,
        envelope: &mut Envelope,
    ) -> Result<(), MetaError> {
        if *crossing.message != MessageProperties::default() {
            return crossing.fill(envelope);
        }
        let key = (crossing.qos, crossing.retained);
        match &self.0 {
            Some((cached, meta)) if *cached == key => envelope.meta = meta.clone(),
            _ => {
                crossing.fill(envelope)?;
                self.0 = Some((key, envelope.meta.clone()));
            }
        }
        Ok(())
    }
}

/// What of a publish crosses a route beside its payload and its name; the reserved names are gone already.
pub(super) struct Crossing<'a> {
    pub(super) message: &'a MessageProperties,
    /// As it was published, whatever the route makes of it.
    pub(super) qos: QoS,
    /// The gateway itself is answered, on a topic that it knows.
    pub(super) rpc: bool,
    /// Its publisher wants it retained, and the route says so on.
    pub(super) retained: bool,
    /// Claims about the publisher that the route asks for.
    pub(super) labels: &'a [(&'static str, &'a str)],
}

impl Crossing<'_> {
    /// Fills the envelope.
    ///
    /// # Errors
    /// Fails if the headers exceed [`weida_bridge::limits::MAX_META_BYTES`].
    pub(super) fn fill(self, envelope: &mut Envelope) -> Result<(), MetaError> {
        let message = self.message;
        if let Some(lifetime) = message.lifetime() {
            envelope.expires_at = Some(envelope.received_at + lifetime);
        }
        let meta = &mut envelope.meta;
        let mut own = |name: &'static str, value: &str| meta.push(name, value);
        if let Some(text) = &message.content_type {
            let text = text.as_str();
            if text.len() <= MAX_CONTENT_TYPE {
                envelope.content_type = Some(text.into());
            } else {
                own(CONTENT_TYPE, text)?;
            }
        }
        if self.retained {
            own(RETAIN, "1")?;
        }
        for &(name, value) in self.labels {
            own(name, value)?;
        }
        if message.payload_is_utf8 == Some(true) {
            own(PFI, "1")?;
        }
        if let Some(data) = &message.correlation_data {
            own(CORRELATION, &base64url(data))?;
        }
        if let Some(topic) = message.response_topic.as_ref().filter(|_| !self.rpc) {
            own(RESPONSE_TOPIC, topic.as_str())?;
        }
        let mut parent = None;
        let mut state = None;
        for (name, value) in message.user_properties.iter() {
            match name {
                "traceparent" if parent.is_none() && is_traceparent(value) => {
                    parent = Some(value.to_owned());
                }
                "tracestate" if state.is_none() => {
                    state = fit_tracestate(value).map(str::to_owned);
                }
                // What is no mark of any gateway suppresses nothing and does not cross; whether a mark
                // lets the message pass is decided in the route.
                VIA => envelope.via = Via::parse(value).unwrap_or_default(),
                _ => meta.push(name, value)?,
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        // QoS 0 is the absence of the header, so that the fast path carries none. It only informs: where the publisher's own
        // headers take all the room it is left out. [mqtt 11.3]
        let qos = match self.qos {
            QoS::AtMostOnce => return Ok(()),
            QoS::AtLeastOnce => "1",
            QoS::ExactlyOnce => "2",
        };
        let _: Result<(), MetaError> = meta.push(QOS, qos);
        Ok(())
    }
}

/// Whether it has that mark.
pub(super) fn is_retained(envelope: &Envelope) -> bool {
    envelope.meta.get(RETAIN) == Some("1")
}

/// Properties for MQTT clients, made of what a weida peer sent.
///
/// Text that MQTT cannot spell, or that a client may close its connection over, stays out (named loss N17): one peer
/// must not be able to disconnect every subscriber. [MQTT5 1.5.4]
pub(super) struct Spelled {
    pub(super) properties: MessageProperties,
    /// Texts that stayed out.
    pub(super) left_out: u32,
}

/// Properties of a message that comes from weida, with the proved peer and the mark that its route
/// left on it.
pub(super) fn from_envelope(envelope: &Envelope, now: Instant) -> Spelled {
    let mut builder = PropertiesBuilder::default();
    builder.properties.message_expiry_secs = envelope.expires_at.map(|at| seconds_left(at, now));
    builder.content_type(envelope.content_type.as_deref());
    builder.restore(&envelope.meta, &envelope.payload);
    if let Some(trace) = &envelope.trace {
        builder.push("traceparent", &trace.parent);
        if let Some(state) = &trace.state {
            builder.push("tracestate", state);
        }
    }
    if let Some(peer) = envelope.peer_text() {
        builder.push(PEER, peer);
    }
    if !envelope.via.is_empty() {
        builder.push(VIA, envelope.via.to_string());
    }
    if let Some(given_up) = &envelope.given_up {
        for (name, value) in given_up.headers(OWN) {
            builder.push(name, value);
        }
    }
    builder.build()
}

/// Properties of the answer to an MQTT requester.
pub(super) fn from_reply(reply: &Reply) -> Spelled {
    let mut builder = PropertiesBuilder::default();
    builder.content_type(reply.content_type.as_deref());
    builder.restore(&reply.meta, &reply.payload);
    if let Some(peer) = &reply.peer {
        builder.push(PEER, peer.to_string());
    }
    builder.build()
}

/// Properties of the empty answer that says why there is none.
pub(super) fn error(word: &str) -> MessageProperties {
    let mut builder = PropertiesBuilder::default();
    builder.push(ERROR, word);
    builder.build().properties
}

/// The answer of an MQTT responder as weida sees it; headers past the bound stay out.
pub(super) fn to_reply(message: &MessageProperties, payload: Bytes) -> Reply {
    let mut reply = Reply {
        payload,
        ..Reply::default()
    };
    if let Some(text) = &message.content_type
        && text.len() <= MAX_CONTENT_TYPE
    {
        reply.content_type = Some(text.as_str().into());
    }
    for (name, value) in message.user_properties.iter() {
        if name != VIA && !is_forged(name) && reply.meta.push(name, value).is_err() {
            break;
        }
    }
    reply
}

#[derive(Default)]
struct PropertiesBuilder<'a> {
    properties: MessageProperties,
    user_properties: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    left_out: u32,
}

impl<'a> PropertiesBuilder<'a> {
    fn build(mut self) -> Spelled {
        let pairs = self.user_properties.iter();
        let pairs = pairs.map(|(name, value)| (&**name, &**value));
        self.properties.user_properties = UserProperties::from_valid(pairs);
        Spelled {
            properties: self.properties,
            left_out: self.left_out,
        }
    }

    /// Bare names become user properties, our own come back as what they were, foreign ones stay out.
    fn restore(&mut self, meta: &'a Meta, payload: &[u8]) {
        for (name, value) in meta.iter() {
            match name {
                // A receiver may check the claim and close over a false one. [MQTT5 3.3.2.3.2]
                PFI if value == "1" && std::str::from_utf8(payload).is_err() => self.left_out += 1,
                PFI => self.properties.payload_is_utf8 = (value == "1").then_some(true),
                CORRELATION => self.properties.correlation_data = from_base64url(value),
                RESPONSE_TOPIC => {
                    self.properties.response_topic = TopicName::for_others(value).ok();
                    self.left_out += u32::from(self.properties.response_topic.is_none());
                }
                CONTENT_TYPE => self.content_type(Some(value)),
                _ if is_reserved(name, Toward::Foreign) || is_of_one_protocol(name) => {}
                _ => self.push(name, value),
            }
        }
    }

    fn push(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        let (name, value) = (name.into(), value.into());
        if Utf8Bytes::is_valid_for_others(&name) && Utf8Bytes::is_valid_for_others(&value) {
            self.user_properties.push((name, value));
        } else {
            self.left_out += 1;
        }
    }

    fn content_type(&mut self, text: Option<&str>) {
        let Some(text) = text else { return };
        self.properties.content_type = Utf8Bytes::for_others(text).ok();
        self.left_out += u32::from(self.properties.content_type.is_none());
    }
}

fn is_traceparent(value: &str) -> bool {
    TraceContext::parse_traceparent(value).is_ok()
}

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

fn base64url(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let shifted = |(at, byte): (usize, &u8)| u32::from(*byte) << (16 - 8 * at);
        let word = chunk
            .iter()
            .enumerate()
            .map(shifted)
            .fold(0, |word, part| word | part);
        for at in 0..=chunk.len() {
            out.push(char::from(ALPHABET[(word >> (18 - 6 * at)) as usize & 63]));
        }
    }
    out
}

fn from_base64url(text: &str) -> Option<Bytes> {
    let mut out = Vec::with_capacity(text.len() * 3 / 4);
    for chunk in text.as_bytes().chunks(4) {
        let mut word = 0u32;
        for (at, digit) in chunk.iter().enumerate() {
            let value = ALPHABET.iter().position(|letter| letter == digit)?;
            word |= u32::try_from(value).ok()? << (18 - 6 * at);
        }
        if chunk.len() < 2 {
            return None;
        }
        out.extend_from_slice(&word.to_be_bytes()[1..chunk.len()]);
    }
    Some(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use weida_bridge::Topic;

    fn envelope() -> Envelope {
        Envelope::new(Topic::default(), Bytes::new(), Instant::now())
    }

    fn crossing(message: &MessageProperties, qos: QoS) -> Crossing<'_> {
        Crossing {
            message,
            qos,
            rpc: false,
            retained: false,
            labels: &[],
        }
    }

    fn cross(
        message: &MessageProperties,
        qos: QoS,
        envelope: &mut Envelope,
    ) -> Result<(), MetaError> {
        crossing(message, qos).fill(envelope)
    }

    fn user(pairs: &[(&str, &str)]) -> UserProperties {
        UserProperties::from_valid(pairs.iter().copied())
    }

    #[test]
    fn mqtt_11_3_every_property_crosses_and_comes_back() {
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
            user_properties: user(&pairs),
        };
        let mut crossed = envelope();
        cross(&sent, QoS::AtLeastOnce, &mut crossed).unwrap();
        assert_eq!(crossed.content_type.as_deref(), Some("text/plain"));
        assert_eq!(crossed.trace.as_ref().unwrap().parent, trace);
        assert_eq!(crossed.meta.get("mqtt.qos"), Some("1"));
        let now = crossed.received_at;
        crossed.via.push([7; 8]).unwrap();
        let back = from_envelope(&crossed, now).properties;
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
        let with = |count| MessageProperties {
            user_properties: user(&vec![("k", "v"); count]),
            ..MessageProperties::default()
        };
        let mut crossed = envelope();
        cross(&with(1000), QoS::AtLeastOnce, &mut crossed).unwrap();
        let back = from_envelope(&crossed, crossed.received_at).properties;
        assert_eq!(back, with(1000));
        let too_many = with(weida_bridge::limits::MAX_META_BYTES);
        assert!(cross(&too_many, QoS::AtLeastOnce, &mut envelope()).is_err());
    }

    #[test]
    fn cached_headers_follow_qos_retain_and_properties() {
        let plain = MessageProperties::default();
        let tagged = MessageProperties {
            user_properties: user(&[("k", "v")]),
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
            let crossing = || Crossing {
                retained,
                ..crossing(message, qos)
            };
            let (mut cached, mut fresh) = (envelope(), envelope());
            cache.fill(crossing(), &mut cached).unwrap();
            crossing().fill(&mut fresh).unwrap();
            assert_eq!(cached.meta, fresh.meta);
        }
    }

    #[test]
    fn mqtt_11_2_reserved_names_are_removed_and_counted() {
        let sent = [
            ("a", "1"),
            ("weida-peer", "me"),
            ("MQTT.retain", "1"),
            ("a", "2"),
        ];
        let mut properties = user(&sent);
        assert_eq!(remove_reserved(&mut properties), 2);
        assert_eq!(
            properties.iter().collect::<Vec<_>>(),
            [("a", "1"), ("a", "2")]
        );
    }

    /// A list that is too long stays too long, so that the route can tell; no mark is no obstacle.
    #[test]
    fn gateway_8_2_a_mark_is_carried_and_not_judged() {
        let read = |text: &str| {
            let sent = MessageProperties {
                user_properties: user(&[("weida-via", text)]),
                ..MessageProperties::default()
            };
            let mut crossed = envelope();
            cross(&sent, QoS::AtMostOnce, &mut crossed).unwrap();
            assert!(crossed.meta.is_empty());
            crossed.via.len()
        };
        let ids = |count: usize| vec!["0123456789abcdef"; count].join(",");
        assert_eq!(read(&ids(16)), 16);
        assert_eq!(read(&ids(40)), 17);
        assert_eq!(read("no mark"), 0);
    }

    /// What only gateways write stays out, and so do the fields of other protocols.
    #[test]
    fn gateway_8_3_a_weida_peer_cannot_pose_as_a_gateway() {
        let mut crossed = envelope();
        for (name, value) in [
            ("gateway.principal", "user:root"),
            ("Weida-Peer", "sha256:00"),
            ("amqp.user-id", "root"),
            ("site", "1"),
        ] {
            crossed.meta.push(name, value).unwrap();
        }
        let properties = from_envelope(&crossed, crossed.received_at).properties;
        let left: Vec<_> = properties.user_properties.iter().collect();
        assert_eq!(left, [("site", "1")]);
    }

    /// Named loss N17: a client may close over such text, so a weida peer must not be able to send it there.
    #[test]
    fn mqtt_n17_text_that_clients_close_over_stays_out() {
        for odd in [
            "a\nb",
            "\u{7f}",
            "\t",
            "\u{85}",
            "\u{ffff}",
            "\u{fdd0}",
            "\u{1fffe}",
        ] {
            let mut crossed = envelope();
            crossed.content_type = Some(odd.into());
            for (name, value) in [
                ("bad", odd),
                (odd, "bad"),
                ("good", "ü"),
                (RESPONSE_TOPIC, odd),
            ] {
                crossed.meta.push(name, value).unwrap();
            }
            let spelled = from_envelope(&crossed, crossed.received_at);
            assert_eq!(spelled.left_out, 4, "{odd:?}");
            let properties = spelled.properties;
            let left: Vec<_> = properties.user_properties.iter().collect();
            assert_eq!(left, [("good", "ü")]);
            assert_eq!(
                (properties.content_type, properties.response_topic),
                (None, None)
            );

            let mut reply = Reply {
                content_type: Some(odd.into()),
                ..Reply::default()
            };
            reply.meta.push("bad", odd).unwrap();
            let spelled = from_reply(&reply);
            assert_eq!(spelled.left_out, 2);
            assert_eq!(spelled.properties, MessageProperties::default());
        }
    }

    /// A receiver may close over a payload that is not the text it is said to be. [MQTT5 3.3.2.3.2]
    #[test]
    fn mqtt_n17_a_payload_is_called_text_only_when_it_is() {
        for (payload, said) in [(&b"\xff"[..], None), (b"text", Some(true))] {
            let mut crossed = envelope();
            crossed.payload = Bytes::from_static(payload);
            crossed.meta.push(PFI, "1").unwrap();
            let spelled = from_envelope(&crossed, crossed.received_at);
            assert_eq!(spelled.properties.payload_is_utf8, said);
        }
    }

    proptest! {
        #[test]
        fn base64url_is_a_bijection(bytes in proptest::collection::vec(any::<u8>(), 0..50)) {
            let text = base64url(&bytes);
            prop_assert!(!text.contains(['+', '/', '=']));
            prop_assert_eq!(from_base64url(&text).unwrap(), Bytes::from(bytes));
        }
    }
}
