//! Edits a file without changing who can read it.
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

/// Replaces the content of a file. It keeps its owner, group and mode, and symbolic links to it stay
/// links. A new file gets `new_mode`.
///
/// The change is atomic, unless the caller may write to the file but cannot give a new one the same
/// owner and group.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn replace(path: &Path, content: &[u8], new_mode: u32) -> io::Result<()> {
    let path = link_target(path);
    match successor(&path, content, new_mode) {
        Ok(file) => {
            file.persist(&path)?;
            File::open(folder_of(&path))?.sync_all()
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied && path.exists() => {
            let mut file = File::options().write(true).open(&path)?;
            file.write_all(content)?;
            file.set_len(content.len() as u64)?;
            file.sync_all()
        }
        Err(error) => Err(error),
    }
}

/// Writes and syncs a temporary file beside `original`, with the same owner, group and mode. If
/// there is no such file, it gets `new_mode`, and root gives it to the owner of the folder.
///
/// # Errors
///
/// Fails if the file cannot be written, or cannot get that owner and group.
pub fn successor(original: &Path, content: &[u8], new_mode: u32) -> io::Result<NamedTempFile> {
    let folder = folder_of(original);
    // It starts with mode 0600.
    let mut file = NamedTempFile::new_in(folder)?;
    let created = file.as_file().metadata()?;
    let mode = match fs::metadata(original) {
        Ok(original) => {
            if (created.uid(), created.gid()) != (original.uid(), original.gid()) {
                fchown(&file, Some(original.uid()), Some(original.gid()))?;
            }
            original.mode()
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let folder = fs::metadata(folder)?;
            if created.uid() == 0 {
                // Root may lack the capability in a container. No reader depends on this file yet.
                let _: io::Result<()> = fchown(&file, Some(folder.uid()), Some(folder.gid()));
            }
            new_mode
        }
        Err(error) => return Err(error),
    };
    file.as_file()
        .set_permissions(Permissions::from_mode(mode & 0o777))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};

    use super::*;

    #[test]
    fn edited_file_keeps_its_owner_group_mode_and_link() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        let link = folder.path().join("link");
        symlink("file", &link).unwrap();
        let access = || {
            let metadata = fs::metadata(&file).unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode() & 0o777)
        };
        replace(&link, b"the first text", 0o640).unwrap();
        assert_eq!(access().2, 0o640);
        // Only root can do this. Any other user checks the mode and the link.
        let _: io::Result<()> = chown(&file, Some(1), Some(2));
        let before = access();
        replace(&link, b"second", 0o600).unwrap();
        assert_eq!(access(), before);
        assert_eq!(fs::read(&file).unwrap(), b"second");
        assert!(link.is_symlink());
    }
}
