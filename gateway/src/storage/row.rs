//! The encoding of stored messages and dead letters.
//!
//! A row is a [`record`] whose value is in the postcard format, which has no field names. A store
//! keeps the rows of earlier releases, so the types here must decode those too: add a variant at
//! the end of an enum, and change no field. Earlier releases cannot decode the new variant, so it
//! needs a [`FORMAT_VERSION`] that has not been released.

mod source;

use std::borrow::Cow;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weida_engine::message::envelope::{ClaimsRow, SessionRef, SessionRow, Trace};
use weida_engine::store::{StoreClock, record};
use weida_engine::{
    Envelope, GatewayId, Headers, MessageId, Original, Principal, StoreError, Topic, TopicSyntax,
    Via,
};
use weida_store::{FORMAT_VERSION, reads_format};

use self::source::SourceRow;
use super::clock::provisional_mark;
use super::route_store::ScopedStore;

/// The version that rows are written with.
const VERSION: u8 = FORMAT_VERSION as u8;

/// The entry among the name values of a dead letter that holds its [`MessageRow::value_key`].
const VALUE_KEY: &str = "@value-key";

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

pub(crate) fn decode_row<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    let undecodable = || StoreError::Undecodable {
        key: Bytes::copy_from_slice(key),
    };
    let (version, row) = record::check(key, value)?;
    if !reads_format(version.into()) {
        return Err(undecodable());
    }
    postcard::from_bytes(row).map_err(|_| undecodable())
}

/// Decodes a row of `store`. A damaged one is quarantined and returned as `None`.
///
/// # Errors
/// Fails if the row is intact but undecodable. It is reported, and stays in place.
pub(crate) async fn decode_or_quarantine<T: DeserializeOwned>(
    store: &ScopedStore,
    key: Bytes,
    value: Bytes,
) -> Result<Option<T>, StoreError> {
    match decode_row(&key, &value) {
        Ok(row) => return Ok(Some(row)),
        Err(StoreError::Undecodable { .. }) => return Err(store.report_undecodable(&key)),
        Err(_) => {}
    }
    store.quarantine(key, value).await;
    Ok(None)
}

/// A stored message. The peer's identity is stored as plain text, and is not trusted when read
/// back.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct MessageRow<'a> {
    /// The route's name, so that the store can be read without the configuration.
    pub(crate) route: Cow<'a, str>,
    pub(crate) topic: Cow<'a, str>,
    /// See [`Topic::to_stored`].
    syntax: u8,
    pub(crate) payload: Bytes,
    pub(crate) received_at: u64,
    pub(crate) content_type: Option<Cow<'a, str>>,
    trace: Option<(String, Option<String>)>,
    lifetime: Lifetime,
    ordering_key: Option<Bytes>,
    pub(crate) headers: Headers,
    via: Vec<[u8; 8]>,
    session: SenderRow<'a>,
    peer: Option<Cow<'a, str>>,
    source: SourceRow,
    id: (u64, u64),
    original: Original,
    name_values: Headers,
    is_part: bool,
    arrival: Option<NonZeroU64>,
}

/// The time limits of a stored message. The first two variants are encoded like an `Option`.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
enum Lifetime {
    #[default]
    Unlimited,
    Expiry(u64),
    /// The expiry, and [`Envelope::deliver_by`].
    Timeout(Option<u64>, u64),
}

impl Lifetime {
    const fn new(expires_at: Option<u64>, deliver_by: Option<u64>) -> Self {
        match (expires_at, deliver_by) {
            (None, None) => Self::Unlimited,
            (Some(at), None) => Self::Expiry(at),
            (_, Some(at)) => Self::Timeout(expires_at, at),
        }
    }

    /// Returns the arguments of [`new`](Self::new).
    const fn limits(self) -> [Option<u64>; 2] {
        match self {
            Self::Unlimited => [None, None],
            Self::Expiry(at) => [Some(at), None],
            Self::Timeout(expires_at, at) => [expires_at, Some(at)],
        }
    }
}

