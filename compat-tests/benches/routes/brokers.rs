//! The route benchmark cases in which the gateway or mq-bridge (the program it is compared with)
//! moves messages between brokers.

use std::collections::HashMap;
use std::path::PathBuf;

use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{NatsServer, NatsVersion, Process, Ready};

use super::kafka::{SharedKafka, Topic};
use super::load::{self, Flow, MAX_UNACKED, Publisher, Sample};
use super::mosquitto::{self, Mosquitto};
use super::nats::NatsClient;
use super::rabbit::{Queue, SharedRabbit};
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
    /// Like `MqttToStream`, from a Mosquitto that sends each message in a TCP segment of its own.
    NoDelayMqttToStream,
    MqttToKafka,
    MqttToRabbit,
    KafkaToStream,
}

/// The brokers that all samples share, because they take long to start.
#[derive(Default)]
pub(crate) struct SharedBrokers {
    kafka: SharedKafka,
    rabbit: SharedRabbit,
}

struct Brokers {
    nats: NatsServer,
    mosquitto: Mosquitto,
    /// Only for the paths from and to Kafka.
    topic: Option<Topic>,
    /// Only for the path to RabbitMQ.
    queue: Option<Queue>,
}

impl Brokers {
    async fn start(path: Path, shared: &SharedBrokers) -> Self {
        let nats = NatsServer::start(NatsVersion::Current).await;
        let client = NatsClient::connect(nats.port).await.unwrap();
        client.create_stream("S", "S").await.unwrap();
        let no_delay = path == Path::NoDelayMqttToStream;
        let settings = format!("max_inflight_messages 1024\nset_tcp_nodelay {no_delay}");
        let mosquitto = mosquitto::start(&settings).await;
        let topic = match path {
            Path::MqttToKafka | Path::KafkaToStream => Some(shared.kafka.new_topic().await),
            Path::SubjectToSubject
            | Path::MqttToSubject
            | Path::MqttToStream
            | Path::NoDelayMqttToStream
            | Path::MqttToRabbit => None,
        };
        let queue = if path == Path::MqttToRabbit {
            Some(shared.rabbit.new_queue().await)
        } else {
            None
        };
        Self {
            nats,
            mosquitto,
            topic,
            queue,
        }
    }

    /// Returns the URL of RabbitMQ and the name of the queue, or empty strings.
    fn rabbit(&self) -> (&str, &str) {
        let queue = self.queue.as_ref();
        queue.map_or(("", ""), |queue| (&queue.url, &queue.name))
    }

    /// Returns the address of Kafka and the name of the topic, or empty strings.
    fn kafka(&self) -> (&str, &str) {
        let topic = self.topic.as_ref();
        topic.map_or(("", ""), |topic| (&topic.address, &topic.name))
    }

    async fn measure(
        &self,
        bridge: &Process,
        path: Path,
        window: u64,
        length: RunLength,
    ) -> BenchResult<Sample> {
        let port = self.nats.port;
        let mqtt = self.mosquitto.address;
        let (publisher, subject) = match path {
            Path::SubjectToSubject => (Publisher::nats(port, "in").await, "out"),
            Path::MqttToSubject | Path::MqttToRabbit => {
                (Publisher::mqtt(mqtt, "in", 1).await, "out")
            }
            Path::MqttToStream | Path::NoDelayMqttToStream | Path::MqttToKafka => {
                (Publisher::mqtt(mqtt, "in", 1).await, "S.out")
            }
            Path::KafkaToStream => {
                let Topic { client, name, .. } = self.topic.as_ref().unwrap();
                (Publisher::Kafka(client.clone(), name.clone()), "S.out")
            }
        };
        let subscriber = match (&self.topic, &self.queue) {
            (Some(topic), _) if path == Path::MqttToKafka => topic.count(),
            (_, Some(queue)) => queue.count().await,
            (_, None) => load::subscribe_nats(port, subject).await,
        };
        let flow = Flow {
            publisher,
            subscriber,
            window,
        };
        flow.measure(bridge, length).await
    }
}

