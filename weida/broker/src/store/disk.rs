//! A store in a folder, on `weida-store`.
//!
//! A key is the byte of its [`Table`], then a big-endian sequence number or ID.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::{error, warn};
use weida_store::{Damage, Directory, Options, Reader, Row, Write, Writer};

use super::row::{self, MessageRow};
use super::{
    DeadLetterCause, IndexEntry, ProducerRecord, QueueStore, StoreError, StoreFuture,
    SubscriptionRecord,
};
use crate::message::Message;

/// The size of the messages that are read for one page of the index.
const PAGE_BYTES: u64 = 4 << 20;
/// The size at which the dead letters are full.
const MAX_DEAD_LETTER_BYTES: u64 = 256 << 20;
/// Minimum interval between two calls of [`Writer::tick`].
const TICK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Table {
    DeadLetters = 1,
    Producers = 2,
    Subscriptions = 3,
    /// The last table, so that a scan needs no end.
    Messages = 4,
}

type Key = [u8; 9];
/// A row to write, or to delete if it has no value.
type Change = (Key, Option<Vec<u8>>);

impl Table {
    fn key(self, id: u64) -> Key {
        let mut key = [self as u8; 9];
        key[1..].copy_from_slice(&id.to_be_bytes());
        key
    }

    fn scan(self, reader: &Reader, limit: usize) -> Result<Vec<Row>, StoreError> {
        Ok(reader.scan(&[self as u8], Some(&[self as u8 + 1]), limit)?)
    }
}

fn id_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..)?.try_into().ok()?))
}

/// A message that a queue has given up.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The ID for [`DiskStore::remove_dead_letter`].
    pub id: u64,
    /// The message. To replay it, pass it to [`Queue::enqueue`](crate::Queue::enqueue).
    pub message: Message,
    /// The reason why it was given up.
    pub cause: DeadLetterCause,
}

/// A [`QueueStore`] that keeps one queue in a folder. It needs the Cargo feature `store`.
///
/// A message is synced before its producer gets the confirmation. Damage on the disk costs only the
/// messages that it touches, and is logged.
///
/// The store keeps 256 MiB of dead letters. Beyond that, a message that fails stays in its queue,
/// and a full subscription makes its senders wait.
#[derive(Debug)]
pub struct DiskStore(Arc<Files>);

#[derive(Debug)]
struct Files {
    reader: Reader,
    /// The writer, and the time of its last tick.
    writer: Mutex<(Writer, Instant)>,
    /// The ID of the next dead letter. Locked before `writer`.
    next_dead_letter: Mutex<u64>,
}

/// The reason why [`DiskStore::open`] has failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the queue's store {}: {source}", folder.display())]
struct OpenError {
    folder: PathBuf,
    source: weida_store::Error,
}

impl From<OpenError> for io::Error {
    fn from(error: OpenError) -> Self {
        if let weida_store::Error::Io(cause) = &error.source {
            Self::new(cause.kind(), error)
        } else {
            Self::other(error)
        }
    }
}

impl DiskStore {
    /// Opens the store in `folder`, and creates both if necessary. This call blocks.
    ///
    /// # Errors
    /// Fails if the folder cannot be read or written, or if another store has it open. An error of
    /// the operating system keeps its [`io::ErrorKind`].
    pub fn open(folder: impl AsRef<Path>) -> io::Result<Arc<Self>> {
        let folder = folder.as_ref();
        let files = Files::open(folder).map_err(|source| OpenError {
            folder: folder.to_owned(),
            source,
        })?;
        Ok(Arc::new(Self(Arc::new(files))))
    }

    /// Returns the oldest dead letters, at most `limit`.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub async fn dead_letters(&self, limit: usize) -> Result<Vec<DeadLetter>, StoreError> {
        let decode = |row: Row| {
            let value = row.value?;
            let (cause, message): (_, MessageRow<'_>) = row::decode(&value)?;
            Some(DeadLetter {
                id: id_of(&row.key)?,
                message: message.into_message(&value)?,
                cause,
            })
        };
        let rows = self.call(move |files| Table::DeadLetters.scan(&files.reader, limit));
        Ok(rows.await?.into_iter().filter_map(decode).collect())
    }

