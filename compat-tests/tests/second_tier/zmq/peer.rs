//! A libzmq peer in a child process, which runs jobs that are described in JSON.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

/// Timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The libzmq build to test against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Library {
    /// The build inside pyzmq.
    Wheel,
    /// The system's build, through a C program.
    Debian,
}

impl Library {
    pub(crate) const BOTH: [Self; 2] = [Self::Wheel, Self::Debian];
}

pub(crate) struct LibzmqPeer {
    library: Library,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl LibzmqPeer {
    pub(crate) async fn start(library: Library) -> Self {
        let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        // The binary can be deleted once it has started.
        let dir = tempfile::tempdir().unwrap();
        let mut command = match library {
            Library::Wheel => {
                let mut command = Command::new(python());
                command.arg(clients.join("zmq_peer.py"));
                command
            }
            Library::Debian => {
                let source = clients.join("zmq_peer.c");
                compile(&source, dir.path()).await
            }
        };
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut peer = Self {
            library,
            input: process.stdin.take().unwrap(),
            output: BufReader::new(process.stdout.take().unwrap()).lines(),
            _process: process,
        };
        println!("libzmq {}", peer.read_reply().await["version"]);
        peer
    }

    /// Starts a job and returns the endpoint of its socket.
    pub(crate) async fn start_job(&mut self, job: &Value) -> String {
        let line = match self.library {
            Library::Wheel => job.to_string(),
            Library::Debian => to_key_values(job),
        };
        self.write_line(&line).await;
        let reply = self.read_reply().await;
        reply["bound"]
            .as_str()
            .unwrap_or_else(|| panic!("{job}: {reply}"))
            .to_owned()
    }

    /// Resumes a job that was started with `hold`.
    pub(crate) async fn resume(&mut self) {
        self.write_line("").await;
    }

    async fn write_line(&mut self, line: &str) {
        let line = format!("{line}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
    }

    /// Waits for the job to finish and returns its result.
    pub(crate) async fn finish_job(&mut self) -> Value {
        let reply = self.read_reply().await;
        assert!(reply["error"].is_null(), "{reply}");
        reply["done"].clone()
    }

    async fn read_reply(&mut self) -> Value {
        let line = timeout(TIMEOUT, self.output.next_line())
            .await
            .expect("timed out")
            .unwrap();
        serde_json::from_str(&line.expect("the peer process exited")).unwrap()
    }
}

/// Encodes a job as `key=value` pairs for the C peer.
fn to_key_values(job: &Value) -> String {
    let mut line = String::new();
    let mut push_pair = |key: &str, value: &Value| {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Bool(flag) => u8::from(*flag).to_string(),
            // Jobs for the C peer never have more than one list item.
            Value::Array(list) => match list.first() {
                Some(first) => first.as_str().unwrap().to_owned(),
                None => return,
            },
            other => other.to_string(),
        };
        line.push_str(&format!("{key}={value} "));
    };
    for (key, value) in job.as_object().unwrap() {
        match (key.as_str(), value) {
            ("keys", keys) => {
                push_pair("server_key", &keys["server"]);
                push_pair("client_key", &keys["client"]);
                push_pair("server_secret", &keys["server_secret"]);
                push_pair("client_secret", &keys["client_secret"]);
            }
            ("options", Value::Object(options)) => {
                for (name, value) in options {
                    push_pair(&name.to_lowercase(), value);
                }
            }
            (key, value) => push_pair(key, value),
        }
    }
    line
}

/// Compiles the C peer against the system's libzmq. Each test builds its own copy, because tests
/// run concurrently.
async fn compile(source: &Path, dir: &Path) -> Command {
    let program = dir.join("peer");
    let built = Command::new("cc")
        .args(["-O1", "-Wall", "-Werror", "-o"])
        .arg(&program)
        .arg(source)
        .args(["-lzmq", "-lpthread"])
        .output()
        .await
        .unwrap();
    let errors = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "run compat-tests/install: {errors}");
    Command::new(program)
}

/// Returns the Python interpreter of the test environment.
fn python() -> PathBuf {
    let venv = std::env::var_os("WEIDA_VENV").map_or_else(
        || {
            let cache = std::env::var_os("XDG_CACHE_HOME").map_or_else(
                || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache"),
                PathBuf::from,
            );
            cache.join("weida/venv")
        },
        PathBuf::from,
    );
    let python = venv.join("bin/python");
    assert!(
        python.exists(),
        "{} is missing: run compat-tests/install",
        python.display()
    );
    python
}

/// CURVE secret keys for both sides.
pub(crate) struct CurveKeys {
    pub(crate) server: weida_zmq::CurveSecret,
    pub(crate) client: weida_zmq::CurveSecret,
}

impl CurveKeys {
    pub(crate) fn new() -> Self {
        Self {
            server: weida_zmq::curve_keypair().0,
            client: weida_zmq::curve_keypair().0,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let text = |bytes: &[u8]| weida_zmq::z85::encode(bytes).unwrap();
        json!({
            "server": text(&self.server.public().0),
            "server_secret": text(self.server.as_bytes()),
            "client": text(&self.client.public().0),
            "client_secret": text(self.client.as_bytes()),
        })
    }
}
