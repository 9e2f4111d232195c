//! Restarts, kills and freezes each node of a broker's cluster. Only the long tier runs this.
//!
//! Numbered messages go from an MQTT client through the gateway into the cluster, and through a
//! second route back. A stock client sends the same numbers through the cluster, for comparison.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use rumqttc::{AsyncClient, Event, Incoming, MqttOptions, QoS};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio::time::{Instant, interval, timeout};
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_compat_tests::{python, report, script};
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, NatsServer, NatsVersion, Process, Signal, eventually};

use crate::faults::broker::Broker;

const KEYS: usize = 24;
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit of each step.
const STEP: Duration = Duration::from_secs(180);
/// How long a node stays away for the stock client alone. Its delay may therefore end early.
const STOCK_PATIENCE: Duration = Duration::from_secs(30);
const STOCK: &str = "stock";

const EVENTS: [(&str, Signal); 3] = [
    ("restart", Signal::Term),
    ("kill", Signal::Kill),
    ("freeze", Signal::Stop),
];

#[tokio::test(flavor = "multi_thread")]
async fn kafka_nodes_fail_without_a_loss() {
    let kafka = Kafka::start(3).await;
    let nodes = kafka.nodes.into_iter().map(Box::new).map(Broker::Kafka);
    let cluster = Cluster {
        scheme: "kafka",
        ports: kafka
            .direct
            .iter()
            .map(std::net::SocketAddr::port)
            .collect(),
        nodes: nodes.collect(),
        protocols: &["kafka"],
        writer: "to.topic = 'NAME'",
        reader: "from.topic = 'NAME'",
        may_repeat: &["kill", "freeze"],
        may_reorder: &[],
    };
    cluster.test().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nats_nodes_fail_without_a_loss() {
    let nodes = NatsServer::start_cluster(NatsVersion::Current, 3, "").await;
    let cluster = Cluster {
        scheme: "nats",
        ports: nodes.iter().map(|node| node.port).collect(),
        nodes: nodes.into_iter().map(Box::new).map(Broker::Nats).collect(),
        protocols: &["nats"],
        writer: "to.expect_stream = 'NAME'\nordering = 'per-key'",
        reader: "from.stream = 'NAME'",
        may_repeat: &["restart", "kill", "freeze"],
        may_reorder: &[],
    };
    cluster.test().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_nodes_fail_without_a_loss() {
    let nodes = Rabbit::start_cluster(3).await;
    let cluster = Cluster {
        scheme: "amqp",
        ports: nodes.iter().map(|node| node.port).collect(),
        nodes: nodes
            .into_iter()
            .map(Box::new)
            .map(Broker::Rabbit)
            .collect(),
        protocols: &["amqp091", "amqp10"],
        writer: "to.queue = 'NAME'",
        reader: "from.queue = 'NAME'",
        may_repeat: &["restart", "kill", "freeze"],
        // A hung node returns its prefetched messages late.
        may_reorder: &["freeze"],
    };
    cluster.test().await;
}

struct Cluster {
    scheme: &'static str,
    ports: Vec<u16>,
    nodes: Vec<Broker>,
    /// Each has two routes, and a topic, stream or queue of its name.
    protocols: &'static [&'static str],
    /// The keys of the two routes, with `NAME` for the protocol.
    writer: &'static str,
    reader: &'static str,
    /// The events that may cause duplicates, and those that may change the order.
    may_repeat: &'static [&'static str],
    may_reorder: &'static [&'static str],
}

impl Cluster {
    async fn test(mut self) {
        self.settle().await;
        let gateway = Gateway::run(&self.config()).await;
        let ledger = RefCell::default();
        let traffic = Box::pin(run_traffic(
            &gateway,
            self.protocols,
            self.client("echo"),
            &ledger,
        ));
        tokio::select! {
            () = traffic => {}
            () = Box::pin(self.run_events(&gateway, &ledger)) => {}
        }
    }

