//! One file with redb: a copy-on-write tree whose pages carry checksums. Nothing runs in the background.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use ::redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, Table, TableDefinition,
    TableError,
};
use bytes::Bytes;
use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::StoreError;
use weida_bridge::store::{KeyRange, StoreStats};

use super::SyncMode;
use super::engine::{Change, Engine, Rows};

mod media;
mod salvage;

pub(super) use media::{FileMedia, Guarded, Media};

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const COUNTS: TableDefinition<'_, &str, u64> = TableDefinition::new("counts");

/// Pages kept in memory. The rest is the system's cache's.
const CACHE_BYTES: usize = 16 << 20;

/// How long a file that failed is left alone before it is opened again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A store in one file.
#[derive(Debug)]
pub(super) struct Redb<M> {
    media: M,
    sync: SyncMode,
    /// The file that was found is aside, and this one has what could be read of it.
    pub(super) is_repaired: bool,
    database: RwLock<Option<Database>>,
    /// A write failed, so redb takes no more: the file has to be opened again.
    broken: AtomicBool,
    failed_at: Mutex<Option<Instant>>,
    /// A sync failed. The system may have forgotten pages that it showed us as written, so nothing said from now on
    /// would be true: this store is over until somebody looks at the disk and starts the process again.
    sync_failed: Arc<AtomicBool>,
}

impl<M: Media> Redb<M> {
    /// Opens the file, or makes it. Every page is checked; what a damaged file still gives is moved to a new one.
    pub(super) fn open(media: M, sync: SyncMode) -> Result<Self, StoreError> {
        let mut store = Self {
            media,
            sync,
            is_repaired: false,
            database: RwLock::default(),
            broken: AtomicBool::new(false),
            failed_at: Mutex::default(),
            sync_failed: Arc::default(),
        };
        let database = match store.open_database(true) {
            Err(Opening::Damaged(what)) => {
                store.is_repaired = true;
                store.repair(&what)?
            }
            Err(Opening::Failed(error)) => return Err(error),
            Ok(database) => database,
        };
        *store
            .database
            .write()
            .unwrap_or_else(PoisonError::into_inner) = Some(database);
        Ok(store)
    }

    fn open_database(&self, check: bool) -> Result<Database, Opening> {
        let file = self.media.open().map_err(StoreError::Io)?;
        let file = Guarded {
            file,
            syncs: self.sync != SyncMode::Off,
            sync_failed: Arc::clone(&self.sync_failed),
        };
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        // Without this, damage at rest is met later, in the middle of something.
        builder.set_check_integrity_on_open(check);
        // It is meant to answer `Corrupted`; some damage makes it panic.
        let opened = catch_unwind(AssertUnwindSafe(|| builder.create_with_backend(file)));
        let database = match opened {
            Err(_) => return Err(Opening::Damaged("the storage engine panicked".to_owned())),
            Ok(Err(DatabaseError::Storage(StorageError::Corrupted(what)))) => {
                return Err(Opening::Damaged(what));
            }
            Ok(Err(error)) => return Err(Opening::Failed(failed(error))),
            Ok(Ok(database)) => database,
        };
        make_tables(&database)?;
        Ok(database)
    }

    /// Puts the damaged file aside and begins a new one with every row that can still be read.
    fn repair(&self, what: &str) -> Result<Database, StoreError> {
        let (aside, name) = self.media.set_aside().map_err(StoreError::Io)?;
        let database = self.open_database(false).map_err(|error| match error {
            Opening::Failed(error) => error,
            Opening::Damaged(what) => StoreError::Io(io::Error::other(what)),
        })?;
        let saved = salvage::copy(aside, &database)?;
        warn!(
            code = "STO004",
            damage = what,
            rows = saved.rows,
            gaps = saved.gaps,
            aside = name,
            "store was damaged, copied the readable records to a new file"
        );
        Ok(database)
    }

    /// The open file; opens it again if it failed some time ago.
    fn database(&self) -> Result<OpenDatabase<'_>, StoreError> {
        if self.sync_failed.load(Ordering::Acquire) {
            return Err(StoreError::Closed);
        }
        if self.broken.load(Ordering::Acquire) {
            self.reopen()?;
        }
        let open = self.database.read().unwrap_or_else(PoisonError::into_inner);
        if open.is_none() {
            return Err(StoreError::Closed);
        }
        Ok(OpenDatabase(open))
    }

    fn reopen(&self) -> Result<(), StoreError> {
        let mut slot = self
            .database
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if !self.broken.load(Ordering::Acquire) {
            return Ok(()); // another thread did it while we waited
        }
        let now = Instant::now();
        let mut failed_at = self
            .failed_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = *failed_at
            && now.duration_since(at) < RETRY_AFTER
        {
            return Err(StoreError::Io(io::Error::other(
                "the store is unavailable after a recent error",
            )));
        }
        *failed_at = Some(now);
        *slot = None; // one at a time has the file
        let database = self.open_database(false).map_err(|error| match error {
            Opening::Failed(error) => error,
            Opening::Damaged(what) => StoreError::Io(io::Error::other(what)),
        })?;
        *slot = Some(database);
        self.broken.store(false, Ordering::Release);
        drop(failed_at);
        info!(code = "STO005", "store file reopened");
        Ok(())
    }

    fn noted<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if matches!(result, Err(StoreError::Io(_))) {
            self.distrust();
        }
        result
    }
}

