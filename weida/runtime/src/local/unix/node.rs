//! The socket file: made where nobody sees it, shown when it is ready, removed
//! only while it is still ours. `[wire 20.1]`, `[weida TR-3, AD-7]`

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _,
};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rand::Rng as _;
use socket2::{Domain, SockAddr, Socket, Type};
use weida_core::addr::MAX_SOCKET_PATH_BYTES;

/// Connections the kernel holds until they are accepted; it clamps this to its
/// own maximum.
pub(crate) const BACKLOG: i32 = 1024;

/// A socket file of ours; dropping it removes the file.
#[derive(Debug)]
pub(crate) struct Node {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl Node {
    /// Binds a listening socket at `path`.
    ///
    /// It is bound in a private directory beside `path`, gets mode 0600 there
    /// and is renamed into place, so it is never visible with another mode and
    /// never visible without listening.
    ///
    /// # Errors
    ///
    /// `InvalidInput` for a path that does not fit a socket address; `AddrInUse`
    /// when something listens there; `AlreadyExists` for anything there that is
    /// no socket; `PermissionDenied` for a directory in which others could
    /// replace the file.
    pub(crate) fn bind(path: &Path) -> io::Result<(UnixListener, Self)> {
        let length = path.as_os_str().len();
        if length == 0 || length > MAX_SOCKET_PATH_BYTES {
            let why = format!("socket path must be 1 to {MAX_SOCKET_PATH_BYTES} bytes long");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        check_directory(parent)?;
        check_free(path)?;
        let private = Private::beside(parent)?;
        let listener = private.listen()?;
        let made = fs::symlink_metadata(private.socket())?;
        fs::rename(private.socket(), path)?;
        let node = Self {
            path: path.into(),
            device: made.dev(),
            inode: made.ino(),
        };
        Ok((listener, node))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // A successor may have put its own there.
        let ours = fs::symlink_metadata(&self.path)
            .is_ok_and(|there| there.dev() == self.device && there.ino() == self.inode);
        if ours && let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove socket file");
        }
    }
}

/// Whoever can write the directory can put another socket at the path. In one
/// with the sticky bit nobody can touch what is ours.
fn check_directory(parent: &Path) -> io::Result<()> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    const STICKY: u32 = 0o1000;
    let meta = fs::metadata(parent)?;
    let me = rustix::process::geteuid().as_raw();
    let owned = meta.uid() == me || meta.uid() == 0;
    let shared = meta.mode() & WRITABLE_BY_OTHERS != 0 && meta.mode() & STICKY == 0;
    if !owned || shared {
        let why = "other users can write to the socket's directory; use a private directory";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    Ok(())
}

/// Nothing is at `path`, or a socket that nobody listens on.
fn check_free(path: &Path) -> io::Result<()> {
    let there = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        there => there?,
    };
    if !there.file_type().is_socket() {
        let why = "the path exists and is not a socket";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
    }
    // Never waits: a full queue is a live listener too.
    let probe = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    match probe.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => {
            let why = "the socket is already in use";
            Err(io::Error::new(io::ErrorKind::AddrInUse, why))
        }
    }
}

/// A directory of mode 0700; dropping it removes it with what is left in it.
struct Private {
    path: PathBuf,
}

impl Private {
    fn beside(parent: &Path) -> io::Result<Self> {
        let name = format!(".weida-{:016x}", rand::rng().random::<u64>());
        let path = parent.join(OsString::from(name));
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self { path })
    }

    fn socket(&self) -> PathBuf {
        self.path.join("s")
    }

    /// A listening socket in here that only its owner can reach.
    fn listen(&self) -> io::Result<UnixListener> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        // The path here is longer than the final one, which may have the
        // longest a socket address holds.
        let directory = fs::File::open(&self.path)?;
        let short = format!("/proc/self/fd/{}/s", directory.as_raw_fd());
        let direct = self.socket();
        let name = if direct.as_os_str().len() <= MAX_SOCKET_PATH_BYTES {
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

impl Drop for Private {
    fn drop(&mut self) {
        // Empty when the socket was renamed; otherwise it goes with the rest.
        for gone in [fs::remove_file(self.socket()), fs::remove_dir(&self.path)] {
            match gone {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(path = %self.path.display(), %error, "failed to remove temporary directory");
                }
                _ => {}
            }
        }
    }
}
