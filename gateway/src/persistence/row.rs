//! The encoding of stored messages and dead letters.
//!
//! Rows are CBOR maps with short keys, so a later release can add fields. An incompatible change
//! needs a new [`VERSION`].

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weida_bridge::envelope::{SessionRef, Trace};
use weida_bridge::names::syntax::{STORED, STORED_ADAPTERS};
use weida_bridge::store::record;
use weida_bridge::{
    Envelope, GatewayId, HeaderType, Headers, MessageId, Principal, StoreError, Topic, Via, WEIDA,
};

use super::clock::RowClock;
use super::route_store::ScopedStore;

/// The format version of all rows.
pub(crate) const VERSION: u8 = 1;

pub(crate) fn encode_row<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    record::encode(key, VERSION, row)
}

pub(crate) fn decode_row<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    record::decode(key, VERSION, value)
}

/// A stored message. The peer's identity is stored as plain text, and is not trusted when read
/// back.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct MessageRow {
    /// The route's name, so that the store can be read without the configuration.
    #[serde(rename = "r")]
    pub(crate) route: String,
    #[serde(rename = "t")]
    pub(crate) topic: String,
    /// The syntax of `topic`. Absent in rows from earlier versions: those topics are in weida
    /// syntax, and have already been mapped to the destination topic if the route's destination is
    /// weida.
    #[serde(rename = "y", default, skip_serializing_if = "Option::is_none")]
    syntax: Option<Cow<'static, str>>,
    #[serde(rename = "p")]
    pub(crate) payload: Bytes,
    #[serde(rename = "a")]
    pub(crate) received_at: u64,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<Box<str>>,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    trace: Option<(String, Option<String>)>,
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<u64>,
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    ordering_key: Option<Bytes>,
    #[serde(rename = "m", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) meta: Vec<(Box<str>, Box<str>)>,
    /// The type code of each header. Empty if all are text.
    #[serde(rename = "h", default, skip_serializing_if = "Bytes::is_empty")]
    header_types: Bytes,
    #[serde(rename = "v", default, skip_serializing_if = "Vec::is_empty")]
    via: Vec<[u8; 8]>,
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    session: Option<SessionRow>,
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    peer: Option<Box<str>>,
    #[serde(rename = "o", default, skip_serializing_if = "is_false")]
    pub(crate) at_most_once: bool,
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    id: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct SessionRow {
    #[serde(rename = "a")]
    adapter: String,
    #[serde(rename = "l")]
    listener: String,
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    principal: Option<String>,
    #[serde(rename = "f")]
    foreign: String,
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    address: Option<String>,
}

/// A stored dead letter.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct DeadLetterRow {
    #[serde(rename = "m")]
    pub(crate) message: MessageRow,
    /// The name of the `DropCause`.
    #[serde(rename = "c")]
    pub(crate) cause: String,
    #[serde(rename = "n")]
    pub(crate) attempts: u32,
    #[serde(rename = "e")]
    pub(crate) error: String,
    /// When it was dead-lettered, in milliseconds since the Unix epoch.
    #[serde(rename = "d")]
    pub(crate) at: u64,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
const fn is_false(value: &bool) -> bool {
    !*value
}

impl MessageRow {
    pub(crate) fn new(envelope: &Envelope, store: &ScopedStore) -> Self {
        let clock = &store.clock;
        let (syntax, topic) = stored_topic(&envelope.topic);
        let types = || {
            envelope
                .headers
                .iter_typed()
                .map(|(_, _, kind)| kind.code())
        };
        Self {
            route: store.route.as_str().to_owned(),
            syntax: syntax.map(Into::into),
            header_types: match types().any(|code| code != 0) {
                true => types().collect(),
                false => Bytes::new(),
            },
            topic,
            payload: envelope.payload.clone(),
            received_at: clock.millis(envelope.received_at),
            content_type: envelope.content_type.clone(),
            trace: envelope
                .trace
                .as_ref()
                .map(|trace| (trace.parent.clone(), trace.state.clone())),
            expires_at: envelope.expires_at.map(|at| clock.millis(at)),
            ordering_key: envelope.ordering_key.clone(),
            meta: envelope
                .headers
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            via: envelope.via.as_slice().iter().map(|id| id.0).collect(),
            session: envelope.session.as_deref().map(SessionRow::new),
            peer: envelope.peer_text().map(|text| text.as_ref().into()),
            at_most_once: envelope.at_most_once,
            id: Some(envelope.id.into_parts()),
        }
    }

