//! The route benchmark cases in which the gateway or mq-bridge (the program it is compared with)
//! moves messages between brokers.

use std::collections::HashMap;
use std::path::PathBuf;

use weida_testkit::load::RunLength;
use weida_testkit::{NatsServer, NatsVersion, Process, Ready};

use super::gateway::Gateway;
use super::load::{self, Flow, MAX_UNACKED, Publisher, Sample};
use super::mosquitto::{self, Mosquitto};
use super::nats::NatsClient;
use crate::harness::BenchResult;

/// Runs a route in mq-bridge's Rust core. No message passes through Python.
const MQ_BRIDGE: &str = "import signal, sys, mq_bridge
route = mq_bridge.Route.from_file(sys.argv[1])
route.start()
print('route started', flush=True)
signal.pause()";

/// The source and destination of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Path {
    SubjectToSubject,
    MqttToSubject,
    MqttToStream,
}

struct Brokers {
    nats: NatsServer,
    mosquitto: Mosquitto,
}

impl Brokers {
    async fn start() -> Self {
        let nats = NatsServer::start(NatsVersion::Current).await;
        let client = NatsClient::connect(nats.port).await.unwrap();
        client.create_stream("S").await.unwrap();
        let mosquitto = mosquitto::start("max_inflight_messages 1024\nset_tcp_nodelay true").await;
        Self { nats, mosquitto }
    }

    async fn measure(
        &self,
        bridge: &Process,
        path: Path,
        length: RunLength,
    ) -> BenchResult<Sample> {
        let (port, mqtt) = (self.nats.port, self.mosquitto.address);
        let (publisher, subject) = match path {
            Path::SubjectToSubject => (Publisher::nats(port, "in").await, "out"),
            Path::MqttToSubject => (Publisher::mqtt(mqtt, "in", 1).await, "out"),
            Path::MqttToStream => (Publisher::mqtt(mqtt, "in", 1).await, "S.out"),
        };
        let flow = Flow {
            publisher,
            subscriber: load::subscribe_nats(port, subject).await,
            window: MAX_UNACKED,
        };
        flow.measure(bridge, length).await
    }
}

pub(crate) async fn gateway(path: Path, length: RunLength) -> BenchResult<Sample> {
    let brokers = Brokers::start().await;
    let from = match path {
        Path::SubjectToSubject => r#"{ broker = "nats", subject = "in" }"#,
        Path::MqttToSubject | Path::MqttToStream => {
            r#"{ broker = "mosquitto", filter = "in", qos = 1 }"#
        }
    };
    let to = match path {
        Path::SubjectToSubject | Path::MqttToSubject => {
            r#"{ broker = "nats", subject = "out" }
delivery = "at-most-once"
overflow = "drop-newest""#
        }
        Path::MqttToStream => r#"{ broker = "nats", subject = "S.out", expect_stream = "S" }"#,
    };
    let (nats, mqtt) = (brokers.nats.url(), brokers.mosquitto.address);
    let config = format!(
        r#"
[[broker]]
name = "mosquitto"
protocol = "mqtt"
url = "mqtt://{mqtt}"
mqtt = {{ version = "5", receive_maximum = 1024 }}

[[broker]]
name = "nats"
protocol = "nats"
url = "{nats}"

[[route]]
name = "bench"
in_flight = {MAX_UNACKED}
from = {from}
to = {to}"#
    );
    let gateway = Gateway::start(&config).await;
    brokers.measure(&gateway.process, path, length).await
}

/// Runs mq-bridge, the program to compare with. For each path, it uses 1, 2 or 4 workers, whichever
/// is fastest.
#[derive(Default)]
pub(crate) struct MqBridge {
    workers: HashMap<Path, u32>,
}

impl MqBridge {
    pub(crate) async fn measure(&mut self, path: Path, length: RunLength) -> BenchResult<Sample> {
        if !self.workers.contains_key(&path) {
            let mut best_rate = 0.0;
            for workers in [1, 2, 4] {
                let rate = mq_bridge(path, workers, length).await?.rate;
                if rate >= best_rate {
                    best_rate = rate;
                    self.workers.insert(path, workers);
                }
            }
        }
        mq_bridge(path, self.workers[&path], length).await
    }
}

async fn mq_bridge(path: Path, workers: u32, length: RunLength) -> BenchResult<Sample> {
    let brokers = Brokers::start().await;
    let (nats, mqtt) = (brokers.nats.url(), brokers.mosquitto.address);
    let input = match path {
        Path::SubjectToSubject => {
            format!(r#"nats: {{ url: "{nats}", subject: in, stream: S, no_jetstream: true }}"#)
        }
        Path::MqttToSubject | Path::MqttToStream => format!(
            "mqtt: {{ url: \"tcp://{mqtt}\", topic: in, qos: 1, protocol: v5, client_id: bridge, \
             max_inflight: 1024, queue_capacity: 4096 }}"
        ),
    };
    let output = match path {
        Path::SubjectToSubject | Path::MqttToSubject => "subject: out, no_jetstream: true",
        Path::MqttToStream => "subject: S.out, stream: S, deduplicate: true",
    };
    let config = format!(
        "batch_size: 512\nconcurrency: {workers}\ninput:\n  {input}\n\
         output:\n  nats: {{ url: \"{nats}\", {output} }}\n"
    );
    let file = brokers.nats.dir().join("mq-bridge.yaml");
    std::fs::write(&file, config).unwrap();
    let bridge = Process::builder("python3")
        .env("PYTHONPATH", cache().join("mq-bridge"))
        .args(["-c", MQ_BRIDGE])
        .arg(file)
        .ready(Ready::Line("route started".to_owned()))
        .spawn()
        .await
        .map_err(|error| format!("{error}; run `compat-tests/install benchmarks`"))?;
    brokers.measure(&bridge, path, length).await
}

/// Returns the directory that `compat-tests/install` installs into.
fn cache() -> PathBuf {
    let env_path = |name| std::env::var_os(name).map(PathBuf::from);
    let default = || env_path("HOME").unwrap_or_default().join(".cache");
    env_path("XDG_CACHE_HOME")
        .unwrap_or_else(default)
        .join("weida")
}
