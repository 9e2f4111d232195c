//! The file operations that the store needs, so that tests can simulate power loss.

use std::collections::HashSet;
use std::fmt::Debug;
use std::fs::TryLockError;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Displaced;
use crate::open_files::{OpenFile, OpenFiles};

/// One folder.
pub trait FileSystem: Debug + Send + Sync + 'static {
    /// Returns the name and length of each file.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// Reads up to `len` bytes at `offset`. A missing file is empty.
    fn read(&self, name: &str, offset: u64, len: u64) -> io::Result<Vec<u8>>;

    /// Opens a file for writing, and creates it if necessary.
    fn open(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Removes a file, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the creation and removal of files durable.
    fn sync(&self) -> io::Result<()>;

    /// Returns the names of the open files, and of those in `closed`, that were deleted.
    fn deleted(&self, _closed: Vec<String>) -> Result<Vec<String>, Displaced> {
        Ok(Vec::new())
    }

    /// Creates the folder and the open files again if they were deleted, and syncs them.
    fn restore(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether another process is reading the store, so that segments must stay.
    fn is_pinned(&self) -> bool;

    /// Returns a number that a client cannot predict.
    fn random(&self) -> u64;
}

/// A file that is open for writing.
pub trait File: Debug + Send + Sync {
    /// Writes all of `data`. After an error, a part may have been written.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Shortens the file.
    fn truncate(&self, len: u64) -> io::Result<()>;

    /// Makes the file's contents durable. On macOS, the standard library does so with `F_FULLFSYNC`.
    fn sync(&self) -> io::Result<()>;
}

/// The unit in which a disk is written, and fails to read.
pub(crate) const PAGE_BYTES: usize = 4096;

/// The file that a writer locks. The lock on the folder itself belongs to readers.
const LOCK: &str = "lock";

/// An existing folder on disk. Only the owner can access the files that it creates.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    syncs: bool,
    skips_bad_sectors: bool,
    /// Stays open, so that a sync cannot fail for lack of file descriptors.
    handle: Mutex<Option<Arc<std::fs::File>>>,
    lock: Option<Arc<OpenFile>>,
    open: OpenFiles,
}

impl Directory {
    /// Uses the folder at `path`.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            syncs: true,
            skips_bad_sectors: false,
            handle: Mutex::default(),
            lock: None,
            open: OpenFiles::default(),
        }
    }

    /// Sets whether syncs reach the disk. The default is `true`.
    #[must_use]
    pub const fn with_syncs(mut self, syncs: bool) -> Self {
        self.syncs = syncs;
        self
    }

    /// Reads pages that the disk cannot read as zeros, which turns an error into damage.
    #[must_use]
    pub const fn skipping_bad_sectors(mut self) -> Self {
        self.skips_bad_sectors = true;
        self
    }

    /// Keeps the store's writer from deleting segments for as long as this value exists.
    ///
    /// # Errors
    /// Fails if the folder cannot be locked.
    pub fn pinned(self) -> io::Result<Self> {
        self.handle()?.lock_shared()?;
        Ok(self)
    }

    /// Excludes other writers for as long as this value exists.
    ///
    /// # Errors
    /// Fails if another writer has the folder, or if the lock file cannot be created.
    pub fn exclusive(mut self) -> io::Result<Self> {
        let file = match self.open.open(&self.path, LOCK) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                self.open.open_read_only(&self.path, LOCK).or(Err(error))?
            }
            opened => opened?,
        };
        lock(&file.file.read())?;
        self.lock = Some(file);
        Ok(self)
    }

    fn handle(&self) -> io::Result<Arc<std::fs::File>> {
        let mut handle = self.handle.lock();
        let folder = match handle.take() {
            Some(folder) => folder,
            None => Arc::new(std::fs::File::open(&self.path)?),
        };
        Ok(Arc::clone(handle.insert(folder)))
    }

    fn read_file(&self, file: &std::fs::File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let len = len.min(file.metadata()?.len().saturating_sub(offset));
        let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        let mut filled = 0;
        let mut step = usize::MAX;
        while filled < data.len() {
            let end = filled.saturating_add(step).min(data.len());
            match file.read_at(&mut data[filled..end], offset + filled as u64) {
                Ok(0) => data.truncate(filled),
                Ok(read) => filled += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if !self.skips_bad_sectors => return Err(error),
                Err(_) if step == PAGE_BYTES => {
                    filled += PAGE_BYTES - ((offset + filled as u64) % PAGE_BYTES as u64) as usize;
                }
                Err(_) => step = PAGE_BYTES,
            }
        }
        Ok(data)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process has a copy of it until its `exec`.
        if let Some(lock) = &self.lock {
            let _: io::Result<()> = lock.file.read().unlock();
        }
    }
}

