//! A process with libzmq that does one job after the other.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

/// Longest wait for anything.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// Which libzmq, and what drives it.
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

pub(crate) struct Peer {
    library: Library,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Peer {
    pub(crate) async fn start(library: Library) -> Self {
        let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        // The program may go once it runs.
        let folder = tempfile::tempdir().unwrap();
        let mut command = match library {
            Library::Wheel => {
                let mut command = Command::new(python());
                command.arg(clients.join("zmq_peer.py"));
                command
            }
            Library::Debian => {
                let source = clients.join("zmq_peer.c");
                compiled(&source, folder.path()).await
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
        println!("libzmq {}", peer.answer().await["version"]);
        peer
    }

    /// Starts a job; comes back with the endpoint of its socket.
    pub(crate) async fn job(&mut self, job: &Value) -> String {
        let line = match self.library {
            Library::Wheel => job.to_string(),
            Library::Debian => words(job),
        };
        self.say(&line).await;
        let answer = self.answer().await;
        answer["bound"]
            .as_str()
            .unwrap_or_else(|| panic!("{job}: {answer}"))
            .to_owned()
    }

    /// Lets a job go on that was to `hold`.
    pub(crate) async fn go(&mut self) {
        self.say("").await;
    }

    async fn say(&mut self, line: &str) {
        let line = format!("{line}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
    }

    /// Waits for the end of the job.
    pub(crate) async fn done(&mut self) -> Value {
        let answer = self.answer().await;
        assert!(answer["error"].is_null(), "{answer}");
        answer["done"].clone()
    }

    async fn answer(&mut self) -> Value {
        let line = timeout(LIMIT, self.output.next_line())
            .await
            .expect("timed out")
            .unwrap();
        serde_json::from_str(&line.expect("the peer process exited")).unwrap()
    }
}

/// A job as `key=value` words.
fn words(job: &Value) -> String {
    let mut line = String::new();
    let mut word = |key: &str, value: &Value| {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Bool(on) => u8::from(*on).to_string(),
            // None has a list of more than one here.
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
                word("server_key", &keys["server"]);
                word("client_key", &keys["client"]);
                word("server_secret", &keys["server_secret"]);
                word("client_secret", &keys["client_secret"]);
            }
            ("options", Value::Object(options)) => {
                for (name, value) in options {
                    word(&name.to_lowercase(), value);
                }
            }
            (key, value) => word(key, value),
        }
    }
    line
}

/// Builds a C program with the library of the system. Each test has its own: they may run at once.
async fn compiled(source: &Path, folder: &Path) -> Command {
    let program = folder.join("peer");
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

/// The Python of the test environment.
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

/// One CURVE key pair for each side, in Z85.
pub(crate) struct Keys {
    pub(crate) server: weida_zmq::CurveSecret,
    pub(crate) client: weida_zmq::CurveSecret,
}

impl Keys {
    pub(crate) fn new() -> Self {
        Self {
            server: weida_zmq::curve_keypair().0,
            client: weida_zmq::curve_keypair().0,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let text = |octets: &[u8]| weida_zmq::z85::encode(octets).unwrap();
        json!({
            "server": text(&self.server.public().0),
            "server_secret": text(self.server.as_bytes()),
            "client": text(&self.client.public().0),
            "client_secret": text(self.client.as_bytes()),
        })
    }
}
