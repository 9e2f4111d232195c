//! The fjall storage engine, an LSM tree that sustains higher write rates than redb.
//!
//! It is less tolerant of faults than redb. After a failed write it rejects all writes until the
//! process restarts, and a damaged journal prevents the store from opening.

use std::fmt::Debug;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use ::fjall::{
    KeyspaceCreateOptions, PersistMode, Readable, SingleWriterTxDatabase, SingleWriterTxKeyspace,
    SingleWriterWriteTx,
};
use bytes::Bytes;
use weida_bridge::StoreError;
use weida_bridge::store::{KeyRange, StoreStats};

use super::SyncMode;
use super::engine::{Engine, Transaction, TransactionFn, free_bytes};
use crate::store::create_private_dir;

const CACHE_BYTES: u64 = 16 << 20;

/// The sync step of a commit, which tests replace to observe the files.
pub(super) trait JournalSync: Debug + Send + Sync + 'static {
    /// Returns once all commits so far are on disk.
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), ::fjall::Error>;
}

/// Syncs according to the configured mode.
#[derive(Debug)]
pub(super) struct DiskSync(pub(super) SyncMode);

impl JournalSync for DiskSync {
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), ::fjall::Error> {
        database.persist(match self.0 {
            SyncMode::Group | SyncMode::Each => PersistMode::SyncData,
            SyncMode::Off => PersistMode::Buffer,
        })
    }
}

/// A fjall database in one directory.
pub(super) struct Fjall<D = DiskSync> {
    folder: PathBuf,
    syncer: D,
    database: SingleWriterTxDatabase,
    rows: SingleWriterTxKeyspace,
    counts: SingleWriterTxKeyspace,
}

impl Fjall {
    /// Opens or creates the database.
    pub(super) fn open(folder: &Path, sync: SyncMode) -> Result<Self, StoreError> {
        Self::open_with(folder, DiskSync(sync))
    }
}

impl<D: JournalSync> Fjall<D> {
    pub(super) fn open_with(folder: &Path, syncer: D) -> Result<Self, StoreError> {
        create_private_dir(folder).map_err(StoreError::Io)?;
        let open = || {
            SingleWriterTxDatabase::builder(folder)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .open()
        };
        // fjall panics on some torn journals.
        let opened = catch_unwind(AssertUnwindSafe(open));
        let damaged = "the fjall journal is damaged: restore a backup, or move the directory away \
            to start with an empty store";
        let database = opened
            .map_err(|_panic| StoreError::Io(io::Error::new(io::ErrorKind::InvalidData, damaged)))?
            .map_err(store_error)?;
        let table = |name| {
            database
                .keyspace(name, KeyspaceCreateOptions::default)
                .map_err(store_error)
        };
        let (rows, counts) = (table("rows")?, table("counts")?);
        Ok(Self {
            folder: folder.to_owned(),
            syncer,
            database,
            rows,
            counts,
        })
    }
}

impl<D: JournalSync> Debug for Fjall<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fjall")
            .field("folder", &self.folder)
            .finish_non_exhaustive()
    }
}

impl<D: JournalSync> Engine for Fjall<D> {
    fn write(&self, change: &mut TransactionFn<'_>) -> Result<(), StoreError> {
        let mut rows = FjallTransaction {
            transaction: self.database.write_tx(),
            rows: &self.rows,
            counts: &self.counts,
        };
        if !change(&mut rows)? {
            rows.transaction.rollback();
            return Ok(());
        }
        rows.transaction.commit().map_err(store_error)?;
        self.syncer.sync(&self.database).map_err(store_error)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.rows.get(key).map_err(store_error)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, range: &KeyRange, limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let snapshot = self.database.read_tx();
        let found = match &range.end {
            Some(end) => snapshot.range(&self.rows, &*range.start..&**end),
            None => snapshot.range(&self.rows, &*range.start..),
        };
        found
            .take(limit)
            .map(|row| {
                let (key, value) = row.into_inner().map_err(store_error)?;
                Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
            })
            .collect()
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        let stored = self.counts.get("stats").map_err(store_error)?;
        let number = |offset: usize| -> u64 {
            let bytes = stored
                .as_ref()
                .and_then(|value| value.get(offset..offset + 8));
            bytes.map_or(0, |bytes| {
                u64::from_be_bytes(bytes.try_into().expect("eight bytes"))
            })
        };
        Ok(StoreStats {
            entries: number(0),
            bytes: number(8),
        })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.folder)
    }

    // fjall poisons itself after a panic.
    fn invalidate(&self) {}
}

struct FjallTransaction<'a> {
    transaction: SingleWriterWriteTx<'a>,
    rows: &'a SingleWriterTxKeyspace,
    counts: &'a SingleWriterTxKeyspace,
}

impl FjallTransaction<'_> {
    fn length(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let length = self
            .transaction
            .size_of(self.rows, key)
            .map_err(store_error)?;
        Ok(length.map(u64::from))
    }
}

impl Transaction for FjallTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.transaction.get(self.rows, key).map_err(store_error)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.length(key)?;
        self.transaction.insert(self.rows, key, value);
        Ok(before)
    }

    fn delete(&mut self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let before = self.length(key)?;
        if before.is_some() {
            self.transaction.remove(self.rows, key);
        }
        Ok(before)
    }

    fn set_stats(&mut self, stats: StoreStats) -> Result<(), StoreError> {
        let mut value = [0; 16];
        value[..8].copy_from_slice(&stats.entries.to_be_bytes());
        value[8..].copy_from_slice(&stats.bytes.to_be_bytes());
        self.transaction.insert(self.counts, "stats", value);
        Ok(())
    }
}

fn store_error(error: ::fjall::Error) -> StoreError {
    match error {
        // fjall rejects all writes after a failed journal write or sync.
        ::fjall::Error::Poisoned => StoreError::Closed,
        ::fjall::Error::Io(error) => StoreError::Io(error),
        error => StoreError::Io(io::Error::other(error)),
    }
}
