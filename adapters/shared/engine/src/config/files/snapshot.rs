//! Keeps the contents of files as they were when a configuration was validated.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

thread_local! {
    static CURRENT: RefCell<Option<FileSnapshot>> = const { RefCell::new(None) };
}

/// The contents of the files that a configuration refers to. Clones share their state.
///
/// A gateway in a cluster builds components long after it has validated their files, when it
/// takes over or joins again. The files on disk may hold a refused edit by then.
#[derive(Clone, Default)]
pub struct FileSnapshot(Arc<Mutex<BTreeMap<PathBuf, Arc<SavedFile>>>>);

#[derive(Serialize, Deserialize)]
pub(super) struct SavedFile {
    pub(super) bytes: Vec<u8>,
    pub(super) is_public: bool,
}

impl Drop for SavedFile {
    fn drop(&mut self) {
        self.bytes.zeroize();
    }
}

/// Restores the enclosing scope, also after a panic.
struct ScopeGuard(Option<FileSnapshot>);

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

impl FileSnapshot {
    /// Runs `work`. Meanwhile, [`read_small`](super::read_small) on this thread returns the files
    /// in the snapshot, and adds the others that it reads.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _guard = ScopeGuard(CURRENT.replace(Some(self.clone())));
        work()
    }

    /// Returns the paths of the files.
    #[must_use]
    pub fn paths(&self) -> BTreeSet<PathBuf> {
        self.0.lock().keys().cloned().collect()
    }

    /// Adds or replaces the selected files of `other`.
    pub fn copy_from(&self, other: &Self, is_selected: impl Fn(&Path) -> bool) {
        let mut files = other.0.lock().clone();
        files.retain(|path, _| is_selected(path));
        self.0.lock().append(&mut files);
    }
}

impl fmt::Debug for FileSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.lock().keys()).finish()
    }
}

impl Serialize for FileSnapshot {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let files = self.0.lock();
        // A path need not be UTF-8.
        serializer.collect_seq(files.iter().map(|(path, file)| (path.as_os_str(), file)))
    }
}

impl<'de> Deserialize<'de> for FileSnapshot {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let files = Vec::<(std::ffi::OsString, Arc<SavedFile>)>::deserialize(deserializer)?;
        let files = files.into_iter().map(|(path, file)| (path.into(), file));
        Ok(Self(Arc::new(Mutex::new(files.collect()))))
    }
}

/// Returns whether this thread is within [`FileSnapshot::scope`].
#[must_use]
pub fn is_in_snapshot_scope() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Returns whether this thread reads `path` from a [`FileSnapshot`], and not from the disk.
#[must_use]
pub fn is_in_snapshot(path: &Path) -> bool {
    get(path).is_some()
}

pub(super) fn get(path: &Path) -> Option<Arc<SavedFile>> {
    CURRENT.with_borrow(|current| current.as_ref()?.0.lock().get(path).cloned())
}

/// Adds a file to this thread's snapshot, if it has one.
pub(super) fn insert(path: &Path, file: impl FnOnce() -> SavedFile) {
    if let Some(current) = CURRENT.with_borrow(Clone::clone) {
        let file = Arc::new(file());
        current.0.lock().insert(path.to_owned(), file);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::super::{is_public, read_small, revision};
    use super::*;

    #[test]
    fn scope_hides_later_edits_also_from_another_process() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        let snapshot = FileSnapshot::default();
        std::fs::write(path, "valid").unwrap();
        snapshot.scope(|| read_small(path, 10).unwrap());
        std::fs::write(path, "refused").unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).unwrap();

        let passed = serde_json::to_vec(&snapshot).unwrap();
        let passed: FileSnapshot = serde_json::from_slice(&passed).unwrap();
        let state = || (read_small(path, 10).unwrap(), is_public(path));
        assert_eq!(passed.scope(state), (b"valid".to_vec(), false));
        assert_eq!(state(), (b"refused".to_vec(), true));
        assert_ne!(passed.scope(|| revision([path])), revision([path]));
    }
}
