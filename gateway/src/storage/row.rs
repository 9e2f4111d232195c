//! The encoding of stored messages and dead letters.
//!
//! A row is a [`record`] whose value is in the postcard format, which has no field names. Any
//! change of the fields therefore needs a new [`VERSION`]. Rows of version 1 are CBOR maps with the
//! one-letter keys below.
//!
//! In a spool, a message that its route has changed is followed by the [`OriginalParts`]. Earlier
//! releases ignore those bytes.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weida_bridge::message::envelope::{SessionRow, Trace};
use weida_bridge::message::names::syntax::STORED;
use weida_bridge::store::{StoreClock, record};
use weida_bridge::{
    Envelope, GatewayId, HeaderType, Headers, MessageId, OriginalParts, StoreError, Topic, Via,
    WEIDA,
};

use super::route_store::ScopedStore;

/// The format version of new rows.
pub(crate) const VERSION: u8 = 2;
const CBOR_VERSION: u8 = 1;

pub(crate) fn encode_row<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    const INFALLIBLE: &str = "a derived value is written into memory";
    let size = postcard::serialize_with_flavor(row, postcard::ser_flavors::Size::default());
    let size: usize = size.expect(INFALLIBLE);
    // One more byte for the version, and four for the checksum.
    let mut value = Vec::with_capacity(size + 5);
    value.resize(size + 1, VERSION);
    postcard::to_slice(row, &mut value[1..]).expect(INFALLIBLE);
    record::seal(key, value)
}

pub(crate) fn decode_row<T: Row>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    let owned_key = || Bytes::copy_from_slice(key);
    match record::check(key, value)? {
        (VERSION, row) => T::decode(row).map_err(|_| StoreError::Corrupt { key: owned_key() }),
        (CBOR_VERSION, _) => record::decode(key, CBOR_VERSION, value),
        (got, _) => Err(StoreError::Version {
            key: owned_key(),
            got,
            supported: VERSION,
        }),
    }
}

/// The value of a row.
pub(crate) trait Row: DeserializeOwned {
    fn decode(bytes: &[u8]) -> postcard::Result<Self> {
        postcard::from_bytes(bytes)
    }
}

impl Row for DeadLetterRow<'_> {}

impl Row for MessageRow<'_> {
    fn decode(bytes: &[u8]) -> postcard::Result<Self> {
        let (mut row, rest) = postcard::take_from_bytes::<Self>(bytes)?;
        if !rest.is_empty() {
            row.original = Some(postcard::from_bytes(rest)?);
        }
        Ok(row)
    }
}

/// A stored message. The peer's identity is stored as plain text, and is not trusted when read
/// back.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct MessageRow<'a> {
    /// The route's name, so that the store can be read without the configuration.
    #[serde(rename = "r")]
    pub(crate) route: Cow<'a, str>,
    #[serde(rename = "t")]
    pub(crate) topic: Cow<'a, str>,
    /// The name of the syntax of `topic`, or its first letter. Absent in rows from earlier
    /// versions: those topics are in weida syntax, and have already been mapped to the destination
    /// topic if the route's destination is weida.
    #[serde(rename = "y")]
    syntax: Option<Cow<'a, str>>,
    #[serde(rename = "p")]
    pub(crate) payload: Bytes,
    #[serde(rename = "a")]
    pub(crate) received_at: u64,
    #[serde(rename = "c")]
    pub(crate) content_type: Option<Cow<'a, str>>,
    #[serde(rename = "w")]
    trace: Option<(String, Option<String>)>,
    #[serde(rename = "x")]
    pub(crate) expires_at: Option<u64>,
    #[serde(rename = "k")]
    ordering_key: Option<Bytes>,
    /// The headers, followed by [`Envelope::expression_state`].
    #[serde(rename = "m")]
    pub(crate) headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// The type code of each header. Empty if all are text.
    #[serde(rename = "h")]
    header_types: Bytes,
    #[serde(rename = "v")]
    via: Vec<[u8; 8]>,
    #[serde(rename = "s")]
    session: Option<SessionRow<'a>>,
    #[serde(rename = "i")]
    peer: Option<Cow<'a, str>>,
    #[serde(rename = "o")]
    pub(crate) at_most_once: bool,
    #[serde(rename = "n")]
    id: Option<(u64, u64)>,
    /// Only [`encode`](Self::encode) writes this.
    #[serde(skip)]
    original: Option<Arc<OriginalParts>>,
}

