//! The redb storage engine: a copy-on-write B-tree with checksummed pages in one file, without
//! background work.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageError, Table, TableDefinition,
    TableError,
};
use bytes::Bytes;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::StoreError;
use weida_bridge::store::{KeyRange, StoreStats};

use super::SyncMode;
use super::engine::{Engine, Transaction, TransactionFn};

mod media;
mod salvage;

pub(super) use media::{FileMedia, Media, SyncGuard};

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const COUNTS: TableDefinition<'_, &str, u64> = TableDefinition::new("counts");

/// Size of redb's page cache. The operating system caches the rest.
const CACHE_BYTES: usize = 16 << 20;

/// Delay before the file is reopened after an I/O error.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A redb database in one file.
#[derive(Debug)]
pub(super) struct Redb<M> {
    media: M,
    sync: SyncMode,
    /// Whether the file was damaged and has been rebuilt from its readable rows.
    pub(super) is_repaired: bool,
    database: RwLock<Option<Database>>,
    /// Set after an I/O error. redb then rejects writes until the file is reopened.
    broken: AtomicBool,
    failed_at: Mutex<Option<Instant>>,
    /// Set after a failed sync. The kernel may have dropped pages that it reported as written, so
    /// the store stays closed until the process restarts.
    sync_failed: Arc<AtomicBool>,
}

impl<M: Media> Redb<M> {
    /// Opens or creates the file, and verifies every page. A damaged file is rebuilt from its
    /// readable rows.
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
            Err(OpenFailure::Damaged(reason)) => {
                store.is_repaired = true;
                store.repair(&reason)?
            }
            Err(OpenFailure::Failed(error)) => return Err(error),
            Ok(database) => database,
        };
        *store.database.write() = Some(database);
        Ok(store)
    }

    fn open_database(&self, check: bool) -> Result<Database, OpenFailure> {
        let file = self.media.open().map_err(StoreError::Io)?;
        let file = SyncGuard {
            file,
            syncs: self.sync != SyncMode::Off,
            sync_failed: Arc::clone(&self.sync_failed),
        };
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        // Detect corruption now instead of in the middle of an operation.
        builder.set_check_integrity_on_open(check);
        // redb should return `Corrupted`, but some damage makes it panic.
        let opened = catch_unwind(AssertUnwindSafe(|| builder.create_with_backend(file)));
        let database = match opened {
            Err(_) => {
                return Err(OpenFailure::Damaged(
                    "the storage engine panicked".to_owned(),
                ));
            }
            Ok(Err(DatabaseError::Storage(StorageError::Corrupted(reason)))) => {
                return Err(OpenFailure::Damaged(reason));
            }
            Ok(Err(error)) => return Err(OpenFailure::Failed(store_error(error))),
            Ok(Ok(database)) => database,
        };
        create_tables(&database)?;
        Ok(database)
    }

    /// Moves the damaged file aside, and copies its readable rows to a new one.
    fn repair(&self, reason: &str) -> Result<Database, StoreError> {
        let (damaged, name) = self.media.set_aside().map_err(StoreError::Io)?;
        let database = self.open_database(false)?;
        let salvaged = salvage::copy(damaged, &database)?;
        warn!(
            code = "STO004",
            damage = reason,
            rows = salvaged.rows,
            gaps = salvaged.gaps,
            aside = name,
            "store was damaged, copied the readable records to a new file"
        );
        Ok(database)
    }

    /// Returns the open database, after reopening it if an earlier operation failed.
    fn database(&self) -> Result<MappedRwLockReadGuard<'_, Database>, StoreError> {
        if self.sync_failed.load(Ordering::Acquire) {
            return Err(StoreError::Closed);
        }
        if self.broken.load(Ordering::Acquire) {
            self.reopen()?;
        }
        RwLockReadGuard::try_map(self.database.read(), Option::as_ref)
            .map_err(|_| StoreError::Closed)
    }

    fn reopen(&self) -> Result<(), StoreError> {
        let mut slot = self.database.write();
        if !self.broken.load(Ordering::Acquire) {
            return Ok(()); // Another thread reopened it while this one waited.
        }
        let now = Instant::now();
        let mut failed_at = self.failed_at.lock();
        if let Some(at) = *failed_at
            && now.duration_since(at) < RETRY_AFTER
        {
            return Err(StoreError::Io(io::Error::other(
                "the store is unavailable after a recent error",
            )));
        }
        *failed_at = Some(now);
        *slot = None; // Close the old handle first.
        let database = self.open_database(false)?;
        *slot = Some(database);
        self.broken.store(false, Ordering::Release);
        drop(failed_at);
        info!(code = "STO005", "store file reopened");
        Ok(())
    }

    /// Runs `read` in a read transaction.
    fn read<T>(
        &self,
        read: impl FnOnce(&::redb::ReadTransaction) -> Result<T, ::redb::Error>,
    ) -> Result<T, StoreError> {
        let database = self.database()?;
        let transaction = database.begin_read().map_err(::redb::Error::from);
        let result = transaction.and_then(|transaction| read(&transaction));
        self.invalidate_on_io_error(result.map_err(store_error))
    }

    fn invalidate_on_io_error<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if matches!(result, Err(StoreError::Io(_))) {
            self.invalidate();
        }
        result
    }
}

