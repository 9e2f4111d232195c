//! Runs a real nats-server, alone or in a cluster.

#![expect(
    clippy::unwrap_used,
    reason = "a test cannot continue without its server"
)]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;

use crate::{Process, Ready, Signal, eventually, free_port};

/// How long a server may take to start.
const PATIENCE: Duration = Duration::from_secs(30);

/// Which server; they differ in what they know and in how they say no.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NatsVersion {
    /// The system's package, of any version. See [`NatsServer::version`].
    System,
    /// The first that knows several filters of a consumer.
    V2_10,
    /// Between that and the current one.
    V2_12,
    /// A current one.
    Current,
}

impl NatsVersion {
    /// Every server that the tests run against.
    pub const ALL: [Self; 4] = [Self::System, Self::V2_10, Self::V2_12, Self::Current];

    fn program(self) -> PathBuf {
        let folder = |name| std::env::var_os(name).map(PathBuf::from);
        let home = || folder("HOME").unwrap_or_default().join(".cache");
        let cache = folder("XDG_CACHE_HOME").unwrap_or_else(home).join("weida");
        let server = match self {
            Self::System => return "/usr/sbin/nats-server".into(),
            Self::V2_10 => cache.join("nats-server-2.10"),
            Self::V2_12 => cache.join("nats-server-2.12"),
            Self::Current => folder("WEIDA_VENV").unwrap_or_else(|| cache.join("venv")),
        };
        server.join("bin/nats-server")
    }
}

/// A server with JetStream; it ends, and its folder goes, when this is dropped.
#[derive(Debug)]
pub struct NatsServer {
    /// The process, for whoever kills or freezes it.
    pub process: Process,
    /// Where clients find it, on 127.0.0.1; the same after a restart.
    pub port: u16,
    folder: TempDir,
    version: NatsVersion,
    more: String,
}

impl NatsServer {
    /// Starts one.
    ///
    /// # Panics
    /// Without the server, or when it does not start.
    pub async fn start(version: NatsVersion) -> Self {
        Self::start_with(version, "").await
    }

    /// Starts one with configuration of its own; `jetstream: disabled` leaves that out.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn start_with(version: NatsVersion, more: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = free_port();
        let process = run(version, folder.path(), port, more).await;
        Self {
            process,
            port,
            folder,
            version,
            more: more.to_owned(),
        }
    }

    /// Servers of one cluster, named `s0`, `s1` and so on; `more` is for each of them.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn start_cluster(version: NatsVersion, count: usize, more: &str) -> Vec<Self> {
        let port = |_| free_port();
        let ports: Vec<u16> = (0..count).map(port).collect();
        let routes = ports.iter().map(|port| format!("nats://127.0.0.1:{port}"));
        let routes = routes.collect::<Vec<_>>().join(", ");
        let mut servers = Vec::new();
        for (at, port) in ports.iter().enumerate() {
            let member = format!(
                "server_name: s{at}\n{more}\n\
                 cluster {{ name: c, listen: 127.0.0.1:{port}, routes: [{routes}] }}"
            );
            servers.push(Self::start_with(version, &member).await);
        }
        servers
    }

    /// Where its files are; there is room for others.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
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

    /// `nats://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Other configuration of its own, from its next start on.
    pub fn reconfigure(&mut self, more: &str) {
        more.clone_into(&mut self.more);
    }

    /// Other configuration of its own, taken up while it runs.
    ///
    /// # Panics
    /// When it does not take it.
    pub async fn reload(&mut self, more: &str) {
        self.reconfigure(more);
        write_config(self.folder.path(), self.port, more);
        let reloads = |process: &Process| {
            let lines = process.stderr();
            let told = lines.iter().filter(|it| it.contains("Reloaded server"));
            told.count()
        };
        let before = reloads(&self.process);
        self.process.signal(Signal::Hup).unwrap();
        let is_taken = eventually(|| reloads(&self.process) > before, PATIENCE).await;
        assert!(is_taken, "{:#?}", self.process.stderr());
    }

    /// Ends it with SIGKILL and starts another one in its place.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn kill_and_start_again(&mut self) {
        self.process.kill().unwrap();
        self.process = run(self.version, self.folder.path(), self.port, &self.more).await;
    }

    /// Has it say that it will close.
    ///
    /// # Panics
    /// When it can't be told.
    pub async fn lame_duck(&self) {
        let signal = format!("ldm={}", self.process.pid());
        let program = Process::builder(self.version.program());
        let mut said = program.args(["--signal", &signal]).spawn().await.unwrap();
        assert!(said.wait(PATIENCE).await.unwrap().unwrap().success());
    }
}

async fn run(version: NatsVersion, folder: &Path, port: u16, more: &str) -> Process {
    let program = version.program();
    let there = program.exists();
    assert!(
        there,
        "{} is missing: run compat-tests/install",
        program.display()
    );
    let file = write_config(folder, port, more);
    let started = Process::builder(program)
        .arg("-c")
        .arg(&file)
        .ready(Ready::Line("Server is ready".to_owned()))
        .ready_within(PATIENCE)
        .spawn();
    started.await.unwrap()
}

fn write_config(folder: &Path, port: u16, more: &str) -> PathBuf {
    let mut config = format!("listen: 127.0.0.1:{port}\n{more}\n");
    if !more.contains("jetstream:") {
        let store = folder.join("js");
        writeln!(config, "jetstream {{ store_dir: {store:?} }}").unwrap();
    }
    let file = folder.join("nats.conf");
    std::fs::write(&file, config).unwrap();
    file
}
