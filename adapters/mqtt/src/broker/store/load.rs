//! Loads the MQTT state from the store. Damaged rows are quarantined and do not affect other rows.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::Instant;
use tracing::{info, warn};
use weida_engine::store::{Batch, KeyRange, ProvisionalTime, StoreClock, Write, key_hash};
use weida_engine::{Store, StoreError};

use super::batch::BodyRefCounts;
use super::keys;
use super::keys::Table;
use super::read_queue::{decode_message, load_message};
use super::rows::{
    FilterRow, MessageRow, PublisherRow, QueueBody, QueueRow, SessionRow, WillRow, decode_row,
    encode_row,
};
use super::undecodable::Undecodable;
use super::writer::StoreWriter;
use crate::broker::session::message::{ContentLocation, Message};
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{ContentRef, Journal, MessageCopy, NEVER_EXPIRES, StoredCopy};
use crate::codec::{PacketId, Publish, QoS, SubscriptionId};

/// Principal prefix that marks a broker session. No client principal starts with it.
pub(super) const BROKER_PRINCIPAL_PREFIX: &str = "broker:";

/// Rows per scan. A row can be as large as a message.
const PAGE_ROWS: usize = 128;
const PAGE_BYTES: u64 = 4 << 20;
/// The default of `session_expiry_max` in the versions whose rows have no `created_at`.
const FORMER_MAX_EXPIRY_SECS: u32 = 7 * 86_400;
/// Missing spare copies per write.
const SPARES_PER_BATCH: usize = 1024;

/// The MQTT state that was read from a store.
#[derive(Debug)]
pub(crate) struct LoadedStore {
    pub(crate) writer: Arc<StoreWriter>,
    pub(crate) bodies: BodyRefCounts,
    pub(crate) loaded: LoadedState,
}

/// The loaded sessions, shared subscription queues and retained messages.
#[derive(Debug, Default)]
pub(crate) struct LoadedState {
    pub(crate) sessions: Vec<StoredSession>,
    /// Client sessions with remote brokers.
    pub(crate) brokers: Vec<StoredSession>,
    /// The queues whose session rows are lost. Their `row` is a placeholder.
    pub(crate) ownerless: HashMap<StoredKey, StoredSession>,
    /// Queued messages by shared subscription.
    pub(crate) shared_queues: HashMap<StoredKey, Vec<(u64, Arc<Message>)>>,
    /// Retained messages by the hash of their listener group.
    pub(crate) retained: HashMap<[u8; 16], Vec<StoredRetained>>,
    pub(crate) undecodable: Undecodable,
}

/// The stored queues whose session row is lost, shared by all listeners.
pub(crate) type OwnerlessQueues = Arc<Mutex<HashMap<StoredKey, StoredSession>>>;

