//! Helpers that run the `weida` command.

use std::io::{Seek, Write};
use std::path::Path;
use std::process::{ExitStatus, Output, Stdio};

use serde_json::Value;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::common::{private_dir, with_timeout};

pub(crate) const WEIDA: &str = env!("CARGO_BIN_EXE_weida");

/// Returns a command with empty stdin and piped output, which is killed on drop.
pub(crate) fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

pub(crate) fn weida(arguments: &[&str]) -> Command {
    command(WEIDA, arguments)
}

/// Runs `weida` to completion.
pub(crate) async fn run(arguments: &[&str]) -> Output {
    run_with_stdin(arguments, b"").await
}

pub(crate) async fn run_with_stdin(arguments: &[&str], stdin: &[u8]) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(stdin).unwrap();
    file.rewind().unwrap();
    let child = weida(arguments).stdin(file).spawn().unwrap();
    with_timeout(child.wait_with_output()).await.unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Sends the signal `name`, such as `TERM`, to `child`.
pub(crate) async fn signal(child: &Child, name: &str) {
    let line = format!("kill -{name} {}", child.id().unwrap());
    let status = command("sh", &["-c", &line]).status().await;
    assert!(status.unwrap().success());
}

/// A running `weida serve` and the address it printed.
pub(crate) struct ServerProcess {
    pub(crate) address: String,
    pub(crate) child: Child,
    pub(crate) stdout: Lines<BufReader<ChildStdout>>,
    /// Directory of the Unix socket, removed on drop.
    socket_dir: Option<tempfile::TempDir>,
}

impl ServerProcess {
    /// Serves `path` over QUIC.
    pub(crate) async fn start(arguments: &[&str], path: &str) -> Self {
        Self::start_with(arguments, path, Stdio::null()).await
    }

    pub(crate) async fn start_with(arguments: &[&str], path: &str, stdin: Stdio) -> Self {
        let url = format!("weida://127.0.0.1:0{path}");
        let server = Self::spawn(arguments, &url, stdin).await;
        let address = &server.address;
        assert!(address.starts_with("weida://sha256:"), "{address}");
        server
    }

    /// Serves `path` on a Unix socket.
    pub(crate) async fn unix(arguments: &[&str], path: &str) -> Self {
        let dir = private_dir();
        let addr = weida::UnixAddr {
            socket: dir.path().join("w.sock").to_str().unwrap().into(),
            path: path.into(),
        };
        let mut server = Self::spawn(arguments, &addr.to_string(), Stdio::null()).await;
        server.socket_dir = Some(dir);
        server
    }

    async fn spawn(arguments: &[&str], url: &str, stdin: Stdio) -> Self {
        let mut command = weida(&["serve"]);
        let mut child = command
            .args(arguments)
            .arg(url)
            .stdin(stdin)
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        Self {
            address: with_timeout(stdout.next_line()).await.unwrap().unwrap(),
            child,
            stdout,
            socket_dir: None,
        }
    }

    /// Returns the address of another path on this server.
    pub(crate) fn url_for_path(&self, path: &str) -> String {
        let (base, _) = self.address.rsplit_once('/').unwrap();
        format!("{base}{path}")
    }

    /// Returns the address with one digit of the fingerprint changed.
    pub(crate) fn with_wrong_pin(&self) -> String {
        let mut address = self.address.clone();
        let index = "weida://sha256:".len();
        let digit = if &address[index..=index] == "0" {
            "1"
        } else {
            "0"
        };
        address.replace_range(index..=index, digit);
        address
    }
}

/// A running command with piped standard streams.
pub(crate) struct CliProcess {
    pub(crate) child: Child,
    pub(crate) stdin: Option<ChildStdin>,
    pub(crate) stdout: Lines<BufReader<ChildStdout>>,
    stderr: Lines<BufReader<ChildStderr>>,
}

impl CliProcess {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let mut child = weida(arguments).stdin(Stdio::piped()).spawn().unwrap();
        Self {
            stdin: child.stdin.take(),
            stdout: BufReader::new(child.stdout.take().unwrap()).lines(),
            stderr: BufReader::new(child.stderr.take().unwrap()).lines(),
            child,
        }
    }

    /// Starts `weida serve` and returns it with the address that it printed.
    pub(crate) async fn serve(arguments: &[&str], url: &str) -> (Self, String) {
        let mut all = vec!["serve"];
        all.extend_from_slice(arguments);
        all.push(url);
        let mut process = Self::start(&all);
        let address = process.read_line().await;
        (process, address)
    }

    pub(crate) async fn write_line(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().unwrap();
        stdin.write_all(line.as_bytes()).await.unwrap();
        stdin.write_all(b"\n").await.unwrap();
        stdin.flush().await.unwrap();
    }

    pub(crate) async fn read_line(&mut self) -> String {
        with_timeout(self.stdout.next_line())
            .await
            .unwrap()
            .unwrap()
    }

    /// Reads stderr until a line contains `text`.
    pub(crate) async fn wait_for_stderr(&mut self, text: &str) {
        loop {
            let line = with_timeout(self.stderr.next_line()).await.unwrap();
            if line.expect("the process is still running").contains(text) {
                return;
            }
        }
    }
}

pub(crate) fn unix_url(dir: &Path, name: &str, path: &str) -> String {
    let socket = dir.join(name);
    format!(
        "weida+unix://{}{path}",
        socket.to_str().unwrap().replace('/', "%2F")
    )
}

pub(crate) const ANY_PORT_URL: &str = "weida://127.0.0.1:0/x";

/// Parses stdout, which must be a single line of JSON.
#[track_caller]
pub(crate) fn stdout_json(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text.lines().count(), 1, "{text}{}", stderr(output));
    serde_json::from_str(&text).unwrap()
}

#[track_caller]
pub(crate) fn assert_percentiles_ordered(latencies: &Value) {
    let value = |key: &str| {
        latencies[key]
            .as_f64()
            .unwrap_or_else(|| panic!("{key}: {latencies}"))
    };
    assert!(value("min") > 0.0, "{latencies}");
    let keys = ["min", "p50", "p90", "p99", "max"];
    assert!(keys.map(value).is_sorted(), "{latencies}");
    assert!(
        value("min") <= value("avg") && value("avg") <= value("max"),
        "{latencies}"
    );
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Creates a temporary file of `bytes` bytes.
pub(crate) fn temp_file(bytes: usize) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), vec![b'x'; bytes]).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    (file, path)
}

/// Returns a command that runs `weida` from a shell, after the shell commands in `setup`.
pub(crate) fn weida_after(setup: &str) -> Command {
    let line = format!("{setup}; exec \"$0\" \"$@\"");
    command("sh", &["-c", &line, WEIDA])
}

pub(crate) async fn next_line(lines: &mut Lines<impl AsyncBufRead + Unpin>) -> String {
    with_timeout(lines.next_line()).await.unwrap().unwrap()
}

/// Starts a server and returns its process, its address and its remaining stdout.
pub(crate) async fn start_server(
    mut command: Command,
) -> (Child, String, Lines<impl AsyncBufRead + Unpin>) {
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address = next_line(&mut lines).await;
    (child, address, lines)
}

pub(crate) async fn stop(mut child: Child) -> ExitStatus {
    signal(&child, "TERM").await;
    with_timeout(child.wait()).await.unwrap()
}