    fn config(&self) -> String {
        let url = |port| format!("{}://127.0.0.1:{port}", self.scheme);
        let urls = Vec::from_iter(self.ports.iter().map(url));
        let Self { writer, reader, .. } = self;
        let routes = format!(
            "[[broker]]\nname = 'NAME'\nprotocol = 'NAME'\nurl = {urls:?}
             [[route]]\nname = 'to-NAME'\nto.broker = 'NAME'\n{writer}
             from = {{ listener = 'mqtt', topic = 'NAME/+' }}
             [[route]]\nname = 'from-NAME'\nfrom.broker = 'NAME'\n{reader}
             to = {{ listener = 'mqtt', topic = 'back/NAME' }}\n"
        );
        let routes = String::from_iter(
            self.protocols
                .iter()
                .map(|name| routes.replace("NAME", name)),
        );
        base_config(&format!("[store]\nmin_free_disk = '0B'\n{routes}"))
    }

    fn client(&self, action: &str) -> Command {
        let mut command = Command::new(python());
        command
            .arg(script("cluster_client.py"))
            .args([self.scheme, action])
            .args(self.ports.iter().map(|port| format!("127.0.0.1:{port}")))
            .kill_on_drop(true);
        command
    }

    async fn settle(&self) {
        let status = timeout(STEP, self.client("settle").status()).await;
        assert!(status.expect("the cluster recovers").unwrap().success());
    }

    fn process(&mut self, node: usize) -> &mut Process {
        match &mut self.nodes[node] {
            Broker::Kafka(node) => &mut node.process,
            Broker::Nats(node) => &mut node.process,
            Broker::Rabbit(node) => &mut node.process,
            _ => unreachable!("no cluster has such nodes"),
        }
    }

    async fn run_events(&mut self, gateway: &Gateway, ledger: &RefCell<Ledger>) {
        let mut violations = Vec::new();
        let mut first = self.await_arrivals(gateway, ledger).await;
        for (event, signal) in EVENTS {
            for node in 0..self.nodes.len() {
                self.fail(node, signal, gateway, ledger).await;
                self.settle().await;
                let end = self.await_arrivals(gateway, ledger).await;
                let label = format!("{event} of {} node {node}", self.scheme);
                let mut results = Vec::new();
                for name in self.protocols.iter().copied().chain([STOCK]) {
                    let (delay, duplicates, late) =
                        ledger.borrow_mut().take_figures(name, first..end);
                    results.push(format!(
                        "{name} {delay:.1} s, {duplicates} duplicates, {late} late"
                    ));
                    let is_allowed = (duplicates == 0 || self.may_repeat.contains(&event))
                        && (late == 0 || self.may_reorder.contains(&event));
                    if name != STOCK && !is_allowed {
                        violations.push(format!("{label}: {name}"));
                    }
                }
                report(&label, &results.join("; "));
                first = end;
            }
            if signal == Signal::Term {
                let status = gateway.get("status").await;
                assert_eq!(status["alarms"], json!([]));
                assert_eq!(status["recent_alarms"], json!([]));
                let joins = gateway.sum("kafka_assignments_total").await;
                assert!(joins <= 1.0, "the group has rebalanced");
            }
        }
        assert!(
            violations.is_empty(),
            "repeated or reordered: {violations:?}"
        );
    }

    /// Takes a node away until the routes work without it.
    async fn fail(
        &mut self,
        node: usize,
        signal: Signal,
        gateway: &Gateway,
        ledger: &RefCell<Ledger>,
    ) {
        let began = Instant::now();
        self.process(node).signal(signal).unwrap();
        if signal != Signal::Stop {
            let status = self.process(node).wait(STEP).await.unwrap();
            status.expect("the node stops");
        }
        let gone_at = Instant::now();
        let has_resumed = |name: &str| ledger.borrow().has_passed(name, gone_at);
        let have_resumed = eventually(|| self.protocols.iter().all(|name| has_resumed(name)), STEP);
        assert!(have_resumed.await, "{:#}", gateway.get("routes").await);
        eventually(
            || has_resumed(STOCK),
            STOCK_PATIENCE.saturating_sub(began.elapsed()),
        )
        .await;
        if signal == Signal::Stop {
            self.process(node).signal(Signal::Cont).unwrap();
        } else {
            Box::pin(self.nodes[node].restart()).await;
        }
    }