/// The client that sent a stored message.
///
/// The first two variants are encoded like the `Option` that rows without claims were written with.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
enum SenderRow<'a> {
    #[default]
    None,
    Session(SessionRow<'a>),
    Login(SessionRow<'a>, ClaimsRow),
    /// A client without a login, and its client ID, which tells it from the others.
    Client(SessionRow<'a>, Option<ClaimsRow>, Cow<'a, str>),
}

impl<'a> SenderRow<'a> {
    fn new(session: Option<&'a SessionRef>) -> Self {
        let Some(session) = session else {
            return Self::None;
        };
        let principal = session.principal.as_ref();
        if principal.is_some_and(Principal::is_anonymous) && !session.client_id.is_empty() {
            let claims = session.claims.as_ref().map(|claims| claims.to_row());
            let client_id = Cow::Borrowed(&*session.client_id);
            return Self::Client(SessionRow::new(session), claims, client_id);
        }
        match &session.claims {
            Some(claims) => Self::Login(SessionRow::new(session), claims.to_row()),
            None => Self::Session(SessionRow::new(session)),
        }
    }

    fn into_session(self) -> Option<SessionRef> {
        match self {
            Self::None => None,
            Self::Session(row) => Some(row.into_session(None)),
            Self::Login(row, claims) => Some(row.into_session(Some(claims))),
            Self::Client(row, claims, client_id) => Some(SessionRef {
                client_id: client_id.into(),
                ..row.into_session(claims)
            }),
        }
    }
}

/// A stored dead letter.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct DeadLetterRow<'a> {
    pub(crate) message: MessageRow<'a>,
    /// The name of the `DropCause`.
    pub(crate) cause: String,
    pub(crate) attempts: u32,
    pub(crate) error: String,
    /// When it was dead-lettered, as a [`StoreClock`] timestamp.
    pub(crate) at: u64,
}

impl<'a> MessageRow<'a> {
    pub(crate) fn new(envelope: &'a Envelope, store: &'a ScopedStore) -> Self {
        let timestamp = |at| store.clock.millis(at);
        let (syntax, topic) = envelope.topic.to_stored();
        let first_received = envelope.received_at.checked_sub(envelope.prior_age);
        Self {
            route: store.route.as_str().into(),
            syntax,
            topic,
            payload: envelope.payload.clone(),
            received_at: timestamp(first_received.unwrap_or(envelope.received_at)),
            content_type: envelope.content_type.as_deref().map(Into::into),
            trace: envelope
                .trace
                .as_ref()
                .map(|trace| (trace.parent.clone(), trace.state.clone())),
            lifetime: Lifetime::new(
                envelope.expires_at.map(timestamp),
                envelope.deliver_by.map(timestamp),
            ),
            ordering_key: envelope.ordering_key.clone(),
            headers: envelope.headers.clone(),
            via: envelope.via.as_slice().iter().map(|id| id.0).collect(),
            session: SenderRow::new(envelope.session.as_deref()),
            peer: envelope.peer_text(),
            source: SourceRow::of(envelope),
            id: envelope.id.into_parts(),
            original: envelope.original.clone(),
            name_values: envelope.name_values.clone(),
            is_part: envelope.is_part,
            arrival: envelope.arrival,
        }
    }

    /// Returns the hash of the key whose value a dead letter would replace, and the message's
    /// [arrival](Envelope::arrival_nanos).
    pub(crate) fn value_key(&self) -> Option<(u64, u64)> {
        let key = u64::from_str_radix(self.name_values.get(VALUE_KEY)?, 16).ok()?;
        Some((key, self.arrival?.get()))
    }

    /// Sets or removes the [`value_key`](Self::value_key).
    pub(crate) fn set_value_key(&mut self, key: Option<u64>, arrival: u64) {
        self.name_values.retain(|name, _| name != VALUE_KEY);
        if let Some(key) = key
            && self.name_values.push(VALUE_KEY, format!("{key:x}")).is_ok()
        {
            self.arrival = NonZeroU64::new(arrival);
        }
    }

    /// See [`Envelope::is_kept_while_room`].
    pub(crate) fn is_kept_while_room(&self) -> bool {
        self.source.is_kept_while_room()
    }

    /// Returns a number that all parts of one split message share, or `None` if this is no part.
    pub(crate) fn part_of(&self) -> Option<u64> {
        self.is_part.then_some(self.id.0)
    }

