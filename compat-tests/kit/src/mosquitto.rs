//! Starts Mosquitto, where `compat-tests/install` puts it.

use std::path::{Path, PathBuf};

use crate::settings::{TIMEOUT, cache_folder};
use crate::{Process, ProcessBuilder, Ready};

/// The settings of a broker that admits every client and logs nothing.
pub const ANONYMOUS: &str = "log_dest none\nallow_anonymous true\n";

/// A build of Mosquitto.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MosquittoBuild {
    /// Version 2.0.20 from conda-forge, which has no WebSocket listeners.
    Current,
    /// The system's. Version 2.0.11 of Debian 12 ignores its limit of messages in flight, and so
    /// hides what a late acknowledgement costs.
    System,
}

impl MosquittoBuild {
    /// Returns the path of the program.
    #[must_use]
    pub fn program(self) -> PathBuf {
        match self {
            Self::Current => cache_folder().join("mosquitto-2.0.20/sbin/mosquitto"),
            Self::System => "/usr/sbin/mosquitto".into(),
        }
    }

    /// Returns a process that runs in `folder` with the configuration `file`, and is ready when it
    /// listens on `port`.
    pub fn process(self, folder: &Path, file: &str, port: u16) -> ProcessBuilder {
        Process::builder(self.program())
            .args(["-c", file])
            .current_dir(folder)
            .ready(Ready::Port(([127, 0, 0, 1], port).into()))
            .ready_within(TIMEOUT)
    }
}

/// Starts the current build in `folder`, with a listener on `port` and further `settings`.
///
/// # Panics
///
/// If the broker does not start.
pub async fn start(folder: &Path, port: u16, settings: &str) -> Process {
    // As root, it would otherwise change to a user who cannot read the folder.
    let config = format!("user root\nlistener {port} 127.0.0.1\n{settings}");
    let file = format!("mosquitto-{port}.conf");
    std::fs::write(folder.join(&file), config).expect("the folder is writable");
    let process = MosquittoBuild::Current.process(folder, &file, port);
    process
        .spawn()
        .await
        .unwrap_or_else(|error| panic!("{error}"))
}
