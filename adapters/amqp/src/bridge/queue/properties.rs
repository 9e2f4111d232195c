//! Properties and headers of a 0-9-1 message to metadata and back. [amqp 6]

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::reserved::{Toward, is_of_one_protocol, is_reserved};
use weida_bridge::{DropCause, Envelope, HeaderType, Meta, MetaError, Reply, Trace, Via};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

use crate::amqp091::{NO_TEXT, Properties, Received, Table, Value};
use crate::bridge::names::{ERROR, PEER, VIA, is_forged};
use crate::bridge::text::{TAG, read, spell};

const CONTENT_ENCODING: &str = "content-encoding";
const MESSAGE_ID: &str = "message-id";
const PERSISTENT: &str = "amqp.persistent";
const PRIORITY: &str = "amqp.priority";
const KIND: &str = "amqp.type";
const APP_ID: &str = "amqp.app-id";
const TIMESTAMP: &str = "amqp.timestamp";

/// What of a message crosses a route beside its payload and its name.
pub(super) struct Crossing<'a> {
    pub(super) message: &'a Received,
    /// The routing key says more than the topic, because the route makes its own.
    pub(super) renamed: bool,
    /// Claims about the publisher cross too.
    pub(super) labels: bool,
}

/// What did not cross, to be counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeftOut {
    /// Headers with names that only gateways write.
    pub(super) reserved: u64,
    /// Properties and headers without a spelling here, or without room.
    pub(super) others: u64,
}

impl Crossing<'_> {
    /// Fills the envelope.
    ///
    /// # Errors
    /// The cause that ends the message: more than crosses a route, or a header whose name is no text.
    pub(super) fn fill(self, envelope: &mut Envelope) -> Result<LeftOut, DropCause> {
        let properties = &self.message.properties;
        let mut left_out = LeftOut::default();
        envelope.content_type = self
            .text(properties.content_type.as_deref(), &mut left_out)
            .map(Into::into);
        if let Some(text) = &properties.expiration
            && let Ok(millis) = text.parse()
        {
            envelope.expires_at = envelope
                .received_at
                .checked_add(Duration::from_millis(millis));
        }
        // What comes back out as it was comes before what has to give way where there is too much.
        let number = |it: Option<u64>| it.map(|it| it.to_string());
        let text = |it: &Option<Box<str>>| it.as_deref().map(str::to_owned);
        for (name, value) in [
            (CONTENT_ENCODING, text(&properties.content_encoding)),
            (MESSAGE_ID, text(&properties.message_id)),
            (PERSISTENT, (!properties.persistent).then(|| "0".to_owned())),
            (PRIORITY, number(properties.priority.map(u64::from))),
            (KIND, text(&properties.kind)),
            (APP_ID, text(&properties.app_id)),
            (TIMESTAMP, number(properties.timestamp)),
        ] {
            if let Some(value) = self.text(value.as_deref(), &mut left_out) {
                let pushed = envelope.meta.push(name, value);
                pushed.map_err(|_too_large| DropCause::MetaTooLarge)?;
            }
        }
        self.headers(envelope, &mut left_out)?;
        self.inform(&mut envelope.meta);
        Ok(left_out)
    }

    fn headers(&self, envelope: &mut Envelope, left_out: &mut LeftOut) -> Result<(), DropCause> {
        let (mut parent, mut state) = (None, None);
        for (name, value) in &self.message.properties.headers {
            if name.contains(NO_TEXT) {
                return Err(DropCause::BadPayload);
            }
            match (&**name, value) {
                // Whether a mark lets the message pass is decided in the route.
                (VIA, Value::Text(text)) => envelope.via = Via::parse(text).unwrap_or_default(),
                ("traceparent", Value::Text(text))
                    if TraceContext::parse_traceparent(text).is_ok() =>
                {
                    parent = Some(text.to_string());
                }
                ("tracestate", Value::Text(text)) => {
                    state = fit_tracestate(text).map(str::to_owned);
                }
                // The broker's own, told below.
                ("x-delivery-count" | "x-death", _) => {}
                (name, _) if is_forged(name) => left_out.reserved += 1,
                (name, value) => {
                    let (text, value_type) = spell(value);
                    let pushed = envelope.meta.push_typed(name, text, value_type);
                    pushed.map_err(|_too_large| DropCause::MetaTooLarge)?;
                }
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        Ok(())
    }

    /// What only tells where the message comes from; it gives way to the publisher's own headers.
    fn inform(&self, meta: &mut Meta) {
        let message = self.message;
        let properties = &message.properties;
        let header = |name| {
            properties
                .header(name)
                .map(|value| spell(value).0.into_owned())
        };
        let text = |it: &str| (!it.is_empty() && !it.contains(NO_TEXT)).then(|| it.to_owned());
        let owned = |it: &Option<Box<str>>| it.as_deref().and_then(text);
        let user_id = owned(&properties.user_id).filter(|_| self.labels);
        let key = text(&message.routing_key).filter(|_| self.renamed);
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
                let _: Result<(), MetaError> = meta.push(name, value);
            }
        }
    }

    fn text<'t>(&self, text: Option<&'t str>, left_out: &mut LeftOut) -> Option<&'t str> {
        let odd = text.is_some_and(|text| text.contains(NO_TEXT));
        left_out.others += u64::from(odd);
        text.filter(|_| !odd)
    }
}