    /// Rebuilds the message. Returns `None` if a field has a value that this release does not
    /// write.
    pub(crate) fn envelope(self, clock: &RowClock, to_weida: bool) -> Option<Envelope> {
        let topic = match self.syntax {
            Some(syntax) => {
                let (_, syntax) = STORED.iter().find(|(name, _)| *name == syntax)?;
                Topic::new(syntax, self.topic)
            }
            None if to_weida => Topic::mapped(self.topic),
            None => Topic::new(&WEIDA, self.topic),
        };
        let mut meta = Headers::new();
        let types = self
            .header_types
            .iter()
            .copied()
            .chain(std::iter::repeat(0));
        for ((name, value), code) in self.meta.into_iter().zip(types) {
            meta.push_typed(name, value, HeaderType::from_code(code))
                .ok()?;
        }
        Some(Envelope {
            content_type: self.content_type,
            trace: self
                .trace
                .map(|(parent, state)| Box::new(Trace { parent, state })),
            expires_at: self.expires_at.map(|at| clock.instant(at)),
            ordering_key: self.ordering_key,
            headers: meta,
            session: self.session.map(|session| Arc::new(session.into_session())),
            stored_peer_id: self.peer,
            id: match self.id {
                Some((process, number)) => MessageId::from_parts(process, number),
                None => MessageId::next(),
            },
            via: Via::from_received(self.via.into_iter().map(GatewayId)),
            at_most_once: self.at_most_once,
            // The row remains until the message is delivered, so the store can redeliver it.
            redeliverable: true,
            ..Envelope::new(topic, self.payload, clock.instant(self.received_at))
        })
    }
}

/// Returns the name of a topic's syntax in the store, and the topic in that syntax.
fn stored_topic(topic: &Topic) -> (Option<&'static str>, String) {
    let text = || topic.as_str().to_owned();
    match STORED.iter().find(|(_, syntax)| *syntax == topic.syntax()) {
        _ if topic.is_mapped() => (None, text()),
        Some((name, _)) => (Some(name), text()),
        None => {
            let translated = topic.to_syntax(&WEIDA.unbounded());
            (Some("weida"), translated.unwrap_or_else(|_| text()))
        }
    }
}

impl SessionRow {
    fn new(session: &SessionRef) -> Self {
        Self {
            adapter: session.adapter.to_owned(),
            listener: session.listener.to_string(),
            principal: session.principal.as_ref().map(ToString::to_string),
            foreign: session.client_id.to_string(),
            address: session.address.clone(),
        }
    }

    /// Rebuilds the session reference, for display and logging only.
    fn into_session(self) -> SessionRef {
        let adapter = STORED_ADAPTERS
            .into_iter()
            .find(|name| *name == self.adapter);
        SessionRef {
            adapter: adapter.unwrap_or("store"),
            listener: self.listener.into(),
            principal: self.principal.as_deref().and_then(principal),
            client_id: self.foreign.into(),
            address: self.address,
        }
    }
}

fn principal(text: &str) -> Option<Principal> {
    let Some((class, name)) = text.split_once(':') else {
        return (text == "anonymous").then(Principal::anonymous);
    };
    let known = ["user", "cert", "cert-subject", "uid", "curve-key", "nkey"];
    let class = known.into_iter().find(|known| *known == class)?;
    Some(Principal::key(class, name))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_topic_of_another_syntax_is_stored_as_a_weida_topic() {
        const PIPES: weida_bridge::TopicSyntax = weida_bridge::TopicSyntax::new('|');
        let stored = stored_topic(&Topic::new(&PIPES, "a|b.c"));
        assert_eq!(stored, (Some("weida"), "a.b%2Ec".to_owned()));
    }

    /// All fields survive, and the verified peer identity is restored as text only.
    #[tokio::test(start_paused = true)]
    async fn message_round_trips_through_its_row() {
        let now = Instant::now();
        let clock = RowClock::new(now, SystemTime::now());
        let mut before = Envelope::new(
            Topic::new(STORED[1].1, "a/b"),
            Bytes::from_static(b"\x00payload"),
            now + Duration::from_secs(1),
        );
        before.content_type = Some("text/plain".into());
        before.trace = Some(Box::new(Trace {
            parent: "00-1-2-01".into(),
            state: Some("x=1".into()),
        }));
        before.expires_at = Some(now + Duration::from_secs(60));
        before.ordering_key = Some(Bytes::from_static(b"key"));
        before.headers.push("site", "1").unwrap();
        let number = HeaderType::from_code(b'i');
        before.headers.push_typed("site", "2", number).unwrap();
        before.via.push(GatewayId([3; 8])).unwrap();
        before.stored_peer_id = Some("sha256:00".into());
        before.session = Some(Arc::new(SessionRef {
            adapter: STORED_ADAPTERS[0],
            listener: "edge".into(),
            principal: Some(Principal::user("ann")),
            client_id: "id".into(),
            address: None,
        }));
        let store = crate::persistence::tests::FaultyStore::new().store();
        let store = ScopedStore::new(store, clock, "r".into(), Default::default(), Arc::default());
        let row = MessageRow::new(&before, &store);
        let value = encode_row(b"key", &row);
        let read: MessageRow = decode_row(b"key", &value).unwrap();
        let after = read.envelope(&clock, true).unwrap();
        assert_eq!(
            (&after.payload, &after.topic, &after.content_type),
            (&before.payload, &before.topic, &before.content_type)
        );
        assert_eq!(
            (&after.trace, &after.headers),
            (&before.trace, &before.headers)
        );
        assert_eq!(
            (after.expires_at, after.received_at, &after.ordering_key),
            (before.expires_at, before.received_at, &before.ordering_key)
        );
        assert_eq!((&after.session, &after.via), (&before.session, &before.via));
        assert_eq!(
            (after.peer_text(), after.peer),
            (Some("sha256:00".into()), None)
        );
        assert_eq!(after.id, before.id, "the ID must survive for deduplication");
        assert!(after.redeliverable);
    }
}
