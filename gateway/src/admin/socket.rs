//! The Unix socket of the admin pages: whoever may open it is known by the kernel's word. [gateway 4]

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::config::AdminSocket;

/// The file of a socket that listens; it goes with its owner.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    /// Inode and time: another one may stand there when we end.
    made: (u64, i64, i64),
}

impl SocketFile {
    /// Listens at a path, for its owner and group. A socket that nobody serves any more is replaced; anything else there stays.
    pub(super) fn bind(wanted: &AdminSocket) -> io::Result<(UnixListener, Self)> {
        let path = &wanted.path;
        clear(path)?;
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
        listener.set_nonblocking(true)?;
        let made = made(path)?;
        let path = path.clone();
        Ok((listener, Self { path, made }))
    }
}

/// An inode alone is given to the next file.
fn made(path: &Path) -> io::Result<(u64, i64, i64)> {
    let found = fs::symlink_metadata(path)?;
    Ok((found.ino(), found.ctime(), found.ctime_nsec()))
}

fn clear(path: &Path) -> io::Result<()> {
    let found = match fs::symlink_metadata(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !found.file_type().is_socket() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
        Err(_nobody) => fs::remove_file(path),
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if made(&self.path).is_ok_and(|made| made == self.made) {
            // Gone already is as good.
            let _: io::Result<()> = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_4_only_a_socket_that_nobody_serves_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| AdminSocket {
            path: folder.path().join(name),
            required: true,
        };
        let (served, file) = SocketFile::bind(&at("a")).unwrap();
        let taken = SocketFile::bind(&at("a")).unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        drop(served);
        let (_again, newer) = SocketFile::bind(&at("a")).unwrap();
        drop(file);
        assert!(at("a").path.exists(), "the newer socket must remain");
        drop(newer);
        assert!(!at("a").path.exists());
        fs::write(at("b").path, "not a socket").unwrap();
        let other = SocketFile::bind(&at("b")).unwrap_err();
        assert_eq!(other.kind(), io::ErrorKind::AlreadyExists);
    }
}
