//! An ordered key-value store for state that outlives connections.
//!
//! A write is visible to reads when its future resolves, and durable when its [`CommitToken`]
//! resolves. One sync serves all writes that wait for it. Acknowledge a message only after its
//! token has resolved.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;

use crate::BoxFuture;

mod batch;
mod claims;
mod clock;
mod memory;
pub mod record;
pub mod shares;
mod single_row;
mod table;
mod undecodable;

pub use batch::{Batch, KeyRange, Write};
pub use claims::{ClaimReceiver, Claims};
pub use clock::{ClockReading, FirstStep, ProvisionalTime, StoreClock};
pub use memory::MemoryStore;
pub use single_row::{RowEncoding, SingleRow};
pub use table::Table;
pub use undecodable::UndecodableRows;

/// An ordered key-value store.
///
/// `weida_testkit::store_contract` has the tests that every implementation must pass.
///
/// # Cancel safety
/// A write whose future is dropped takes effect either completely or not at all.
pub trait Store: Send + Sync + fmt::Debug + 'static {
    /// Returns the value of a key.
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>>;

    /// Writes one value.
    fn put(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.batch(Batch::new().put(key, value))
    }

    /// Removes one key. A missing key is not an error.
    fn delete(&self, key: Bytes) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.batch(Batch::new().delete(key))
    }

    /// Returns up to `limit` entries of `range` in byte order, from one consistent snapshot.
    ///
    /// To continue, scan again from [`KeyRange::after`] the last key.
    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>>;

    /// Like [`scan`](Self::scan), but a store on disk stops after about `max_bytes`. Only an empty
    /// result marks the end of the range.
    fn scan_page(
        &self,
        range: KeyRange,
        limit: usize,
        _max_bytes: u64,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.scan(range, limit)
    }

    /// Counts the entries of `range`. The default implementation reads all of them.
    fn summarize(&self, mut range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        Box::pin(async move {
            let mut summary = RangeSummary::default();
            loop {
                let rows = self.scan(range.clone(), 32).await?;
                let Some((last, _)) = rows.last() else {
                    return Ok(summary);
                };
                range = range.after(last);
                summary.last_key = Some(last.clone());
                summary.entries += rows.len() as u64;
                summary.value_bytes += rows.iter().map(|row| row.1.len() as u64).sum::<u64>();
            }
        })
    }

    /// Writes a batch atomically and in order, so a later write to a key wins.
    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>>;

    /// Returns the current number of entries and their size.
    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>>;

    /// Returns the used space and the limits without waiting, or `None` if they are unknown.
    fn space(&self) -> Option<StoreSpace> {
        None
    }

    /// Returns the channel on which growing parties ask for the storage of absent clients, if the store
    /// has one.
    fn claims(&self) -> Option<Arc<Claims>> {
        None
    }

    /// Returns the I/O error because of which writes are failing, if they are.
    fn write_error(&self) -> Option<String> {
        None
    }

    /// Returns the operating system's error, if that caused the last refusal for lack of room.
    fn space_error(&self) -> Option<String> {
        None
    }

    /// Returns the record of the rows that their owners cannot decode. A store that no other release
    /// can have written has none.
    fn undecodable_rows(&self) -> Option<Arc<UndecodableRows>> {
        None
    }

    /// Changes the size limit, if the store has one. A store that is above the new limit keeps its
    /// entries, and rejects growth until it has shrunk.
    fn set_max_bytes(&self, _max_bytes: u64) {}

    /// Returns whether another gateway of a cluster may have taken over the store. That is final.
    ///
    /// A process that resumes after a long pause is about to stop, but its tasks may run first.
    /// They must not act on their old state, even where that needs no write.
    fn is_fenced(&self) -> bool {
        false
    }
}

/// The result of [`Store::summarize`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeSummary {
    /// The number of keys.
    pub entries: u64,
    /// The total size of the values in bytes.
    pub value_bytes: u64,
    /// The highest key.
    pub last_key: Option<Bytes>,
}

/// The size of a store's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreStats {
    /// The number of keys.
    pub entries: u64,
    /// The total size of keys and values in bytes.
    pub bytes: u64,
}

/// The result of [`Store::space`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreSpace {
    /// The total size of keys and values in bytes.
    pub bytes: u64,
    /// The limit for `bytes`.
    pub max_bytes: u64,
    /// The bytes that the store may still take from its disk. `u64::MAX` without a disk.
    pub available_disk_bytes: u64,
}

/// A future that resolves when a write is durable. For a file store, that is after the next sync.
///
/// Dropping the token does not cancel the write or its sync.
#[derive(Debug)]
#[must_use = "a write is not durable until its token resolves"]
pub struct CommitToken(Token);

#[derive(Debug)]
enum Token {
    Ready(Option<Result<(), StoreError>>),
    Waiting(oneshot::Receiver<Result<(), StoreError>>),
}

/// The sending half of a [`CommitToken`], which the store resolves. Dropping it resolves the token
/// with [`StoreError::Closed`].
#[derive(Debug)]
pub struct CommitPromise(oneshot::Sender<Result<(), StoreError>>);

impl CommitToken {
    /// Returns a resolved token, for a store that does not sync.
    pub const fn ready() -> Self {
        Self(Token::Ready(Some(Ok(()))))
    }

