//! A gateway with five MQTT listeners that share their topics.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use weida_testkit::{Gateway, TestCa};

use super::ListenerAddress;

pub(super) struct Listeners {
    /// The listeners: TCP, TLS, WebSocket, WebSocket over TLS and a Unix socket.
    pub(super) listeners: [ListenerAddress; 5],
    _gateway: Gateway,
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

impl Listeners {
    pub(super) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = TestCa::new().unwrap();
        let ca = authority.write_to(folder.path()).unwrap();
        let server = authority.server(&["localhost", "127.0.0.1"]).unwrap();
        let (_, key) = server.write_to(folder.path(), "server").unwrap();
        std::fs::set_permissions(key, Permissions::from_mode(0o600)).unwrap();
        let uid = std::fs::metadata(folder.path()).unwrap().uid();
        let configuration = CONFIGURATION.replace("UID", &uid.to_string());
        let gateway = Gateway::run_in(folder.path().to_owned(), &configuration).await;
        let listener = |port, ca: Option<&Path>, websocket| ListenerAddress {
            port,
            socket: None,
            ca: ca.map(Path::to_owned),
            websocket,
        };
        let listeners = [
            listener(gateway.port("tcp").await, None, false),
            listener(gateway.port("tls").await, Some(&ca), false),
            listener(gateway.port("ws").await, None, true),
            listener(gateway.port("wss").await, Some(&ca), true),
            ListenerAddress {
                port: 0,
                socket: Some(folder.path().join("mqtt.sock")),
                ca: None,
                websocket: false,
            },
        ];
        Self {
            listeners,
            _gateway: gateway,
            _folder: folder,
        }
    }

    pub(super) fn tcp(&self) -> &ListenerAddress {
        &self.listeners[0]
    }
}