    /// Returns whether the topic matches `filter`, which is in the syntax of the message's source.
    pub(crate) fn matches(&self, filter: &str) -> bool {
        let topic = Topic::from_stored(self.syntax, &self.topic);
        topic.is_some_and(|topic| topic.syntax().matches(filter, topic.as_str()))
    }

    /// Returns the syntax of the message's source.
    pub(crate) fn syntax(&self) -> Option<&'static TopicSyntax> {
        Topic::from_stored(self.syntax, &self.topic).map(|topic| topic.syntax())
    }

    /// See [`Envelope::deadline`].
    pub(crate) fn deadline(&self) -> Option<u64> {
        self.lifetime.limits().into_iter().flatten().min()
    }

    pub(crate) const fn has_timeout(&self) -> bool {
        matches!(self.lifetime, Lifetime::Timeout(..))
    }

    /// See [`Envelope::spooled_bytes`].
    pub(crate) fn spooled_bytes(&self) -> usize {
        let original = self.original.parts();
        self.payload.len() + original.map_or(0, |parts| parts.payload_bytes())
    }

    /// Returns the size of the payload, topic and headers in bytes.
    pub(crate) fn size(&self) -> usize {
        self.payload.len() + self.topic.len() + self.headers.bytes()
    }

    /// Rebuilds the message. Returns `None` if a field has a value that this release does not
    /// write.
    pub(crate) fn envelope(self, clock: &StoreClock) -> Option<Envelope> {
        let topic = Topic::from_stored(self.syntax, &self.topic)?;
        let [expires_at, deliver_by] = self.lifetime.limits();
        let mut envelope = Envelope {
            content_type: self.content_type.map(Into::into),
            trace: self
                .trace
                .map(|(parent, state)| Box::new(Trace { parent, state })),
            expires_at: expires_at.map(|at| clock.instant(at)),
            deliver_by: deliver_by.map(|at| clock.instant(at)),
            ordering_key: self.ordering_key,
            headers: self.headers,
            original: self.original,
            name_values: self.name_values,
            is_part: self.is_part,
            arrival: self.arrival,
            session: self.session.into_session().map(Arc::new),
            stored_peer_id: self.peer.map(Into::into),
            id: MessageId::from_parts(self.id.0, self.id.1),
            via: Via::from_received(self.via.into_iter().map(GatewayId)),
            ..Envelope::new(topic, self.payload, clock.instant(self.received_at))
        };
        self.source.restore(&mut envelope)?;
        let age = clock.age(self.received_at, clock.started_at());
        envelope.prior_age = age;
        let is_provisional = clock.provisional(self.received_at).is_some();
        if let Some(arrival) = self.arrival {
            let repaired = clock.repair_arrival(self.received_at, arrival.get());
            envelope.arrival = NonZeroU64::new(repaired);
        } else if is_provisional || !age.is_zero() {
            // An `Instant` cannot represent a time before the start.
            let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
            let lag = nanos(clock.lag(self.received_at));
            let start = envelope.arrival_nanos().saturating_add(lag);
            envelope.arrival = NonZeroU64::new(start.saturating_sub(nanos(age)));
        }
        if is_provisional {
            envelope.received_at = provisional_mark(clock);
        }
        Some(envelope)
    }
}

#[cfg(test)]
mod tests {
    mod released;

    use tokio::time::Instant;
    use weida_engine::access::auth::Identity;
    use weida_engine::engine::{DeadLetterTarget, Ordering, Unroutable};
    use weida_engine::message::names::syntax::{STORED, STORED_ADAPTERS};
    use weida_engine::{
        DeadLetterInfo, DropCause, Guarantee, HeaderType, SourceKind, Terms, WriterKeys,
    };

    use super::*;

    /// Pins the format, which has no field names.
    #[test]
    fn row_encoding_is_stable() {
        let row = MessageRow {
            route: "r".into(),
            topic: "t".into(),
            syntax: b'w',
            payload: Bytes::from_static(b"p"),
            received_at: 7,
            ..MessageRow::default()
        };
        let value = encode_row(b"key", &row);
        let expected = b"\x06\x01r\x01tw\x01p\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(&value[..value.len() - 4], expected);
    }

