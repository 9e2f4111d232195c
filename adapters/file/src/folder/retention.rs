//! Deletes the files that exceed `file.max_age` or `file.max_bytes`.

use std::collections::HashSet;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tracing::{info, warn};
use weida_engine::Untrusted;
use weida_engine::config::{Size, Time};

use super::Folder;
use super::ledger::Entry;
use super::root::Root;
use crate::config::Retention;

/// The most files that the ledger keeps. This bounds the time and the memory of a sweep.
const MAX_FILES: usize = 200_000;
/// How far the times of files can lag behind the system clock.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// A file that the gateway has created, and that still exists.
struct OwnFile {
    entry: Entry,
    modified: SystemTime,
    bytes: u64,
}

impl Folder {
    /// Deletes the gateway's oldest files until the rest is within `limits`, and forgets the files
    /// that have gone from this folder.
    pub(crate) fn sweep(&mut self, limits: Retention, now: SystemTime) -> io::Result<()> {
        let root = Root::open(&self.path)?;
        let root_id = root.id()?;
        let mut listed = 0;
        let mut keys = HashSet::new();
        let mut entries = Vec::new();
        self.ledger.read(|entry| {
            listed += 1;
            if keys.insert(entry.key()) {
                entries.push(entry);
            }
        })?;
        let mut files = Vec::with_capacity(entries.len());
        // The other files may be on a disk that is not mounted now.
        let mut elsewhere = Vec::new();
        for entry in entries {
            let was_here = self.found_in.get(&entry.key()) == Some(&root_id);
            match self.find(&root, &entry, was_here)? {
                Some(metadata) => files.push(OwnFile {
                    entry,
                    modified: metadata.modified()?,
                    bytes: metadata.len(),
                }),
                None if was_here => {}
                None => elsewhere.push(entry),
            }
        }
        files.sort_by_key(|file| file.modified);

        let max_age = limits.max_age.map_or(Duration::MAX, Time::get);
        let max_bytes = limits.max_bytes.map_or(u64::MAX, Size::as_u64);
        let mut total: u64 = files.iter().map(|file| file.bytes).sum();
        files.retain(|file| {
            let age = now.duration_since(file.modified).unwrap_or_default();
            if total <= max_bytes && age <= max_age {
                return true;
            }
            // A file that cannot be deleted must not cost newer ones their place.
            total -= file.bytes;
            !delete(&root, &file.entry)
        });

        let forgotten = files.len().saturating_sub(MAX_FILES);
        if forgotten > 0 {
            warn!(
                forgotten,
                "too many files to remember, the oldest will never be deleted"
            );
        }
        let kept = &files[forgotten..];
        let elsewhere = &elsewhere[elsewhere.len().saturating_sub(MAX_FILES - kept.len())..];
        let here = kept.iter().map(|file| &file.entry);
        if elsewhere.len() + kept.len() < listed {
            self.ledger.replace(elsewhere.iter().chain(here.clone()))?;
        }
        self.found_in = here.map(|entry| (entry.key(), root_id)).collect();
        self.swept_at = Some(now);
        Ok(())
    }

    /// Returns the metadata of an entry's file, unless it is gone or has been replaced.
    fn find(&self, root: &Root, entry: &Entry, was_here: bool) -> io::Result<Option<Metadata>> {
        let metadata = match self.path.join(&entry.name).symlink_metadata() {
            Ok(metadata) if metadata.is_file() => metadata,
            Err(error) if !is_out_of_reach(&error) => return Err(error),
            Ok(_) | Err(_) => return Ok(None),
        };
        let is_unchanged = was_here && !self.may_have_changed(&metadata);
        Ok((is_unchanged || is_own(root, entry)?).then_some(metadata))
    }

    fn may_have_changed(&self, metadata: &Metadata) -> bool {
        let changed = Duration::from_secs(metadata.ctime().try_into().unwrap_or(0));
        let is_later = |swept_at| UNIX_EPOCH + changed + TIME_RESOLUTION >= swept_at;
        self.swept_at.is_none_or(is_later)
    }
}

/// Returns whether an operator has removed a file, or taken it away from the gateway.
fn is_out_of_reach(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
    )
}

fn is_own(root: &Root, entry: &Entry) -> io::Result<bool> {
    match root.read(&entry.name) {
        Ok(file) => entry.identifies(&file),
        Err(error) if is_out_of_reach(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns whether the gateway's file is gone now.
fn delete(root: &Root, entry: &Entry) -> bool {
    let file = Untrusted(&entry.name);
    let result = is_own(root, entry).and_then(|is_own| {
        if is_own {
            root.remove(&entry.name)?;
            info!(?file, "deleted a file beyond the folder's limits");
        }
        Ok(())
    });
    if let Err(error) = &result {
        warn!(?file, %error, "cannot delete a file");
    }
    result.is_ok()
}
