//! An abstraction over redb's file, so that tests can simulate power loss.

use std::fmt::Debug;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::redb::StorageBackend;
use ::redb::backends::FileBackend;
use tracing::error;

use crate::store::create_private_dir;
use crate::store::engine::free_bytes;

/// The storage that holds a redb file.
pub(in crate::store) trait Media: Debug + Send + Sync + Sized + 'static {
    /// Opens or creates the file.
    fn open(&self) -> io::Result<Box<dyn StorageBackend>>;

    /// Moves the file aside, and returns it with its new name.
    fn set_aside(&self) -> io::Result<(Self, String)>;

    /// Returns the free space on the disk, in bytes.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// A file that, like its directory, only the owner can access.
#[derive(Debug)]
pub(in crate::store) struct FileMedia {
    path: PathBuf,
}

impl FileMedia {
    pub(in crate::store) const fn new(path: PathBuf) -> Self {
        Self { path }
    }

    fn folder(&self) -> &Path {
        match self.path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        }
    }

    /// Syncs the directory, without which a new file name may not survive a power loss.
    fn sync_folder(&self) -> io::Result<()> {
        File::open(self.folder())?.sync_all()
    }
}

impl Media for FileMedia {
    fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
        create_private_dir(self.folder())?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        if file.metadata()?.permissions().mode() & 0o077 != 0 {
            file.set_permissions(Permissions::from_mode(0o600))?;
        }
        self.sync_folder()?;
        Ok(Box::new(FileBackend::new(file).map_err(io::Error::other)?))
    }

    fn set_aside(&self) -> io::Result<(Self, String)> {
        for number in 1.. {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".damaged-{number}"));
            let aside = PathBuf::from(name);
            // A hard link fails if the name exists, whereas a rename would overwrite it.
            match std::fs::hard_link(&self.path, &aside) {
                Ok(()) => {
                    std::fs::remove_file(&self.path)?;
                    self.sync_folder()?;
                    let name = aside.display().to_string();
                    return Ok((Self::new(aside), name));
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        unreachable!("a folder does not hold that many files")
    }

    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(self.folder())
    }
}

/// A backend that records sync failures, and skips syncs with `sync = "off"`.
#[derive(Debug)]
pub(in crate::store) struct SyncGuard {
    pub(in crate::store) file: Box<dyn StorageBackend>,
    pub(in crate::store) syncs: bool,
    pub(in crate::store) sync_failed: Arc<AtomicBool>,
}

impl StorageBackend for SyncGuard {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if !self.syncs {
            return Ok(());
        }
        let synced = self.file.sync_data();
        if let Err(error) = &synced
            && !self.sync_failed.swap(true, Ordering::AcqRel)
        {
            error!(
                code = "STO006",
                err = %error,
                "disk sync failed, store stopped; check the disk before restarting the gateway"
            );
        }
        synced
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)
    }

    // File locks are unnecessary, because the data directory is locked.
    fn close(&self) -> io::Result<()> {
        self.file.close()
    }
}
