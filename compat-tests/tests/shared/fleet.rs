//! Runs independent gateways behind HAProxy, with the files in `docker/fleet`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use weida_testkit::{Process, Ready, free_address};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the gateways' configuration for the NATS server at `url`.
pub(crate) fn jetstream_config(url: &str) -> String {
    shipped_file("jetstream.toml").replace("nats://nats:4222", url)
}

/// Returns the gateways' configuration for the Kafka broker at `address`.
pub(crate) fn kafka_config(address: SocketAddr) -> String {
    shipped_file("kafka.toml").replace("kafka:9092", &address.to_string())
}

fn shipped_file(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/fleet");
    std::fs::read_to_string(folder.join(name)).unwrap()
}

/// A gateway of a fleet.
pub(crate) struct Member {
    pub(crate) process: Process,
    mqtt: SocketAddr,
    admin: SocketAddr,
    program: PathBuf,
    folder: TempDir,
}

impl Member {
    /// Starts a gateway with an empty store, and waits until its routes are connected.
    pub(crate) async fn start(program: PathBuf, config: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = config.replace("10.203.84.200", "127.0.0.1");
        std::fs::write(folder.path().join("gateway.toml"), config).unwrap();
        Self::start_in(program, folder).await
    }

    /// Starts a gateway that has exited again, with its store and a new address.
    pub(crate) async fn start_again(self) -> Self {
        Self::start_in(self.program, self.folder).await
    }

    async fn start_in(program: PathBuf, folder: TempDir) -> Self {
        let mqtt = free_address();
        let admin = free_address();
        let process = Process::builder(&program)
            .args(["run", "--config", "gateway.toml"])
            .env("WEIDA_GATEWAY__GATEWAY__DATA_DIR", "data")
            .env("WEIDA_GATEWAY__STORE__MIN_FREE_DISK", "0B")
            .env("WEIDA_GATEWAY__ADMIN__BIND", admin.to_string())
            .env("WEIDA_GATEWAY__LISTENER__DEVICES__BIND", mqtt.to_string())
            .current_dir(folder.path())
            .ready(Ready::Line("ready".to_owned()))
            .ready_within(TIMEOUT)
            .grace(Duration::ZERO);
        let member = Self {
            process: process.spawn().await.unwrap(),
            mqtt,
            admin,
            program,
            folder,
        };
        for name in ["readings", "commands"] {
            let is_connected =
                |route: &Value| route["state"] == "idle" || route["state"] == "flowing";
            member.wait_for_route(name, is_connected).await;
        }
        member
    }

    /// Returns a resource of the admin API, such as `status`.
    pub(crate) async fn api(&self, path: &str) -> Value {
        let mut stream = TcpStream::connect(self.admin).await.unwrap();
        let request = format!("GET /api/v1/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str(body).unwrap()
    }

    /// Waits until the process has delivered, queued or skipped at least `count` commands, and
    /// returns the status of their route.
    pub(crate) async fn wait_for_commands(&self, count: usize) -> Value {
        self.wait_for_route("commands", |route| {
            let delivered = route["delivered"].as_u64().unwrap();
            let filtered = route["filtered"].as_u64().unwrap();
            delivered + filtered >= count as u64
        })
        .await
    }

    async fn wait_for_route(&self, name: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let route = self.api(&format!("routes/{name}")).await;
            if is_expected(&route) {
                return route;
            }
            assert!(Instant::now() < deadline, "{route}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// HAProxy, killed on drop.
pub(crate) struct Balancer {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
}

impl Balancer {
    /// Starts HAProxy with a copy of the file's first `server` line for each of `members`.
    pub(crate) async fn start(members: &[Member]) -> Self {
        let address = free_address();
        let shipped = shipped_file("haproxy.cfg");
        let (rules, servers) = shipped
            .split_once("server gateway-1 10.203.84.101:1883 id 1")
            .unwrap();
        let options = servers.lines().next().unwrap();
        let mut lines = vec![rules.replace("bind :1883", &format!("bind {address}"))];
        for (member, id) in members.iter().zip(1..) {
            lines.push(format!(
                "server gateway-{id} {} id {id}{options}\n",
                member.mqtt
            ));
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, lines.concat()).unwrap();
        let process = Process::builder("/usr/sbin/haproxy")
            .arg("-f")
            .arg(file.path())
            .ready(Ready::Port(address))
            .ready_within(TIMEOUT)
            .grace(Duration::ZERO);
        Self {
            process: process.spawn().await.unwrap(),
            address,
        }
    }
}