    #[test]
    fn sender_that_was_stored_without_claims_is_read() {
        let value = record::seal(
            b"key",
            [&[VERSION][..], b"\x01\x04http\x01l\x01\x06user:a"].concat(),
        );
        let sender: SenderRow<'_> = decode_row(b"key", &value).unwrap();
        let session = sender.into_session().unwrap();
        assert_eq!(session.principal, Some(Principal::user("a")));
        assert_eq!(session.claims, None);
    }

    #[test]
    fn client_without_a_login_keeps_its_id() {
        let session = SessionRef {
            adapter: STORED_ADAPTERS[0],
            listener: "edge".into(),
            principal: Some(Principal::anonymous()),
            claims: None,
            client_id: "press-7".into(),
            address: None,
        };
        let value = encode_row(b"key", &SenderRow::new(Some(&session)));
        let sender: SenderRow<'_> = decode_row(b"key", &value).unwrap();
        assert_eq!(sender.into_session(), Some(session));
    }

    #[test]
    fn encoding_of_the_original_is_stable() {
        let mut envelope = Envelope::new(Topic::default(), "old".into(), Instant::now());
        envelope.change(|envelope| envelope.payload = "new".into());
        let value = encode_row(b"key", &envelope.original);
        assert_eq!(&value[1..value.len() - 4], b"\x01\x01\x03old\0\0\0");
    }

    #[tokio::test(start_paused = true)]
    async fn age_counts_a_downtime_also_after_the_row_is_written_again() {
        const WALL: u64 = 1_800_000_000_000;
        let mut clock = StoreClock::boot_at(None, WALL);
        let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
        for minutes in 1..=2 {
            let next = StoreClock::boot_at(Some(clock.reading()), WALL + minutes * 60_000);
            let store = crate::storage::tests::FaultyStore::new().store();
            let store = ScopedStore::new(store, clock, "r".into(), Default::default());
            envelope = MessageRow::new(&envelope, &store).envelope(&next).unwrap();
            assert_eq!(envelope.prior_age.as_secs(), minutes * 60);
            clock = next;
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
        before.deliver_by = Some(now + Duration::from_secs(30));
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
            claims: Some(Identity::user("ann").with_user_name("a").shared_claims()),
            client_id: "".into(),
            address: None,
        }));
        before.name_values.push("json.site", "7").unwrap();
        before.is_part = true;
        before.source_kind = SourceKind::Live;
        before.terms = Terms {
            guarantee: Guarantee::AtLeastOnce,
            dead_letter: DeadLetterTarget::Store,
            from_writer: Some(WriterKeys {
                on_unroutable: Some(Unroutable::DeadLetter),
                ordering: Ordering::Total,
            }),
            ..Terms::NONE
        };
        before.dead_letter = Some(Box::new(DeadLetterInfo {
            reason: DropCause::TooLarge,
            attempts: 3,
            route: "first".into(),
        }));
        before.arrival = NonZeroU64::new(5);
        before.change(|envelope| envelope.payload = "new".into());
        let store = crate::storage::tests::FaultyStore::new().store();
        let store = ScopedStore::new(store, clock.clone(), "r".into(), Default::default());
        let row = MessageRow::new(&before, &store);
        let value = encode_row(b"key", &row);
        let read: MessageRow<'_> = decode_row(b"key", &value).unwrap();
        let after = read.envelope(&clock).unwrap();
        assert_eq!(
            (&after.payload, &after.topic, &after.content_type),
            (&before.payload, &before.topic, &before.content_type)
        );
        assert_eq!(
            (&after.trace, &after.headers),
            (&before.trace, &before.headers)
        );
        assert_eq!(after.deliver_by, before.deliver_by);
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
        assert_eq!(after.original, before.original);
        assert_eq!(after.name_values, before.name_values);
        assert_eq!(after.arrival, before.arrival);
        assert!(after.is_part && after.source_kind == SourceKind::Live);
        assert!(after.is_kept_by_source());
        assert_eq!(after.terms, before.terms);
        assert_eq!(after.dead_letter, before.dead_letter);
    }
}
