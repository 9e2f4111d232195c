//! Reads what an earlier run of the process left. A row that cannot be read is put aside and costs only itself.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::store::{Batch, KeyRange, Write, key_hash};
use weida_bridge::{Store, StoreError};

use super::brokers::broker_of;
use super::clock::Clock;
use super::group::Bodies;
use super::keys::{self, Lane, StoredKey, Table};
use super::recall::{content, message};
use super::rows::{
    Body, FilterRow, MessageRow, PublisherRow, QueueRow, SeenRow, SessionRow, WillRow, open,
};
use super::writer::Writer;
use crate::codec::{PacketId, Publish, QoS, SubscriptionId};
use crate::router::{Message, Stored as Place};
use crate::session::{Content, Entry, Journal, MessageCopy, Print, StoredCopy, Stray};

/// Rows of one look at the store. A row may be as large as a message.
const PAGE: usize = 128;

/// The MQTT state that was read from a store.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) writer: Arc<Writer>,
    pub(crate) bodies: Bodies,
    pub(crate) left: Loaded,
}

/// What sessions, shared subscriptions and topics had.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) sessions: Vec<StoredSession>,
    /// Sessions of ours at existing brokers.
    pub(crate) brokers: Vec<StoredSession>,
    /// Messages that waited for a member, by shared subscription.
    pub(crate) lines: HashMap<StoredKey, Vec<(u64, Arc<Message>)>>,
    /// Retained messages by the hash of their listener group, with whoever published them.
    pub(crate) retained: HashMap<[u8; 16], Vec<Retained>>,
    /// QoS 2 identifiers of sessions that were not kept.
    pub(crate) strays: HashMap<StoredKey, Vec<Stray>>,
}

/// A retained message, and the client that published it.
pub(crate) type Retained = (Arc<Message>, Option<Box<PublisherRow<'static>>>);

/// One session as it was.
#[derive(Debug)]
pub(crate) struct StoredSession {
    pub(crate) key: StoredKey,
    pub(crate) row: SessionRow<'static>,
    /// Since when its client is away, in milliseconds since 1970.
    pub(crate) left_at: u64,
    pub(crate) filters: Vec<FilterRow>,
    pub(crate) received: Vec<PacketId>,
    /// In their order, with what the client had said it has.
    pub(crate) copies: Vec<(Entry, bool)>,
    /// The shared subscriptions that copies came from, by their number.
    pub(crate) shares: HashMap<u64, StoredKey>,
    pub(crate) will: Option<WillRow<'static>>,
}

impl StoredSession {
    /// Takes everything of it out of the store.
    pub(crate) fn forget(self, journal: &dyn Journal) {
        let _whole = journal.whole();
        for filter in &self.filters {
            journal.unsubscribed(self.key, filter.filter.as_bytes());
        }
        for packet_id in self.received {
            journal.released(self.key, packet_id);
        }
        for (entry, received) in &self.copies {
            match entry {
                Entry::Here(copy) => forget_copy(journal, copy, *received),
                Entry::Stored(copy) => {
                    let key = (Lane::Session(self.key), copy.seq);
                    journal.finished(key, Content::At(copy.content));
                }
            }
        }
        journal.will(self.key, None);
        journal.ended(self.key);
    }
}

/// Takes a copy out of the store; `received`: its client had said that it has it.
pub(crate) fn forget_copy(journal: &dyn Journal, copy: &MessageCopy, received: bool) {
    if let Some(key) = copy.key() {
        let content = if received {
            Content::Nothing
        } else {
            Content::Of(Arc::clone(&copy.message))
        };
        journal.finished(key, content);
    }
}

/// The hash of a listener group below which its retained messages stand.
pub(crate) fn group_hash(group: &str) -> [u8; 16] {
    key_hash(&[group.as_bytes()])
}

impl Stored {
    /// Reads everything that MQTT has in the store.
    ///
    /// # Errors
    /// [`StoreError`] when the store cannot be read, or another release wrote a row that this one does not know.
    pub(super) async fn load(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        Self::read(store, true).await
    }

    /// Reads the store while other components write to it. Their rows may look orphaned, so this
    /// deletes nothing.
    pub(super) async fn reread(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        Self::read(store, false).await
    }

    async fn read(store: Arc<dyn Store>, deletes_orphans: bool) -> Result<Self, StoreError> {
        let mut reader = Reader {
            store: &*store,
            batch: Batch::new(),
            aside: 0,
            strays: HashMap::new(),
        };
        let seen = reader.seen().await?;
        let clock = Clock::new(Instant::now(), SystemTime::now(), seen.as_ref());
        // Of a client that was connected nobody wrote down when it left: it was between two signs of life.
        let begun = clock.millis(Instant::now());
        let cut_at = seen.map_or(begun, |seen| begun.min(seen.at.saturating_add(seen.beat)));
        let mut sessions = reader.sessions(cut_at).await?;
        let mut copies = Copies {
            clock: &clock,
            contents: reader.contents(&clock).await?,
            bodies: Bodies::default(),
            lines: HashMap::new(),
            over: Arc::new(Message::new(Publish::default(), Instant::now())),
        };
        for table in [Table::Queue, Table::Group] {
            let mut range = table.all();
            while let Some(rows) = reader.page::<QueueRow<'static>>(&mut range).await? {
                for (key, row) in rows {
                    let known = copies.take(reader.store, &mut sessions, table, &key, row);
                    if !known.await? {
                        reader.batch.push(Write::Delete(key));
                    }
                }
            }
        }
        let Copies {
            contents,
            bodies,
            lines,
            ..
        } = copies;
        for id in contents.keys().filter(|id| !bodies.has(**id)) {
            reader.batch.push(Write::Delete(keys::body(*id)));
        }
        let retained = reader.retained(&clock).await?;
        let strays = std::mem::take(&mut reader.strays);
        if deletes_orphans {
            reader.tidy().await?;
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
            writer: Arc::new(Writer::new(store, clock)),
            bodies,
            left: Loaded {
                sessions,
                brokers,
                lines,
                retained,
                strays,
            },
        })
    }
}

