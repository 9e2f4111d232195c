//! Notices at startup that the store of an earlier run is gone.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use tracing::error;
use weida_engine::metrics::MetricsScope;
use weida_store::{Directory, FileSystem as _, is_store_file};

use super::{Settings, StoreEngine, StoreMetrics};

/// The file in `data_dir` that shows that a store has been used. It holds the store's path.
const MARKER: &str = "last-store-path";

/// Logs and counts it if the store is about to be created, although `data_dir` has had one.
pub(crate) fn report_missing_store(data_dir: &Path, settings: &Settings, metrics: &MetricsScope) {
    let last = std::fs::read(data_dir.join(MARKER));
    let (StoreEngine::Log, Ok(last)) = (settings.engine, last) else {
        return;
    };
    let is_empty = match Directory::new(&settings.path).list() {
        Ok(files) => !files.iter().any(|(name, _)| is_store_file(name)),
        Err(_) => !settings.path.exists(),
    };
    if is_empty {
        error!(
            code = "STO011",
            path = %settings.path.display(),
            last_path = %String::from_utf8_lossy(&last),
            "store of the last run is missing, starting with an empty one; to get its messages \
             back, stop the gateway and put the folder back or run `{}`",
            crate::hints::command("store restore FOLDER")
        );
        StoreMetrics::new(metrics).record_missing();
    }
}

/// Records in `data_dir` that the store has been opened. Returns whether it is the folder's first
/// store, or `None` if it is in memory.
pub(crate) fn mark_store(data_dir: &Path, settings: &Settings) -> Option<bool> {
    if settings.engine != StoreEngine::Log {
        return None;
    }
    let marker = data_dir.join(MARKER);
    let last = std::fs::read(&marker).ok();
    let path = settings.path.as_os_str().as_bytes();
    if last.as_deref() != Some(path) {
        // A full disk must not prevent the start. The next start tries again.
        let _: std::io::Result<()> = std::fs::write(marker, path);
    }
    Some(last.is_none())
}
