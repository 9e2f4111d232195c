//! Helpers that run the `weida` command.

use std::io::{Seek, Write};
use std::process::{Output, Stdio};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::common::with_timeout;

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
        let dir = tempfile::tempdir().unwrap();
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

    /// Stops the server with SIGTERM and returns its stderr.
    pub(crate) async fn stop(mut self) -> String {
        signal(&self.child, "TERM").await;
        let mut output = String::new();
        let mut stderr = self.child.stderr.take().unwrap();
        with_timeout(stderr.read_to_string(&mut output))
            .await
            .unwrap();
        output
    }
}
