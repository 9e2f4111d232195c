//! Runs Apache Kafka as installed by `compat-tests/install`, and an independent client for it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;
use weida_testkit::{Process, ProcessBuilder, Ready, TcpRelay, free_address};

/// The time limit for starting a JVM on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);

/// Options that make a JVM start quickly and stay small.
const JVM_OPTIONS: [&str; 5] = [
    "-Xmx512m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:-UsePerfData",
    "-Djava.net.preferIPv4Stack=true",
];

fn cache() -> PathBuf {
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    cache.or(home).unwrap().join("weida")
}

/// The prerequisites of `compat-tests/install` that hold the two versions.
const CURRENT: &str = "kafka";
const OLD: &str = "old-kafka";

fn java(version: &str, main: &str) -> ProcessBuilder {
    let jars = cache().join(version).join("lib");
    assert!(jars.exists(), "run `compat-tests/install {version}`");
    let java = Process::builder("java").args(JVM_OPTIONS);
    java.arg("-cp").arg(jars.join("*")).arg(main)
}

/// A further listener of a single node.
pub struct Listener {
    pub name: &'static str,
    /// The security protocol, such as `SASL_SSL`.
    pub protocol: &'static str,
    pub address: SocketAddr,
    pub advertised: SocketAddr,
}

/// A cluster whose topics are replicated to all nodes, and are not created automatically.
pub struct Kafka {
    pub nodes: Vec<Node>,
    /// A relay for each node. The brokers advertise only these addresses to a relayed client.
    pub relays: Vec<TcpRelay>,
    /// The addresses without a relay.
    pub direct: Vec<SocketAddr>,
    pub client: Client,
    _zookeeper: Option<Process>,
}

/// A process that is both broker and controller.
pub struct Node {
    pub process: Process,
    folder: TempDir,
}

impl Kafka {
    pub async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, &[], "").await
    }

    /// Starts a cluster with further listeners and broker properties.
    pub async fn start_with(nodes: usize, further: &[Listener], properties: &str) -> Self {
        let addresses = || Vec::from_iter((0..nodes).map(|_| free_address()));
        let direct = addresses();
        let relayed = addresses();
        let controllers = addresses();
        let voter = |(id, address)| format!("{id}@{address}");
        let voters = Vec::from_iter(controllers.iter().enumerate().map(voter)).join(",");
        let quorum = nodes / 2 + 1;
        let mut relays = Vec::new();
        let mut starts = Vec::new();
        for id in 0..nodes {
            relays.push(TcpRelay::start(relayed[id], 0).await.unwrap());
            let mut bound = format!("DIRECT://{},RELAYED://{}", direct[id], relayed[id]);
            let mut advertised = format!("DIRECT://{},RELAYED://{}", direct[id], relays[id].addr());
            let mut protocols = "DIRECT:PLAINTEXT,RELAYED:PLAINTEXT".to_owned();
            for listener in further {
                bound += &format!(",{}://{}", listener.name, listener.address);
                advertised += &format!(",{}://{}", listener.name, listener.advertised);
                protocols += &format!(",{}:{}", listener.name, listener.protocol);
            }
            let controller = controllers[id];
            starts.push(Node::start(format!(
                "process.roles=broker,controller
                 node.id={id}
                 controller.quorum.voters={voters}
                 controller.listener.names=CONTROLLER
                 inter.broker.listener.name=DIRECT
                 listeners={bound},CONTROLLER://{controller}
                 advertised.listeners={advertised}
                 listener.security.protocol.map={protocols},CONTROLLER:PLAINTEXT
                 log.dirs=data
                 auto.create.topics.enable=false
                 min.insync.replicas={quorum}
                 offsets.topic.num.partitions=1
                 offsets.topic.replication.factor={nodes}
                 transaction.state.log.num.partitions=1
                 transaction.state.log.replication.factor={nodes}
                 transaction.state.log.min.isr={quorum}
                 group.initial.rebalance.delay.ms=0
                 initial.broker.registration.timeout.ms=180000
                 num.network.threads=1
                 log.cleaner.dedupe.buffer.size=4194304
                 log.index.size.max.bytes=65536
                 {properties}"
            )));
        }
        let kafka = Self {
            nodes: join_all(starts).await,
            relays,
            client: Client::new(&direct),
            direct,
            _zookeeper: None,
        };
        kafka.client.call(json!(["ready", nodes])).await;
        kafka
    }

    /// Starts ZooKeeper and one broker of version 2.8, which has no relay and cannot be restarted.
    pub async fn start_2_8() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let start = async |main, file: &str, properties: String, address| {
            std::fs::write(folder.path().join(file), properties).unwrap();
            let process = java(OLD, main)
                .arg(folder.path().join(file))
                .current_dir(folder.path())
                .ready(Ready::Port(address))
                .ready_within(BOOT_TIMEOUT)
                .grace(Duration::ZERO);
            process.spawn().await.unwrap()
        };
        let coordinator = free_address();
        let properties = format!(
            "dataDir=zookeeper
             clientPortAddress=127.0.0.1
             clientPort={}
             admin.enableServer=false",
            coordinator.port()
        );
        let main = "org.apache.zookeeper.server.ZooKeeperServerMain";
        let zookeeper = start(main, "zookeeper.properties", properties, coordinator).await;
        let address = free_address();
        let properties = format!(
            "broker.id=0
             listeners=PLAINTEXT://{address}
             zookeeper.connect={coordinator}
             zookeeper.session.timeout.ms=60000
             log.dirs=data
             auto.create.topics.enable=false
             offsets.topic.num.partitions=1
             offsets.topic.replication.factor=1
             transaction.state.log.num.partitions=1
             transaction.state.log.replication.factor=1
             transaction.state.log.min.isr=1
             group.initial.rebalance.delay.ms=0
             log.cleaner.dedupe.buffer.size=4194304
             log.index.size.max.bytes=65536"
        );
        let process = start("kafka.Kafka", "node.properties", properties, address).await;
        let kafka = Self {
            nodes: vec![Node { process, folder }],
            relays: Vec::new(),
            direct: vec![address],
            client: Client::new(&[address]),
            _zookeeper: Some(zookeeper),
        };
        kafka.client.call(json!(["ready", 1])).await;
        kafka
    }
}