/// A retained message, and the client that published it.
pub(crate) type StoredRetained = (Arc<Message>, Option<Box<PublisherRow<'static>>>);

/// A session as loaded from the store.
#[derive(Debug)]
pub(crate) struct StoredSession {
    pub(crate) key: StoredKey,
    pub(crate) row: SessionRow<'static>,
    /// Disconnect time as a timestamp of the store's clock.
    pub(crate) left_at: u64,
    pub(crate) filters: Vec<FilterRow>,
    pub(crate) received: Vec<PacketId>,
    /// The copies that were loaded, in order, each with whether PUBREC was received.
    pub(crate) copies: Vec<(MessageCopy, bool)>,
    /// The copies that stay in the store, in order. A session at a broker has none.
    pub(crate) paged_out: Vec<StoredCopy>,
    /// The originating shared subscription of copies, by sequence number.
    pub(crate) shares: HashMap<u64, StoredKey>,
    pub(crate) will: Option<WillRow<'static>>,
}

impl StoredSession {
    fn new(key: StoredKey, row: SessionRow<'static>, left_at: u64) -> Self {
        Self {
            key,
            row,
            left_at,
            filters: Vec::new(),
            received: Vec::new(),
            copies: Vec::new(),
            paged_out: Vec::new(),
            shares: HashMap::new(),
            will: None,
        }
    }

    /// Deletes all rows of the session.
    pub(crate) fn delete(self, journal: &dyn Journal) {
        let _batch = journal.atomic_batch();
        for filter in &self.filters {
            journal.delete_subscription(self.key, filter.filter.as_bytes());
        }
        for packet_id in self.received {
            journal.delete_packet_id(self.key, packet_id);
        }
        for (copy, pubrec_received) in &self.copies {
            copy.delete_from(journal, *pubrec_received);
        }
        for copy in &self.paged_out {
            let key = (QueueId::Session(self.key), copy.seq);
            journal.delete_copy(key, ContentRef::Stored(copy.content));
        }
        journal.save_will(self.key, None);
        journal.delete_session(self.key);
    }
}

/// Returns the hash that prefixes a listener group's retained messages.
pub(crate) fn group_hash(group: &str) -> [u8; 16] {
    key_hash(&[group.as_bytes()])
}

impl LoadedStore {
    /// Loads all MQTT state and deletes orphaned rows.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError`] if the store cannot be read.
    pub(super) async fn load(store: Arc<dyn Store>, clock: StoreClock) -> Result<Self, StoreError> {
        Self::read(store, clock, true).await
    }

    /// Reads the store while other components write to it. Their rows may look orphaned, so this
    /// deletes nothing.
    pub(super) async fn reread(
        store: Arc<dyn Store>,
        clock: StoreClock,
    ) -> Result<Self, StoreError> {
        Self::read(store, clock, false).await
    }

    async fn read(
        store: Arc<dyn Store>,
        clock: StoreClock,
        deletes_orphans: bool,
    ) -> Result<Self, StoreError> {
        let mut scanner = StoreScanner {
            store: &*store,
            batch: Batch::new(),
            missing_spares: Vec::new(),
            quarantined: 0,
            undecodable: Undecodable::default(),
        };
        // Clients that were connected during a crash have no disconnect time.
        let mut sessions = scanner.sessions(clock.stopped_at()).await?;
        let mut copies = CopyLoader {
            clock: &clock,
            contents: scanner.contents(&clock).await?,
            bodies: BodyRefCounts::for_listeners(),
            shared_queues: HashMap::new(),
            ownerless: HashMap::new(),
            placeholder: Arc::new(Message::new(Publish::default(), Instant::now())),
        };
        for table in [Table::Queue, Table::Group] {
            let mut range = table.all();
            while let Some(rows) = scanner.page::<QueueRow<'static>>(&mut range).await? {
                for (key, row) in rows {
                    if let QueueBody::Shared(id) = row.body
                        && scanner.undecodable.bodies.contains(&id)
                    {
                        scanner.undecodable.add(scanner.store, &key);
                        continue;
                    }
                    let known = copies.add(scanner.store, &mut sessions, table, &key, row);
                    if !known.await? {
                        scanner.batch.push(Write::Delete(key));
                    }
                }
            }
        }
        let CopyLoader {
            contents,
            mut bodies,
            shared_queues,
            ownerless,
            ..
        } = copies;
        keep_undecodable_copies(&scanner.undecodable, &mut sessions);
        // A reference that is never released keeps a message, and its ID from being used again.
        for id in &scanner.undecodable.bodies {
            bodies.add_loaded(*id);
        }
        if scanner.undecodable.hides_references() {
            for id in contents.keys() {
                bodies.add_loaded(*id);
            }
        }
        for id in contents.keys().filter(|id| !bodies.is_referenced(**id)) {
            scanner.batch.push(Write::Delete(keys::body(*id)));
        }
        let retained = scanner.retained(&clock).await?;
        let undecodable = scanner.undecodable.clone();
        if deletes_orphans {
            scanner.write_cleanup().await?;
        }
        let (brokers, sessions): (Vec<_>, Vec<_>) = sessions
            .into_values()
            .partition(|session| broker_of(&session.row).is_some());
        info!(
            sessions = sessions.len(),
            brokers = brokers.len(),
            retained = retained.values().map(Vec::len).sum::<usize>(),
            "restored sessions from the store"
        );
        Ok(Self {
            writer: Arc::new(StoreWriter::new(store, clock)),
            bodies,
            loaded: LoadedState {
                sessions,
                brokers,
                ownerless,
                shared_queues,
                retained,
                undecodable,
            },
        })
    }
}

