//! Three NATS servers, three gateways and HAProxy, each on a host of its own.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use weida_testkit::{NatsVersion, Process, Signal, run_command};

use super::jetstream::JetStream;
use super::network::Host;
use super::plan::Plan;

const MQTT_PORT: u16 = 1883;
const MONITORING_PORT: u16 = 8222;
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// A program with its host, folder and log file.
pub(super) struct Node {
    pub(super) name: String,
    /// `None` while the test keeps the program stopped.
    process: Option<Process>,
    pub(super) host: Host,
    pub(super) folder: TempDir,
    program: PathBuf,
    log: PathBuf,
}

impl Node {
    fn new(name: String, host: Host, program: &Path, logs: &Path) -> Self {
        let log = logs.join(format!("{name}.log"));
        std::fs::write(&log, "").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let program = program.to_owned();
        Self {
            name,
            process: None,
            host,
            folder,
            program,
            log,
        }
    }

    fn config(&self) -> PathBuf {
        self.folder.path().join("config")
    }

    pub(super) async fn start(&mut self) {
        let arguments: &[&str] = match self.name.split('-').next() {
            Some("gateway") => &["--config", "config", "run"],
            Some("nats") => &["--config", "config"],
            _ => &["-f", "config"],
        };
        let command = self.host.command(&self.program, &self.log).args(arguments);
        let command = command
            .current_dir(self.folder.path())
            .grace(Duration::ZERO);
        self.process = Some(command.spawn().await.unwrap());
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        // If the process has exited, `has_exited` reports that.
        drop(self.process.as_mut().unwrap().signal(signal));
    }

    pub(super) fn kill(&mut self) {
        self.process.take().unwrap().kill().unwrap();
    }

    /// Sends SIGTERM, and returns whether the process exits within `limit`.
    pub(super) async fn stop(&mut self, limit: Duration) -> bool {
        self.signal(Signal::Term);
        let mut process = self.process.take().unwrap();
        process.wait(limit).await.unwrap().is_some()
    }

    /// Returns whether the process has ended although the test did not stop it.
    pub(super) fn has_exited(&mut self) -> bool {
        self.process
            .as_mut()
            .is_some_and(|process| !process.is_running())
    }

    pub(super) fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    pub(super) fn mqtt_address(&self) -> SocketAddr {
        (self.host.address, MQTT_PORT).into()
    }

    /// Returns the `cluster` object of a gateway's status.
    async fn cluster_status(&self) -> Option<Value> {
        let socket = UnixStream::connect(self.folder.path().join("data/admin.sock"));
        let body = get(socket.await.ok()?, "/api/v1/status").await?;
        Some(serde_json::from_str::<Value>(&body).ok()?["cluster"].take())
    }

    async fn responds_ok(&self, port: u16, path: &str) -> bool {
        match timeout(HTTP_TIMEOUT, TcpStream::connect((self.host.address, port))).await {
            Ok(Ok(stream)) => get(stream, path).await.is_some(),
            _ => false,
        }
    }
}

/// Returns the body of an HTTP response with status 200.
async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> Option<String> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    timeout(HTTP_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .ok()?
        .ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1) == Some("200")).then(|| body.to_owned())
}

pub(super) struct Deployment {
    pub(super) gateways: Vec<Node>,
    pub(super) servers: Vec<Node>,
    /// HAProxy, which shares its host with the clients.
    pub(super) balancer: Node,
    pub(super) jetstream: JetStream,
}

