//! The store keys and values of durable links.
//!
//! ```text
//! T hash(listener, principal, container ID, link name, role)   terminus
//! U terminus ID, message number (u64)                          unsettled message
//! X original key                                               quarantined row
//! ```
//!
//! A terminus that is recreated under an old name gets a new ID, so it never sees the old one's
//! messages.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weida_engine::message::envelope::{ClaimsRow, SessionRow};
use weida_engine::store::{KeyRange, StoreClock, Table, key_hash, record};
use weida_engine::{
    Envelope, GatewayId, Headers, MessageId, Original, Principal, SourceMode, StoreError, Topic,
    Trace, Via,
};

use crate::amqp10::codec::Role;

/// The format version of all values. Adding a field does not require a new version.
const VERSION: u8 = 2;

/// The identity of a link: a hash of its listener, authenticated owner, name and direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LinkKey([u8; 16]);

/// The ID of a terminus, which prefixes the keys of its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TerminusId([u8; 16]);

impl LinkKey {
    /// Derives a link's key. `role` is the client's role. The container ID is unauthenticated, so
    /// it is always combined with the principal.
    pub(crate) fn new(
        listener: &str,
        principal: &Principal,
        container_id: &str,
        name: &str,
        role: Role,
    ) -> Self {
        let role: &[u8] = match role {
            Role::Sender => b"sender",
            Role::Receiver => b"receiver",
        };
        Self(key_hash(&[
            listener.as_bytes(),
            principal.as_str().as_bytes(),
            container_id.as_bytes(),
            name.as_bytes(),
            role,
        ]))
    }

    /// Parses the key of a terminus row.
    pub(super) fn from_row(key: &[u8]) -> Option<Self> {
        let (table, key) = key.split_first()?;
        (*table == Table::Terminus as u8).then_some(Self(key.try_into().ok()?))
    }

    pub(super) fn row(self) -> Bytes {
        Table::Terminus.join(&[&self.0])
    }
}

impl TerminusId {
    pub(super) fn random() -> Self {
        Self(rand::random())
    }

    /// Returns the terminus ID in the key of a message row.
    pub(super) fn from_row(key: &[u8]) -> Option<Self> {
        Some(Self(key.get(1..17)?.try_into().ok()?))
    }

    pub(super) fn message(self, number: u64) -> Bytes {
        Table::Unsettled.join(&[&self.0, &number.to_be_bytes()])
    }

    pub(super) fn messages(self) -> KeyRange {
        KeyRange::prefix(Table::Unsettled.join(&[&self.0]))
    }
}

/// Returns the message number in the key of a message row.
pub(super) fn message_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(17..)?.try_into().ok()?))
}

pub(super) fn all_termini() -> KeyRange {
    Table::Terminus.all()
}

pub(super) fn all_messages() -> KeyRange {
    Table::Unsettled.all()
}

/// Returns the key under which a corrupt row is quarantined.
pub(super) fn quarantine_key(key: &[u8]) -> Bytes {
    Table::Quarantine.join(&[key])
}

/// Serializes a row, with the format version and a checksum.
pub(super) fn encode_row<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    record::encode(key, VERSION, row)
}

/// Verifies and deserializes a row that [`encode_row`] wrote.
pub(super) fn decode_row<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    record::decode(key, VERSION, value)
}

/// A stored terminus. The key is a hash, so the names are repeated here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TerminusRow {
    #[serde(rename = "i")]
    pub(super) id: TerminusId,
    #[serde(rename = "l")]
    pub(super) listener: Box<str>,
    #[serde(rename = "p")]
    pub(super) principal: Box<str>,
    #[serde(rename = "c")]
    pub(super) container_id: Box<str>,
    #[serde(rename = "n")]
    pub(super) name: Box<str>,
    #[serde(rename = "a")]
    pub(super) address: Box<str>,
    /// How many seconds the terminus outlives a detach. `None` means forever.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub(super) life_secs: Option<u32>,
    /// The time of the detach, as a [`StoreClock`] timestamp. `None` while attached.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub(super) left_at: Option<u64>,
}