impl<M: Media> Engine for Redb<M> {
    fn write(&self, change: &mut Change<'_>) -> Result<(), StoreError> {
        let database = self.database()?;
        let mut write = || {
            let transaction = database.get().begin_write().map_err(failed)?;
            let mut rows = OpenRows {
                rows: transaction.open_table(ROWS).map_err(failed)?,
                counts: transaction.open_table(COUNTS).map_err(failed)?,
            };
            let commits = change(&mut rows)?;
            drop(rows);
            if commits {
                transaction.commit().map_err(failed)
            } else {
                transaction.abort().map_err(failed)
            }
        };
        self.noted(write())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let database = self.database()?;
        let read = || {
            let transaction = database.get().begin_read().map_err(failed)?;
            let rows = transaction.open_table(ROWS).map_err(failed)?;
            let value = rows.get(key).map_err(failed)?;
            Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
        };
        self.noted(read())
    }

    fn scan(&self, range: &KeyRange, limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let database = self.database()?;
        let read = || {
            let transaction = database.get().begin_read().map_err(failed)?;
            let rows = transaction.open_table(ROWS).map_err(failed)?;
            let found = match &range.end {
                Some(end) => rows.range::<&[u8]>(&*range.start..&**end),
                None => rows.range::<&[u8]>(&*range.start..),
            };
            let mut out = Vec::new();
            for row in found.map_err(failed)?.take(limit) {
                let (key, value) = row.map_err(failed)?;
                out.push((
                    Bytes::copy_from_slice(key.value()),
                    Bytes::copy_from_slice(value.value()),
                ));
            }
            Ok(out)
        };
        self.noted(read())
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        let database = self.database()?;
        let read = || {
            let transaction = database.get().begin_read().map_err(failed)?;
            let counts = transaction.open_table(COUNTS).map_err(failed)?;
            let count = |name| -> Result<u64, StoreError> {
                let count = counts.get(name).map_err(failed)?;
                Ok(count.map_or(0, |count| count.value()))
            };
            Ok(StoreStats {
                entries: count("entries")?,
                bytes: count("bytes")?,
            })
        };
        self.noted(read())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.media.free_bytes()
    }

    fn distrust(&self) {
        let mut failed_at = self
            .failed_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !self.broken.swap(true, Ordering::AcqRel) {
            *failed_at = Some(Instant::now());
        }
    }
}

struct OpenDatabase<'a>(RwLockReadGuard<'a, Option<Database>>);

impl OpenDatabase<'_> {
    fn get(&self) -> &Database {
        self.0.as_ref().expect("checked when the guard was created")
    }
}

struct OpenRows<'txn> {
    rows: Table<'txn, &'static [u8], &'static [u8]>,
    counts: Table<'txn, &'static str, u64>,
}

impl Rows for OpenRows<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.rows.get(key).map_err(failed)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.rows.insert(key, value).map_err(failed)?;
        Ok(before.map(|before| before.value().len() as u64))
    }

    fn delete(&mut self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.rows.remove(key).map_err(failed)?;
        Ok(before.map(|before| before.value().len() as u64))
    }

    fn count(&mut self, stats: StoreStats) -> Result<(), StoreError> {
        for (name, count) in [("entries", stats.entries), ("bytes", stats.bytes)] {
            self.counts.insert(name, count).map_err(failed)?;
        }
        Ok(())
    }
}

/// Why a file did not open.
enum Opening {
    Damaged(String),
    Failed(StoreError),
}

impl From<StoreError> for Opening {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// Readers need the tables to be there.
fn make_tables(database: &Database) -> Result<(), StoreError> {
    let there = database.begin_read().map_err(failed)?;
    if !matches!(
        there.open_table(COUNTS),
        Err(TableError::TableDoesNotExist(_))
    ) {
        return Ok(());
    }
    let transaction = database.begin_write().map_err(failed)?;
    transaction.open_table(ROWS).map_err(failed)?;
    transaction.open_table(COUNTS).map_err(failed)?;
    transaction.commit().map_err(failed)
}

/// redb's errors, as far as a caller can do something about them: all of them are the medium's.
fn failed(error: impl Into<::redb::Error>) -> StoreError {
    StoreError::Io(match error.into() {
        ::redb::Error::Io(error) => error,
        ::redb::Error::Corrupted(what) => io::Error::new(io::ErrorKind::InvalidData, what),
        error => io::Error::other(error),
    })
}
