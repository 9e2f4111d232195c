//! Runs three NATS servers and the gateways on them, and reads their resource use.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use weida_compat_tests::bench_gateway;
use weida_testkit::{Gateway, NatsServer, NatsVersion, Process, free_address};

use super::harness::BenchResult;

/// The time limit for each step of a setup.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The servers have this configuration whether or not clients use their MQTT listener.
const SERVER_CONFIG: &str = "mqtt { host: 127.0.0.1, port: -1, stream_replicas: 3 }";

/// A running cluster, killed on drop.
pub(crate) struct Cluster {
    /// The MQTT listeners.
    pub(crate) listeners: Vec<SocketAddr>,
    gateways: Vec<Process>,
    servers: Vec<NatsServer>,
    dir: TempDir,
}

/// The resources that a group of processes has used so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: f64,
    /// The resident memory without the pages of files, which can be dropped at any time.
    pub(crate) anonymous_bytes: f64,
}

impl Cluster {
    /// Starts a cluster, and waits until a gateway is active. Without gateways, clients connect to
    /// the servers.
    pub(crate) async fn start(gateways: usize) -> BenchResult<Self> {
        let servers = NatsServer::start_cluster(NatsVersion::Current, 3, SERVER_CONFIG).await;
        let mut cluster = Self {
            listeners: Vec::new(),
            gateways: Vec::new(),
            servers,
            dir: tempfile::tempdir()?,
        };
        if gateways == 0 {
            cluster.listeners = cluster.servers.iter().map(mqtt_address).collect();
            return Ok(cluster);
        }
        let key = cluster.dir.path().join("identity.key");
        let mut init = tokio::process::Command::new(bench_gateway::program());
        init.args(["identity", "init", "--key-file"]).arg(&key);
        assert!(init.output().await?.status.success());
        let mut addresses = Vec::new();
        for _ in 0..gateways {
            addresses.push(cluster.add_gateway(&key).await?);
        }
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for &(mqtt, admin) in &addresses {
                if is_ready(admin).await.unwrap_or(false) {
                    cluster.listeners.push(mqtt);
                    return Ok(cluster);
                }
            }
            if Instant::now() > deadline || !cluster.gateways.iter_mut().all(Process::is_running) {
                let logs = Vec::from_iter(cluster.gateways.iter().map(Process::stderr));
                return Err(format!("no gateway is active: {logs:#?}").into());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Starts a gateway, and returns its MQTT and admin addresses.
    async fn add_gateway(&mut self, key: &Path) -> BenchResult<(SocketAddr, SocketAddr)> {
        let mqtt = free_address();
        let admin = free_address();
        let urls = Vec::from_iter(self.servers.iter().map(NatsServer::url));
        let config = format!(
            r##"
gateway.data_dir = "{port}"
identity.key_file = {key:?}
store.min_free_disk = "0B"
admin.bind = "{admin}"

[cluster]
name = "bench"
broker = "nats"
bind = "127.0.0.1:0"

[[broker]]
name = "nats"
url = {urls:?}

[[listener]]
name = "devices"
protocol = "mqtt"
bind = "{mqtt}"
auth = ["anonymous"]
anonymous_sessions = true
max_sessions = 12000

[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"##,
            port = mqtt.port()
        );
        let file = self.dir.path().join(format!("{}.toml", mqtt.port()));
        std::fs::write(&file, config)?;
        let gateway = Gateway::builder_in(self.dir.path())
            .program(bench_gateway::program())
            .arguments(["run", "--log", "warn", "--config"])
            .process()
            .arg(file);
        self.gateways.push(gateway.spawn().await?);
        Ok((mqtt, admin))
    }

    /// Returns the usage of all gateways and of all servers.
    pub(crate) fn usage(&self) -> BenchResult<[Usage; 2]> {
        let servers = self.servers.iter().map(|server| &server.process);
        Ok([total_usage(&self.gateways)?, total_usage(servers)?])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let servers = self.servers.iter_mut().map(|server| &mut server.process);
        for process in self.gateways.iter_mut().chain(servers) {
            // The process may have exited already.
            drop(process.kill());
        }
    }
}

fn mqtt_address(server: &NatsServer) -> SocketAddr {
    let log = server.process.stderr();
    let found = log.iter().find_map(|line| line.split_once("mqtt://"));
    found.unwrap().1.trim().parse().unwrap()
}

async fn is_ready(admin: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(admin).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nhost: {admin}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(status.ends_with(b" 200"))
}

pub(crate) fn total_usage<'a>(
    processes: impl IntoIterator<Item = &'a Process>,
) -> BenchResult<Usage> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let mut total = Usage::default();
    for process in processes {
        // Unlike `Process::cpu_time`, `utime` and `stime` include the threads that have exited.
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.pid()))?;
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        for ticks in fields.split(' ').skip(11).take(2) {
            total.cpu_seconds += ticks.parse::<f64>()? / TICKS_PER_SECOND;
        }
        total.resident_bytes += process.resident_bytes()? as f64;
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
        let (_, rest) = status.split_once("RssAnon:").unwrap();
        let kib: f64 = rest.split_whitespace().next().unwrap().parse()?;
        total.anonymous_bytes += kib * 1024.0;
    }
    Ok(total)
}
