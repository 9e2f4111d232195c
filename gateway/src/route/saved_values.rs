//! Carries the values of `report.on_change` across an orderly restart.
//!
//! A stale value would hide a change, and a missing one only repeats a message. So the values are in
//! a file beside the store, which a backup does not have, and which the next start deletes. Its
//! checksum includes the inodes of the file and of the store's folder, so that a copy of the file
//! is not read, and neither is the file beside a restored store.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;
use tracing::warn;
use weida_engine::engine::ReportedValues;
use weida_engine::store::record;

use super::RouteHandle;
use super::last_values::{LastValues, ValuesByTopic};
use crate::config::{Config, StoreEngine};

const FILE: &str = "reported-values";
/// The version of the encoding. A file with another one is ignored.
const VERSION: u8 = 1;

/// The values of each route, by its ID.
type SavedRoutes = HashMap<String, SavedRoute>;

#[derive(Debug, Serialize, Deserialize)]
struct SavedRoute {
    reported: Option<ReportedValues>,
    /// An expression that reads `last`, and its results.
    last: Option<(String, ValuesByTopic)>,
}

struct Folders {
    data: PathBuf,
    store: PathBuf,
}

/// Saves the values of `routes`, which must be closed.
pub(crate) async fn save(config: &Config, routes: &[Arc<RouteHandle>]) {
    // Another member may forward other values meanwhile. A store in memory loses the retained
    // messages of the gateway's own listeners.
    if config.is_in_cluster() || config.store.engine == StoreEngine::Memory {
        return;
    }
    let mut saved = SavedRoutes::new();
    for route in routes {
        let reported = route.engine().take_reported_values();
        let last = route.shared.last_values.lock().take().map(|last| {
            let values = std::mem::take(&mut *last.lock());
            (last.expression().to_owned(), values)
        });
        if reported.is_some() || last.is_some() {
            saved.insert(route.id().to_string(), SavedRoute { reported, last });
        }
    }
    if !saved.is_empty() {
        Folders::of(config)
            .run(move |folders| folders.write(&saved))
            .await;
    }
}

/// Gives `routes` their saved values, and deletes the file. Call this before they are activated.
pub(crate) async fn restore(config: &Config, routes: &[Arc<RouteHandle>]) {
    let mut saved = Folders::of(config).run(Folders::take).await;
    if config.is_in_cluster() {
        return;
    }
    for route in routes {
        let Some(SavedRoute { reported, last }) = saved.remove(route.id().as_str()) else {
            continue;
        };
        if let Some(reported) = reported {
            route.engine().restore_reported_values(reported);
        }
        if let Some((expression, values)) = last {
            let last = LastValues::new(&expression);
            *last.lock() = values;
            *route.shared.last_values.lock() = Some(Arc::new(last));
        }
    }
}

impl Folders {
    fn of(config: &Config) -> Self {
        Self {
            data: config.gateway.data_dir.to_path_buf(),
            store: config.store.path.to_path_buf(),
        }
    }

    /// Runs `job` on a blocking thread. If it fails, logs that and returns the default.
    async fn run<T: Default + Send + 'static>(
        self,
        job: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> T {
        let file = self.data.join(FILE);
        let result = spawn_blocking(move || job(&self)).await;
        let result = result.unwrap_or_else(|panic| Err(panic.into()));
        result.unwrap_or_else(|error| {
            warn!(code = "RTE031", file = %file.display(), %error,
                "cannot keep the reported values across the restart");
            T::default()
        })
    }

    fn write(&self, saved: &SavedRoutes) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(&self.data)?;
        let identity = identity(&file.as_file().metadata()?, &self.store);
        let encoded = postcard::to_extend(saved, vec![VERSION]).map_err(io::Error::other)?;
        // This needs no sync, because a file that is incomplete fails its checksum.
        file.write_all(&record::seal(&identity, encoded))?;
        file.persist(self.data.join(FILE))?;
        Ok(())
    }

    fn take(&self) -> io::Result<SavedRoutes> {
        let path = self.data.join(FILE);
        let identity = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(SavedRoutes::new()),
            metadata => identity(&metadata?, &self.store),
        };
        let content = fs::read(&path);
        fs::remove_file(&path)?;
        // Otherwise a power cut could bring the file back after the routes have sent other values.
        File::open(&self.data)?.sync_all()?;
        Ok(match record::check(&identity, &content?) {
            Ok((VERSION, encoded)) => postcard::from_bytes(encoded).unwrap_or_default(),
            Ok(_) | Err(_) => SavedRoutes::new(),
        })
    }
}

/// Returns what tells a file, and the folder `store`, from their copies.
fn identity(file: &Metadata, store: &Path) -> Vec<u8> {
    let mut identity = Vec::new();
    for metadata in [file].into_iter().chain(&fs::metadata(store)) {
        // A file system reuses the numbers of inodes, and not every one has times of creation.
        let created = metadata.created().unwrap_or(UNIX_EPOCH);
        let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        identity.extend(metadata.ino().to_be_bytes());
        identity.extend(created.as_nanos().to_be_bytes());
    }
    identity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_read_once_and_neither_as_a_copy_nor_beside_another_store() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let folders = Folders {
            data: root.path().to_owned(),
            store: path("store"),
        };
        fs::create_dir(path("store")).unwrap();
        let route = SavedRoute {
            reported: None,
            last: None,
        };
        let saved = SavedRoutes::from([("r".to_owned(), route)]);
        let routes_after = |change: &dyn Fn()| {
            folders.write(&saved).unwrap();
            change();
            let routes = folders.take().unwrap().len();
            assert!(!path(FILE).exists());
            routes
        };
        assert_eq!(routes_after(&|| {}), 1);
        assert!(folders.take().unwrap().is_empty());
        let copy_file = || {
            fs::copy(path(FILE), path("copy")).unwrap();
            fs::rename(path("copy"), path(FILE)).unwrap();
        };
        assert_eq!(routes_after(&copy_file), 0);
        let restore_store = || {
            fs::rename(path("store"), path("previous")).unwrap();
            fs::create_dir(path("store")).unwrap();
        };
        assert_eq!(routes_after(&restore_store), 0);
    }
}
