//! A folder with fjall: a journal and sorted tables, for disks that must take more rows per second than one tree does.
//!
//! It gives up earlier than redb: after a write that failed it takes no more until the process starts again, and a journal
//! that was damaged at rest keeps the store closed.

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
use super::engine::{Change, Engine, Rows, free_bytes};
use crate::store::make_folder;

const CACHE_BYTES: u64 = 16 << 20;

/// What makes a commit safe; tests look at the disk at this moment.
pub(super) trait Disk: Debug + Send + Sync + 'static {
    /// Returns when everything committed so far is on the disk.
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), ::fjall::Error>;
}

/// The disk as it is.
#[derive(Debug)]
pub(super) struct RealDisk(pub(super) SyncMode);

impl Disk for RealDisk {
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), ::fjall::Error> {
        database.persist(match self.0 {
            SyncMode::Group | SyncMode::Each => PersistMode::SyncData,
            SyncMode::Off => PersistMode::Buffer,
        })
    }
}

/// A store in one folder.
pub(super) struct Fjall<D = RealDisk> {
    folder: PathBuf,
    disk: D,
    database: SingleWriterTxDatabase,
    rows: SingleWriterTxKeyspace,
    counts: SingleWriterTxKeyspace,
}

impl Fjall {
    /// Opens the folder, or makes it.
    pub(super) fn open(folder: &Path, sync: SyncMode) -> Result<Self, StoreError> {
        Self::open_on(folder, RealDisk(sync))
    }
}

impl<D: Disk> Fjall<D> {
    pub(super) fn open_on(folder: &Path, disk: D) -> Result<Self, StoreError> {
        make_folder(folder).map_err(StoreError::Io)?;
        let open = || {
            SingleWriterTxDatabase::builder(folder)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .open()
        };
        // It panics at some torn journals.
        let opened = catch_unwind(AssertUnwindSafe(open));
        let damaged = "the fjall journal is damaged: restore a backup, or move the directory away to start with an empty store";
        let database = opened
            .map_err(|_panic| StoreError::Io(io::Error::new(io::ErrorKind::InvalidData, damaged)))?
            .map_err(failed)?;
        let table = |name| {
            database
                .keyspace(name, KeyspaceCreateOptions::default)
                .map_err(failed)
        };
        let (rows, counts) = (table("rows")?, table("counts")?);
        Ok(Self {
            folder: folder.to_owned(),
            disk,
            database,
            rows,
            counts,
        })
    }
}

impl<D: Disk> Debug for Fjall<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fjall")
            .field("folder", &self.folder)
            .finish_non_exhaustive()
    }
}

impl<D: Disk> Engine for Fjall<D> {
    fn write(&self, change: &mut Change<'_>) -> Result<(), StoreError> {
        let mut rows = OpenRows {
            transaction: self.database.write_tx(),
            rows: &self.rows,
            counts: &self.counts,
        };
        if !change(&mut rows)? {
            rows.transaction.rollback();
            return Ok(());
        }
        rows.transaction.commit().map_err(failed)?;
        self.disk.sync(&self.database).map_err(failed)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.rows.get(key).map_err(failed)?;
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
                let (key, value) = row.into_inner().map_err(failed)?;
                Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
            })
            .collect()
    }

    fn stats(&self) -> Result<StoreStats, StoreError> {
        let counted = self.counts.get("stats").map_err(failed)?;
        let number = |at: usize| -> u64 {
            let bytes = counted.as_ref().and_then(|it| it.get(at..at + 8));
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

    // It poisons itself.
    fn distrust(&self) {}
}

struct OpenRows<'a> {
    transaction: SingleWriterWriteTx<'a>,
    rows: &'a SingleWriterTxKeyspace,
    counts: &'a SingleWriterTxKeyspace,
}

impl OpenRows<'_> {
    fn length(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let length = self.transaction.size_of(self.rows, key).map_err(failed)?;
        Ok(length.map(u64::from))
    }
}

impl Rows for OpenRows<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.transaction.get(self.rows, key).map_err(failed)?;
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

    fn count(&mut self, stats: StoreStats) -> Result<(), StoreError> {
        let mut value = [0; 16];
        value[..8].copy_from_slice(&stats.entries.to_be_bytes());
        value[8..].copy_from_slice(&stats.bytes.to_be_bytes());
        self.transaction.insert(self.counts, "stats", value);
        Ok(())
    }
}

fn failed(error: ::fjall::Error) -> StoreError {
    match error {
        // It takes nothing more after a failed journal write or sync.
        ::fjall::Error::Poisoned => StoreError::Closed,
        ::fjall::Error::Io(error) => StoreError::Io(error),
        error => StoreError::Io(io::Error::other(error)),
    }
}
