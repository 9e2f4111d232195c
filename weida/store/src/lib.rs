//! An ordered key-value map in a checksummed, segmented log. All calls block.
//!
//! One [`Writer`] appends atomic batches, and any number of [`Reader`]s look them up through an
//! index in memory. Keys that end in consecutive big-endian numbers share index entries, so a queue
//! needs almost no memory.
//!
//! | File | Contents |
//! | --- | --- |
//! | `SEQUENCE-SALT-PREFIX.log` | A segment: records, from the sequence number in its name on |
//! | `index-a`, `index-b` | Two checkpoints of the index, with the [`FORMAT_VERSION`]. Startup replays the log after them |
//! | `head` | How far the log is synced, which tells a lost tail from a torn write |
//! | `reserve` | Space that compaction can use on a full disk |
//! | `lock` | Nothing. See [`Directory::exclusive`] |
//!
//! Damage costs only the records that it touches. A lost removal or update brings back the earlier
//! row. Every loss is passed to [`Options::on_damage`]. One flipped bit is corrected in a removal,
//! and in the rows that [`Options::may_correct`] selects.
//!
//! The disk must not alter synced bytes when it loses power during a write to the same sector.

use std::fmt;
use std::io;
use std::sync::Arc;

mod checkpoint;
mod correction;
mod fs;
mod groups;
mod import;
mod index;
mod maintenance;
mod open_files;
mod prefix;
mod reader;
mod record;
mod recovery;
#[cfg(any(test, feature = "test-util"))]
pub mod sim;
#[cfg(test)]
mod tests;
mod writer;

pub use fs::{Directory, File, FileSystem};
pub use groups::{GroupOf, GroupSizes};
pub use import::{Import, is_needed_to_open, is_store_file};
pub use reader::{Reader, Row, Summary, Usage};
pub use writer::{Write, Writer};

/// The format version of the files, and of the keys and rows that the gateway keeps in them.
///
/// A [`Writer`] marks an older store with this version before it appends to it, and earlier releases
/// then refuse the store. A [`Reader`] marks nothing. Raise the version before writing anything that
/// the last release cannot read, such as a new variant of an enum.
pub const FORMAT_VERSION: u64 = 6;

/// The format version of the first release. Every later release reads it.
pub const OLDEST_FORMAT_VERSION: u64 = 3;

/// Returns whether this release reads data of a format version.
#[must_use]
pub const fn reads_format(version: u64) -> bool {
    matches!(version, OLDEST_FORMAT_VERSION..=FORMAT_VERSION)
}

/// The maximum length of a key.
pub const MAX_KEY_BYTES: usize = 2047;

/// The settings of a store.
#[derive(Clone)]
pub struct Options {
    /// The size at which a segment is closed. Space is returned in units of segments.
    pub segment_bytes: u64,
    /// The number of index entries above which segments with interleaved queues are sorted.
    pub max_index_entries: usize,
    /// Returns whether a flipped bit may be corrected in the row with this key and value. That
    /// weakens its checksum: wider damage to 1 KiB then goes unnoticed once in 500,000 times.
    pub may_correct: fn(&[u8], &[u8]) -> bool,
    /// Receives each finding. It must not call the store.
    pub on_damage: Arc<dyn Fn(&Damage) + Send + Sync>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 4 << 20,
            max_index_entries: 1 << 15,
            may_correct: |_, _| false,
            on_damage: Arc::new(|_| ()),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("segment_bytes", &self.segment_bytes)
            .finish_non_exhaustive()
    }
}

/// A part of the store that could not be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// What happened.
    pub kind: DamageKind,
    /// The file in or after which it was found.
    pub file: String,
    /// The number of affected records, as far as it is known.
    pub records: u64,
}

/// The kind of a [`Damage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// Synced records are missing or have a wrong checksum.
    Lost,
    /// Records had a flipped bit, which was corrected.
    Corrected,
    /// The last commit is damaged and was rolled back. It may have been acknowledged.
    RolledBack,
    /// The log ends within a commit that is not known to be synced. This is normal after a crash.
    TornWrite,
    /// Both checkpoints are damaged, so the whole log was replayed. Removed rows may be back, and
    /// missing segments cannot be detected.
    IndexRebuilt,
    /// An earlier process found damage and did not close the store, so its report may be lost.
    Earlier,
}

impl DamageKind {
    /// Returns whether acknowledged data may be affected.
    #[must_use]
    pub const fn is_loss(self) -> bool {
        !matches!(self, Self::TornWrite | Self::Corrected)
    }
}

impl fmt::Display for DamageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lost => "records are missing or have a wrong checksum",
            Self::Corrected => "a flipped bit was corrected, and nothing was lost",
            Self::RolledBack => "the last commit is damaged and was rolled back",
            Self::TornWrite => "the last write was interrupted",
            Self::IndexRebuilt => {
                "the index was rebuilt, so removed records may be back and losses cannot be counted"
            }
            Self::Earlier => "records were lost in an earlier run",
        })
    }
}

/// The error for files that were moved away or replaced while a writer had them open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the store's files were moved or replaced")]
pub struct Displaced;

/// An error of the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An operation on a file failed. It can be retried.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A sync failed. The kernel may have dropped written pages, so the writer rejects all further
    /// calls.
    #[error("a disk sync failed")]
    SyncFailed(#[source] io::Error),
    /// The folder held a store, but none of its records can be read.
    #[error("none of the store's records can be read")]
    Unreadable,
    /// An [`Import`] into the folder was interrupted.
    #[error("the store is incomplete, because copying data into it was interrupted")]
    Incomplete,
    /// The folder has no store.
    #[error("the folder contains no store")]
    Missing,
    /// This release does not [read](reads_format) the store's format version. No file was changed.
    #[error(
        "the store has format version {0}, but this release reads versions \
         {OLDEST_FORMAT_VERSION} to {FORMAT_VERSION}"
    )]
    Version(u64),
    /// A key is longer than [`MAX_KEY_BYTES`], or a value is longer than 4 GiB.
    #[error("a key or value is too long")]
    TooLarge,
}

impl Error {
    /// Returns whether the disk or the user's disk quota is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded))
    }

    /// Returns whether the disk is mounted read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem)
    }
}
