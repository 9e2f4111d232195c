//! Opens the files below a folder without following symbolic links, which could lead out of it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{
    Access, AtFlags, Mode, OFlags, accessat, fstatvfs, mkdirat, open, openat, unlinkat,
};
use rustix::io::Errno;

use crate::error::WriteError;

const FILE_MODE: Mode = Mode::from_bits_retain(0o640);
const FOLDER_MODE: Mode = Mode::from_bits_retain(0o750);
/// Without `NONBLOCK`, opening a named pipe could wait for ever.
const FLAGS: OFlags = OFlags::CLOEXEC
    .union(OFlags::NOFOLLOW)
    .union(OFlags::NONBLOCK);

/// The device, the file system and the inode of a folder. They change when a disk is mounted in its
/// place. Two disks in one slot differ only in the second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RootId(u64, u64, u64);

/// The open folder of a `[[broker]]`.
#[derive(Debug)]
pub(super) struct Root(File);

impl Root {
    /// Opens a folder to which the gateway may write. It is never created, because it may be the
    /// place of a disk that is not mounted.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let folder = open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        accessat(&folder, ".", Access::WRITE_OK, AtFlags::empty())?;
        Ok(Self(folder.into()))
    }

    pub(super) fn id(&self) -> io::Result<RootId> {
        let metadata = self.0.metadata()?;
        let disk = fstatvfs(&self.0)?;
        Ok(RootId(metadata.dev(), disk.f_fsid, metadata.ino()))
    }

    pub(super) const fn as_file(&self) -> &File {
        &self.0
    }

    /// Opens a file for appending, and creates it and its subfolders if necessary. Also returns the
    /// folder that it is in.
    pub(super) fn create(&self, name: &str) -> Result<(File, File), WriteError> {
        let (folders, name) = split(name);
        let mut parent = self.0.try_clone()?;
        for folder in folders {
            match mkdirat(&parent, folder, FOLDER_MODE) {
                Ok(()) => parent.sync_all()?,
                Err(Errno::EXIST) => {}
                Err(error) => return Err(WriteError::of_open(error)),
            }
            parent = subfolder(&parent, folder).map_err(WriteError::of_open)?;
        }
        let flags = FLAGS | OFlags::RDWR | OFlags::APPEND | OFlags::CREATE;
        let file = openat(&parent, name, flags, FILE_MODE).map_err(WriteError::of_open)?;
        let file = File::from(file);
        if !file.metadata()?.is_file() {
            return Err(WriteError::Name(io::Error::other("not a regular file")));
        }
        Ok((parent, file))
    }

    /// Opens an existing file for reading.
    pub(super) fn read(&self, name: &str) -> io::Result<File> {
        let (parent, name) = self.parent(name)?;
        Ok(openat(&parent, name, FLAGS, Mode::empty())?.into())
    }

    /// Deletes a file, and the subfolders that this leaves empty.
    pub(super) fn remove(&self, mut name: &str) -> io::Result<()> {
        self.unlink(name, AtFlags::empty())?;
        while let Some((folder, _)) = name.rsplit_once('/')
            && self.unlink(folder, AtFlags::REMOVEDIR).is_ok()
        {
            name = folder;
        }
        Ok(())
    }

    fn unlink(&self, name: &str, flags: AtFlags) -> io::Result<()> {
        let (parent, name) = self.parent(name)?;
        Ok(unlinkat(&parent, name, flags)?)
    }

    /// Returns the folder that a path is in, and its last name.
    fn parent<'a>(&self, name: &'a str) -> io::Result<(File, &'a str)> {
        let (folders, name) = split(name);
        let mut parent = self.0.try_clone()?;
        for folder in folders {
            parent = subfolder(&parent, folder)?;
        }
        Ok((parent, name))
    }
}

/// Splits a path into the names of its folders and its last name.
fn split(path: &str) -> (impl Iterator<Item = &str>, &str) {
    let mut names = path.split('/');
    let last = names.next_back().unwrap_or_default();
    (names, last)
}

fn subfolder(parent: &File, name: &str) -> Result<File, Errno> {
    openat(parent, name, FLAGS | OFlags::DIRECTORY, Mode::empty()).map(File::from)
}
