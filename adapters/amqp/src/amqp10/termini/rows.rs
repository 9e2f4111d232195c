//! Keys and values of the rows that links have in the store. [reconciled 5]
//!
//! ```text
//! T H(listener, principal, container-id, link name, role)   terminus
//! U id of the terminus, number u64                          message that its client has not settled
//! X key                                                     row that cannot be read
//! ```
//!
//! A terminus that is made anew under an old name has another id, so it never finds messages of the old one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weida_bridge::store::{KeyRange, key_hash, record};
use weida_bridge::{
    Envelope, GatewayId, HeaderType, MessageId, Meta, Principal, StoreError, Topic, Trace, Via,
    WEIDA,
};

use crate::amqp10::codec::Role;

/// Version of every value here; a field that is added needs none.
const VERSION: u8 = 1;

const TERMINUS: u8 = b'T';
const MESSAGE: u8 = b'U';
const ASIDE: u8 = b'X';

/// Which link: its name and direction, and whoever proved to be its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LinkKey([u8; 16]);

/// What the messages of one terminus have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TerminusId([u8; 16]);

impl LinkKey {
    /// `role` is the client's end. A container-id is a claim, so it never stands alone.
    pub(crate) fn of(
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

    /// The link of a terminus's key.
    pub(super) fn from_row(key: &[u8]) -> Option<Self> {
        let (table, key) = key.split_first()?;
        (*table == TERMINUS).then_some(Self(key.try_into().ok()?))
    }

    pub(super) fn row(self) -> Bytes {
        joined(TERMINUS, &[&self.0])
    }
}

impl TerminusId {
    pub(super) fn random() -> Self {
        Self(rand::random())
    }

    /// The terminus of a message's key.
    pub(super) fn from_row(key: &[u8]) -> Option<Self> {
        Some(Self(key.get(1..17)?.try_into().ok()?))
    }

    pub(super) fn message(self, number: u64) -> Bytes {
        joined(MESSAGE, &[&self.0, &number.to_be_bytes()])
    }

    pub(super) fn messages(self) -> KeyRange {
        KeyRange::prefix(joined(MESSAGE, &[&self.0]))
    }
}

/// The number in a message's key.
pub(super) fn number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(17..)?.try_into().ok()?))
}

pub(super) fn all_termini() -> KeyRange {
    KeyRange::prefix(vec![TERMINUS])
}

pub(super) fn all_messages() -> KeyRange {
    KeyRange::prefix(vec![MESSAGE])
}

/// Where a row goes that cannot be read.
pub(super) fn aside(key: &[u8]) -> Bytes {
    joined(ASIDE, &[key])
}

fn joined(table: u8, parts: &[&[u8]]) -> Bytes {
    let mut key = BytesMut::with_capacity(32);
    key.put_u8(table);
    parts.iter().for_each(|part| key.put_slice(part));
    key.freeze()
}

pub(super) fn seal<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    record::seal(key, VERSION, row)
}

pub(super) fn open<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, StoreError> {
    record::open(key, VERSION, value)
}

/// A terminus, with its names for whoever reads the file.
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
    /// Seconds that it outlives its link; nothing: for ever.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub(super) life_secs: Option<u32>,
    /// When its link went, in milliseconds since 1970; nothing while it is there.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub(super) left_at: Option<u64>,
}

/// A message that its client has not settled. Whoever proved a key is text here: nothing that is read back is an identity.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct MessageRow {
    /// The listener and the address that it was for.
    #[serde(rename = "l")]
    pub(super) listener: Box<str>,
    #[serde(rename = "a")]
    pub(super) address: Box<str>,
    /// In weida syntax.
    #[serde(rename = "t")]
    topic: String,
    /// The subject to send it with. Version 0.2 did not store one.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub(super) subject: Option<String>,
    #[serde(rename = "p")]
    payload: Bytes,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    content_type: Option<Box<str>>,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    trace: Option<(String, Option<String>)>,
    /// When it ends, in milliseconds since 1970.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
    #[serde(rename = "m", default, skip_serializing_if = "Vec::is_empty")]
    meta: Vec<(Box<str>, Box<str>)>,
    /// The type code of each header. Version 0.2 stored types as headers.
    #[serde(rename = "y", default, skip_serializing_if = "Vec::is_empty")]
    meta_types: Vec<u8>,
    #[serde(rename = "v", default, skip_serializing_if = "Vec::is_empty")]
    via: Vec<[u8; 8]>,
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    peer: Option<Box<str>>,
    #[serde(rename = "n")]
    id: (u64, u64),
    /// Attempts of clients that failed, and how often it came back.
    #[serde(rename = "f")]
    pub(super) failed: u32,
    #[serde(rename = "r")]
    pub(super) returns: u32,
}