impl Node {
    async fn start(properties: String) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("node.properties"), properties).unwrap();
        let format = java(CURRENT, "kafka.tools.StorageTool")
            .args([
                "format",
                "-t",
                "d2VpZGEtdGVzdC1rYWZrYQ",
                "-c",
                "node.properties",
            ])
            .current_dir(folder.path());
        let mut format = format.spawn().await.unwrap();
        let status = format.wait(BOOT_TIMEOUT).await.unwrap();
        assert!(status.is_some_and(|status| status.success()));
        let process = Self::spawn(&folder).await;
        Self { process, folder }
    }

    async fn spawn(folder: &TempDir) -> Process {
        let process = java(CURRENT, "kafka.Kafka")
            .arg("node.properties")
            .current_dir(folder.path())
            .ready(Ready::Line("Kafka Server started".to_owned()))
            .ready_within(BOOT_TIMEOUT)
            .grace(Duration::ZERO);
        process.spawn().await.unwrap()
    }

    pub async fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        self.process = Self::spawn(&self.folder).await;
    }
}

/// A process that runs `clients/kafka_peer.py`. Clones share it, and take turns.
#[derive(Debug, Clone)]
pub struct Client(Arc<Mutex<(ChildStdin, BufReader<ChildStdout>, Child)>>);

impl Client {
    pub fn new(addresses: &[SocketAddr]) -> Self {
        let venv = std::env::var_os("WEIDA_VENV").map_or_else(|| cache().join("venv"), Into::into);
        let mut child = Command::new(venv.join("bin/python"))
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/clients/kafka_peer.py"
            ))
            .arg(Vec::from_iter(addresses.iter().map(ToString::to_string)).join(","))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = child.stdout.take().unwrap();
        Self(Arc::new(Mutex::new((input, BufReader::new(output), child))))
    }

    /// Calls a function of the script, given as its name and arguments. Not cancel safe.
    pub async fn try_call(&self, call: &Value) -> Result<Value, String> {
        let (input, output, _) = &mut *self.0.lock().await;
        let request = format!("{call}\n");
        let mut line = String::new();
        input.write_all(request.as_bytes()).await.unwrap();
        output.read_line(&mut line).await.unwrap();
        let mut reply: Value = serde_json::from_str(&line).expect("the script replies");
        match reply.get_mut("ok") {
            Some(result) => Ok(result.take()),
            None => Err(format!("{}: {}", call[0], reply["error"])),
        }
    }

    pub async fn call(&self, call: Value) -> Value {
        self.try_call(&call).await.unwrap()
    }

    pub async fn create(&self, topic: &str, partitions: u32) {
        self.call(json!(["create", topic, partitions, {}])).await;
    }

    /// Returns the records that have arrived since the last call.
    pub async fn read(&self, topic: &str) -> Result<Vec<Value>, String> {
        let records = self.try_call(&json!(["read", topic])).await?;
        Ok(serde_json::from_value(records).unwrap())
    }
}
