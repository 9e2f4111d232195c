//! A source broker with numbered messages, a JetStream destination, and the workers between them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::rabbit;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::gateway::{GENERATION, base_config};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, TIMEOUT, bin, free_port, mosquitto, run_command,
};

/// The time limit of each step. It covers JetStream's default `ack_wait`.
const STEP: Duration = Duration::from_secs(90);
/// The number of messages that are sent at once.
pub(crate) const BATCH: usize = 30;

/// The broker that divides the messages.
pub(crate) enum Source {
    Kafka(Box<Kafka>),
    /// The stream `IN` at the destination's server.
    Nats,
    Rabbit(Box<(Rabbit, rabbit::Client)>),
    /// RabbitMQ 4, over AMQP 1.0.
    Amqp10(Box<(Rabbit, rabbit::Client)>),
    RabbitStream(Box<(Rabbit, rabbit::Client)>),
    /// A PUSH socket at this address. Another gateway feeds it from the stream `IN`.
    Zmq(SocketAddr),
    /// The queue `/in` of another gateway at this address, which fills it from the stream `IN`.
    Weida(SocketAddr),
    Mqtt {
        port: u16,
        broker: Box<(Process, TempDir)>,
    },
}

impl Source {
    pub(crate) async fn kafka() -> Self {
        let kafka = Kafka::start(1).await;
        kafka.client.create("in", 6).await;
        Self::Kafka(Box::new(kafka))
    }

    pub(crate) async fn rabbit() -> Self {
        let rabbit = Rabbit::start().await;
        let client = rabbit.client().await;
        client.queue("in").await;
        Self::Rabbit(Box::new((rabbit, client)))
    }

    pub(crate) async fn amqp10() -> Self {
        let rabbit = Rabbit::start_version_4_with("").await;
        let client = rabbit.client().await;
        client.queue("in").await;
        Self::Amqp10(Box::new((rabbit, client)))
    }

    pub(crate) async fn rabbit_stream() -> Self {
        let rabbit = Rabbit::start().await;
        let client = rabbit.client().await;
        create_stream(&client).await;
        Self::RabbitStream(Box::new((rabbit, client)))
    }

    /// Returns the client of a RabbitMQ broker.
    pub(crate) fn rabbit_client(&self) -> Option<&rabbit::Client> {
        match self {
            Self::Rabbit(rabbit) | Self::Amqp10(rabbit) | Self::RabbitStream(rabbit) => {
                Some(&rabbit.1)
            }
            Self::Kafka(_) | Self::Nats | Self::Mqtt { .. } | Self::Zmq(_) | Self::Weida(_) => None,
        }
    }

    /// Starts the gateway that serves this source, if it needs one.
    async fn start_upstream(&self, server: &NatsServer) -> Option<Gateway> {
        let sink = match self {
            Self::Zmq(address) => format!(
                "to = {{ listener = 'push' }}
                 [[listener]]\nname = 'push'\nprotocol = 'zmq'\npattern = 'push'
                 bind = 'tcp://{address}'\nauth = ['anonymous']
                 [[acl]]\nprincipals = ['anonymous']\nlistener = 'push'\nsubscribe = ['']"
            ),
            Self::Weida(address) => format!(
                "to = {{ weida = '/in', pattern = 'queue' }}
                 [[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '{address}'
                 [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\nsubscribe = ['/in']"
            ),
            _ => return None,
        };
        let tables = format!(
            "[store]\nmin_free_disk = '0B'
             [[broker]]\nname = 'nats'\nurl = '{}'
             [[route]]\nname = 'up'\nfrom = {{ broker = 'nats', stream = 'IN' }}\n{sink}",
            server.url()
        );
        Some(Gateway::run(&base_config(&tables)).await)
    }

    pub(crate) async fn mqtt() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = free_port();
        let settings = "allow_anonymous true\nlog_dest stderr\nlog_type unsubscribe\n";
        let process = mosquitto::start(folder.path(), port, settings).await;
        Self::Mqtt {
            port,
            broker: Box::new((process, folder)),
        }
    }

    /// Returns how often a client of the MQTT broker has left a shared subscription.
    pub(crate) fn unsubscribes(&self) -> usize {
        let Self::Mqtt { broker, .. } = self else {
            panic!("not an MQTT broker");
        };
        let log = broker.0.stderr();
        log.iter().filter(|line| line.contains("$share")).count()
    }
}

/// Creates the RabbitMQ stream `in`.
pub(crate) async fn create_stream(client: &rabbit::Client) {
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("stream".into()),
    );
    client.queue_with("in", arguments).await;
}

pub(crate) struct Fixture {
    pub(crate) source: Source,
    upstream: Option<Gateway>,
    /// The length to which payloads are padded.
    pub(crate) payload_bytes: usize,
    /// How many messages first arrived after a later one.
    pub(crate) overtaken: usize,
    server: NatsServer,
    pub(crate) nats: async_nats::Client,
    arrivals: async_nats::Subscriber,
    sent: usize,
    /// The messages that must still arrive.
    pub(crate) missing: BTreeSet<usize>,
    pub(crate) arrived: BTreeSet<usize>,
}

impl Fixture {
    pub(crate) async fn new(source: Source) -> Self {
        let server = NatsServer::start(NatsVersion::V2_12).await;
        let nats = async_nats::connect(server.url()).await.unwrap();
        let arrivals = nats.subscribe("out").await.unwrap();
        for name in ["IN", "OUT"] {
            let stream = json!({ "name": name, "subjects": [name.to_lowercase()] });
            let subject = format!("$JS.API.STREAM.CREATE.{name}");
            nats.request(subject, stream.to_string().into())
                .await
                .unwrap();
        }
        Self {
            upstream: source.start_upstream(&server).await,
            payload_bytes: 0,
            overtaken: 0,
            source,
            server,
            nats,
            arrivals,
            sent: 0,
            missing: BTreeSet::new(),
            arrived: BTreeSet::new(),
        }
    }