fn lock(file: &std::fs::File) -> io::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::new(
            ErrorKind::ResourceBusy,
            "another process is writing to the store",
        ),
        TryLockError::Error(error) => error,
    })
}

/// Converts the error for a missing file into `None`.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl FileSystem for Directory {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            if let Some(metadata) = if_exists(std::fs::metadata(entry.path()))?
                && metadata.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                files.push((name, metadata.len()));
            }
        }
        Ok(files)
    }

    fn read(&self, name: &str, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        if let Some(open) = self.open.get(name) {
            return self.read_file(&open.file.read(), offset, len);
        }
        match if_exists(std::fs::File::open(self.path.join(name)))? {
            Some(file) => self.read_file(&file, offset, len),
            // The files of a folder that was moved are not lost.
            None => (self.open.deleted().map(|_| Vec::new())).map_err(io::Error::other),
        }
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(Box::new(DiskFile {
            open: self.open.open(&self.path, name)?,
            syncs: self.syncs,
        }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if_exists(std::fs::remove_file(self.path.join(name))).map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        if self.syncs {
            self.handle()?.sync_all()
        } else {
            Ok(())
        }
    }

    fn deleted(&self, mut closed: Vec<String>) -> Result<Vec<String>, Displaced> {
        let open = self.open.deleted()?;
        if !closed.is_empty() {
            let names = std::fs::read_dir(&self.path).and_then(|entries| {
                let names = entries.map(|entry| Ok(entry?.file_name()));
                names.collect::<io::Result<HashSet<_>>>()
            });
            match if_exists(names).map(Option::unwrap_or_default) {
                Ok(names) => closed.retain(|name| !names.contains(std::ffi::OsStr::new(name))),
                // The process may be out of file descriptors.
                Err(_) => closed.clear(),
            }
        }
        closed.extend(open.iter().map(|file| file.name.clone()));
        Ok(closed)
    }

    fn restore(&self) -> io::Result<()> {
        let deleted = self.open.deleted().map_err(io::Error::other)?;
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(&self.path)?;
        *self.handle.lock() = None;
        for file in deleted {
            file.restore(|copy| {
                if file.name == LOCK {
                    lock(copy)
                } else {
                    copy.sync_data()
                }
            })?;
        }
        if let Ok(parent) = std::fs::File::open(self.path.join("..")) {
            parent.sync_all()?;
        }
        self.sync()
    }

    fn is_pinned(&self) -> bool {
        std::fs::File::open(&self.path).map_or(true, |folder| {
            matches!(folder.try_lock(), Err(TryLockError::WouldBlock))
        })
    }

    fn random(&self) -> u64 {
        // The operating system seeds the hasher's key.
        RandomState::new().hash_one(())
    }
}

#[derive(Debug)]
struct DiskFile {
    open: Arc<OpenFile>,
    syncs: bool,
}

impl File for DiskFile {
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.open.file.read().write_all_at(data, offset)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.open.file.read().set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        if self.syncs {
            self.open.file.read().sync_data()
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_unlocks_while_a_copy_of_the_descriptor_is_open() {
        let folder = tempfile::tempdir().unwrap();
        let exclusive = || Directory::new(folder.path()).exclusive();
        let first = exclusive().unwrap();
        let lock = first.lock.as_ref().unwrap();
        let _inherited = lock.file.read().try_clone().unwrap();
        assert_eq!(exclusive().unwrap_err().kind(), ErrorKind::ResourceBusy);
        drop(first);
        exclusive().unwrap();
    }
}