/// Ten years: RabbitMQ closes the channel over a longer lifetime.
const LONGEST_MILLIS: u128 = 315_360_000_000;

/// How a route's messages are spelled for an exchange.
#[derive(Debug, Clone, Copy)]
pub(super) struct Spelling {
    pub(super) persistent: bool,
    /// `CC` and `BCC` add routing keys, so a weida peer may write them only where the operator says so.
    pub(super) allow_cc: bool,
}

impl Spelling {
    /// The properties of a message that comes from weida, and how many headers stayed out.
    pub(super) fn of_envelope(self, envelope: &Envelope, now: Instant) -> (Properties, u64) {
        let (mut properties, left_out) = self.of_meta(&envelope.meta);
        properties.content_type = envelope.content_type.clone();
        properties.expiration = envelope.expires_at.and_then(|at| {
            // 0 would expire it at once, unless somebody waits for it right now.
            let left = at.saturating_duration_since(now).as_millis().max(1);
            (left <= LONGEST_MILLIS).then(|| left.to_string().into())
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
        (properties, left_out)
    }

    fn of_meta(self, meta: &Meta) -> (Properties, u64) {
        let mut properties = Properties {
            persistent: self.persistent && meta.get(PERSISTENT) != Some("0"),
            ..Properties::default()
        };
        let mut left_out = 0;
        let mut headers = Table::new();
        // Version 0.2 put a header's type in a second entry. Its spools and gateways still have them.
        let tags = meta.iter().filter_map(|(name, code)| {
            Some((
                name.strip_prefix(TAG)?,
                HeaderType::from_code(*code.as_bytes().first()?),
            ))
        });
        let tags: HashMap<&str, HeaderType> = tags.collect();
        for (name, value, value_type) in meta.iter_typed() {
            let owned = || Some(Box::from(value));
            match name {
                CONTENT_ENCODING => properties.content_encoding = owned(),
                MESSAGE_ID => properties.message_id = owned(),
                PRIORITY => properties.priority = value.parse().ok(),
                KIND => properties.kind = owned(),
                APP_ID => properties.app_id = owned(),
                TIMESTAMP => properties.timestamp = value.parse().ok(),
                "CC" | "BCC" if !self.allow_cc => left_out += 1,
                _ if is_reserved(name, Toward::Foreign) || is_of_one_protocol(name) => {}
                _ => {
                    let typed = read(value, tags.get(name).copied().unwrap_or(value_type));
                    headers.push((name.into(), typed.unwrap_or_else(|| value.into())));
                }
            }
        }
        properties.headers = headers;
        (properties, left_out)
    }

    /// The properties of an answer to a 0-9-1 requester.
    pub(super) fn of_reply(self, reply: &Reply) -> Properties {
        let (mut properties, _) = self.of_meta(&reply.meta);
        properties.content_type = reply.content_type.clone();
        if let Some(peer) = &reply.peer {
            let peer = peer.to_string();
            properties.headers.push((PEER.into(), Value::from(&*peer)));
        }
        properties
    }
}

/// The properties of the empty answer that says why there is none.
pub(super) fn of_error(word: &str) -> Properties {
    Properties {
        headers: vec![(ERROR.into(), word.into())],
        ..Properties::default()
    }
}

/// The answer of a 0-9-1 responder as weida sees it; headers past the bound stay out.
pub(super) fn to_reply(message: Received) -> Reply {
    let mut reply = Reply {
        content_type: message.properties.content_type.clone(),
        payload: message.payload,
        ..Reply::default()
    };
    for (name, value) in &message.properties.headers {
        if &**name == VIA || is_forged(name) || name.contains(NO_TEXT) {
            continue;
        }
        let (text, value_type) = spell(value);
        if reply.meta.push_typed(name, text, value_type).is_err() {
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

    const SPELLING: Spelling = Spelling {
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
    fn s8_32_a_message_from_the_disk_names_its_peer() {
        let mut spilled = envelope();
        spilled.peer_was = Some("sha256:ab".into());
        let (properties, _) = SPELLING.of_envelope(&spilled, Instant::now());
        assert_eq!(
            properties.headers,
            [(PEER.into(), Value::from("sha256:ab"))]
        );
    }

    fn received(properties: Properties) -> Received {
        Received {
            exchange: "orders".into(),
            routing_key: "eu.new".into(),
            redelivered: false,
            properties,
            payload: Bytes::new(),
        }
    }

    fn cross(message: &Received) -> Result<(Envelope, LeftOut), DropCause> {
        let mut envelope = envelope();
        let crossing = Crossing {
            message,
            renamed: false,
            labels: false,
        };
        let left_out = crossing.fill(&mut envelope)?;
        Ok((envelope, left_out))
    }

    /// From queue to weida to exchange: what a publisher wrote arrives as it was, its types too.
    #[test]
    fn amqp_6_every_property_crosses_and_comes_back() {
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
        let (crossed, left_out) = cross(&received(sent.clone())).unwrap();
        assert_eq!(left_out, LeftOut::default());
        assert_eq!(crossed.meta.get("count"), Some("5"));
        assert_eq!(crossed.meta.get("amqp.t.count"), None);
        assert_eq!(crossed.meta.get("amqp.exchange"), Some("orders"));
        assert_eq!(crossed.trace.as_ref().unwrap().parent, trace);
        let (back, left_out) = SPELLING.of_envelope(&crossed, crossed.received_at);
        assert_eq!((back, left_out), (sent, 0));
    }

    /// The login that a publisher claims never reaches a sink, and reaches weida only where the route asks for it.
    #[test]
    fn s8_31_a_user_id_stays_a_claim() {
        let message = received(Properties {
            user_id: Some("root".into()),
            ..Properties::default()
        });
        let (crossed, _) = cross(&message).unwrap();
        assert_eq!(crossed.meta.get("amqp.user-id"), None);
        let mut labelled = envelope();
        let crossing = Crossing {
            message: &message,
            renamed: false,
            labels: true,
        };
        crossing.fill(&mut labelled).unwrap();
        assert_eq!(labelled.meta.get("amqp.user-id"), Some("root"));
        assert!(labelled.peer.is_none());
        let (back, _) = SPELLING.of_envelope(&labelled, labelled.received_at);
        assert_eq!(back.user_id, None);
    }

    /// What only gateways write is removed from a publisher and from a weida peer.
    #[test]
    fn gateway_8_3_reserved_headers_are_removed_and_counted() {
        let names = ["X-Weida-Peer", "gateway.principal", "mqtt.retain", "ok"];
        let headers = names.map(|name| (Box::from(name), Value::from("x")));
        let (crossed, left_out) = cross(&received(Properties {
            headers: headers.into(),
            persistent: true,
            ..Properties::default()
        }))
        .unwrap();
        assert_eq!(left_out.reserved, 3);
        assert_eq!(crossed.meta.get("ok"), Some("x"));
        let mut from_peer = envelope();
        for name in ["x-weida-peer", "gateway.principal", "mqtt.qos", "CC", "ok"] {
            from_peer.meta.push(name, "x").unwrap();
        }
        let (back, left_out) = SPELLING.of_envelope(&from_peer, from_peer.received_at);
        assert_eq!(back.headers, vec![("ok".into(), "x".into())]);
        assert_eq!(left_out, 1, "CC would add a routing key");
    }

    #[test]
    fn amqp_17_headers_beyond_the_size_limit_or_names_that_are_no_text_end_the_message() {
        let with = |count: usize, name: &str| {
            let header = |n: usize| (format!("{name}{n}").into(), Value::I32(7));
            cross(&received(Properties {
                headers: (0..count).map(header).collect(),
                persistent: true,
                ..Properties::default()
            }))
            .map(|(crossed, _)| crossed.meta.len())
        };
        assert_eq!(with(1000, "k"), Ok(1001), "and `amqp.exchange`");
        assert_eq!(with(20_000, "k"), Err(DropCause::MetaTooLarge));
        assert_eq!(with(1, "\u{1a}"), Err(DropCause::BadPayload));
    }

    #[test]
    fn type_entries_of_older_gateways_are_understood() {
        let mut old = envelope();
        old.meta.push("count", "5").unwrap();
        old.meta.push("amqp.t.count", "I").unwrap();
        let (properties, _) = SPELLING.of_envelope(&old, old.received_at);
        assert_eq!(properties.headers, [("count".into(), Value::I32(5))]);
    }

    #[test]
    fn amqp_6_a_lifetime_is_told_in_milliseconds() {
        let mut crossed = envelope();
        let now = crossed.received_at;
        for (left, expected) in [(1500, "1500"), (0, "1")] {
            crossed.expires_at = Some(now + Duration::from_millis(left));
            let (spelled, _) = SPELLING.of_envelope(&crossed, now);
            assert_eq!(spelled.expiration.as_deref(), Some(expected));
        }
        crossed.expires_at = Some(now + Duration::from_secs(u32::MAX.into()));
        let (spelled, _) = SPELLING.of_envelope(&crossed, now);
        assert_eq!(spelled.expiration, None, "the broker would reject it");
    }
}