    pub(crate) fn destination(&self) -> SocketAddr {
        self.server
            .url()
            .trim_start_matches("nats://")
            .parse()
            .unwrap()
    }

    /// Returns the table of the broker `source`.
    pub(crate) fn source_table(&self) -> String {
        let mut keys = "";
        let url = match &self.source {
            Source::Kafka(kafka) => format!("kafka://{}", kafka.direct[0]),
            Source::Nats => self.server.url(),
            Source::Rabbit(rabbit) | Source::RabbitStream(rabbit) => rabbit.0.url(),
            Source::Amqp10(rabbit) => {
                keys = "protocol = 'amqp10'\n";
                rabbit.0.url()
            }
            Source::Zmq(address) => {
                keys = "protocol = 'zmq'\npattern = 'pull'\n";
                format!("tcp://{address}")
            }
            Source::Weida(_) => return String::new(),
            Source::Mqtt { port, .. } => format!("mqtt://127.0.0.1:{port}"),
        };
        format!("[[broker]]\nname = 'source'\nurl = '{url}'\n{keys}")
    }

    /// Returns the tables of a worker whose route has these keys in `from`.
    pub(crate) fn tables(&self, from: &str, destination: SocketAddr) -> String {
        let from = match (&self.source, &self.upstream) {
            (Source::Weida(_), Some(upstream)) => {
                format!("weida = '{}/in', {from}", upstream.weida)
            }
            _ => format!("broker = 'source', {from}"),
        };
        let from = from.trim_end_matches(", ");
        format!(
            "{}[[broker]]\nname = 'sink'\nurl = 'nats://{destination}'
             [[route]]\nname = 'work'
             from = {{ {from} }}
             to = {{ broker = 'sink', subject = 'out', expect_stream = 'OUT' }}\n",
            self.source_table()
        )
    }

    /// Sends a batch, and waits until the broker has accepted it.
    pub(crate) async fn send(&mut self) {
        let numbers = self.sent..self.sent + BATCH;
        self.sent = numbers.end;
        self.missing.extend(numbers.clone());
        let padding = " ".repeat(self.payload_bytes);
        let payloads = numbers.clone().map(|number| format!("{number}{padding}"));
        match &self.source {
            Source::Kafka(kafka) => {
                let records = Vec::from_iter(
                    payloads.map(|text| json!({ "key": text.split(' ').next(), "value": text })),
                );
                kafka
                    .client
                    .call(json!(["produce", "in", records, {}]))
                    .await;
            }
            Source::Nats | Source::Zmq(_) | Source::Weida(_) => {
                for payload in payloads {
                    self.nats.request("in", payload.into()).await.unwrap();
                }
            }
            Source::Rabbit(rabbit) | Source::Amqp10(rabbit) | Source::RabbitStream(rabbit) => {
                if padding.is_empty() {
                    return rabbit.1.put_range("in", numbers).await;
                }
                for payload in payloads {
                    rabbit.1.put("in", &payload).await;
                }
            }
            Source::Mqtt { port, .. } => {
                let lines = Vec::from_iter(payloads).join("\n") + "\n";
                let arguments = ["-p", &port.to_string(), "-t", "in", "-q", "1", "-l"];
                let (code, ..) = run_command("mosquitto_pub", &arguments, lines.as_bytes()).await;
                assert_eq!(code, Some(0));
            }
        }
    }

