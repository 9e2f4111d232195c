//! The persistent storage engines behind [`weida_bridge::Store`].
//!
//! ```text
//! callers ──batch──> queue (bounded) ──group──> writer thread ──one commit, one sync──> engine
//!         <──results, after the sync────────────┘
//!         ──get, scan──> the engine's last commit, on a blocking thread
//! ```
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `writer` | Group commit and size limits |
//! | `engine` | The interface that an engine implements |
//! | `redb` | The default engine: one file with checksummed pages. `redb/salvage` recovers a damaged file |
//! | `fjall` | An LSM tree for high write rates, behind the feature `store-fjall` |
//!
//! The engine `memory` is [`weida_bridge::MemoryStore`].

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_bridge::metrics::MetricsScope;
use weida_bridge::{MemoryStore, Store, StoreError};

pub use crate::config::{StoreEngine, StoreSettings as Settings, SyncMode};
pub use metrics::StoreMetrics;

mod disk;
mod engine;
#[cfg(any(test, feature = "store-fjall"))]
mod fjall;
mod metrics;
mod redb;
#[cfg(test)]
mod tests;
mod writer;

/// Creates a folder and its parents, accessible only to the owner.
pub(crate) fn create_private_dir(folder: &Path) -> std::io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(folder)
}

/// Wraps an error with the path of the store.
pub(crate) fn open_error(settings: &Settings, source: StoreError) -> OpenError {
    OpenError {
        path: settings.path.clone(),
        source,
    }
}

/// An error while opening the store.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the store at {}", path.display())]
pub struct OpenError {
    path: PathBuf,
    #[source]
    source: StoreError,
}

/// Opens the configured store. A damaged redb file is moved aside, and its readable rows are copied
/// to a new one.
///
/// This verifies the whole file, which takes about a second per gigabyte.
///
/// # Errors
/// Fails if the path cannot be used or the store has an incompatible format.
pub fn open(settings: &Settings, metrics: &MetricsScope) -> Result<Arc<dyn Store>, OpenError> {
    let to_error = |source| open_error(settings, source);
    let config = writer::WriterConfig::new(settings, metrics);
    Ok(match settings.engine {
        StoreEngine::Memory => Arc::new(MemoryStore::new(u64::MAX, settings.max_bytes)),
        StoreEngine::Redb => {
            let media = redb::FileMedia::new(settings.path.clone());
            let engine = redb::Redb::open(media, settings.sync).map_err(to_error)?;
            if engine.is_repaired {
                config.metrics.record_damage();
            }
            Arc::new(disk::DiskStore::start(engine, config).map_err(to_error)?)
        }
        #[cfg(any(test, feature = "store-fjall"))]
        StoreEngine::Fjall => {
            let engine = fjall::Fjall::open(&settings.path, settings.sync).map_err(to_error)?;
            Arc::new(disk::DiskStore::start(engine, config).map_err(to_error)?)
        }
    })
}