/// A stored unsettled message. The peer ID is restored as text only, not as an authenticated
/// identity.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct MessageRow {
    /// The listener that the message was routed to.
    #[serde(rename = "l")]
    pub(super) listener: Box<str>,
    #[serde(rename = "a")]
    pub(super) address: Box<str>,
    #[serde(rename = "t")]
    topic: String,
    /// See [`Topic::to_stored`].
    #[serde(rename = "y")]
    syntax: u8,
    /// The subject to send the message with.
    #[serde(rename = "s")]
    pub(super) subject: String,
    #[serde(rename = "p")]
    payload: Bytes,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    content_type: Option<Box<str>>,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    trace: Option<(String, Option<String>)>,
    /// The expiry time, as a [`StoreClock`] timestamp.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
    #[serde(rename = "m")]
    headers: Headers,
    #[serde(rename = "v", default, skip_serializing_if = "Vec::is_empty")]
    via: Vec<[u8; 8]>,
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    peer: Option<Box<str>>,
    #[serde(rename = "n")]
    id: (u64, u64),
    /// The number of failed deliveries.
    #[serde(rename = "f")]
    pub(super) failed: u32,
    #[serde(rename = "r")]
    pub(super) returns: u32,
    #[serde(rename = "o")]
    original: Original,
    #[serde(rename = "e")]
    name_values: Headers,
    #[serde(rename = "b")]
    is_part: bool,
    #[serde(rename = "d")]
    arrival: Option<NonZeroU64>,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    session: Option<SessionRow<'static>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    claims: Option<ClaimsRow>,
}

impl MessageRow {
    /// Creates a row. `location` is the listener and the address. `attempts` is the number of
    /// failed deliveries and the number of returns.
    pub(crate) fn new(
        envelope: &Envelope,
        subject: &str,
        location: (&str, &str),
        attempts: (u32, u32),
        clock: &StoreClock,
    ) -> Self {
        let trace = envelope.trace.as_ref();
        let (syntax, topic) = envelope.topic.to_stored();
        let session = envelope.session.as_deref();
        Self {
            session: session.map(|session| SessionRow::new(session).into_owned()),
            claims: session.and_then(|session| Some(session.claims.as_ref()?.to_row())),
            listener: location.0.into(),
            address: location.1.into(),
            topic: topic.into_owned(),
            syntax,
            subject: subject.to_owned(),
            payload: envelope.payload.clone(),
            content_type: envelope.content_type.clone(),
            trace: trace.map(|trace| (trace.parent.clone(), trace.state.clone())),
            expires_at: envelope.deadline().map(|at| clock.millis(at)),
            headers: envelope.headers.clone(),
            via: envelope.via.as_slice().iter().map(|id| id.0).collect(),
            peer: envelope.peer_text().map(|text| text.as_ref().into()),
            id: envelope.id.into_parts(),
            failed: attempts.0,
            returns: attempts.1,
            original: envelope.original.clone(),
            name_values: envelope.name_values.clone(),
            is_part: envelope.is_part,
            arrival: envelope.arrival,
        }
    }

