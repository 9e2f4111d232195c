//! Keys of the MQTT tables: a table byte followed by fixed-size big-endian fields, so that lookups
//! are range scans.
//!
//! ```text
//! S K                session            Q K seq u64        copy queued for a session
//! F K H(filter)      subscription       G K seq u64        copy queued for a shared subscription
//! I K packet id u16  incoming QoS 2     B id u64           message shared by several copies
//! W K                will               R H(group) topic   retained message
//! M name             store metadata     X key              quarantined row
//! C K                spare of `S K`     C K H(filter)      spare of `F K H(filter)`
//! ```
//!
//! `K` is a [`StoredKey`] and `H` is a 16-byte hash.

use bytes::Bytes;
pub use weida_engine::store::Table;
use weida_engine::store::key_hash;

pub use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::codec::PacketId;

/// Returns the key of a session.
#[must_use]
pub fn session(session: StoredKey) -> Bytes {
    Table::Session.join(&[&session.0])
}

/// Returns the key of the spare copy, if `key` is that of a session or subscription.
#[must_use]
pub fn spare_of(key: &[u8]) -> Option<Bytes> {
    let rest = key.get(1..)?;
    let has_spare = [Table::Session, Table::Filter].contains(&Table::of(key)?);
    if !has_spare || owner_of(key).is_none() {
        return None;
    }
    Some(Table::Spare.join(&[rest]))
}

/// Returns the key of the row that a key of table `C` is the spare copy of.
pub(super) fn original_of(spare: &[u8]) -> Bytes {
    let rest = spare.get(1..).unwrap_or_default();
    if rest.len() == size_of::<StoredKey>() {
        Table::Session.join(&[rest])
    } else {
        Table::Filter.join(&[rest])
    }
}

/// Returns the key of a subscription.
#[must_use]
pub fn filter(session: StoredKey, filter: &[u8]) -> Bytes {
    Table::Filter.join(&[&session.0, &key_hash(&[filter])])
}

/// Returns the key of a queued copy.
#[must_use]
pub fn queued(queue_id: QueueId, seq: u64) -> Bytes {
    let (table, key) = match queue_id {
        QueueId::Session(key) => (Table::Queue, key),
        QueueId::Shared(key) => (Table::Group, key),
    };
    table.join(&[&key.0, &seq.to_be_bytes()])
}

/// Returns the key of a message that several copies share.
#[must_use]
pub fn body(id: u64) -> Bytes {
    Table::Body.join(&[&id.to_be_bytes()])
}

/// Returns the key of an unreleased incoming QoS 2 identifier.
#[must_use]
pub fn received(session: StoredKey, packet_id: PacketId) -> Bytes {
    Table::Received.join(&[&session.0, &packet_id.get().to_be_bytes()])
}

/// Returns the key of a session's will.
#[must_use]
pub fn will(session: StoredKey) -> Bytes {
    Table::Will.join(&[&session.0])
}

/// Returns the key of a retained message.
///
/// Keys have a length limit, so a long topic is truncated and followed by its hash. The row
/// contains the full topic.
#[must_use]
pub fn retained(group: &str, topic: &[u8]) -> Bytes {
    let group = key_hash(&[group.as_bytes()]);
    match topic.get(..TOPIC_BYTES) {
        Some(prefix) if topic.len() > TOPIC_BYTES => {
            Table::Retained.join(&[&group, prefix, &key_hash(&[topic])])
        }
        _ => Table::Retained.join(&[&group, topic]),
    }
}

/// Maximum number of topic bytes in a key.
const TOPIC_BYTES: usize = 960;

/// Returns a key without a row. Deleting it shows whether the store can write.
pub(super) fn probe() -> Bytes {
    Table::Meta.join(&[b"mqtt-probe"])
}

/// Returns the key under which a damaged row is quarantined.
#[must_use]
pub fn quarantined(key: &[u8]) -> Bytes {
    Table::Quarantine.join(&[key])
}

/// Extracts the session or shared subscription from a key that starts with one.
#[must_use]
pub fn owner_of(key: &[u8]) -> Option<StoredKey> {
    let session = key.get(1..17)?;
    Some(StoredKey(session.try_into().ok()?))
}

/// Extracts the trailing number from a key of table `Q`, `G` or `B`.
#[must_use]
pub fn number_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*key.last_chunk()?))
}

/// Extracts the packet identifier from a key of table `I`.
#[must_use]
pub fn packet_id_of(key: &[u8]) -> Option<PacketId> {
    PacketId::new(u16::from_be_bytes(*key.last_chunk()?))
}