    /// Deletes a dead letter, if it exists.
    ///
    /// # Errors
    /// Fails if the store cannot write.
    pub async fn remove_dead_letter(&self, id: u64) -> Result<(), StoreError> {
        let change = (Table::DeadLetters.key(id), None);
        self.call(move |files| files.write(&[change], true)).await
    }

    /// Runs `work` on a thread that may block.
    fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<'static, T> {
        let files = Arc::clone(&self.0);
        Box::pin(async { tokio::task::spawn_blocking(move || work(&files)).await? })
    }

    /// Reads all records of a table. Damaged ones are `None`.
    fn records<T>(&self, table: Table) -> StoreFuture<'static, Vec<Option<(u64, T)>>>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let decode = |row: Row| Some((id_of(&row.key)?, row::decode(&row.value?)?));
        self.call(move |files| {
            let rows = table.scan(&files.reader, usize::MAX)?;
            Ok(rows.into_iter().map(decode).collect())
        })
    }

    fn save<T: Serialize>(
        &self,
        table: Table,
        changes: &[(u64, Option<T>)],
        sync: bool,
    ) -> StoreFuture<'static, ()> {
        let encode =
            |(id, record): &(u64, Option<T>)| (table.key(*id), record.as_ref().map(row::encode));
        let changes = Vec::from_iter(changes.iter().map(encode));
        self.call(move |files| files.write(&changes, sync))
    }
}

impl Files {
    fn open(folder: &Path) -> Result<Self, weida_store::Error> {
        std::fs::create_dir_all(folder)?;
        let on_damage = |damage: &Damage| {
            if damage.kind.is_loss() {
                warn!(
                    code = "QUE003", file = damage.file, records = damage.records, reason = %damage.kind,
                    "the store of a queue is damaged"
                );
            }
        };
        let options = Options {
            on_damage: Arc::new(on_damage),
            ..Options::default()
        };
        let writer = Writer::open(Arc::new(Directory::new(folder).exclusive()?), options)?;
        let files = Self {
            reader: writer.reader().clone(),
            writer: Mutex::new((writer, Instant::now())),
            next_dead_letter: Mutex::new(0),
        };
        let last = files
            .dead_letters()
            .and_then(|summary| id_of(&summary.last));
        *files.next_dead_letter.lock() = last.map_or(0, |id| id + 1);
        Ok(files)
    }

    fn dead_letters(&self) -> Option<weida_store::Summary> {
        let table = Table::DeadLetters as u8;
        self.reader.summarize(&[table], Some(&[table + 1]))
    }

    fn dead_letter_room(&self) -> u64 {
        let used = self.dead_letters().map_or(0, |summary| summary.value_bytes);
        MAX_DEAD_LETTER_BYTES.saturating_sub(used)
    }

    /// Applies `changes` atomically, and then returns unused space.
    fn write(&self, changes: &[Change], sync: bool) -> Result<(), StoreError> {
        let batch = changes.iter().map(|(key, value)| match value {
            Some(value) => Write::Put(key, value),
            None => Write::Delete(key),
        });
        let (writer, ticked_at) = &mut *self.writer.lock();
        let mut written = writer.append([batch]);
        if sync && written.is_ok() {
            written = writer.sync();
        }
        let is_disk_full = written
            .as_ref()
            .is_err_and(weida_store::Error::is_disk_full);
        // A failure here affects no row, or else it fails the next write too.
        if ticked_at.elapsed() >= TICK {
            *ticked_at = Instant::now();
            drop(writer.tick());
        }
        drop(writer.maintain(is_disk_full));
        if let Err(error) = &written {
            error!(code = "QUE002", err = %error, "failed to write to the store of a queue");
        }
        Ok(written?)
    }
}