/// The store, and what has to be tidied up in it.
struct Reader<'a> {
    store: &'a dyn Store,
    batch: Batch,
    aside: usize,
    strays: HashMap<StoredKey, Vec<Stray>>,
}

impl Reader<'_> {
    /// The next rows of a range that can be read, with their keys; `None` at its end.
    async fn page<T: DeserializeOwned>(
        &mut self,
        range: &mut KeyRange,
    ) -> Result<Option<Vec<(Bytes, T)>>, StoreError> {
        let rows = self.store.scan(range.clone(), PAGE).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(None);
        };
        *range = range.after(last);
        let mut found = Vec::with_capacity(rows.len());
        for (key, record) in rows {
            match open(&key, &record) {
                Ok(row) => found.push((key, row)),
                Err(StoreError::Corrupt { .. }) => {
                    self.aside += 1;
                    self.batch.push(Write::Put(keys::aside(&key), record));
                    self.batch.push(Write::Delete(key));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(found))
    }

    /// Every row of a table that can be read, with its key.
    async fn table<T: DeserializeOwned>(
        &mut self,
        table: Table,
    ) -> Result<Vec<(Bytes, T)>, StoreError> {
        let (mut range, mut found) = (table.all(), Vec::new());
        while let Some(rows) = self.page(&mut range).await? {
            found.extend(rows);
        }
        Ok(found)
    }

    async fn seen(&self) -> Result<Option<SeenRow>, StoreError> {
        let key = keys::last_seen();
        let record = self.store.get(key.clone()).await?;
        // Without it the clock of the machine is all there is.
        Ok(record.and_then(|record| open(&key, &record).ok()))
    }

    /// Sessions with everything but their copies; rows of sessions that are no more are removed.
    async fn sessions(
        &mut self,
        cut_at: u64,
    ) -> Result<HashMap<StoredKey, StoredSession>, StoreError> {
        let mut sessions = HashMap::new();
        for (key, row) in self.table::<SessionRow<'static>>(Table::Session).await? {
            let Some(key) = keys::owner_of(&key) else {
                continue;
            };
            let session = StoredSession {
                key,
                left_at: row.left_at.unwrap_or(cut_at),
                row,
                filters: Vec::new(),
                received: Vec::new(),
                copies: Vec::new(),
                shares: HashMap::new(),
                will: None,
            };
            sessions.insert(key, session);
        }
        for (key, row) in self.table::<FilterRow>(Table::Filter).await? {
            match keys::owner_of(&key).and_then(|owner| sessions.get_mut(&owner)) {
                Some(session) => session.filters.push(row),
                None => self.batch.push(Write::Delete(key)),
            }
        }
        for (key, print) in self.table::<Option<Print>>(Table::Received).await? {
            let (Some(owner), Some(packet_id)) = (keys::owner_of(&key), keys::packet_id_of(&key))
            else {
                self.batch.push(Write::Delete(key));
                continue;
            };
            match sessions.get_mut(&owner) {
                Some(session) => session.received.push(packet_id),
                None => {
                    let strays = self.strays.entry(owner).or_default();
                    strays.push((packet_id, print));
                }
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

    /// What is known of messages that several copies share, without themselves.
    async fn contents(&mut self, clock: &Clock) -> Result<HashMap<u64, Shared>, StoreError> {
        let mut contents = HashMap::new();
        let mut range = Table::Body.all();
        while let Some(rows) = self.page::<MessageRow<'static>>(&mut range).await? {
            for (key, row) in rows {
                if let Some(id) = keys::number_of(&key)
                    && let Some(message) = message(row, clock, Place::Shared(id))
                {
                    let shared = Shared {
                        cost: message.cost(),
                        expires_at: message.expires_at(),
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
        clock: &Clock,
    ) -> Result<HashMap<[u8; 16], Vec<Retained>>, StoreError> {
        let mut retained: HashMap<_, Vec<_>> = HashMap::new();
        for (key, mut row) in self.table::<MessageRow<'static>>(Table::Retained).await? {
            let publisher = row.publisher.take();
            if let Some(group) = keys::owner_of(&key)
                && let Some(message) = message(row, clock, Place::Own)
            {
                let retained: &mut Vec<_> = retained.entry(group.0).or_default();
                retained.push((message, publisher));
            }
        }
        Ok(retained)
    }

    async fn tidy(self) -> Result<(), StoreError> {
        if self.aside > 0 {
            warn!(rows = self.aside, "quarantined unreadable session records");
        }
        if self.batch.is_empty() {
            return Ok(());
        }
        self.store.batch(self.batch).await?.await
    }
}

/// A message that several copies share.
struct Shared {
    cost: usize,
    expires_at: Option<Instant>,
    /// The message itself, while a copy of it is in memory.
    message: Weak<Message>,
}

/// Copies on their way back to sessions and shared subscriptions. Only those that were sent, or may be anybody's, come whole; of
/// the others a few numbers do. [mqtt 12.1]
struct Copies<'a> {
    clock: &'a Clock,
    contents: HashMap<u64, Shared>,
    bodies: Bodies,
    lines: HashMap<StoredKey, Vec<(u64, Arc<Message>)>>,
    /// What copies have that their clients have already.
    over: Arc<Message>,
}

impl Copies<'_> {
    /// False when nobody has the copy any more.
    async fn take(
        &mut self,
        store: &dyn Store,
        sessions: &mut HashMap<StoredKey, StoredSession>,
        table: Table,
        key: &[u8],
        row: QueueRow<'static>,
    ) -> Result<bool, StoreError> {
        let (Some(owner), Some(seq)) = (keys::owner_of(key), keys::number_of(key)) else {
            return Ok(false);
        };
        let session = sessions.get_mut(&owner);
        if table == Table::Queue && session.is_none() {
            return Ok(false);
        }
        let share = row.share.as_deref().and_then(|it| it.try_into().ok());
        let received = matches!(row.body, Body::Released);
        let sent = session.as_ref().is_some_and(|it| {
            let sent = it.row.sent;
            sent.is_none_or(|sent| seq < sent)
        });
        let here = table == Table::Group || received || sent || share.is_some();
        let message = match row.body {
            Body::Released => Arc::clone(&self.over),
            Body::Own(row) => match message(*row, self.clock, Place::Own) {
                Some(message) => message,
                None => return Ok(false),
            },
            Body::Shared(id) => {
                let Some(shared) = self.contents.get_mut(&id) else {
                    return Ok(false);
                };
                self.bodies.found(id);
                if !here && let Some(session) = session {
                    let copy = StoredCopy {
                        seq,
                        cost: shared.cost,
                        content: Place::Shared(id),
                        expires_at: shared.expires_at,
                    };
                    session.copies.push((Entry::Stored(copy), false));
                    return Ok(true);
                }
                match shared.message.upgrade() {
                    Some(message) => message,
                    None => {
                        let body = Body::Shared(id);
                        let Some(message) = content(store, self.clock, body).await? else {
                            return Ok(false);
                        };
                        shared.message = Arc::downgrade(&message);
                        message
                    }
                }
            }
        };
        let Some(session) = session.filter(|_| table == Table::Queue) else {
            self.lines.entry(owner).or_default().push((seq, message));
            return Ok(true);
        };
        if !here {
            let copy = StoredCopy {
                seq,
                cost: message.cost(),
                content: Place::Own,
                expires_at: message.expires_at(),
            };
            session.copies.push((Entry::Stored(copy), false));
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
            lane: Some(Lane::Session(owner)),
            ..MessageCopy::new(message, QoS::from_bits(row.qos).unwrap_or_default())
        };
        session.copies.push((Entry::Here(copy), received));
        Ok(true)
    }
}
