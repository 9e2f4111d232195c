//! What outlives the process: engines behind [`weida_bridge::Store`] (`gateway.md` 12).
//!
//! ```text
//! adapters ──batch──> inbox (bounded) ──group──> writer thread ──one commit, one sync──> engine
//!          <──answers after the sync────────────┘
//!          ──get, scan──> the engine's last commit, on a blocking thread
//! ```
//!
//! | Question | File |
//! | --- | --- |
//! | When does a group close, and who is told what? | `writer` |
//! | What does an engine have to do? | `engine` |
//! | One file, pages with checksums | `redb`; what is read out of a damaged one: `redb/salvage` |
//! | A journal and sorted tables, for disks that must take more rows per second | `fjall`, behind the feature `store-fjall` |
//!
//! The engine `memory` is [`weida_bridge::MemoryStore`].

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_bridge::metrics::MetricsScope;
use weida_bridge::{MemoryStore, Store, StoreError};

pub use crate::config::{Engine, StoreSettings as Settings, SyncMode};
pub use meter::Meter;

mod disk;
mod engine;
#[cfg(any(test, feature = "store-fjall"))]
mod fjall;
mod meter;
mod redb;
#[cfg(test)]
mod tests;
mod writer;

/// Creates a folder and its parents, accessible only to the owner.
pub(crate) fn make_folder(folder: &Path) -> std::io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(folder)
}

/// This store cannot be used.
pub(crate) fn failed(settings: &Settings, source: StoreError) -> OpenError {
    OpenError {
        path: settings.path.clone(),
        source,
    }
}

/// A store that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the store at {}", path.display())]
pub struct OpenError {
    path: PathBuf,
    #[source]
    source: StoreError,
}

/// Opens the store of these settings; a damaged one is repaired, and what cannot be read is put aside.
///
/// It reads the whole file to check it: about a second for each gigabyte.
///
/// # Errors
/// [`OpenError`] when the path cannot be used or another release wrote the store.
pub fn open(settings: &Settings) -> Result<Arc<dyn Store>, OpenError> {
    open_metered(settings, Meter::new(&MetricsScope::default()))
}

/// As [`open`], counted by `meter`.
///
/// # Errors
/// As [`open`].
pub fn open_metered(settings: &Settings, meter: Arc<Meter>) -> Result<Arc<dyn Store>, OpenError> {
    let failed = |source| failed(settings, source);
    let rules = writer::Rules {
        meter,
        ..writer::Rules::new(settings)
    };
    Ok(match settings.engine {
        Engine::Memory => Arc::new(MemoryStore::new(u64::MAX, settings.max_bytes)),
        Engine::Redb => {
            let media = redb::FileMedia::new(settings.path.clone());
            let engine = redb::Redb::open(media, settings.sync).map_err(failed)?;
            if engine.is_repaired {
                rules.meter.record_damage();
            }
            Arc::new(disk::DiskStore::start(engine, rules).map_err(failed)?)
        }
        #[cfg(any(test, feature = "store-fjall"))]
        Engine::Fjall => {
            let engine = fjall::Fjall::open(&settings.path, settings.sync).map_err(failed)?;
            Arc::new(disk::DiskStore::start(engine, rules).map_err(failed)?)
        }
    })
}
