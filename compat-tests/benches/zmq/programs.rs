//! Runs the benchmark roles as child processes and collects their results.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use weida_testkit::{Process, ProcessBuilder, Ready};

use super::harness::Contender;
use super::role::Role;
use crate::harness::BenchResult;

/// The argument that runs this program as a single role.
pub(crate) const FLAG: &str = "--play";

const ANY_PORT: &str = "tcp://127.0.0.1:*";
/// Time that a process may take beyond its window, to connect and warm up.
const STARTUP_ALLOWANCE: Duration = Duration::from_secs(20);

/// The executables of all contenders.
pub(crate) struct Programs {
    rust: PathBuf,
    libzmq: PathBuf,
    _dir: TempDir,
}

/// The parameters of one sample.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SampleParams {
    pub(crate) contender: Contender,
    pub(crate) bytes: usize,
    pub(crate) window: Duration,
}

impl Programs {
    /// Compiles the C program against the system's libzmq.
    pub(crate) fn build() -> BenchResult<Self> {
        let dir = tempfile::tempdir()?;
        let libzmq = dir.path().join("libzmq");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/zmq/libzmq.c");
        let built = Command::new("cc")
            .args(["-O2", "-Wall", "-Wextra", "-Werror", "-o"])
            .arg(&libzmq)
            .args([source, "-lzmq", "-lpthread"])
            .output()
            .map_err(|error| format!("cc: {error}"))?;
        if !built.status.success() {
            let errors = String::from_utf8_lossy(&built.stderr);
            return Err(format!("run compat-tests/install: {errors}").into());
        }
        let rust = std::env::current_exe()?;
        Ok(Self {
            rust,
            libzmq,
            _dir: dir,
        })
    }

    fn command(&self, params: SampleParams, role: Role, endpoint: &str) -> ProcessBuilder {
        let builder = match params.contender {
            Contender::Reference => Process::builder(&self.libzmq),
            Contender::Ours | Contender::Third => {
                Process::builder(&self.rust).args([FLAG, params.contender.as_str()])
            }
        };
        let seconds = params.window.as_secs_f64().to_string();
        builder.args([role.as_str(), endpoint, &params.bytes.to_string(), &seconds])
    }

    /// Starts a role that binds. Returns its process and endpoint.
    pub(crate) async fn start_bound(
        &self,
        params: SampleParams,
        role: Role,
    ) -> BenchResult<(Process, String)> {
        let ready = Ready::Line("tcp://".to_owned());
        let process = self.command(params, role, ANY_PORT).ready(ready);
        let process = process.spawn().await?;
        let first = process.stdout().into_iter().next();
        let endpoint = first.ok_or("the process printed no endpoint")?;
        Ok((process, endpoint))
    }

    /// Runs two roles over TCP and returns the result of the measuring one.
    pub(crate) async fn run_pair(
        &self,
        params: SampleParams,
        binds: Role,
        connects: Role,
    ) -> BenchResult<f64> {
        let (bound, endpoint) = self.start_bound(params, binds).await?;
        let connected = self.command(params, connects, &endpoint).spawn().await;
        let connected = connected?;
        if binds.prints_result() {
            let measured = read_result(bound, params.window).await;
            drop(connected);
            measured
        } else {
            read_result(connected, params.window).await
        }
    }

    /// Runs a role that needs no peer.
    pub(crate) async fn run_single(&self, params: SampleParams, role: Role) -> BenchResult<f64> {
        let process = self.command(params, role, "-").spawn().await;
        read_result(process?, params.window).await
    }
}

/// Waits for a process and parses the result on its last line.
async fn read_result(mut process: Process, window: Duration) -> BenchResult<f64> {
    let exit = process.wait(window + STARTUP_ALLOWANCE).await;
    let lines = process.stdout();
    match exit? {
        Some(status) if status.success() => lines
            .last()
            .and_then(|line| line.parse().ok())
            .ok_or_else(|| format!("no result in {lines:?}").into()),
        Some(_) => Err(process.stderr().join("\n").into()),
        None => Err("the process timed out".into()),
    }
}
