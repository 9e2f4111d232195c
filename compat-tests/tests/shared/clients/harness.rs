//! A gateway with five MQTT listeners that share their topics.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use weida_testkit::{Process, Ready, TestCa, bin};

use super::peer::ListenerAddress;

pub(crate) struct TestGateway {
    /// The listeners: TCP, TLS, WebSocket, WebSocket over TLS and a Unix socket.
    pub(crate) listeners: [ListenerAddress; 5],
    _process: Process,
    _folder: tempfile::TempDir,
}

/// `UID` is replaced with the ID of the user that runs the tests.
const CONFIGURATION: &str = r##"
[gateway]
data_dir = "data"
[admin]
bind = "127.0.0.1:0"
[[acl]]
principals = ["anonymous", "uid:UID"]
publish = ["#"]
subscribe = ["#"]
[[listener]]
name = "tcp"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
mqtt = { group = "all", share_strategy = "round-robin" }
[[listener]]
name = "tls"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
tls = { cert_file = "server.pem", key_file = "server.key" }
mqtt = { group = "all", share_strategy = "round-robin" }
[[listener]]
name = "ws"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
mqtt = { group = "all", share_strategy = "round-robin", websocket = {} }
[[listener]]
name = "wss"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
anonymous_sessions = true
tls = { cert_file = "server.pem", key_file = "server.key" }
mqtt = { group = "all", share_strategy = "round-robin", websocket = {} }
[[listener]]
name = "unix"
protocol = "mqtt"
bind = "unix:mqtt.sock"
auth = ["unix-peer"]
mqtt = { group = "all", share_strategy = "round-robin" }
"##;

impl TestGateway {
    pub(crate) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = TestCa::new().unwrap();
        let ca = authority.write_to(folder.path()).unwrap();
        let server = authority.server(&["localhost", "127.0.0.1"]).unwrap();
        let (_, key) = server.write_to(folder.path(), "server").unwrap();
        std::fs::set_permissions(key, Permissions::from_mode(0o600)).unwrap();
        let uid = std::fs::metadata(folder.path()).unwrap().uid();
        let configuration = CONFIGURATION.replace("UID", &uid.to_string());
        std::fs::write(folder.path().join("gateway.toml"), configuration).unwrap();
        let process = run(folder.path()).await;
        let listener = |name: &str, ca: Option<&Path>, websocket| ListenerAddress {
            port: port(&process, name),
            socket: None,
            ca: ca.map(Path::to_owned),
            websocket,
        };
        let listeners = [
            listener("tcp", None, false),
            listener("tls", Some(&ca), false),
            listener("ws", None, true),
            listener("wss", Some(&ca), true),
            ListenerAddress {
                port: 0,
                socket: Some(folder.path().join("mqtt.sock")),
                ca: None,
                websocket: false,
            },
        ];
        Self {
            listeners,
            _process: process,
            _folder: folder,
        }
    }

    pub(crate) fn tcp(&self) -> &ListenerAddress {
        &self.listeners[0]
    }
}

/// Runs a gateway with the `gateway.toml` in `folder`.
pub(crate) async fn run(folder: &Path) -> Process {
    Process::builder(bin("weida-gateway").unwrap())
        .args(["--config", "gateway.toml", "--log-format", "json", "run"])
        .current_dir(folder)
        .ready(Ready::Line("ready".to_owned()))
        .ready_within(Duration::from_secs(30))
        .grace(Duration::from_secs(12))
        .spawn()
        .await
        .unwrap()
}

/// Returns a listener's port from the gateway's log.
pub(crate) fn port(process: &Process, name: &str) -> u16 {
    let lines = process.stderr();
    let bound = lines
        .iter()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .find(|line| line["msg"] == "listening" && line["listener"] == name);
    let bound = bound.unwrap_or_else(|| panic!("no {name} in {lines:#?}"));
    let addr = bound["addr"].as_str().unwrap();
    addr.rsplit(':').next().unwrap().parse().unwrap()
}
