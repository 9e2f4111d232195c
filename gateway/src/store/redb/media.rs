//! What the file of a store is, seen from the engine: so that tests can take its power away.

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

use crate::store::engine::free_bytes;
use crate::store::make_folder;

/// Where a store's bytes are.
pub(in crate::store) trait Media: Debug + Send + Sync + Sized + 'static {
    /// Opens what is there, or makes it.
    fn open(&self) -> io::Result<Box<dyn StorageBackend>>;

    /// Moves what is there out of the way, and says what it is called now.
    fn set_aside(&self) -> io::Result<(Self, String)>;

    /// Bytes that the disk has left.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// A file that only its owner may read, in a folder of the same kind.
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

    /// A name survives a power cut only when its folder was synced.
    fn sync_folder(&self) -> io::Result<()> {
        File::open(self.folder())?.sync_all()
    }
}

impl Media for FileMedia {
    fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
        make_folder(self.folder())?;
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
            // A hard link refuses a name that is taken; a rename would replace what is there.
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

/// Remembers that a sync failed, and leaves syncs out where the operator said so.
#[derive(Debug)]
pub(in crate::store) struct Guarded {
    pub(in crate::store) file: Box<dyn StorageBackend>,
    pub(in crate::store) syncs: bool,
    pub(in crate::store) sync_failed: Arc<AtomicBool>,
}

impl StorageBackend for Guarded {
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

    // The lock on the data folder keeps other processes out; locks of the file itself are not needed.
    fn close(&self) -> io::Result<()> {
        self.file.close()
    }
}