/// Measures a gateway that has these `keys` in `[gateway]`, with `window` messages on their way.
pub(crate) async fn gateway(
    path: Path,
    window: u64,
    keys: &str,
    length: RunLength,
    shared: &SharedBrokers,
) -> BenchResult<Sample> {
    let brokers = Brokers::start(path, shared).await;
    let (kafka, topic) = brokers.kafka();
    let at_kafka = format!(r#"{{ broker = "kafka", topic = "{topic}" }}"#);
    let (rabbit, queue) = brokers.rabbit();
    let at_rabbit = format!(r#"{{ broker = "rabbit", queue = "{queue}" }}"#);
    let from = match path {
        Path::KafkaToStream => &at_kafka,
        Path::SubjectToSubject => r#"{ broker = "nats", subject = "in" }"#,
        Path::MqttToSubject
        | Path::MqttToStream
        | Path::NoDelayMqttToStream
        | Path::MqttToRabbit
        | Path::MqttToKafka => r#"{ broker = "mosquitto", topic = "in", qos = 1 }"#,
    };
    let to = match path {
        Path::SubjectToSubject | Path::MqttToSubject => {
            r#"{ broker = "nats", subject = "out" }
delivery = "at-most-once"
overflow = "drop-newest""#
        }
        Path::MqttToKafka => &at_kafka,
        Path::MqttToRabbit => &at_rabbit,
        Path::MqttToStream | Path::NoDelayMqttToStream | Path::KafkaToStream => {
            r#"{ broker = "nats", subject = "S.out", expect_stream = "S" }"#
        }
    };
    let nats = brokers.nats.url();
    let mqtt = brokers.mosquitto.address;
    let mut config = format!(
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
max_in_flight = {MAX_UNACKED}
from = {from}
to = {to}"#
    );
    if brokers.topic.is_some() {
        config += &format!("\n[[broker]]\nname = 'kafka'\nurl = 'kafka://{kafka}'");
    }
    if brokers.queue.is_some() {
        config += &format!("\n[[broker]]\nname = 'rabbit'\nprotocol = 'amqp091'\nurl = '{rabbit}'");
    }
    let base = bench_gateway::BASE_CONFIG.replace("[gateway]", &format!("[gateway]\n{keys}"));
    let gateway = bench_gateway::builder(&(base + &config)).start().await;
    brokers
        .measure(&gateway.process, path, window, length)
        .await
}

/// Runs mq-bridge, the program to compare with. For each path, it uses 1, 2 or 4 workers, whichever
/// is fastest.
pub(crate) struct MqBridge {
    candidates: &'static [u32],
    workers: HashMap<Path, u32>,
}

impl MqBridge {
    pub(crate) fn new(is_smoke: bool) -> Self {
        Self {
            candidates: if is_smoke { &[] } else { &[1, 2, 4] },
            workers: HashMap::new(),
        }
    }

    pub(crate) async fn measure(
        &mut self,
        path: Path,
        length: RunLength,
        shared: &SharedBrokers,
    ) -> BenchResult<Sample> {
        if !self.workers.contains_key(&path) {
            let mut best_rate = 0.0;
            for &workers in self.candidates {
                let rate = mq_bridge(path, workers, length, shared).await?.rate;
                if rate >= best_rate {
                    best_rate = rate;
                    self.workers.insert(path, workers);
                }
            }
        }
        mq_bridge(path, *self.workers.get(&path).unwrap_or(&1), length, shared).await
    }
}

async fn mq_bridge(
    path: Path,
    workers: u32,
    length: RunLength,
    shared: &SharedBrokers,
) -> BenchResult<Sample> {
    let brokers = Brokers::start(path, shared).await;
    let nats = brokers.nats.url();
    let mqtt = brokers.mosquitto.address;
    let (kafka, topic) = brokers.kafka();
    let (rabbit, queue) = brokers.rabbit();
    let input = match path {
        Path::KafkaToStream => format!(
            "kafka: {{ url: \"{kafka}\", topic: {topic}, group_id: {topic}, consumer_options: \
             [[isolation.level, read_committed], [auto.offset.reset, earliest]] }}"
        ),
        Path::SubjectToSubject => {
            format!(r#"nats: {{ url: "{nats}", subject: in, stream: S, no_jetstream: true }}"#)
        }
        Path::MqttToSubject
        | Path::MqttToStream
        | Path::NoDelayMqttToStream
        | Path::MqttToRabbit
        | Path::MqttToKafka => format!(
            "mqtt: {{ url: \"tcp://{mqtt}\", topic: in, qos: 1, protocol: v5, client_id: bridge, \
             max_inflight: 1024, queue_capacity: 4096 }}"
        ),
    };
    let at_nats = |keys| format!("nats: {{ url: \"{nats}\", {keys} }}");
    let output = match path {
        Path::SubjectToSubject | Path::MqttToSubject => at_nats("subject: out, no_jetstream: true"),
        Path::MqttToStream | Path::NoDelayMqttToStream | Path::KafkaToStream => {
            at_nats("subject: S.out, stream: S, deduplicate: true")
        }
        Path::MqttToKafka => format!(
            "kafka: {{ url: \"{kafka}\", topic: {topic}, create_topic: false, producer_options: \
             [[acks, all], [enable.idempotence, \"true\"], [compression.type, lz4]] }}"
        ),
        Path::MqttToRabbit => {
            format!("amqp: {{ url: \"{rabbit}\", queue: {queue}, no_declare_queue: true }}")
        }
    };
    let config = format!(
        "batch_size: 512\nconcurrency: {workers}\ninput:\n  {input}\noutput:\n  {output}\n"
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
    brokers.measure(&bridge, path, MAX_UNACKED, length).await
}

/// Returns the directory that `compat-tests/install` installs into.
fn cache() -> PathBuf {
    let env_path = |name| std::env::var_os(name).map(PathBuf::from);
    let default = || env_path("HOME").unwrap_or_default().join(".cache");
    env_path("XDG_CACHE_HOME")
        .unwrap_or_else(default)
        .join("weida")
}
