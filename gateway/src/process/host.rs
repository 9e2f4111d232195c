//! The open-file limit, the lock on the data folder, and signals.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::warn;

use crate::config::Config;
use crate::storage::log::create_private_dir;

/// File descriptors reserved for everything except sessions, such as listening sockets and logs.
const RESERVED_FILE_DESCRIPTORS: u64 = 64;

/// Raises the limit of open files as far as the system allows, and warns if that is too low.
pub(super) fn raise_open_files(config: &Config) {
    let required = config.settings.limits.max_sessions.as_u64() + RESERVED_FILE_DESCRIPTORS;
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let highest = if cfg!(target_os = "macos") {
        // macOS rejects a limit above `OPEN_MAX`, although it reports no maximum.
        limit.current.map(|current| current.max(10_240))
    } else {
        limit.maximum
    };
    if limit.current != highest {
        limit.current = highest;
        let raised = rustix::process::setrlimit(rustix::process::Resource::Nofile, limit);
        if let Err(error) = raised {
            warn!(code = "LIF007", err = %error, "failed to raise the open file limit");
        }
    }
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    if let Some(limit) = limit.filter(|limit| *limit < required) {
        warn!(
            code = "LIF008",
            limit,
            wanted = required,
            "open file limit is too low for max_sessions"
        );
    }
}

/// The exclusive lock on the data folder. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct DataDir {
    lock: File,
}

/// The data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "{} is locked by another process: another weida-gateway is using this `gateway.data_dir`",
        path.display()
    )]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The directory cannot be created or written.
    #[error("{} is not writable for uid {uid}: {ownership}", path.display())]
    Unusable {
        /// The folder.
        path: PathBuf,
        /// The user that runs the gateway.
        uid: u32,
        /// The folder's owner and mode.
        ownership: String,
        /// The cause.
        source: io::Error,
    },
}

impl DataDir {
    /// Creates the folder if necessary, and locks it.
    pub(crate) fn lock(folder: &Path) -> Result<Self, DataDirError> {
        let unusable = |source| DataDirError::Unusable {
            path: folder.to_owned(),
            uid: rustix::process::getuid().as_raw(),
            ownership: describe_ownership(folder),
            source,
        };
        create_private_dir(folder).map_err(unusable)?;
        let path = folder.join("lock");
        let mut options = File::options();
        // Root may run a command in a folder where the gateway's user can plant a link.
        options.custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
        let lock = match options.create(true).truncate(false).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                File::open(&path).or(Err(error))
            }
            opened => opened,
        };
        let lock = lock.map_err(unusable)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { lock }),
            Err(TryLockError::WouldBlock) => Err(DataDirError::Locked { path }),
            Err(TryLockError::Error(source)) => Err(unusable(source)),
        }
    }

    /// Returns a number that no other running process has, and that the next one to lock this
    /// folder gets too, unless the machine has restarted. Returns `None` except on Linux.
    #[cfg(feature = "cluster")]
    pub(crate) fn lock_id(&self) -> Option<u64> {
        let read = |name| std::fs::read(Path::new("/proc/sys/kernel").join(name)).ok();
        let file = self.lock.metadata().ok()?;
        // Clones of a running virtual machine have the same boot ID, so add the host name.
        let boot = read("random/boot_id")?;
        let host = read("hostname")?;
        let device = file.dev().to_be_bytes();
        let inode = file.ino().to_be_bytes();
        let hash = weida_engine::store::key_hash(&[&boot, &host, &device, &inode]);
        hash.first_chunk().copied().map(u64::from_be_bytes)
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process has a copy of it until its `exec`.
        let _: io::Result<()> = self.lock.unlock();
    }
}

/// Describes the owner and mode of the folder, or of its nearest existing ancestor.
fn describe_ownership(folder: &Path) -> String {
    let found = folder
        .ancestors()
        .find_map(|path| Some((path, std::fs::metadata(path).ok()?)));
    found.map_or_else(String::new, |(path, meta)| {
        format!(
            "{} belongs to uid {} and has mode {:o}",
            path.display(),
            meta.uid(),
            meta.mode() & 0o7777
        )
    })
}

/// SIGTERM, SIGINT, SIGQUIT and SIGHUP.
#[derive(Debug)]
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
    hangup: Signal,
}

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SignalAction {
    /// Start a drain, or abort a running one. Holds the name of the signal.
    Drain(&'static str),
    /// Log the state and abort.
    Quit,
    /// Read the configuration again.
    Reload,
}

impl Signals {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            Some(()) = self.terminate.recv() => SignalAction::Drain("SIGTERM"),
            Some(()) = self.interrupt.recv() => SignalAction::Drain("SIGINT"),
            Some(()) = self.quit.recv() => SignalAction::Quit,
            Some(()) = self.hangup.recv() => SignalAction::Reload,
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_folder_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let first = DataDir::lock(folder.path()).unwrap();
        assert!(matches!(
            DataDir::lock(folder.path()),
            Err(DataDirError::Locked { .. })
        ));
        let _inherited = first.lock.try_clone().unwrap();
        drop(first);
        DataDir::lock(folder.path()).unwrap();
    }

    #[test]
    fn missing_folder_is_created_and_a_file_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        DataDir::lock(&folder.path().join("a/b")).unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(matches!(
            DataDir::lock(&file),
            Err(DataDirError::Unusable { .. })
        ));
    }

    #[cfg(all(target_os = "linux", feature = "cluster"))]
    #[test]
    fn lock_id_is_the_same_only_for_the_same_folder() {
        let folder = tempfile::tempdir().unwrap();
        let id = |name| DataDir::lock(&folder.path().join(name)).unwrap().lock_id();
        assert_eq!(id("a"), id("a"));
        assert_ne!(id("a"), id("b"));
    }
}
