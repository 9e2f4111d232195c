//! Notices when the files that a writer has open are deleted or moved, and puts deleted ones back.

use std::io::{self, ErrorKind, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use crate::Displaced;

/// A file that is open for writing.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) name: String,
    path: PathBuf,
    pub(crate) file: RwLock<std::fs::File>,
}

/// The open files of one folder, oldest first.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles(Mutex<Vec<Weak<OpenFile>>>);

fn options() -> std::fs::OpenOptions {
    let mut options = std::fs::File::options();
    options.read(true).write(true).mode(0o600);
    options
}

impl OpenFiles {
    /// Opens a file, and creates it if necessary.
    pub(crate) fn open(&self, folder: &Path, name: &str) -> io::Result<Arc<OpenFile>> {
        self.open_with(options().create(true).truncate(false), folder, name)
    }

    /// Opens an existing file on a read-only disk.
    pub(crate) fn open_read_only(&self, folder: &Path, name: &str) -> io::Result<Arc<OpenFile>> {
        self.open_with(options().write(false), folder, name)
    }

    fn open_with(
        &self,
        options: &std::fs::OpenOptions,
        folder: &Path,
        name: &str,
    ) -> io::Result<Arc<OpenFile>> {
        let path = folder.join(name);
        let file = Arc::new(OpenFile {
            file: RwLock::new(options.open(&path)?),
            name: name.to_owned(),
            path,
        });
        let mut files = self.0.lock();
        files.retain(|file| file.strong_count() > 0);
        files.push(Arc::downgrade(&file));
        Ok(file)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<OpenFile>> {
        let files = self.0.lock();
        let mut open = files.iter().filter_map(Weak::upgrade);
        open.rfind(|file| file.name == name)
    }

    /// Returns the files that were deleted.
    pub(crate) fn deleted(&self) -> Result<Vec<Arc<OpenFile>>, Displaced> {
        let open: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let mut deleted = Vec::new();
        for file in open {
            if file.is_deleted()? {
                deleted.push(file);
            }
        }
        Ok(deleted)
    }
}

impl OpenFile {
    /// Another error of the disk counts as no, and is left to the next read or write.
    fn is_deleted(&self) -> Result<bool, Displaced> {
        let file = self.file.read();
        let at_path = match std::fs::metadata(&self.path) {
            Ok(found) => Some((found.dev(), found.ino())),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) if error.kind() == ErrorKind::NotADirectory => return Err(Displaced),
            Err(_) => return Ok(false),
        };
        let Ok(own) = file.metadata() else {
            return Ok(false);
        };
        match at_path {
            Some(found) if found == (own.dev(), own.ino()) => Ok(false),
            None if own.nlink() == 0 => Ok(true),
            Some(_) | None => Err(Displaced),
        }
    }

    /// Copies a deleted file to its path, calls `prepare` on the copy, and continues with the copy.
    pub(crate) fn restore(
        &self,
        prepare: impl FnOnce(&std::fs::File) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut file = self.file.write();
        let mut copy = options().create_new(true).open(&self.path)?;
        let copied = file.rewind().and_then(|()| io::copy(&mut *file, &mut copy));
        match copied.and_then(|_| prepare(&copy)) {
            Ok(()) => *file = copy,
            Err(error) => return std::fs::remove_file(&self.path).and(Err(error)),
        }
        Ok(())
    }
}
