//! Keeps a gateway from abandoning the messages in a data folder that its file has used before.
//!
//! Each start leaves a [`LastUse`] in the data folder. A later start looks for those records in the
//! default folders and in its own folder's neighbours, and compares them without a clock.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weida_engine::config::MIB;
use weida_engine::config::files::{folder_of, open_regular, read_small, text_file};
use weida_engine::store::Table;

use crate::config::{Config, EarlierPlaces, StoreEngine};
use crate::storage::log::tools::Snapshot;

/// The file in the data folder that holds a [`LastUse`] as JSON.
const RECORD_FILE: &str = "last-use";
/// How many entries of one folder are searched.
const MAX_NEIGHBORS: usize = 10_000;
/// The tables that hold messages which have not been delivered.
const MESSAGE_TABLES: [Table; 5] = [
    Table::Spool,
    Table::Queue,
    Table::Group,
    Table::Unsettled,
    Table::DeadLetter,
];

/// The last start or restore in a data folder.
#[derive(Debug, Serialize, Deserialize)]
struct LastUse {
    /// A random number that identifies this use.
    id: u64,
    /// The configuration file.
    file: PathBuf,
    /// The place of the data folder at that time. A copy or a renamed folder is elsewhere.
    folder: PathBuf,
    store: PathBuf,
    /// The last uses of the file's other folders at that time.
    supersedes: Vec<u64>,
}

impl LastUse {
    fn read(folder: &Path) -> Option<Self> {
        let bytes = read_small(&folder.join(RECORD_FILE), MIB).ok()?;
        serde_json::from_str(&text_file::decode(&bytes).ok()?).ok()
    }
}

/// Another data folder that the configuration file has used.
#[derive(Debug)]
struct EarlierFolder {
    folder: PathBuf,
    store: PathBuf,
    /// The ID of its last use. `None` if it has no record.
    last_use: Option<u64>,
}

/// The gateway would start without the messages of an earlier data folder.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} has undelivered messages, but `gateway.data_dir` is {}, which is {state}; set `data_dir` \
     to the first folder or move its contents to the second, or rename the first to start without \
     its messages. If the first belongs to another configuration file, start that gateway once",
    earlier.display(),
    current.display()
)]
pub(super) struct AbandonedMessages {
    earlier: PathBuf,
    current: PathBuf,
    state: &'static str,
}

/// Fails if the data folder is new or older than another folder of this file that has undelivered
/// messages and is not in use. This blocks, and creates nothing.
pub(super) fn check(config: &Config) -> Result<(), AbandonedMessages> {
    let Some((_, earlier_folders)) = find(config) else {
        return Ok(());
    };
    let current = &config.gateway.data_dir;
    let own = LastUse::read(current);
    let is_new = own.is_none() && !config.has_used_data_dir();
    for earlier in earlier_folders {
        let is_copy = own.as_ref().is_some_and(|own| own.folder == earlier.folder);
        let is_superseded = match (earlier.last_use, &own) {
            (Some(id), Some(own)) => own.supersedes.contains(&id),
            (Some(_), None) => false,
            (None, _) => !is_new,
        };
        if is_superseded || is_in_use(&earlier.folder) {
            continue;
        }
        let messages = undelivered(&earlier.store);
        if messages.is_empty() || is_copy && messages == undelivered(&config.store.path) {
            continue;
        }
        return Err(AbandonedMessages {
            earlier: earlier.folder,
            current: std::path::absolute(current).unwrap_or_else(|_| current.clone()),
            state: if is_new { "new" } else { "older" },
        });
    }
    Ok(())
}

/// Records that the data folder, which must exist, is the one of this file now. This blocks.
pub(crate) fn record_use(config: &Config) {
    let Some((file, earlier_folders)) = find(config) else {
        return;
    };
    let folder = &config.gateway.data_dir;
    let save = || -> io::Result<()> {
        let ids = earlier_folders.iter().filter_map(|other| other.last_use);
        let record = LastUse {
            id: rand::random(),
            file,
            folder: folder.canonicalize()?,
            store: std::path::absolute(&config.store.path)?,
            supersedes: ids.collect(),
        };
        config.save(&folder.join(RECORD_FILE), &serde_json::to_vec(&record)?)
    };
    // A full or read-only disk must not prevent the start.
    let _: io::Result<()> = save();
}

/// Returns the configuration file and its other data folders, or `None` if they do not matter.
fn find(config: &Config) -> Option<(PathBuf, Vec<EarlierFolder>)> {
    let named = &config.loaded.input.file;
    // A cluster has the messages of its members.
    if config.is_in_cluster() || config.store.engine != StoreEngine::Log || !named.is_file() {
        return None;
    }
    let EarlierPlaces {
        defaults,
        includes_neighbors,
    } = config.earlier_places()?;
    // The file itself may be a link whose target changes with each edit, as in Kubernetes.
    let config_folder = folder_of(named).canonicalize().ok()?;
    let file = config_folder.join(named.file_name()?);
    let current = std::path::absolute(&config.gateway.data_dir).ok()?;
    let mut places = defaults.clone();
    if includes_neighbors {
        places.extend(entries(&config_folder));
        places.push(config_folder.clone());
        places.extend(neighbors(&current));
    }
    let current = current.canonicalize().ok();
    // The file of a bridge is in its data folder, and has never used a default one.
    let may_have_used_defaults = current.as_ref() != Some(&config_folder);
    let mut found: Vec<EarlierFolder> = Vec::new();
    for place in places {
        let record = LastUse::read(&place);
        let may_lack_record = may_have_used_defaults && defaults.contains(&place);
        if record.is_none() && !may_lack_record {
            continue;
        }
        let Ok(folder) = place.canonicalize() else {
            continue;
        };
        if Some(&folder) == current.as_ref() || found.iter().any(|other| other.folder == folder) {
            continue;
        }
        let (store, last_use) = match record {
            Some(record) if record.file == file && record.folder == folder => {
                (record.store, Some(record.id))
            }
            // The folder belongs to another file, or the operator has set it aside.
            Some(_) => continue,
            // Release 0.3.0 wrote no record.
            None => (folder.join("store"), None),
        };
        found.push(EarlierFolder {
            folder,
            store,
            last_use,
        });
    }
    Some((file, found))
}

/// Returns the paths that differ from `folder` by one mistyped, added or forgotten name.
fn neighbors(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(entries(folder));
    let Some(parent) = folder.ancestors().skip(1).find(|path| path.is_dir()) else {
        return paths;
    };
    let rest = PathBuf::from_iter(folder.components().skip(parent.components().count() + 1));
    paths.extend(entries(parent).map(|entry| entry.join(&rest)));
    paths.push(parent.to_owned());
    paths
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = folder.read_dir().into_iter().flatten().flatten();
    entries.take(MAX_NEIGHBORS).map(|entry| entry.path())
}

fn is_in_use(folder: &Path) -> bool {
    let is_locked = |lock: File| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock));
    open_regular(&folder.join("lock")).is_ok_and(is_locked)
}

/// Returns the number of rows and the last key of each table that has messages. Returns none for a
/// store that cannot be read.
fn undelivered(store: &Path) -> Vec<(u64, bytes::Bytes)> {
    let Ok(store) = Snapshot::open(store) else {
        return Vec::new();
    };
    let ranges = MESSAGE_TABLES.into_iter().map(Table::all);
    let summaries =
        ranges.filter_map(|range| store.reader.summarize(&range.start, range.end.as_deref()));
    summaries.map(|table| (table.rows, table.last)).collect()
}
