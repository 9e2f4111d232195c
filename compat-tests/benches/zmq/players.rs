//! Players as processes: two meet over tcp, or one is alone, and one of them measures.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use weida_testkit::{Process, ProcessBuilder, Ready};

use super::harness::Contender;
use super::role::Role;

/// Makes this program one player.
pub(crate) const FLAG: &str = "--play";

const ANYWHERE: &str = "tcp://127.0.0.1:*";
/// What a player may need beyond its window, to connect and to warm up.
const START: Duration = Duration::from_secs(20);

/// Where the programs of all contenders are.
pub(crate) struct Players {
    rust: PathBuf,
    libzmq: PathBuf,
    _folder: TempDir,
}

/// What is played.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part {
    pub(crate) contender: Contender,
    pub(crate) bytes: usize,
    pub(crate) window: Duration,
}

impl Players {
    /// Builds the one in C with the library of the system.
    pub(crate) fn find() -> Result<Self, String> {
        let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
        let libzmq = folder.path().join("libzmq");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/zmq/libzmq.c");
        let built = Command::new("cc")
            .args(["-O2", "-Wall", "-Wextra", "-Werror", "-o"])
            .arg(&libzmq)
            .args([source, "-lzmq", "-lpthread"])
            .output()
            .map_err(|error| format!("cc: {error}"))?;
        if !built.status.success() {
            let errors = String::from_utf8_lossy(&built.stderr);
            return Err(format!("run compat-tests/install: {errors}"));
        }
        let rust = std::env::current_exe().map_err(|error| error.to_string())?;
        Ok(Self {
            rust,
            libzmq,
            _folder: folder,
        })
    }

    fn player(&self, part: Part, role: Role, endpoint: &str) -> ProcessBuilder {
        let builder = match part.contender {
            Contender::Peer => Process::builder(&self.libzmq),
            Contender::Ours | Contender::Third => {
                Process::builder(&self.rust).args([FLAG, part.contender.word()])
            }
        };
        let seconds = part.window.as_secs_f64().to_string();
        builder.args([role.word(), endpoint, &part.bytes.to_string(), &seconds])
    }

    /// One that binds, and where.
    pub(crate) async fn bound(&self, part: Part, role: Role) -> Result<(Process, String), String> {
        let ready = Ready::Line("tcp://".to_owned());
        let player = self.player(part, role, ANYWHERE).ready(ready);
        let player = player.spawn().await.map_err(|error| error.to_string())?;
        let first = player.stdout().into_iter().next();
        let endpoint = first.ok_or("the process printed no endpoint")?;
        Ok((player, endpoint))
    }

    /// Plays both roles and waits for what the measuring one says.
    pub(crate) async fn meet(
        &self,
        part: Part,
        binds: Role,
        connects: Role,
    ) -> Result<f64, String> {
        let (bound, endpoint) = self.bound(part, binds).await?;
        let connected = self.player(part, connects, &endpoint).spawn().await;
        let connected = connected.map_err(|error| error.to_string())?;
        if binds.measures() {
            let measured = result(bound, part.window).await;
            drop(connected);
            measured
        } else {
            result(connected, part.window).await
        }
    }

    /// Plays a role that needs nobody else.
    pub(crate) async fn alone(&self, part: Part, role: Role) -> Result<f64, String> {
        let player = self.player(part, role, "-").spawn().await;
        result(player.map_err(|error| error.to_string())?, part.window).await
    }
}

/// The number that a player ends with.
async fn result(mut player: Process, window: Duration) -> Result<f64, String> {
    let ended = player.wait(window + START).await;
    let lines = player.stdout();
    match ended.map_err(|error| error.to_string())? {
        Some(status) if status.success() => lines
            .last()
            .and_then(|line| line.parse().ok())
            .ok_or_else(|| format!("no result in {lines:?}")),
        Some(_) => Err(player.stderr().join("\n")),
        None => Err("the process timed out".to_owned()),
    }
}