    /// Sends batches until a metric of `worker` is above zero.
    pub(crate) async fn send_until(&mut self, worker: &Worker, metric: &str) {
        let deadline = Instant::now() + STEP;
        while worker.gateway.sum(metric).await == 0.0 {
            assert!(
                Instant::now() < deadline,
                "no {metric}: {}",
                worker.api("routes/work").await
            );
            self.send().await;
            sleep(Duration::from_millis(250)).await;
        }
    }

    /// Starts a worker, and sends messages until it has delivered one.
    pub(crate) async fn join(&mut self, tables: &str) -> Worker {
        let worker = Worker::start(tables).await;
        worker.wait_until_connected().await;
        self.send_until(&worker, "route_delivered_total").await;
        worker
    }

    /// Sends another batch, and waits until every message has arrived.
    pub(crate) async fn expect_all(&mut self, step: &str) {
        self.send().await;
        while !self.missing.is_empty() {
            let Ok(Some(message)) = timeout(STEP, self.arrivals.next()).await else {
                panic!("{step}: {:?} of {} are missing", self.missing, self.sent);
            };
            let digits = message.payload.split(|byte| *byte == b' ').next().unwrap();
            let number = str::from_utf8(digits).unwrap().parse().unwrap();
            if self.missing.remove(&number) && self.arrived.last() > Some(&number) {
                self.overtaken += 1;
            }
            self.arrived.insert(number);
        }
    }
}

/// A gateway whose data outlives its process.
pub(crate) struct Worker {
    pub(crate) gateway: Gateway,
    base: String,
    folder: TempDir,
}

impl Worker {
    pub(crate) async fn start(tables: &str) -> Self {
        let worker = Self::spawn(tables).await;
        worker.gateway.wait_for_subscriptions().await;
        worker
    }

    /// Starts the gateway without waiting for its brokers to respond.
    pub(crate) async fn spawn(tables: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let base = base_config("[store]\nmin_free_disk = '0B'");
        let base = base.replace("[gateway]", "[gateway]\nallow_inline_secrets = true");
        let builder = Gateway::builder_in(folder.path()).config(&format!("{base}{tables}"));
        let gateway = builder.skip_subscription_wait().start().await;
        Self {
            gateway,
            base,
            folder,
        }
    }

    pub(crate) async fn start_again(&mut self, tables: &str) {
        let config = format!("{}{tables}", self.base);
        self.gateway = Gateway::run_in(self.folder.path().into(), &config).await;
    }

    pub(crate) async fn stop(&mut self) {
        assert!(self.gateway.process.stop(TIMEOUT).await.unwrap().success());
    }

    /// Applies the first reload of the process.
    pub(crate) async fn reload(&mut self, tables: &str) {
        let config = format!("{}{tables}", self.base);
        self.gateway.reload(&config);
        self.gateway.wait_for_metric(GENERATION, 2.0).await;
    }

    /// Runs a command, and returns its exit code and its output.
    pub(crate) async fn command(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let mut command = tokio::process::Command::new(bin("weida-gateway").unwrap());
        command.args(arguments).current_dir(self.folder.path());
        let output = command.output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code(), text)
    }

    pub(crate) async fn retire(&self) {
        let (code, output) = self.command(&["retire", "--timeout", "90s"]).await;
        assert_eq!(code, Some(0), "{output}");
    }

    pub(crate) async fn api(&self, path: &str) -> Value {
        let body = self.gateway.page(&format!("/api/v1/{path}")).await;
        serde_json::from_str(&body).unwrap()
    }

    pub(crate) async fn wait_until_connected(&self) {
        let deadline = Instant::now() + STEP;
        loop {
            let route = self.api("routes/work").await;
            if route["state"] == "idle" || route["state"] == "flowing" {
                return;
            }
            assert!(Instant::now() < deadline, "{route}");
            sleep(Duration::from_millis(50)).await;
        }
    }
}
