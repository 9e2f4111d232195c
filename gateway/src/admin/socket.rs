//! The admin API's Unix socket file.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::config::AdminSocket;

/// The file of a listening Unix socket, which is removed on drop.
#[derive(Debug)]
pub(super) struct SocketFile {
    path: PathBuf,
    /// Inode and change time, to detect that another process has replaced the file.
    id: (u64, i64, i64),
}

impl SocketFile {
    /// Binds a socket that its owner and group can access. Replaces a stale socket, but no other
    /// kind of file.
    pub(super) fn bind(config: &AdminSocket) -> io::Result<(UnixListener, Self)> {
        let path = &config.path;
        remove_stale(path)?;
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
        listener.set_nonblocking(true)?;
        let id = file_id(path)?;
        let path = path.clone();
        Ok((listener, Self { path, id }))
    }
}

/// Returns the inode and change time of a file. The inode alone could have been reused.
fn file_id(path: &Path) -> io::Result<(u64, i64, i64)> {
    let metadata = fs::symlink_metadata(path)?;
    Ok((metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
}

fn remove_stale(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !metadata.file_type().is_socket() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
        Err(_not_listening) => fs::remove_file(path),
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|id| id == self.id) {
            // The file may already be gone.
            let _: io::Result<()> = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_socket_is_replaced() {
        // A child process of another test could inherit the socket, and keep it open.
        if !weida_testkit::in_own_process() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let socket_at = |name: &str| AdminSocket {
            path: dir.path().join(name),
            required: true,
        };
        let (listener, file) = SocketFile::bind(&socket_at("a")).unwrap();
        let in_use = SocketFile::bind(&socket_at("a")).unwrap_err();
        assert_eq!(in_use.kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        let (_again, newer) = SocketFile::bind(&socket_at("a")).unwrap();
        drop(file);
        assert!(socket_at("a").path.exists(), "the newer socket must remain");
        drop(newer);
        assert!(!socket_at("a").path.exists());
        fs::write(socket_at("b").path, "not a socket").unwrap();
        let other = SocketFile::bind(&socket_at("b")).unwrap_err();
        assert_eq!(other.kind(), io::ErrorKind::AlreadyExists);
    }
}