impl MessageRow {
    /// `place` is the listener and the address; `attempts` those that failed, and how often it came back.
    pub(crate) fn new(
        envelope: &Envelope,
        subject: &str,
        place: (&str, &str),
        attempts: (u32, u32),
    ) -> Self {
        let trace = envelope.trace.as_ref();
        let meta = envelope.meta.iter();
        let types = envelope.meta.iter_typed();
        let topic = envelope.topic.to_syntax(&WEIDA.unbounded());
        Self {
            listener: place.0.into(),
            address: place.1.into(),
            topic: topic.unwrap_or_else(|_| envelope.topic.as_str().to_owned()),
            subject: Some(subject.to_owned()),
            payload: envelope.payload.clone(),
            content_type: envelope.content_type.clone(),
            trace: trace.map(|it| (it.parent.clone(), it.state.clone())),
            expires_at: envelope.expires_at.map(|at| {
                let left = at.saturating_duration_since(Instant::now());
                now_millis().saturating_add(millis(left))
            }),
            meta: meta
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            meta_types: types.map(|(.., value_type)| value_type.code()).collect(),
            via: envelope.via.as_slice().iter().map(|id| id.0).collect(),
            peer: envelope.peer_text().map(|text| text.as_ref().into()),
            id: envelope.id.into_parts(),
            failed: attempts.0,
            returns: attempts.1,
        }
    }

    /// The message again; `None` when a field is nothing that this release could have written.
    pub(super) fn into_envelope(self) -> Option<Envelope> {
        let now = Instant::now();
        let mut meta = Meta::new();
        let mut types = self.meta_types.into_iter().map(HeaderType::from_code);
        for (name, value) in self.meta {
            meta.push_typed(name, value, types.next().unwrap_or_default())
                .ok()?;
        }
        let trace = self.trace;
        Some(Envelope {
            content_type: self.content_type,
            trace: trace.map(|(parent, state)| Box::new(Trace { parent, state })),
            expires_at: self.expires_at.map(|at| {
                let left = Duration::from_millis(at.saturating_sub(now_millis()));
                // Further than a moment can be is no end.
                now.checked_add(left).unwrap_or(now + FAR)
            }),
            meta,
            via: Via::claimed(self.via.into_iter().map(GatewayId)),
            peer_was: self.peer,
            id: MessageId::from_parts(self.id.0, self.id.1),
            redeliverable: true,
            ..Envelope::new(Topic::new(&WEIDA, self.topic), self.payload, now)
        })
    }
}

/// A century.
const FAR: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The machine's clock, in milliseconds since 1970.
pub(super) fn now_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    millis(since.unwrap_or_default())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a client gets after a restart is what it would have got before. [reconciled 5]
    #[test]
    fn a_message_comes_back_from_its_row() {
        let payload = Bytes::from_static(b"\x00x");
        let topic = Topic::new(&WEIDA, "a.b");
        let now = Instant::now();
        let mut before = Envelope::new(topic, payload, now);
        before.content_type = Some("text/plain".into());
        before.meta.push("site", "1").unwrap();
        before
            .meta
            .push_typed("n", "2", HeaderType::from_code(b'I'))
            .unwrap();
        before.via.push(GatewayId([3; 8])).unwrap();
        before.peer_was = Some("sha256:00".into());
        before.expires_at = Some(now + Duration::from_secs(60));
        let id = TerminusId::random();
        let key = id.message(7);
        let row = MessageRow::new(&before, "a.b", ("amqp", "/out"), (2, 3));
        let read: MessageRow = open(&key, &seal(&key, &row)).unwrap();
        assert_eq!((read.failed, read.returns), (2, 3));
        let after = read.into_envelope().unwrap();
        assert_eq!(
            (&after.payload, after.topic.as_str(), &after.meta, after.id),
            (&before.payload, "a.b", &before.meta, before.id)
        );
        assert_eq!(
            (&after.via, &after.peer_was, &after.content_type),
            (&before.via, &before.peer_was, &before.content_type)
        );
        let left = after.expires_at.unwrap().saturating_duration_since(now);
        assert!(left > Duration::from_secs(50) && left < Duration::from_secs(70));
        assert_eq!(
            (TerminusId::from_row(&key), number(&key)),
            (Some(id), Some(7))
        );
        assert!(id.messages().contains(&key));
    }

    #[test]
    fn row_without_subject_and_header_types_loads() {
        use ciborium::Value::{Array, Bytes as Octets};
        let fields: [(&str, ciborium::Value); 8] = [
            ("l", "amqp".into()),
            ("a", "out".into()),
            ("t", "a.b".into()),
            ("p", Octets(b"x".to_vec())),
            ("m", Array(vec![Array(vec!["site".into(), "1".into()])])),
            ("n", Array(vec![1.into(), 2.into()])),
            ("f", 0.into()),
            ("r", 0.into()),
        ];
        let key = TerminusId::random().message(7);
        let value = seal(&key, &std::collections::BTreeMap::from(fields));
        let row: MessageRow = open(&key, &value).unwrap();
        assert_eq!(row.subject, None);
        let envelope = row.into_envelope().unwrap();
        assert_eq!(envelope.topic, Topic::new(&WEIDA, "a.b"));
        assert!(
            envelope
                .meta
                .iter_typed()
                .eq([("site", "1", HeaderType::TEXT)])
        );
    }

    /// The same claims of two principals are two links. [amqp 21 B-9]
    #[test]
    fn amqp_b09_a_claimed_container_id_gives_nothing() {
        let of = |who: &str, role| LinkKey::of("amqp", &Principal::user(who), "c", "l", role);
        assert_ne!(of("ann", Role::Receiver), of("bob", Role::Receiver));
        assert_ne!(of("ann", Role::Receiver), of("ann", Role::Sender));
        assert_eq!(of("ann", Role::Sender), of("ann", Role::Sender));
        let key = of("ann", Role::Sender);
        assert_eq!(LinkKey::from_row(&key.row()), Some(key));
    }
}
