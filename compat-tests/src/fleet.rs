//! Runs independent gateways behind HAProxy, with the files in `docker/fleet`.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};
use weida_testkit::{Gateway, GatewayBuilder, Process, Ready, free_address};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the gateways' configuration for the NATS server at `url`.
pub fn jetstream_config(url: &str) -> String {
    shipped_file("jetstream.toml").replace("nats://nats:4222", url)
}

/// Returns the gateways' configuration for the Kafka broker at `address`.
pub fn kafka_config(address: SocketAddr) -> String {
    shipped_file("kafka.toml").replace("kafka:9092", &address.to_string())
}

fn shipped_file(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/fleet");
    std::fs::read_to_string(folder.join(name)).unwrap()
}

/// A gateway of a fleet.
#[derive(Debug)]
pub struct Member {
    /// The gateway.
    pub gateway: Gateway,
    builder: GatewayBuilder,
}

impl Member {
    /// Starts a gateway with an empty store, and waits until its routes are connected.
    pub async fn start(program: PathBuf, config: &str) -> Self {
        let builder = Gateway::builder()
            .program(program)
            .config(&config.replace("10.203.84.200", "127.0.0.1"))
            .env("WEIDA_GATEWAY__GATEWAY__DATA_DIR", "data")
            .env("WEIDA_GATEWAY__STORE__MIN_FREE_DISK", "0B")
            .ready_within(TIMEOUT)
            .grace(Duration::ZERO);
        Self::start_with(builder).await
    }

    /// Starts a gateway that has exited again, with its store and a new address.
    pub async fn start_again(self) -> Self {
        Self::start_with(self.builder).await
    }

    async fn start_with(builder: GatewayBuilder) -> Self {
        // The port is reserved, because the balancer keeps using it after the gateway has exited.
        let mqtt = free_address().to_string();
        let builder = builder
            .env("WEIDA_GATEWAY__ADMIN__BIND", "127.0.0.1:0")
            .env("WEIDA_GATEWAY__LISTENER__DEVICES__BIND", mqtt);
        let member = Self {
            gateway: builder.start().await,
            builder,
        };
        for name in ["readings", "commands"] {
            let is_connected =
                |route: &Value| route["state"] == "idle" || route["state"] == "flowing";
            member.wait_for_route(name, is_connected).await;
        }
        member
    }

    /// Waits until the process has delivered, queued or skipped at least `count` commands, and
    /// returns the status of their route.
    pub async fn wait_for_commands(&self, count: usize) -> Value {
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
            let route = self.gateway.get(&format!("routes/{name}")).await;
            if is_expected(&route) {
                return route;
            }
            assert!(Instant::now() < deadline, "{route}");
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// HAProxy, killed on drop.
#[derive(Debug)]
pub struct Balancer {
    /// The HAProxy process.
    pub process: Process,
    /// The address for MQTT clients.
    pub address: SocketAddr,
}

impl Balancer {
    /// Starts HAProxy with a copy of the file's first `server` line for each of `members`.
    pub async fn start(members: &[Member]) -> Self {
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
                member.gateway.mqtt_address()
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
