//! Libraries of other languages: a script each, one JSON object a line in, one out.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::peer::{Connect, LIMIT, Message, Peer};

pub(crate) struct Script {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Script {
    pub(crate) fn paho() -> Self {
        Self::start(python(), "mqtt_paho.py")
    }

    pub(crate) fn aiomqtt() -> Self {
        Self::start(python(), "mqtt_aiomqtt.py")
    }

    pub(crate) fn mqtt_js() -> Self {
        Self::start("node".into(), "mqtt_js.js")
    }

    fn start(program: PathBuf, name: &str) -> Self {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        let mut process = Command::new(program)
            .arg(script.join(name))
            .env("NODE_PATH", cache().join("node/node_modules"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            input: process.stdin.take().unwrap(),
            output: BufReader::new(process.stdout.take().unwrap()).lines(),
            _process: process,
        }
    }

    pub(crate) async fn tell(&mut self, job: Value) -> Value {
        let answer = self.try_tell(job.clone()).await;
        assert!(answer["error"].is_null(), "{job}: {answer}");
        answer
    }

    /// The answer may be an `error`.
    pub(crate) async fn try_tell(&mut self, job: Value) -> Value {
        let line = format!("{job}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
        // The script gives up first, and says on what.
        let answer = timeout(LIMIT, self.output.next_line()).await;
        let answer = answer.expect("a response in time").unwrap();
        let answer = answer.expect("the script is running; run compat-tests/install");
        serde_json::from_str(&answer).unwrap()
    }
}

impl Peer for Script {
    const WEBSOCKET: bool = true;

    async fn connect(&mut self, id: &str, how: &Connect) {
        self.tell(json!({
            "do": "connect", "as": id, "version": how.version.level(), "clean": how.clean, "expiry": how.expiry_secs,
            "port": how.door.port, "socket": how.door.socket, "ca": how.door.ca, "websocket": how.door.websocket,
        }))
        .await;
    }

    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8 {
        let job = json!({"do": "subscribe", "as": id, "filter": filter, "qos": qos});
        let granted = self.tell(job).await["granted"].as_u64().unwrap();
        u8::try_from(granted).unwrap()
    }

    async fn publish(&mut self, id: &str, message: &Message) {
        self.tell(json!({
            "do": "publish", "as": id, "topic": message.topic, "payload": message.payload, "qos": message.qos,
            "retain": message.retain,
        }))
        .await;
    }

    async fn receive(&mut self, id: &str) -> Message {
        let came = self.tell(json!({"do": "receive", "as": id})).await;
        let text = |key: &str| came[key].as_str().unwrap().to_owned();
        Message {
            topic: text("topic"),
            payload: text("payload"),
            qos: u8::try_from(came["qos"].as_u64().unwrap()).unwrap(),
            retain: came["retain"].as_bool().unwrap(),
        }
    }

    async fn disconnect(&mut self, id: &str) {
        self.tell(json!({"do": "disconnect", "as": id})).await;
    }
}

/// Where `compat-tests/install` puts things.
fn cache() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("weida")
}

/// The Python of the test environment.
fn python() -> PathBuf {
    let venv: Option<OsString> = std::env::var_os("WEIDA_VENV");
    let python = venv
        .map_or_else(|| cache().join("venv"), PathBuf::from)
        .join("bin/python");
    assert!(
        python.exists(),
        "{} is missing: run compat-tests/install",
        python.display()
    );
    python
}