/// Gives the undecodable copies their places in the queues, so that no new copy gets their keys.
fn keep_undecodable_copies(
    undecodable: &Undecodable,
    sessions: &mut BTreeMap<StoredKey, StoredSession>,
) {
    for &(owner, seq) in &undecodable.copies {
        let Some(session) = sessions.get_mut(&owner) else {
            continue;
        };
        let copy = StoredCopy {
            seq,
            cost: 0,
            content: ContentLocation::Inline,
            expires_at: None,
            provisional_expiry: None,
            has_timeout: false,
            retained: None,
        };
        let position = session.paged_out.partition_point(|other| other.seq < seq);
        session.paged_out.insert(position, copy);
    }
}

/// Scans the store and collects the cleanup writes.
struct StoreScanner<'a> {
    store: &'a dyn Store,
    batch: Batch,
    missing_spares: Vec<(Bytes, Bytes)>,
    quarantined: usize,
    undecodable: Undecodable,
}

impl StoreScanner<'_> {
    /// Returns the next page of readable rows, or `None` at the end of the range.
    async fn page<T: DeserializeOwned>(
        &mut self,
        range: &mut KeyRange,
    ) -> Result<Option<Vec<(Bytes, T)>>, StoreError> {
        let rows = self
            .store
            .scan_page(range.clone(), PAGE_ROWS, PAGE_BYTES)
            .await?;
        let Some((last, _)) = rows.last() else {
            return Ok(None);
        };
        *range = range.after(last);
        let mut found = Vec::with_capacity(rows.len());
        for (key, record) in rows {
            match decode_row(&key, &record) {
                Ok(row) => found.push((key, row)),
                Err(StoreError::Corrupt { .. }) => {
                    self.quarantined += 1;
                    self.batch.push(Write::Put(keys::quarantined(&key), record));
                    self.batch.push(Write::Delete(key));
                }
                Err(_) => self.undecodable.add(self.store, &key),
            }
        }
        Ok(Some(found))
    }

    /// Returns all readable rows of a table.
    async fn table<T: DeserializeOwned>(
        &mut self,
        table: Table,
    ) -> Result<Vec<(Bytes, T)>, StoreError> {
        let mut range = table.all();
        let mut found = Vec::new();
        while let Some(rows) = self.page(&mut range).await? {
            found.extend(rows);
        }
        Ok(found)
    }

    /// Returns the rows of a table that has spare copies, and restores the missing rows from them.
    /// Also returns the keys of the rows that have a readable spare.
    async fn table_with_spares<T: DeserializeOwned>(
        &mut self,
        table: Table,
    ) -> Result<(BTreeMap<Bytes, T>, HashSet<Bytes>), StoreError> {
        let mut rows: BTreeMap<_, _> = self.table(table).await?.into_iter().collect();
        let mut range = Table::Spare.all();
        let mut with_spare = HashSet::new();
        loop {
            let spares = self.store.scan(range.clone(), PAGE_ROWS).await?;
            let Some((last, _)) = spares.last() else {
                return Ok((rows, with_spare));
            };
            range = range.after(last);
            for (spare, record) in spares {
                let key = keys::original_of(&spare);
                if Table::of(&key) != Some(table) {
                    continue;
                }
                let row = match decode_row(&key, &record) {
                    Ok(row) => row,
                    Err(StoreError::Undecodable { .. }) => {
                        self.undecodable.add(self.store, &spare);
                        continue;
                    }
                    Err(_) => {
                        self.batch.push(Write::Delete(spare));
                        continue;
                    }
                };
                rows.entry(key.clone()).or_insert_with(|| {
                    self.batch.push(Write::Put(key.clone(), record));
                    row
                });
                with_spare.insert(key);
            }
        }
    }

    /// Loads the sessions without their queues, and schedules orphaned rows for deletion.
    async fn sessions(
        &mut self,
        stopped_at: u64,
    ) -> Result<BTreeMap<StoredKey, StoredSession>, StoreError> {
        let mut sessions = BTreeMap::new();
        // A session's spare needs no repair, because every connection writes it again.
        let (rows, _) = self
            .table_with_spares::<SessionRow<'static>>(Table::Session)
            .await?;
        for (key, mut row) in rows {
            let Some(key) = keys::owner_of(&key) else {
                continue;
            };
            // The gateway chose that expiry, not the client. A configured limit applies later.
            if row.created_at.is_none() && row.expiry_secs == FORMER_MAX_EXPIRY_SECS {
                row.expiry_secs = NEVER_EXPIRES;
            }
            let left_at = row.left_at.unwrap_or(stopped_at);
            sessions.insert(key, StoredSession::new(key, row, left_at));
        }
        let (rows, with_spare) = self.table_with_spares::<FilterRow>(Table::Filter).await?;
        for (key, row) in rows {
            let spare = keys::spare_of(&key);
            let session = keys::owner_of(&key).and_then(|owner| sessions.get_mut(&owner));
            let Some(session) = session else {
                for key in spare.into_iter().chain([key]) {
                    self.batch.push(Write::Delete(key));
                }
                continue;
            };
            if let Some(spare) = spare
                && !with_spare.contains(&key)
            {
                self.missing_spares.push((spare, encode_row(&key, &row)));
            }
            session.filters.push(row);
        }
        for (key, _) in self.table::<IgnoredAny>(Table::Received).await? {
            let (Some(owner), Some(packet_id)) = (keys::owner_of(&key), keys::packet_id_of(&key))
            else {
                self.batch.push(Write::Delete(key));
                continue;
            };
            // A session that ends with its connection is stored only for its will.
            match (sessions.get_mut(&owner)).filter(|session| session.row.expiry_secs > 0) {
                Some(session) => session.received.push(packet_id),
                None => self.batch.push(Write::Delete(key)),
            }
        }
        for (key, row) in self.table::<WillRow<'static>>(Table::Will).await? {
            match keys::owner_of(&key).and_then(|owner| sessions.get_mut(&owner)) {
                Some(session) => session.will = Some(row),
                None => self.batch.push(Write::Delete(key)),
            }
        }
        Ok(sessions)
    }

    /// Loads the metadata of the messages that several copies share.
    async fn contents(
        &mut self,
        clock: &StoreClock,
    ) -> Result<HashMap<u64, SharedBody>, StoreError> {
        let mut contents = HashMap::new();
        let mut range = Table::Body.all();
        while let Some(rows) = self.page::<MessageRow<'static>>(&mut range).await? {
            for (key, row) in rows {
                if let Some(id) = keys::number_of(&key)
                    && let Some(message) = decode_message(row, clock, ContentLocation::Shared(id))
                {
                    let shared = SharedBody {
                        cost: message.cost(),
                        expires_at: message.expires_at(),
                        provisional_expiry: message.provisional_expiry(),
                        has_timeout: message.has_timeout,
                        message: Weak::new(),
                    };
                    contents.insert(id, shared);
                }
            }
        }
        Ok(contents)
    }

    async fn retained(
        &mut self,
        clock: &StoreClock,
    ) -> Result<HashMap<[u8; 16], Vec<StoredRetained>>, StoreError> {
        let mut retained: HashMap<_, Vec<_>> = HashMap::new();
        for (key, mut row) in self.table::<MessageRow<'static>>(Table::Retained).await? {
            let publisher = row.publisher.take();
            if let Some(group) = keys::owner_of(&key)
                && let Some(message) = decode_message(row, clock, ContentLocation::Inline)
            {
                let retained: &mut Vec<_> = retained.entry(group.0).or_default();
                // No queue has a row for it yet, so its copies can still share one.
                retained.push((Arc::new(message.duplicate()), publisher));
            }
        }
        Ok(retained)
    }

    async fn write_cleanup(self) -> Result<(), StoreError> {
        if self.quarantined > 0 {
            warn!(
                rows = self.quarantined,
                "quarantined unreadable session records"
            );
        }
        let spares = self.missing_spares.chunks(SPARES_PER_BATCH).map(|spares| {
            let spares = spares.iter().cloned();
            spares.fold(Batch::new(), |batch, (key, record)| batch.put(key, record))
        });
        let mut batches = vec![self.batch];
        batches.extend(spares);
        batches.retain(|batch| !batch.is_empty());
        for batch in batches {
            let batch = self.undecodable.exclude_from(batch);
            match async { self.store.batch(batch).await?.await }.await {
                // The sessions must drain first. A later start cleans up.
                Err(error) if error.is_refusal() => break,
                written => written?,
            }
        }
        Ok(())
    }
}