impl Deployment {
    /// Configures all programs, and starts the NATS servers and the balancer.
    pub(super) async fn new(plan: &Plan, logs: &Path) -> Self {
        let haproxy = Path::new("/usr/sbin/haproxy");
        let nats = NatsVersion::Current.program();
        for program in [haproxy, &nats] {
            assert!(
                program.exists(),
                "{program:?} is missing: run compat-tests/install"
            );
        }
        let host = Host::bridge(plan.subnet);
        let mut balancer = Node::new("haproxy".to_owned(), host, haproxy, logs);
        let mut servers = Vec::new();
        let mut gateways = Vec::new();
        for number in 1..=3 {
            let host = Host::new(plan.subnet, 10 + number).await;
            servers.push(Node::new(format!("nats-{number}"), host, &nats, logs));
            let host = Host::new(plan.subnet, 20 + number).await;
            gateways.push(Node::new(
                format!("gateway-{number}"),
                host,
                &plan.gateway,
                logs,
            ));
        }
        let addresses = Vec::from_iter(servers.iter().map(|server| server.host.address));
        let urls = |port| Vec::from_iter(addresses.iter().map(|ip| format!("nats://{ip}:{port}")));
        for server in &mut servers {
            let name = &server.name;
            let routes = urls(6222);
            let config = format!(
                "server_name: {name}\nhttp_port: {MONITORING_PORT}\njetstream {{ store_dir: js }}\n\
                 cluster {{ name: nats, port: 6222, routes: {routes:?} }}"
            );
            std::fs::write(server.config(), config).unwrap();
            server.start().await;
        }
        let key = gateways[0].folder.path().join("key");
        for gateway in &gateways {
            let config = gateway_config(plan, &key, &balancer, &urls(4222));
            std::fs::write(gateway.config(), config).unwrap();
        }
        let config = gateways[0].config();
        let init = ["--config", config.to_str().unwrap(), "identity", "init"];
        let (code, _, errors) = run_command(&plan.gateway, &init, b"").await;
        assert_eq!(code, Some(0), "{errors}");
        std::fs::write(
            balancer.config(),
            balancer_config(plan, &balancer, &gateways),
        )
        .unwrap();
        balancer.start().await;
        let jetstream = JetStream::connect(addresses.into_iter()).await;
        Self {
            gateways,
            servers,
            balancer,
            jetstream,
        }
    }

    pub(super) fn nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.gateways
            .iter_mut()
            .chain(&mut self.servers)
            .chain([&mut self.balancer])
    }

    /// Returns whether every server is healthy and every stream has three current replicas.
    pub(super) async fn is_replicated(&self) -> bool {
        for server in &self.servers {
            if !server.responds_ok(MONITORING_PORT, "/healthz").await {
                return false;
            }
        }
        self.jetstream.is_replicated().await
    }

    /// Returns the index of the active gateway, if all have joined and the others are standbys.
    pub(super) async fn active_gateway(&self) -> Option<usize> {
        let mut active = Vec::new();
        for (index, gateway) in self.gateways.iter().enumerate() {
            let status = gateway.cluster_status().await?;
            if gateway.responds_ok(7480, "/readyz").await {
                active.push(index);
            } else if status["role"] != "standby" {
                return None;
            }
        }
        match active[..] {
            [index] => Some(index),
            _ => None,
        }
    }

    /// Returns how often a gateway has lost its lease or its place in a log.
    pub(super) fn fencings(&self) -> usize {
        self.gateways
            .iter()
            .map(|gateway| gateway.log().matches("CLU005").count())
            .sum()
    }
}

fn gateway_config(plan: &Plan, key: &Path, balancer: &Node, urls: &[String]) -> String {
    let lease = plan.lease.as_secs();
    let balancer = balancer.host.address;
    format!(
        r##"
gateway = {{ data_dir = "data", allow_inline_secrets = true }}
identity.key_file = {key:?}
store.min_free_disk = "0B"
admin = {{ bind = "0.0.0.0:7480", token = "0123456789abcdef0123456789abcdef" }}

[cluster]
name = "plant"
broker = "nats"
lease = "{lease}s"

[[broker]]
name = "nats"
url = {urls:?}

[[listener]]
name = "devices"
protocol = "mqtt"
bind = "0.0.0.0:{MQTT_PORT}"
proxy_protocol = ["{balancer}"]
auth = ["anonymous"]
anonymous_sessions = true
mqtt.queue_messages = 100000 # A full queue would drop messages.

[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]

[[route]]
name = "readings"
from = {{ listener = "devices", topic = "plant/#" }}
to = {{ broker = "nats", expect_stream = "READINGS" }}
ordering = "per-key"

[[route]]
name = "jobs"
from = {{ broker = "nats", stream = "JOBS", consumer = "workers" }}
to = {{ listener = "devices" }}
ordering = "none"
"##
    )
}

fn balancer_config(plan: &Plan, balancer: &Node, gateways: &[Node]) -> String {
    let connections = 2 * plan.devices + 200;
    let address = balancer.mqtt_address();
    let interval = (plan.lease / 20).as_millis();
    let mut config = format!(
        "global
            maxconn {connections}
        listen mqtt
            bind {address}
            balance leastconn
            timeout connect 2s
            timeout check 2s
            timeout client 1h
            timeout server 1h
            option redispatch 1
            option httpchk GET /readyz
            default-server check port 7480 inter {interval}ms fall 2 rise 1
            default-server send-proxy-v2 on-marked-down shutdown-sessions\n"
    );
    for gateway in gateways {
        writeln!(config, "server {} {}", gateway.name, gateway.mqtt_address()).unwrap();
    }
    config
}
