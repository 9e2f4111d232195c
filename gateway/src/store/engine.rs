//! The interface of an embedded storage engine. All calls block.

use std::fmt::Debug;
use std::io;

use bytes::Bytes;
use weida_bridge::StoreError;
use weida_bridge::store::{KeyRange, StoreStats};

/// An ordered key-value map on disk, with a single writer.
pub(super) trait Engine: Debug + Send + Sync + 'static {
    /// Runs `change` in a transaction. Commits and syncs it if `change` returns `true`, and rolls
    /// it back otherwise.
    ///
    /// # Errors
    /// [`StoreError::Closed`] means that the engine will never write again. After any other engine
    /// error the outcome is unknown: the change may still appear later.
    fn write(&self, change: &mut TransactionFn<'_>) -> Result<(), StoreError>;

    /// Reads a value from the last commit.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Reads up to `limit` rows from the last commit.
    fn scan(&self, range: &KeyRange, limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Returns the number and size of the rows in the last commit.
    fn stats(&self) -> Result<StoreStats, StoreError>;

    /// Returns the free space on the disk, in bytes.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Discards the engine's in-memory state after a call has panicked.
    fn invalidate(&self);
}

/// The body of a write transaction. Returns whether there is anything to commit.
pub(super) type TransactionFn<'a> =
    dyn FnMut(&mut dyn Transaction) -> Result<bool, StoreError> + 'a;

/// An open write transaction. Reads see its earlier writes.
pub(super) trait Transaction {
    /// Reads a value.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    /// Sets a value, and returns the length of the previous one.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Option<u64>, StoreError>;
    /// Removes a value, and returns its length.
    fn delete(&mut self, key: &[u8]) -> Result<Option<u64>, StoreError>;
    /// Stores the number and total size of the rows.
    fn set_stats(&mut self, stats: StoreStats) -> Result<(), StoreError>;
}

/// Returns the free space on the disk that contains `path`, in bytes.
pub(super) fn free_bytes(path: &std::path::Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}