/// Metadata of a message that several copies share.
struct SharedBody {
    cost: usize,
    expires_at: Option<Instant>,
    provisional_expiry: Option<Arc<ProvisionalTime>>,
    has_timeout: bool,
    /// The message itself, while a copy of it is in memory.
    message: Weak<Message>,
}

/// Assigns loaded copies to their queues. Only copies that have QoS 0, belong to a shared
/// subscription or are for a broker are loaded in full; the rest stay in the store.
struct CopyLoader<'a> {
    clock: &'a StoreClock,
    contents: HashMap<u64, SharedBody>,
    bodies: BodyRefCounts,
    shared_queues: HashMap<StoredKey, Vec<(u64, Arc<Message>)>>,
    ownerless: HashMap<StoredKey, StoredSession>,
    /// Placeholder message for copies that only wait for PUBCOMP.
    placeholder: Arc<Message>,
}

impl CopyLoader<'_> {
    /// Adds a copy to its queue. Returns `false` if the row is invalid or its message is lost.
    async fn add(
        &mut self,
        store: &dyn Store,
        sessions: &mut BTreeMap<StoredKey, StoredSession>,
        table: Table,
        key: &[u8],
        row: QueueRow<'static>,
    ) -> Result<bool, StoreError> {
        let (Some(owner), Some(seq)) = (keys::owner_of(key), keys::number_of(key)) else {
            return Ok(false);
        };
        let mut session = sessions.get_mut(&owner);
        if table == Table::Queue && session.is_none() {
            let row = SessionRow {
                expiry_secs: NEVER_EXPIRES,
                sent: Some(0),
                has_lost_subscriptions: true,
                ..SessionRow::default()
            };
            let ownerless = self.ownerless.entry(owner);
            session = Some(ownerless.or_insert_with(|| StoredSession::new(owner, row, 0)));
        }
        let share = row.share.as_deref().and_then(|bytes| bytes.try_into().ok());
        let pubrec_received = matches!(row.body, QueueBody::Released);
        let is_at_broker = session
            .as_ref()
            .is_some_and(|session| broker_of(&session.row).is_some());
        let is_qos0 = row.qos == 0;
        let in_memory =
            table == Table::Group || pubrec_received || is_at_broker || share.is_some() || is_qos0;
        let message = match row.body {
            QueueBody::Released => Arc::clone(&self.placeholder),
            QueueBody::Own(row) => {
                match decode_message(*row, self.clock, ContentLocation::Inline) {
                    Some(message) => message,
                    None => return Ok(false),
                }
            }
            QueueBody::Shared(id) => {
                let Some(shared) = self.contents.get_mut(&id) else {
                    return Ok(false);
                };
                self.bodies.add_loaded(id);
                if !in_memory && let Some(session) = session {
                    let copy = StoredCopy {
                        seq,
                        cost: shared.cost,
                        content: ContentLocation::Shared(id),
                        expires_at: shared.expires_at,
                        provisional_expiry: shared.provisional_expiry.clone(),
                        has_timeout: shared.has_timeout,
                        retained: None,
                    };
                    session.paged_out.push(copy);
                    return Ok(true);
                }
                match shared.message.upgrade() {
                    Some(message) => message,
                    None => {
                        let body = QueueBody::Shared(id);
                        let Some(message) = load_message(store, self.clock, body).await? else {
                            return Ok(false);
                        };
                        shared.message = Arc::downgrade(&message);
                        message
                    }
                }
            }
        };
        let session = match session {
            Some(session) if table == Table::Queue => session,
            Some(_) | None => {
                self.shared_queues
                    .entry(owner)
                    .or_default()
                    .push((seq, message));
                return Ok(true);
            }
        };
        if !in_memory {
            let copy = StoredCopy {
                seq,
                cost: message.cost(),
                content: ContentLocation::Inline,
                expires_at: message.expires_at(),
                provisional_expiry: message.provisional_expiry(),
                has_timeout: message.has_timeout,
                retained: None,
            };
            session.paged_out.push(copy);
            return Ok(true);
        }
        if let Some(share) = share {
            session.shares.insert(seq, StoredKey(share));
        }
        let ids = row.subscription_ids.into_iter();
        let copy = MessageCopy {
            retain: row.retain,
            subscription_ids: ids.filter_map(SubscriptionId::new).collect(),
            seq,
            queue_id: Some(QueueId::Session(owner)),
            stored_seq: seq,
            ..MessageCopy::new(message, QoS::from_bits(row.qos).unwrap_or_default())
        };
        session.copies.push((copy, pubrec_received));
        Ok(true)
    }
}

/// Returns the broker's name if the row belongs to a client session with a remote broker.
pub(super) fn broker_of<'a>(row: &'a SessionRow<'_>) -> Option<&'a str> {
    row.principal.strip_prefix(BROKER_PRINCIPAL_PREFIX)
}