    /// Waits for all messages so far and a few more of each key, and returns their number.
    async fn await_arrivals(&self, gateway: &Gateway, ledger: &RefCell<Ledger>) -> usize {
        let end = ledger.borrow().sent.len() + 3 * KEYS;
        for name in self.protocols.iter().copied().chain([STOCK]) {
            let has_all = eventually(|| ledger.borrow().has_all(name, 0..end), STEP).await;
            assert!(
                has_all,
                "{name} lacks messages: {:#}",
                gateway.get("routes").await
            );
        }
        end
    }
}

/// Sends and receives until it is dropped.
async fn run_traffic(
    gateway: &Gateway,
    protocols: &[&str],
    mut stock: Command,
    ledger: &RefCell<Ledger>,
) {
    let mut stock = stock
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut input = stock.stdin.take().unwrap();
    let mut output = BufReader::new(stock.stdout.take().unwrap()).lines();
    let options = MqttOptions::new("device", "127.0.0.1", gateway.port("mqtt").await);
    let (client, mut events) = AsyncClient::new(options, usize::from(u16::MAX));
    client.try_subscribe("back/+", QoS::AtLeastOnce).unwrap();
    let send = async {
        let mut ticks = interval(SEND_INTERVAL);
        for number in 0..usize::MAX {
            ticks.tick().await;
            ledger.borrow_mut().sent.push(Instant::now());
            for name in protocols {
                let topic = format!("{name}/{}", number % KEYS);
                client
                    .try_publish(topic, QoS::AtLeastOnce, false, number.to_string())
                    .unwrap();
            }
            input
                .write_all(format!("{number}\n").as_bytes())
                .await
                .unwrap();
        }
    };
    let receive = async {
        loop {
            if let Event::Incoming(Incoming::Publish(publish)) = events.poll().await.unwrap() {
                let name = publish.topic.trim_start_matches("back/");
                ledger
                    .borrow_mut()
                    .record(name, str::from_utf8(&publish.payload).unwrap());
            }
        }
    };
    let receive_stock = async {
        while let Some(line) = output.next_line().await.unwrap() {
            ledger.borrow_mut().record(STOCK, &line);
        }
    };
    tokio::join!(send, receive, receive_stock);
}

/// When each number was sent, and when it came back over each protocol and the stock client.
#[derive(Default)]
struct Ledger {
    sent: Vec<Instant>,
    arrivals: BTreeMap<String, Arrivals>,
}

#[derive(Default)]
struct Arrivals {
    delays: BTreeMap<usize, Duration>,
    newest: [usize; KEYS],
    duplicates: usize,
    /// The first copies that came after a newer message of their key.
    late: usize,
}

impl Ledger {
    fn record(&mut self, name: &str, payload: &str) {
        let number: usize = payload.parse().unwrap();
        let arrivals = self.arrivals.entry(name.to_owned()).or_default();
        if arrivals.delays.contains_key(&number) {
            arrivals.duplicates += 1;
            return;
        }
        arrivals.delays.insert(number, self.sent[number].elapsed());
        let newest = &mut arrivals.newest[number % KEYS];
        if number < *newest {
            arrivals.late += 1;
        }
        *newest = number.max(*newest);
    }

    fn has_all(&self, name: &str, numbers: Range<usize>) -> bool {
        let has_all = |arrivals: &Arrivals| {
            numbers
                .rev()
                .all(|number| arrivals.delays.contains_key(&number))
        };
        self.arrivals.get(name).is_some_and(has_all)
    }

    /// Returns whether a message of every key has arrived that was sent after `time`.
    fn has_passed(&self, name: &str, time: Instant) -> bool {
        self.arrivals[name]
            .newest
            .iter()
            .all(|number| self.sent[*number] > time)
    }

    /// Returns the longest delay of `numbers` in seconds, and the duplicates and the late messages
    /// since the last call.
    fn take_figures(&mut self, name: &str, numbers: Range<usize>) -> (f64, usize, usize) {
        let arrivals = self.arrivals.get_mut(name).unwrap();
        let delay = numbers
            .map(|number| arrivals.delays[&number])
            .max()
            .unwrap();
        let duplicates = std::mem::take(&mut arrivals.duplicates);
        let late = std::mem::take(&mut arrivals.late);
        (delay.as_secs_f64(), duplicates, late)
    }
}
