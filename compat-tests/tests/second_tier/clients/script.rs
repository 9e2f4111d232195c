//! Drives client libraries of other languages through scripts that exchange one JSON object per
//! line.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;
use weida_compat_tests::clients::{ClientDriver, Connect, Message, STEP_TIMEOUT};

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

    pub(crate) async fn call(&mut self, command: Value) -> Value {
        let response = self.try_call(command.clone()).await;
        assert!(response["error"].is_null(), "{command}: {response}");
        response
    }

    /// Sends a command and returns the response, which may contain an `error`.
    pub(crate) async fn try_call(&mut self, command: Value) -> Value {
        let line = format!("{command}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
        // The script's own timeout is shorter, and its error names the step.
        let response = timeout(STEP_TIMEOUT, self.output.next_line()).await;
        let response = response.expect("a response in time").unwrap();
        let response = response.expect("the script is running; run compat-tests/install");
        serde_json::from_str(&response).unwrap()
    }
}

impl ClientDriver for Script {
    const WEBSOCKET: bool = true;

    async fn connect(&mut self, id: &str, options: &Connect) {
        self.call(json!({
            "do": "connect", "as": id, "version": options.version.level(),
            "clean": options.clean, "expiry": options.expiry_secs,
            "port": options.listener.port, "socket": options.listener.socket,
            "ca": options.listener.ca, "websocket": options.listener.websocket,
        }))
        .await;
    }

    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8 {
        let command = json!({"do": "subscribe", "as": id, "filter": filter, "qos": qos});
        let granted = self.call(command).await["granted"].as_u64().unwrap();
        u8::try_from(granted).unwrap()
    }

    async fn publish(&mut self, id: &str, message: &Message) {
        self.call(json!({
            "do": "publish", "as": id, "topic": message.topic, "payload": message.payload,
            "qos": message.qos, "retain": message.retain,
        }))
        .await;
    }

    async fn receive(&mut self, id: &str) -> Message {
        let response = self.call(json!({"do": "receive", "as": id})).await;
        let text = |key: &str| response[key].as_str().unwrap().to_owned();
        Message {
            topic: text("topic"),
            payload: text("payload"),
            qos: u8::try_from(response["qos"].as_u64().unwrap()).unwrap(),
            retain: response["retain"].as_bool().unwrap(),
        }
    }

    async fn disconnect(&mut self, id: &str) {
        self.call(json!({"do": "disconnect", "as": id})).await;
    }
}

/// Returns the folder into which `compat-tests/install` installs.
pub(crate) fn cache() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("weida")
}

/// Returns the Python interpreter of the test environment.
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