    /// Restores the envelope. Returns `None` if a field is invalid.
    pub(super) fn into_envelope(self, clock: &StoreClock) -> Option<Envelope> {
        let now = Instant::now();
        let topic = Topic::from_stored(self.syntax, &self.topic)?;
        let trace = self.trace;
        Some(Envelope {
            content_type: self.content_type,
            trace: trace.map(|(parent, state)| Box::new(Trace { parent, state })),
            expires_at: self.expires_at.map(|at| clock.instant(at)),
            headers: self.headers,
            original: self.original,
            name_values: self.name_values,
            is_part: self.is_part,
            arrival: self.arrival,
            via: Via::from_received(self.via.into_iter().map(GatewayId)),
            session: self
                .session
                .map(|session| Arc::new(session.into_session(self.claims))),
            stored_peer_id: self.peer,
            id: MessageId::from_parts(self.id.0, self.id.1),
            source_mode: SourceMode::Redelivers,
            ..Envelope::new(topic, self.payload, now)
        })
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub(super) fn now_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_engine::message::names::syntax::STORED;
    use weida_engine::{HeaderType, WEIDA};

    use super::*;

    #[test]
    fn message_round_trips_through_its_row() {
        let payload = Bytes::from_static(b"\x00x");
        let topic = Topic::new(&WEIDA, "a.b");
        let now = Instant::now();
        let mut before = Envelope::new(topic, payload, now);
        before.content_type = Some("text/plain".into());
        before.headers.push("site", "1").unwrap();
        before
            .headers
            .push_typed("n", "2", HeaderType::from_code(b'I'))
            .unwrap();
        before.via.push(GatewayId([3; 8])).unwrap();
        before.stored_peer_id = Some("sha256:00".into());
        before.expires_at = Some(now + Duration::from_secs(60));
        let id = TerminusId::random();
        let key = id.message(7);
        let clock = StoreClock::default();
        let row = MessageRow::new(&before, "a.b", ("amqp", "/out"), (2, 3), &clock);
        let read: MessageRow = decode_row(&key, &encode_row(&key, &row)).unwrap();
        assert_eq!((read.failed, read.returns), (2, 3));
        let after = read.into_envelope(&clock).unwrap();
        assert_eq!(
            (
                &after.payload,
                after.topic.as_str(),
                &after.headers,
                after.id
            ),
            (&before.payload, "a.b", &before.headers, before.id)
        );
        assert_eq!(
            (&after.via, &after.stored_peer_id, &after.content_type),
            (&before.via, &before.stored_peer_id, &before.content_type)
        );
        let remaining = after.expires_at.unwrap().saturating_duration_since(now);
        assert!(remaining > Duration::from_secs(50) && remaining < Duration::from_secs(70));
        assert_eq!(
            (TerminusId::from_row(&key), message_number(&key)),
            (Some(id), Some(7))
        );
        assert!(id.messages().contains(&key));
    }

    #[test]
    fn row_keeps_the_message_as_it_arrived() {
        let topic = Topic::new(STORED[1].1, "a/b.c");
        let mut before = Envelope::new(topic.clone(), "old".into(), Instant::now());
        before.session = Some(Arc::new(weida_engine::SessionRef {
            adapter: "mqtt",
            listener: "edge".into(),
            principal: Some(Principal::user("ann")),
            claims: None,
            client_id: "".into(),
            address: None,
        }));
        before.change(|envelope| envelope.payload = "new".into());
        let clock = StoreClock::default();
        let row = MessageRow::new(&before, "a.b", ("amqp", "/out"), (0, 0), &clock);
        let read: MessageRow = decode_row(b"key", &encode_row(b"key", &row)).unwrap();
        let after = read.into_envelope(&clock).unwrap();
        assert_eq!(after.payload, "new");
        let original = after.into_original();
        assert_eq!((original.payload, original.topic), ("old".into(), topic));
        assert_eq!(original.session, before.session);
    }

    /// Two principals with the same container ID and link name have different links.
    #[test]
    fn link_key_depends_on_principal_and_role() {
        let key_for =
            |user: &str, role| LinkKey::new("amqp", &Principal::user(user), "c", "l", role);
        assert_ne!(
            key_for("ann", Role::Receiver),
            key_for("bob", Role::Receiver)
        );
        assert_ne!(key_for("ann", Role::Receiver), key_for("ann", Role::Sender));
        assert_eq!(key_for("ann", Role::Sender), key_for("ann", Role::Sender));
        let key = key_for("ann", Role::Sender);
        assert_eq!(LinkKey::from_row(&key.row()), Some(key));
    }
}