/// A stored dead letter.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct DeadLetterRow<'a> {
    #[serde(rename = "m")]
    pub(crate) message: MessageRow<'a>,
    /// The name of the `DropCause`.
    #[serde(rename = "c")]
    pub(crate) cause: String,
    #[serde(rename = "n")]
    pub(crate) attempts: u32,
    #[serde(rename = "e")]
    pub(crate) error: String,
    /// When it was dead-lettered, as a [`StoreClock`] timestamp.
    #[serde(rename = "d")]
    pub(crate) at: u64,
}

impl<'a> MessageRow<'a> {
    pub(crate) fn new(envelope: &'a Envelope, store: &'a ScopedStore) -> Self {
        Self::with_timestamps(envelope, store.route.as_str(), |at| store.clock.millis(at))
    }

    /// Like [`new`](Self::new), with another clock than the store's.
    pub(crate) fn with_timestamps(
        envelope: &'a Envelope,
        route: &'a str,
        timestamp: impl Fn(Instant) -> u64,
    ) -> Self {
        let (syntax, topic) = stored_topic(&envelope.topic);
        let types = || {
            envelope
                .headers
                .iter_typed()
                .map(|(_, _, kind)| kind.code())
        };
        Self {
            route: route.into(),
            syntax: syntax.map(|name| name[..1].into()),
            header_types: match types().any(|code| code != 0) {
                true => types().collect(),
                false => Bytes::new(),
            },
            topic,
            payload: envelope.payload.clone(),
            received_at: timestamp(envelope.received_at),
            content_type: envelope.content_type.as_deref().map(Into::into),
            trace: envelope
                .trace
                .as_ref()
                .map(|trace| (trace.parent.clone(), trace.state.clone())),
            expires_at: envelope.expires_at.map(timestamp),
            ordering_key: envelope.ordering_key.clone(),
            headers: envelope
                .headers
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .chain(envelope.expression_state())
                .collect(),
            via: envelope.via.as_slice().iter().map(|id| id.0).collect(),
            session: envelope.session.as_deref().map(SessionRow::new),
            peer: envelope.peer_text(),
            at_most_once: envelope.at_most_once,
            id: Some(envelope.id.into_parts()),
            original: envelope.original.parts().cloned(),
        }
    }

    /// Encodes the message together with its original.
    pub(crate) fn encode(&self, key: &[u8]) -> Bytes {
        match &self.original {
            Some(original) => encode_row(key, &(self, original)),
            None => encode_row(key, self),
        }
    }

    /// See [`Envelope::spooled_bytes`].
    pub(crate) fn spooled_bytes(&self) -> usize {
        let original = self.original.as_deref();
        self.payload.len() + original.map_or(0, OriginalParts::payload_bytes)
    }

    /// Returns the size of the payload, topic and headers in bytes.
    pub(crate) fn size(&self) -> usize {
        let headers = self.headers.iter();
        let headers: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
        self.payload.len() + self.topic.len() + headers
    }

    /// Rebuilds the message. Returns `None` if a field has a value that this release does not
    /// write.
    pub(crate) fn envelope(self, clock: &StoreClock, to_weida: bool) -> Option<Envelope> {
        let age = clock.before_start(self.received_at);
        let mut envelope = self.envelope_with_instants(|at| clock.instant(at), to_weida)?;
        // An `Instant` cannot represent a time before the start.
        if let Some(age) = age {
            envelope.backdate_arrival(age);
        }
        Some(envelope)
    }