impl<M: Media> Engine for Redb<M> {
    fn write(&self, change: &mut TransactionFn<'_>) -> Result<(), StoreError> {
        let database = self.database()?;
        let mut write = || {
            let transaction = database.begin_write().map_err(store_error)?;
            let mut rows = RedbTransaction {
                rows: transaction.open_table(ROWS).map_err(store_error)?,
                counts: transaction.open_table(COUNTS).map_err(store_error)?,
            };
            let commits = change(&mut rows)?;
            drop(rows);
            if commits {
                transaction.commit().map_err(store_error)
            } else {
                transaction.abort().map_err(store_error)
            }
        };
        self.invalidate_on_io_error(write())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.read(|transaction| {
            let value = transaction.open_table(ROWS)?.get(key)?;
            Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
        })
    }

    fn scan(&self, range: &KeyRange, limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(ROWS)?;
            let rows = match &range.end {
                Some(end) => table.range::<&[u8]>(&*range.start..&**end)?,
                None => table.range::<&[u8]>(&*range.start..)?,
            };
            let mut out = Vec::new();
            for row in rows.take(limit) {
                let (key, value) = row?;
                out.push((
                    Bytes::copy_from_slice(key.value()),
                    Bytes::copy_from_slice(value.value()),
                ));
            }
            Ok(out)
        })
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        self.read(|transaction| {
            let counts = transaction.open_table(COUNTS)?;
            Ok(StoreStats {
                entries: counts.get("entries")?.map_or(0, |count| count.value()),
                bytes: counts.get("bytes")?.map_or(0, |count| count.value()),
            })
        })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.media.free_bytes()
    }

    fn invalidate(&self) {
        let mut failed_at = self.failed_at.lock();
        if !self.broken.swap(true, Ordering::AcqRel) {
            *failed_at = Some(Instant::now());
        }
    }
}

struct RedbTransaction<'txn> {
    rows: Table<'txn, &'static [u8], &'static [u8]>,
    counts: Table<'txn, &'static str, u64>,
}

impl Transaction for RedbTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.rows.get(key).map_err(store_error)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.rows.insert(key, value).map_err(store_error)?;
        Ok(before.map(|before| before.value().len() as u64))
    }

    fn delete(&mut self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.rows.remove(key).map_err(store_error)?;
        Ok(before.map(|before| before.value().len() as u64))
    }

    fn set_stats(&mut self, stats: StoreStats) -> Result<(), StoreError> {
        for (name, count) in [("entries", stats.entries), ("bytes", stats.bytes)] {
            self.counts.insert(name, count).map_err(store_error)?;
        }
        Ok(())
    }
}

/// An error while opening the database file.
enum OpenFailure {
    Damaged(String),
    Failed(StoreError),
}

impl From<OpenFailure> for StoreError {
    fn from(failure: OpenFailure) -> Self {
        match failure {
            OpenFailure::Failed(error) => error,
            OpenFailure::Damaged(reason) => Self::Io(io::Error::other(reason)),
        }
    }
}

impl From<StoreError> for OpenFailure {
    fn from(error: StoreError) -> Self {
        Self::Failed(error)
    }
}

/// Creates the tables, which read transactions require.
fn create_tables(database: &Database) -> Result<(), StoreError> {
    let transaction = database.begin_read().map_err(store_error)?;
    if !matches!(
        transaction.open_table(COUNTS),
        Err(TableError::TableDoesNotExist(_))
    ) {
        return Ok(());
    }
    let transaction = database.begin_write().map_err(store_error)?;
    transaction.open_table(ROWS).map_err(store_error)?;
    transaction.open_table(COUNTS).map_err(store_error)?;
    transaction.commit().map_err(store_error)
}

/// Maps a redb error. Callers handle all of them as I/O errors.
fn store_error(error: impl Into<::redb::Error>) -> StoreError {
    StoreError::Io(match error.into() {
        ::redb::Error::Io(error) => error,
        ::redb::Error::Corrupted(reason) => io::Error::new(io::ErrorKind::InvalidData, reason),
        error => io::Error::other(error),
    })
}