/// Decodes a row of [`Table::Messages`]. Returns `None` if it is damaged.
fn decode_message(row: Row) -> Option<(u64, Message)> {
    let value = row.value?;
    let message = row::decode::<MessageRow<'_>>(&value)?.into_message(&value)?;
    Some((id_of(&row.key)?, message))
}

impl QueueStore<Message> for DiskStore {
    fn is_durable(&self) -> bool {
        true
    }

    fn index(&self, mut from: u64) -> StoreFuture<'_, Vec<IndexEntry>> {
        self.call(move |files| {
            // An empty page ends the index, so a page of damaged rows must not be returned.
            loop {
                let rows = files
                    .reader
                    .scan_bytes(&Table::Messages.key(from), PAGE_BYTES)?;
                let Some(last) = rows.last().and_then(|row| id_of(&row.key)) else {
                    return Ok(Vec::new());
                };
                let messages = rows.into_iter().filter_map(decode_message);
                let page =
                    Vec::from_iter(messages.map(|(seq, message)| IndexEntry::of(seq, &message)));
                if !page.is_empty() {
                    return Ok(page);
                }
                from = last + 1;
            }
        })
    }

    fn append(&self, messages: Vec<(u64, Arc<Message>)>) -> StoreFuture<'_, ()> {
        self.call(move |files| {
            let changes = messages.iter().map(|(seq, message)| {
                let value = row::encode(&MessageRow::of(message));
                (Table::Messages.key(*seq), Some(value))
            });
            files.write(&Vec::from_iter(changes), true)
        })
    }

    fn read(&self, seqs: Vec<u64>) -> StoreFuture<'_, Vec<(u64, Arc<Message>)>> {
        self.call(move |files| {
            let mut messages = Vec::new();
            for seq in seqs {
                let row = files.reader.get(&Table::Messages.key(seq))?;
                if let Some((seq, message)) = row.and_then(decode_message) {
                    messages.push((seq, Arc::new(message)));
                }
            }
            Ok(messages)
        })
    }

    fn remove(&self, seqs: Vec<u64>) -> StoreFuture<'_, ()> {
        let changes = Vec::from_iter(seqs.into_iter().map(|seq| (Table::Messages.key(seq), None)));
        self.call(move |files| files.write(&changes, false))
    }

    fn subscriptions(&self) -> StoreFuture<'_, Vec<Option<(u64, SubscriptionRecord)>>> {
        self.records(Table::Subscriptions)
    }

    fn save_subscriptions<'a>(
        &'a self,
        changes: &'a [(u64, Option<SubscriptionRecord>)],
        sync: bool,
    ) -> StoreFuture<'a, ()> {
        self.save(Table::Subscriptions, changes, sync)
    }

    fn producers(&self) -> StoreFuture<'_, Vec<(u64, ProducerRecord)>> {
        let records = self.records(Table::Producers);
        Box::pin(async { Ok(records.await?.into_iter().flatten().collect()) })
    }

    fn save_producers<'a>(
        &'a self,
        changes: &'a [(u64, Option<ProducerRecord>)],
    ) -> StoreFuture<'a, ()> {
        self.save(Table::Producers, changes, false)
    }

    fn dead_letter(
        &self,
        messages: Vec<Arc<Message>>,
        cause: DeadLetterCause,
        subscription: Option<u64>,
    ) -> StoreFuture<'_, ()> {
        self.call(move |files| {
            let mut next_id = files.next_dead_letter.lock();
            if files.dead_letter_room() == 0 {
                return Err("the dead letters are full".into());
            }
            let mut changes = Vec::new();
            for message in messages {
                let message = message.to_dead_letter(subscription);
                let value = row::encode(&(cause, MessageRow::of(&message)));
                changes.push((Table::DeadLetters.key(*next_id), Some(value)));
                *next_id += 1;
            }
            files.write(&changes, true)
        })
    }

    fn overflow_room(&self) -> (usize, u64) {
        (usize::MAX, self.0.dead_letter_room())
    }
}
