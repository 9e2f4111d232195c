//! Runs a real nats-server, alone or in a cluster.

#![expect(
    clippy::unwrap_used,
    reason = "a test cannot continue without its server"
)]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::{Process, Ready, Signal, TIMEOUT, eventually, free_port};

/// The nats-server version to run. Versions differ in features and error replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsVersion {
    /// The system's package, of any version. See [`NatsServer::version`].
    System,
    /// Version 2.10, the first with multiple filter subjects per consumer.
    V2_10,
    /// Version 2.11.0, the oldest that a gateway cluster supports. It is not in [`ALL`](Self::ALL).
    V2_11,
    /// Version 2.12.
    V2_12,
    /// The latest version.
    Current,
}

impl NatsVersion {
    /// The servers that the adapter's tests run against.
    pub const ALL: [Self; 4] = [Self::System, Self::V2_10, Self::V2_12, Self::Current];

    /// Returns the path of the server's program, which may not be installed.
    #[must_use]
    pub fn program(self) -> PathBuf {
        let env_path = |name| std::env::var_os(name).map(PathBuf::from);
        let cache = crate::settings::cache_folder();
        let server = match self {
            Self::System => return "/usr/sbin/nats-server".into(),
            Self::V2_10 => cache.join("nats-server-2.10"),
            Self::V2_11 => cache.join("nats-server-2.11"),
            Self::V2_12 => cache.join("nats-server-2.12"),
            Self::Current => env_path("WEIDA_VENV").unwrap_or_else(|| cache.join("venv")),
        };
        server.join("bin/nats-server")
    }
}

/// A server with JetStream. Dropping it stops the process and removes its directory.
#[derive(Debug)]
pub struct NatsServer {
    /// The server process, for tests that kill or suspend it.
    pub process: Process,
    /// The client port on 127.0.0.1. It stays the same across restarts.
    pub port: u16,
    dir: TempDir,
    version: NatsVersion,
    extra_config: String,
}

impl NatsServer {
    /// Starts a server.
    ///
    /// # Panics
    ///
    /// Panics if the server is not installed or does not start.
    pub async fn start(version: NatsVersion) -> Self {
        Self::start_with(version, "").await
    }

    /// Starts a server with additional configuration. `jetstream: disabled` turns JetStream off.
    ///
    /// # Panics
    ///
    /// See [`start`](Self::start).
    pub async fn start_with(version: NatsVersion, extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_port();
        let process = run(version, dir.path(), port, extra_config).await;
        Self {
            process,
            port,
            dir,
            version,
            extra_config: extra_config.to_owned(),
        }
    }

    /// Starts a cluster of servers named `s0`, `s1` and so on, each with `extra_config`.
    ///
    /// # Panics
    ///
    /// See [`start`](Self::start).
    pub async fn start_cluster(
        version: NatsVersion,
        count: usize,
        extra_config: &str,
    ) -> Vec<Self> {
        let port = |_| free_port();
        let ports: Vec<u16> = (0..count).map(port).collect();
        let routes = ports.iter().map(|port| format!("nats://127.0.0.1:{port}"));
        let routes = routes.collect::<Vec<_>>().join(", ");
        let mut servers = Vec::new();
        for (index, port) in ports.iter().enumerate() {
            let member = format!(
                "server_name: s{index}\n{extra_config}\n\
                 cluster {{ name: c, listen: 127.0.0.1:{port}, routes: [{routes}] }}"
            );
            servers.push(Self::start_with(version, &member).await);
        }
        servers
    }

    /// Returns the server's directory. Tests may add files to it.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the major and minor version that the server logged at startup.
    ///
    /// # Panics
    /// If the server logged no version.
    #[must_use]
    pub fn version(&self) -> (u32, u32) {
        let log = self.process.stderr().join("\n");
        let (_, version) = log.split_once("Version:").unwrap();
        let mut numbers = version.trim_start().split('.').map(str::parse);
        let mut next = || numbers.next().unwrap().unwrap();
        (next(), next())
    }

    /// Returns `nats://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Replaces the additional configuration for the next start.
    pub fn reconfigure(&mut self, extra_config: &str) {
        extra_config.clone_into(&mut self.extra_config);
    }

    /// Replaces the additional configuration and reloads the running server.
    ///
    /// # Panics
    ///
    /// Panics if the server does not reload.
    pub async fn reload(&mut self, extra_config: &str) {
        self.reconfigure(extra_config);
        write_config(self.dir.path(), self.port, extra_config);
        let reloads = |process: &Process| {
            let lines = process.stderr();
            let reloaded = lines.iter().filter(|line| line.contains("Reloaded server"));
            reloaded.count()
        };
        let before = reloads(&self.process);
        self.process.signal(Signal::Hup).unwrap();
        let has_reloaded = eventually(|| reloads(&self.process) > before, TIMEOUT).await;
        assert!(has_reloaded, "{:#?}", self.process.stderr());
    }

    /// Kills the server with SIGKILL and restarts it with the same port and directory.
    ///
    /// # Panics
    ///
    /// See [`start`](Self::start).
    pub async fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        self.process = run(self.version, self.dir.path(), self.port, &self.extra_config).await;
    }

    /// Puts the server into lame duck mode, in which it announces its shutdown to clients.
    ///
    /// # Panics
    ///
    /// Panics if the signal cannot be sent.
    pub async fn lame_duck(&self) {
        let signal = format!("ldm={}", self.process.pid());
        let program = Process::builder(self.version.program());
        let mut signaller = program.args(["--signal", &signal]).spawn().await.unwrap();
        assert!(signaller.wait(TIMEOUT).await.unwrap().unwrap().success());
    }
}

async fn run(version: NatsVersion, dir: &Path, port: u16, extra_config: &str) -> Process {
    let program = version.program();
    let is_installed = program.exists();
    assert!(
        is_installed,
        "{} is missing: run compat-tests/install",
        program.display()
    );
    let file = write_config(dir, port, extra_config);
    let started = Process::builder(program)
        .arg("-c")
        .arg(&file)
        .ready(Ready::Line("Server is ready".to_owned()))
        .ready_within(TIMEOUT)
        .spawn();
    started.await.unwrap()
}

fn write_config(dir: &Path, port: u16, extra_config: &str) -> PathBuf {
    let mut config = format!("listen: 127.0.0.1:{port}\n{extra_config}\n");
    if !extra_config.contains("jetstream:") {
        let store = dir.join("js");
        writeln!(config, "jetstream {{ store_dir: {store:?} }}").unwrap();
    }
    let file = dir.join("nats.conf");
    std::fs::write(&file, config).unwrap();
    file
}