    /// Like [`envelope`](Self::envelope), with another clock than the store's.
    pub(crate) fn envelope_with_instants(
        self,
        instant: impl Fn(u64) -> Instant,
        to_weida: bool,
    ) -> Option<Envelope> {
        let topic = match self.syntax {
            Some(syntax) => {
                let (_, syntax) = STORED.iter().find(|(name, _)| name.starts_with(&*syntax))?;
                Topic::new(syntax, self.topic.into_owned())
            }
            None if to_weida => Topic::mapped(self.topic.into_owned()),
            None => Topic::new(&WEIDA, self.topic.into_owned()),
        };
        let mut headers = Headers::new();
        let types = self
            .header_types
            .iter()
            .copied()
            .chain(std::iter::repeat(0));
        let stored = || self.headers.iter().map(|(name, value)| (&**name, &**value));
        let stored_headers = stored().filter(|(name, _)| !Envelope::is_expression_state(name));
        for ((name, value), code) in stored_headers.zip(types) {
            headers
                .push_typed(name, value, HeaderType::from_code(code))
                .ok()?;
        }
        let mut envelope = Envelope::new(topic, self.payload, instant(self.received_at));
        envelope.restore_expression_state(stored(), self.original);
        Some(Envelope {
            content_type: self.content_type.map(Into::into),
            trace: self
                .trace
                .map(|(parent, state)| Box::new(Trace { parent, state })),
            expires_at: self.expires_at.map(instant),
            ordering_key: self.ordering_key,
            headers,
            session: self.session.map(|session| Arc::new(session.into_session())),
            stored_peer_id: self.peer.map(Into::into),
            id: match self.id {
                Some((process, number)) => MessageId::from_parts(process, number),
                None => MessageId::next(),
            },
            via: Via::from_received(self.via.into_iter().map(GatewayId)),
            at_most_once: self.at_most_once,
            // The row remains until the message is delivered, so the store can redeliver it.
            redeliverable: true,
            ..envelope
        })
    }
}

/// Returns the name of a topic's syntax in the store, and the topic in that syntax.
fn stored_topic(topic: &Topic) -> (Option<&'static str>, Cow<'_, str>) {
    let text = || Cow::Borrowed(topic.as_str());
    match STORED.iter().find(|(_, syntax)| *syntax == topic.syntax()) {
        _ if topic.is_mapped() => (None, text()),
        Some((name, _)) => (Some(name), text()),
        None => {
            let translated = topic.to_syntax(&WEIDA.unbounded());
            (
                Some("weida"),
                translated.map_or_else(|_| text(), Cow::Owned),
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_bridge::message::names::syntax::STORED_ADAPTERS;
    use weida_bridge::{Principal, SessionRef};

    use super::*;

    #[test]
    fn a_topic_of_another_syntax_is_stored_as_a_weida_topic() {
        const PIPES: weida_bridge::TopicSyntax = weida_bridge::TopicSyntax::new('|');
        let topic = Topic::new(&PIPES, "a|b.c");
        let stored = stored_topic(&topic);
        assert_eq!(stored, (Some("weida"), "a.b%2Ec".into()));
    }

    #[test]
    fn first_letters_identify_the_syntaxes() {
        let letters = STORED.map(|(name, _)| name.as_bytes()[0]);
        assert_eq!(&letters, b"wmnaz");
    }

    /// Pins the format, which has no field names.
    #[test]
    fn row_encoding_is_stable() {
        let row = MessageRow {
            route: "r".into(),
            topic: "t".into(),
            payload: Bytes::from_static(b"p"),
            received_at: 7,
            ..MessageRow::default()
        };
        let value = encode_row(b"key", &row);
        let expected = b"\x02\x01r\x01t\0\x01p\x07\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(&value[..value.len() - 4], expected);
    }

    /// Pins the format of the original, and checks that the message in front of it is unchanged.
    #[test]
    fn original_follows_the_message() {
        let mut envelope = Envelope::new(Topic::new(&WEIDA, "t"), "old".into(), Instant::now());
        envelope.change(|envelope| envelope.payload = "new".into());
        let row = MessageRow::with_timestamps(&envelope, "r", |_| 0);
        let (with, without) = (row.encode(b"key"), encode_row(b"key", &row));
        let expected = [&without[..without.len() - 4], b"\x01\x03old\0\0\0"].concat();
        assert_eq!(&with[..with.len() - 4], expected);
        for (value, payload) in [(with, "old"), (without, "new")] {
            let row: MessageRow<'_> = decode_row(b"key", &value).unwrap();
            let read = row.envelope_with_instants(|_| Instant::now(), false);
            assert_eq!(read.unwrap().into_original().payload, payload);
        }
    }

    /// All fields survive, and the verified peer identity is restored as text only.
    #[tokio::test(start_paused = true)]
    async fn message_round_trips_through_its_row() {
        let now = Instant::now();
        let clock = StoreClock::start(None);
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
            client_id: "".into(),
            address: None,
        }));
        let store = crate::storage::tests::FaultyStore::new().store();
        let store = ScopedStore::new(store, clock, "r".into(), Default::default(), Arc::default());
        let row = MessageRow::new(&before, &store);
        let value = encode_row(b"key", &row);
        let read: MessageRow<'_> = decode_row(b"key", &value).unwrap();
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