    /// Returns an unresolved token and the promise that resolves it.
    pub fn pending() -> (CommitPromise, Self) {
        let (promise, token) = oneshot::channel();
        (CommitPromise(promise), Self(Token::Waiting(token)))
    }
}

impl CommitPromise {
    /// Resolves the token with the result of the sync.
    pub fn resolve(self, result: Result<(), StoreError>) {
        let _: Result<(), _> = self.0.send(result); // The token may have been dropped.
    }
}

impl Future for CommitToken {
    type Output = Result<(), StoreError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Token::Ready(result) => Poll::Ready(result.take().unwrap_or(Ok(()))),
            Token::Waiting(waiting) => Pin::new(waiting)
                .poll(cx)
                .map(|result| result.unwrap_or(Err(StoreError::Closed))),
        }
    }
}

/// A store error. Nothing was written, unless the variant documents otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The write would exceed a limit.
    #[error("the store is full: {needed} {unit} needed, {bound} allowed")]
    Full {
        /// The size that the store would have after the write.
        needed: u64,
        /// The limit.
        bound: u64,
        /// The unit of both numbers: `entries` or `bytes`.
        unit: &'static str,
    },
    /// A key or value is too long.
    #[error("{part} is {got_bytes} bytes long; the limit is {max_bytes}")]
    TooLarge {
        /// `key` or `value`.
        part: &'static str,
        /// Its length.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The store was closed. If a token returns this error, its write may have happened.
    #[error("the store is closed")]
    Closed,
    /// An I/O operation failed. If a token returns this error, its write may have happened.
    #[error("store I/O error")]
    Io(#[source] io::Error),
    /// The disk has reached its free-space reserve. Removals still succeed.
    #[error(
        "the disk is almost full: {free_bytes} bytes are free and {min_free_bytes} must stay free \
         (store.min_free_disk)"
    )]
    DiskFull {
        /// The free space in bytes.
        free_bytes: u64,
        /// The space that must stay free, in bytes.
        min_free_bytes: u64,
    },
    /// The operating system has refused a write for lack of blocks, inodes or quota. The text is its
    /// error.
    #[error("the disk has no room: {0}")]
    NoSpace(String),
    /// The disk is mounted read-only. Removals with a deferred sync last until the process ends.
    #[error("store I/O error: the disk is read-only")]
    ReadOnly,
    /// A row is damaged.
    #[error("the record with key {key:02x?} is damaged")]
    Corrupt {
        /// The key.
        key: Bytes,
    },
    /// A row has a valid checksum, but a version or an encoding that this release does not know. It
    /// must stay in the store.
    #[error(
        "this release cannot decode the record with key {key:?}; run the release that wrote it"
    )]
    Undecodable {
        /// The key.
        key: Bytes,
    },
}

impl StoreError {
    /// Returns the value of the metric label `kind`.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Full { .. }
            | Self::TooLarge { .. }
            | Self::DiskFull { .. }
            | Self::NoSpace(_) => "full",
            Self::Closed | Self::Io(_) | Self::ReadOnly => "io",
            Self::Corrupt { .. } | Self::Undecodable { .. } => "corrupt",
        }
    }

    /// Returns whether the store takes no such write for now, but can still be read and drained.
    #[must_use]
    pub const fn is_refusal(&self) -> bool {
        matches!(
            self,
            Self::Full { .. }
                | Self::TooLarge { .. }
                | Self::DiskFull { .. }
                | Self::NoSpace(_)
                | Self::ReadOnly
        )
    }

    /// Returns a copy of the error, for other waiters of the same sync.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        match self {
            Self::Full {
                needed,
                bound,
                unit,
            } => Self::Full {
                needed: *needed,
                bound: *bound,
                unit,
            },
            Self::TooLarge {
                part,
                got_bytes,
                max_bytes,
            } => Self::TooLarge {
                part,
                got_bytes: *got_bytes,
                max_bytes: *max_bytes,
            },
            Self::DiskFull {
                free_bytes,
                min_free_bytes,
            } => Self::DiskFull {
                free_bytes: *free_bytes,
                min_free_bytes: *min_free_bytes,
            },
            Self::NoSpace(cause) => Self::NoSpace(cause.clone()),
            Self::Closed => Self::Closed,
            Self::ReadOnly => Self::ReadOnly,
            Self::Io(error) => Self::Io(io::Error::new(error.kind(), error.to_string())),
            Self::Corrupt { key } => Self::Corrupt { key: key.clone() },
            Self::Undecodable { key } => Self::Undecodable { key: key.clone() },
        }
    }
}

/// Hashes fields for use in a key: the first 16 bytes of SHA-256 over the fields, each prefixed
/// with its length as a `u32`.
///
/// The lengths distinguish `("ab", "c")` from `("a", "bc")`.
#[must_use]
pub fn key_hash(fields: &[&[u8]]) -> [u8; 16] {
    let mut hash = Sha256::new();
    for field in fields {
        // Names are limited to far less than 4 GiB, so the length always fits.
        hash.update(u32::try_from(field.len()).unwrap_or(u32::MAX).to_be_bytes());
        hash.update(field);
    }
    let digest = hash.finalize();
    let mut key = [0; 16];
    key.copy_from_slice(&digest[..16]);
    key
}

#[cfg(test)]
mod tests;
