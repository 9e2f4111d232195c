//! Creates a file that the gateway can read.
//!
//! Operators run commands with `sudo`, while the gateway runs as a user of its own.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// The most symbolic links that are followed, as in Linux.
const MAX_LINKS: usize = 40;

/// Returns the file that `path` leads to through symbolic links. It need not exist.
#[must_use]
pub fn link_target(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        match fs::read_link(&path) {
            Ok(target) => path = folder_of(&path).join(target),
            Err(_) => break,
        }
    }
    path
}

/// Returns the folder that contains `path`.
#[must_use]
pub fn folder_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|folder| *folder != Path::new(""));
    parent.unwrap_or_else(|| Path::new("."))
}

/// Lets the gateway read a file or folder that root has just created in `folder`. Does nothing for
/// other users.
///
/// The file gets the owner and group of the folder. If that is root's, and only its group can enter
/// it, that group is the gateway's, and may read the file.
///
/// # Errors
///
/// Fails if the folder is missing, or if the mode cannot be set.
pub fn share_with_gateway(file: &File, folder: &Path) -> io::Result<()> {
    let created = file.metadata()?;
    if created.uid() != 0 {
        return Ok(());
    }
    let folder = fs::metadata(folder)?;
    // Root may lack the capability in a container. No reader depends on this file yet.
    if fchown(file, Some(folder.uid()), Some(folder.gid())).is_err() {
        return Ok(());
    }
    let is_for_group = folder.mode() & 0o037 == 0o010;
    if folder.uid() == 0 && folder.gid() != 0 && is_for_group {
        let mode = if created.is_dir() { 0o750 } else { 0o640 };
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Writes and syncs a temporary file beside `original`, with the same owner, group and mode. If
/// there is no such file, it gets `new_mode`, and is [shared](share_with_gateway).
///
/// # Errors
///
/// Fails if the file cannot be written, or cannot get that owner and group.
pub fn successor(original: &Path, content: &[u8], new_mode: u32) -> io::Result<NamedTempFile> {
    let folder = folder_of(original);
    // It starts with mode 0600.
    let mut file = NamedTempFile::new_in(folder)?;
    let created = file.as_file().metadata()?;
    let set_mode = |mode: u32| {
        file.as_file()
            .set_permissions(Permissions::from_mode(mode & 0o777))
    };
    match fs::metadata(original) {
        Ok(original) => {
            if (created.uid(), created.gid()) != (original.uid(), original.gid()) {
                fchown(&file, Some(original.uid()), Some(original.gid()))?;
            }
            set_mode(original.mode())?;
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            set_mode(new_mode)?;
            share_with_gateway(file.as_file(), folder)?;
        }
        Err(error) => return Err(error),
    }
    file.write_all(content)?;
    file.as_file().sync_all()?;
    Ok(file)
}
