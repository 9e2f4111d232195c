//! The persistent implementation of [`weida_engine::Store`], on the log of `weida-store`.
//!
//! ```text
//! callers ──batch──> queue (bounded) ──group──> writer thread ──one write, one sync──> log
//!         <──results, after the sync────────────┘
//!         ──get, scan──> the log's index and segments, on a blocking thread
//! ```
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `disk` | The [`Store`], and the check of all records after the start |
//! | `writer` | Group commit, size limits and the schedule of maintenance |
//! | `marker` | Notices at startup that the store is gone |
//! | `tools` | The operations of the `store` command |
//! | `archive` | A backup as one stream |
//! | `memory` | The engine `memory` |

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_engine::metrics::MetricsScope;
use weida_engine::store::Table;
use weida_engine::store::shares::margin;
use weida_engine::{Store, StoreError};
use weida_store::Directory;

pub use crate::config::{StoreEngine, StoreSettings as Settings, SyncMode};
pub(crate) use marker::{mark_store, report_missing_store};
pub use metrics::StoreMetrics;

pub(crate) mod archive;
mod disk;
mod marker;
mod memory;
mod metrics;
#[cfg(test)]
mod tests;
pub(crate) mod tools;
mod writer;

/// Creates a folder and its parents, accessible only to the owner.
pub(crate) fn create_private_dir(folder: &Path) -> io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(folder)
}

/// Returns whether a write has failed because of the state of the disk, and not because of its path.
pub(crate) fn is_full_or_read_only(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(
        error.kind(),
        StorageFull | QuotaExceeded | ReadOnlyFilesystem
    )
}

/// Creates the folder of a store so that it survives a power loss.
fn create_store_dir(folder: &Path) -> io::Result<()> {
    if !folder.is_dir() {
        create_private_dir(folder)?;
        sync_parent(folder)?;
    }
    Ok(())
}

/// Makes the creation, renaming or removal of `path` durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    std::fs::File::open(parent.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

/// Returns the free space on the disk that contains `path`, in bytes.
fn free_bytes(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns how large a spool can get if it is alone, with the disk as it is now.
pub(crate) fn spool_capacity(settings: &Settings) -> u64 {
    let on_disk = match crate::config::machine::space_for(&settings.path) {
        Some(space) if settings.engine == StoreEngine::Log => {
            space.saturating_sub(settings.min_free_disk)
        }
        _ => u64::MAX,
    };
    let capacity = on_disk.min(settings.max_bytes);
    capacity - margin(capacity)
}

/// The size of the largest queue entry that only refers to its message. A message that is this small
/// may be corrected too, and is then checked against the checksum of its own record.
const MAX_REFERENCE_BYTES: usize = 48;

/// Returns whether a row is state that other rows depend on, and not a message.
///
/// The log corrects a flipped bit in such a row, because losing it could cost a whole backlog. A
/// message keeps the full strength of its checksum, so that no altered payload is delivered.
const fn is_state(key: &[u8], value: &[u8]) -> bool {
    let Some(table) = Table::of(key) else {
        return false;
    };
    match table {
        Table::Gateway
        | Table::Meta
        | Table::Subscription
        | Table::Terminus
        | Table::Source
        | Table::Session
        | Table::Spare
        | Table::Filter
        | Table::Will
        | Table::Received
        | Table::ValueKey
        | Table::Forwarded => true,
        // An entry of a session's queue contains its message or refers to it.
        Table::Queue | Table::Group => value.len() <= MAX_REFERENCE_BYTES,
        Table::Spool
        | Table::DeadLetter
        | Table::Body
        | Table::Retained
        | Table::Unsettled
        | Table::Quarantine => false,
    }
}

/// Wraps an error with the path of the store.
pub(crate) fn open_error(settings: &Settings, source: impl Into<FolderError>) -> OpenError {
    OpenError {
        path: settings.path.clone(),
        source: source.into(),
    }
}

/// An error while opening the store.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the store at {}", path.display())]
pub struct OpenError {
    path: PathBuf,
    #[source]
    source: FolderError,
}

/// An error of an operation on a whole store.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FolderError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(weida_store::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(
        "{0}; nothing was changed. Restore a backup with `{restore}`, or give up the data with \
         `{repair}`",
        restore = crate::hints::command("store restore FOLDER"),
        repair = crate::hints::command("store repair --start-empty")
    )]
    Unreadable(Box<dyn std::error::Error + Send + Sync>),
    #[error(
        "{0}; nothing was changed. Run the release that wrote the store until its messages are \
         delivered, then move the folder away or set another `store.path`"
    )]
    Version(weida_store::Error),
    #[error("{} is not empty; choose a new folder", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} is the store itself, not a backup", .0.display())]
    NotABackup(PathBuf),
}

impl From<weida_store::Error> for FolderError {
    fn from(error: weida_store::Error) -> Self {
        use weida_store::Error::{Incomplete, Unreadable, Version};
        match error {
            Unreadable | Incomplete => Self::Unreadable(error.into()),
            Version(_) => Self::Version(error),
            error => Self::Log(error),
        }
    }
}

/// Opens the configured store. Damage is logged and counted, and costs only the damaged records.
///
/// # Errors
/// Fails if the path cannot be used, or if the store is unreadable or of a later format.
pub fn open(settings: &Settings, metrics: &MetricsScope) -> Result<Arc<dyn Store>, OpenError> {
    let config = writer::WriterConfig::new(settings, metrics);
    let open_log = || -> Result<_, FolderError> {
        create_store_dir(&settings.path)?;
        // A copy of a cluster's log is rebuilt if a power failure damages it.
        let syncs = !(settings.is_copy && settings.sync == SyncMode::Off);
        let folder = Directory::new(&settings.path).with_syncs(syncs);
        disk::DiskStore::open(Arc::new(folder.exclusive()?), config)
    };
    Ok(match settings.engine {
        StoreEngine::Memory => Arc::new(memory::DividedMemoryStore::new(settings.max_bytes)),
        StoreEngine::Log => Arc::new(open_log().map_err(|error| open_error(settings, error))?),
    })
}
