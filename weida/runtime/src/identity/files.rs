//! Loads an identity from a directory and reloads it when the files change.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_core::{Error, Result};

use super::{Identity, LoadedIdentity};

const CERT_FILE: &str = "cert.pem";
const KEY_FILE: &str = "key.pem";

/// Upper limit for the poll interval, so that `Duration::MAX` does not overflow an `Instant`.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(365 * 24 * 3600);

/// Options for a file-based identity source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilesOptions {
    /// Names for the certificate that is generated if the directory is empty.
    pub names: Vec<String>,
    /// Minimum time between checks for changed files. Defaults to 10 s.
    pub poll: Duration,
}

impl Default for FilesOptions {
    fn default() -> Self {
        Self {
            names: Vec::new(),
            poll: Duration::from_secs(10),
        }
    }
}

/// Detects changes to the identity files in a directory.
pub(super) struct FilesWatch {
    dir: PathBuf,
    poll: Duration,
    state: Mutex<State>,
}

struct State {
    due: Instant,
    /// Modification times and sizes of the files from which the current identity was loaded.
    loaded: FileStamps,
    /// Modification times and sizes at the last failure, so that each failed reload is reported
    /// only once.
    failed: Option<FileStamps>,
}

/// Result of checking the directory.
pub(super) enum CheckResult {
    Unchanged,
    Changed(Identity, LoadedIdentity),
    Failed { error: Error, repeated: bool },
}

impl FilesWatch {
    pub(super) fn open(
        dir: PathBuf,
        options: FilesOptions,
    ) -> Result<(Self, Identity, LoadedIdentity)> {
        let cert = dir.join(CERT_FILE);
        let key = dir.join(KEY_FILE);
        match (cert.exists(), key.exists()) {
            (true, true) => {}
            (false, false) => bootstrap(&dir, options.names)?,
            (true, false) | (false, true) => {
                return Err(Error::Tls(format!(
                    "{} contains only one of {CERT_FILE} and {KEY_FILE}; both are required",
                    dir.display()
                )));
            }
        }
        // Take the stamps before reading, so that a concurrent change is detected by the next
        // check.
        let loaded = FileStamps::read(&dir);
        let (identity, material) = read(&dir)?;
        let watch = Self {
            dir,
            poll: options.poll.min(MAX_POLL_INTERVAL),
            state: Mutex::new(State {
                due: Instant::now() + options.poll.min(MAX_POLL_INTERVAL),
                loaded,
                failed: None,
            }),
        };
        Ok((watch, identity, material))
    }

    /// Checks the files if the poll interval has elapsed and no other thread is checking them.
    pub(super) fn check_if_due(&self) -> CheckResult {
        let Some(mut state) = self.state.try_lock() else {
            return CheckResult::Unchanged;
        };
        if Instant::now() < state.due {
            return CheckResult::Unchanged;
        }
        self.check(&mut state)
    }

    pub(super) fn check_now(&self) -> CheckResult {
        self.check(&mut self.state.lock())
    }

    fn check(&self, state: &mut State) -> CheckResult {
        state.due = Instant::now() + self.poll;
        let stamps = FileStamps::read(&self.dir);
        if stamps == state.loaded {
            return CheckResult::Unchanged;
        }
        match read(&self.dir) {
            Ok((identity, material)) => {
                state.loaded = stamps;
                state.failed = None;
                CheckResult::Changed(identity, material)
            }
            Err(error) => {
                let repeated = state.failed.replace(stamps) == Some(stamps);
                CheckResult::Failed { error, repeated }
            }
        }
    }
}

/// Modification time and length of both files, where available.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamps([Option<(SystemTime, u64)>; 2]);

impl FileStamps {
    fn read(dir: &Path) -> Self {
        Self([CERT_FILE, KEY_FILE].map(|name| {
            let metadata = std::fs::metadata(dir.join(name)).ok()?;
            Some((metadata.modified().ok()?, metadata.len()))
        }))
    }
}

/// Reads both files into memory, so that later writes do not affect the current identity.
fn read(dir: &Path) -> Result<(Identity, LoadedIdentity)> {
    let on_disk = Identity::from_pem_files(dir.join(CERT_FILE), dir.join(KEY_FILE));
    let identity = Identity {
        cert_chain: super::Pem::Bytes(on_disk.cert_chain.load()?),
        key: super::Pem::Bytes(on_disk.key.load()?),
    };
    let material = identity.load()?;
    Ok((identity, material))
}

fn bootstrap(dir: &Path, names: Vec<String>) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};

    let identity = Identity::generate_for(names)?;
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(dir)?;
    // Write the key first. After a crash in between, the next start fails instead of silently using
    // a different key.
    for (name, pem) in [(KEY_FILE, &identity.key), (CERT_FILE, &identity.cert_chain)] {
        let mut options = std::fs::OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(dir.join(name))?;
        file.write_all(&pem.load()?)?;
        file.sync_all()?;
    }
    Ok(())
}
