//! Creates a socket file atomically with safe permissions, and removes it on drop.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _,
};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rand::RngExt as _;
use socket2::SockAddr;
use weida_core::addr::MAX_SOCKET_PATH_BYTES;

use super::platform;

/// Listen backlog. The kernel clamps it to its own maximum.
pub(crate) const BACKLOG: i32 = 1024;

/// A socket file created by this process. Dropping it removes the file.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl SocketFile {
    /// Binds a listening socket at `path`.
    ///
    /// The socket is bound in a private directory next to `path`, set to mode 0600, and then
    /// renamed. It is therefore never visible with another mode or before it is listening.
    ///
    /// # Errors
    ///
    /// - `InvalidInput` if the path does not fit a socket address.
    /// - `AddrInUse` if a process listens at `path`.
    /// - `AlreadyExists` if another kind of file exists at `path`.
    /// - `PermissionDenied` if other users could replace the file.
    pub(crate) fn bind(path: &Path) -> io::Result<(UnixListener, Self)> {
        let length = path.as_os_str().len();
        if length == 0 || length > MAX_SOCKET_PATH_BYTES {
            let message = format!("socket path must be 1 to {MAX_SOCKET_PATH_BYTES} bytes long");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        check_directory(parent)?;
        check_free(path)?;
        let private = PrivateDir::create_in(parent)?;
        let listener = private.listen()?;
        let metadata = fs::symlink_metadata(private.socket())?;
        fs::rename(private.socket(), path)?;
        let file = Self {
            path: path.into(),
            device: metadata.dev(),
            inode: metadata.ino(),
        };
        Ok((listener, file))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A successor may have replaced the file.
        let ours = fs::symlink_metadata(&self.path)
            .is_ok_and(|existing| existing.dev() == self.device && existing.ino() == self.inode);
        if ours && let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove socket file");
        }
    }
}

/// Checks that other users cannot replace the socket: the directory must be sticky or not writable
/// by them.
fn check_directory(parent: &Path) -> io::Result<()> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    const STICKY: u32 = 0o1000;
    let meta = fs::metadata(parent)?;
    let uid = rustix::process::geteuid().as_raw();
    let owned = meta.uid() == uid || meta.uid() == 0;
    let shared = meta.mode() & WRITABLE_BY_OTHERS != 0 && meta.mode() & STICKY == 0;
    if !owned || shared {
        let message = "other users can write to the socket's directory; use a private directory";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(())
}

/// Checks that `path` does not exist or is a stale socket.
fn check_free(path: &Path) -> io::Result<()> {
    let existing = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        existing => existing?,
    };
    if !existing.file_type().is_socket() {
        let message = "the path exists and is not a socket";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
    }
    // The probe does not block. A full backlog also indicates a live listener.
    let probe = platform::socket()?;
    match probe.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => {
            let message = "the socket is already in use";
            Err(io::Error::new(io::ErrorKind::AddrInUse, message))
        }
    }
}

/// A temporary directory with mode 0700, removed on drop.
struct PrivateDir {
    path: PathBuf,
}

impl PrivateDir {
    fn create_in(parent: &Path) -> io::Result<Self> {
        let name = format!(".weida-{:016x}", rand::rng().random::<u64>());
        let path = parent.join(OsString::from(name));
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self { path })
    }

    fn socket(&self) -> PathBuf {
        self.path.join("s")
    }

    /// Binds a listening socket in this directory with mode 0600.
    fn listen(&self) -> io::Result<UnixListener> {
        let socket = platform::socket()?;
        // The temporary path can exceed the socket address limit even if the final path fits.
        let directory = fs::File::open(&self.path)?;
        let short = format!("/proc/self/fd/{}/s", directory.as_raw_fd());
        let direct = self.socket();
        let fits = direct.as_os_str().len() <= MAX_SOCKET_PATH_BYTES;
        let name = if fits || !cfg!(target_os = "linux") {
            direct.clone()
        } else {
            PathBuf::from(short)
        };
        socket.bind(&SockAddr::unix(name)?)?;
        fs::set_permissions(&direct, fs::Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    }
}

impl Drop for PrivateDir {
    fn drop(&mut self) {
        // The socket file exists only if the rename did not happen.
        for result in [fs::remove_file(self.socket()), fs::remove_dir(&self.path)] {
            match result {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    let path = self.path.display();
                    tracing::warn!(%path, %error, "failed to remove temporary directory");
                }
                _ => {}
            }
        }
    }
}
