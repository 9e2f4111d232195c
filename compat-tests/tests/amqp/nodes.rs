//! The client of 1.0 brokers against real ones: RabbitMQ 4, RabbitMQ 3 with its plugin, and nodes made of rhea and of python-qpid-proton.
//! [amqp 21 B-1] [amqp 21 B-2] [amqp 21 B-3] [amqp 21 B-4] [amqp 21 B-15]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::URLS;
use weida_amqp::amqp10::client::{Broker, Connector, ConnectorConfig, NodeSink, NodeSource};
use weida_amqp::metrics::BrokerMetrics;
use weida_bridge::config::{Secret, Time};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, DropCause, Fabric, MemoryFabric, Outcome, Pattern,
    Refusal, Reply, RouteId,
};
use weida_testkit::{Process, Ready, eventually, free_address};

use crate::rabbit::{Client, Rabbit};
use crate::world::{self, PATIENCE, World, envelope, route};

/// Routes over AMQP 1.0, with weida in memory.
struct Nodes {
    fabric: MemoryFabric,
    metrics: Arc<BrokerMetrics>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

fn hub(url: &str) -> Broker {
    let mut broker = Broker::new("hub", URLS.parse(url).unwrap());
    broker.common.reconnect.max = Time::new(1000);
    broker
}

fn guest(url: &str) -> Broker {
    let mut broker = hub(url);
    broker.common.username = Some("guest".into());
    broker.common.password = Some(Secret::new("guest"));
    broker
}

fn source(route_name: &str, address: &str) -> NodeSource {
    NodeSource::new(route(route_name, Pattern::Push), address)
}

fn sink(route_name: &str, address: &str) -> NodeSink {
    NodeSink::new(route(route_name, Pattern::Pull), address)
}

impl Nodes {
    fn start(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
    ) -> Self {
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let connector = Connector::new(config, &fabric.context()).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let token = stop.clone();
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            stop,
            tasks,
        }
    }

    async fn here(&self, route: &str) {
        let here = || self.fabric.state_of(route) == Some(ConnectionState::Connected);
        assert!(
            eventually(here, PATIENCE).await,
            "{route}: {:?}, {:?}, {:?}",
            self.fabric.state_of(route),
            self.metrics.problem(&RouteId::new(route)),
            self.metrics.status.snapshot()
        );
    }

    async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}

/// As many numbers to a node, and out of it again, each accepted.
async fn crosses(broker: Broker, to: &str, from: &str, count: usize) {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 512);
    let arrived = fabric.add_ingress("in", Outcome::Receipt);
    let routes = (vec![source("in", from)], vec![sink("out", to)]);
    let nodes = Nodes::start(broker, fabric, routes.0, routes.1);
    let sends = async {
        let mut settled = Vec::new();
        for number in 0..count {
            let message = envelope("eu.new", &number.to_string());
            settled.push(out.push(message));
        }
        for settled in settled {
            assert_eq!(settled.await, Outcome::Accepted);
        }
    };
    let reads = async {
        let mut seen = BTreeSet::new();
        while seen.len() < count {
            let envelope = arrived.next().await;
            assert_eq!(envelope.topic.as_str(), "eu.new");
            seen.insert(envelope.payload);
        }
    };
    let both = async { tokio::join!(sends, reads) };
    timeout(PATIENCE, both).await.expect("timed out");
    let idle = || nodes.metrics.prefetch_used.get() == 0;
    assert!(eventually(idle, PATIENCE).await, "everything is settled");
    nodes.stop().await;
    assert_eq!(arrived.seen(), count as u64, "once each");
}

/// Whatever way the broker says that there is no such queue, the route says it, and others go on.
async fn refuses(rabbit: &Rabbit, missing: &str, there: &str) {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("missing", Outcome::Receipt);
    fabric.add_ingress("there", Outcome::Receipt);
    let sources = vec![source("missing", missing), source("there", there)];
    let begun = Instant::now();
    let nodes = Nodes::start(guest(&rabbit.url()), fabric, sources, vec![]);
    let route = RouteId::new("missing");
    let says = || {
        let problem = nodes.metrics.problem(&route);
        problem.is_some_and(|it| it.contains("amqp:not-found"))
    };
    assert!(eventually(says, PATIENCE).await, "{:?}", nodes.metrics);
    let attach_timeout = hub("amqp://localhost").amqp.attach_timeout.get();
    assert!(begun.elapsed() < attach_timeout);
    let failed = || {
        matches!(
            nodes.fabric.state_of("missing"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(failed, PATIENCE).await);
    nodes.here("there").await;
    nodes.stop().await;
}

/// Over 1.0, the address and the TLS of this broker fail in these words.
pub(crate) async fn is_refused_as(other: &weida_amqp::amqp091::Broker, words: &str) {
    let mut broker = Broker::new("hub", other.urls[0].clone());
    broker.common.tls = other.common.tls.clone();
    let nodes = Nodes::start(broker, MemoryFabric::new(), vec![], vec![]);
    let says = || {
        nodes
            .metrics
            .status
            .snapshot()
            .reason
            .is_some_and(|it| it.contains(words))
    };
    assert!(
        eventually(says, PATIENCE).await,
        "{:?}",
        nodes.metrics.status.snapshot()
    );
    nodes.stop().await;
}

/// The addresses of version 4, and what only it has.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b01_amqp_b02_amqp_b04_with_rabbitmq_4() {
    let mut rabbit = Rabbit::start_version_4().await;
    let client = rabbit.client().await;
    amqp_b01_ten_thousand_messages_cross_a_queue(&rabbit, &client).await;
    amqp_b02_a_missing_queue_is_a_fault_with_a_reason(&rabbit, &client).await;
    amqp_b04_each_outcome_of_the_broker_is_told(&rabbit, &client).await;
    probe_finds_queues_by_name(&rabbit, &client).await;
    crate::declaring::run(&rabbit, &client).await;
    amqp_7_questions_cross_the_broker_both_ways(&rabbit, &client).await;
    paused_single_active_consumer_hands_over_in_order(&rabbit, &client).await;
    denied_routing_keys_do_not_hold_up_the_others(&rabbit, &client).await;
    stream_continues_where_it_was_paused(&rabbit, &client).await;
    client.close().await;
    // It needs as long again to come back.
    if std::env::var_os("WEIDA_LONG").is_some() {
        amqp_b03_nothing_is_lost_with_the_broker(&mut rabbit).await;
    }
}

async fn amqp_b01_ten_thousand_messages_cross_a_queue(rabbit: &Rabbit, client: &Client) {
    client.queue("b01").await;
    let address = "/queues/b01";
    crosses(guest(&rabbit.url()), address, address, 10_000).await;
    assert!(client.is_settled("b01").await);
}

async fn amqp_b02_a_missing_queue_is_a_fault_with_a_reason(rabbit: &Rabbit, client: &Client) {
    client.queue("b02").await;
    refuses(rabbit, "/queues/nowhere", "/queues/b02").await;
}

async fn probe_finds_queues_by_name(rabbit: &Rabbit, client: &Client) {
    client.queue("by name").await;
    let (mut found, mut missing) = (source("in", ""), sink("out", ""));
    found.table.queue = Some("by name".into());
    missing.table.queue = Some("nowhere".into());
    let config = ConnectorConfig {
        broker: guest(&rabbit.url()),
        sources: vec![found],
        sinks: vec![missing],
        drain_timeout: Duration::ZERO,
    };
    let results = config.probe().await;
    assert_eq!(
        results[1].result.as_deref(),
        Ok("address `/queues/by%20name` exists")
    );
    let error = results[2].result.as_ref().unwrap_err();
    assert!(error.message.contains("amqp:not-found"), "{error}");
}

async fn amqp_b04_each_outcome_of_the_broker_is_told(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    client.exchange("b04", "eu.#").await;
    let mut full = FieldTable::default();
    full.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let reject = AMQPValue::LongString("reject-publish".into());
    full.insert("x-overflow".into(), reject);
    client.queue_with("b04-full", full).await;
    client.put("b04-full", "the only one").await;
    let fabric = MemoryFabric::new();
    let events = fabric.add_egress("events", 16);
    let full = fabric.add_egress("full", 16);
    let missing = fabric.add_egress("missing", 16);
    let sinks = vec![
        sink("events", "/exchanges/b04/{subject}"),
        sink("full", "/queues/b04-full"),
        sink("missing", "/exchanges/nowhere/{subject}"),
    ];
    let nodes = Nodes::start(guest(&rabbit.url()), fabric, vec![], sinks);
    let of = async |settled| timeout(PATIENCE, settled).await.unwrap();
    let settled = events.push(envelope("eu.new", "1"));
    assert_eq!(of(settled).await, Outcome::Accepted);
    let taken = client.take("b04").await;
    assert_eq!(
        (&*taken.data, taken.routing_key.as_str()),
        (&b"1"[..], "eu.new")
    );
    // No queue is bound for it.
    let settled = events.push(envelope("us.new", "2"));
    let nobody = Outcome::Refused(Refusal::UnknownEndpoint);
    assert_eq!(of(settled).await, nobody);
    let settled = full.push(envelope("a", "3"));
    assert_eq!(of(settled).await, Outcome::Refused(Refusal::QueueFull));
    let settled = missing.push(envelope("a", "4"));
    assert_eq!(of(settled).await, Outcome::Unavailable);
    nodes.stop().await;
}

async fn paused_single_active_consumer_hands_over_in_order(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    for kind in ["classic", "quorum"] {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        client.queue_with(kind, arguments).await;
        client.put_numbers(kind, 300).await;
        let start = |fabric| {
            let sources = vec![source("in", &format!("/queues/{kind}"))];
            Nodes::start(guest(&rabbit.url()), fabric, sources, vec![])
        };
        let (first, second) = (MemoryFabric::new(), MemoryFabric::new());
        let stalled = first.add_ingress("in", Outcome::Receipt);
        stalled.stall();
        let first = start(first);
        assert!(eventually(|| first.metrics.prefetch_used.get() == 128, PATIENCE).await);
        let arrived = second.add_ingress("in", Outcome::Receipt);
        let second = start(second);
        second.here("in").await;
        stalled.pause(true);
        for number in 0..300 {
            let envelope = timeout(PATIENCE, arrived.next()).await.expect(kind);
            assert_eq!(envelope.payload, number.to_string(), "{kind}");
        }
        first.stop().await;
        second.stop().await;
    }
}

async fn stream_continues_where_it_was_paused(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("stream".into()),
    );
    let fabric = MemoryFabric::new();
    let names = ["stream-091", "stream-10"];
    let probes = names.map(|name| fabric.add_ingress(name, Outcome::Receipt));
    for name in names {
        client.queue_with(name, arguments.clone()).await;
    }
    let (url, sources) = (rabbit.url(), vec![world::source(names[0])]);
    let world = World::start(world::broker(&url), fabric.clone(), sources, vec![]).await;
    let sources = vec![source(names[1], "/queues/stream-10")];
    let nodes = Nodes::start(guest(&url), fabric, sources, vec![]);
    nodes.here(names[1]).await;
    for ((name, probe), metrics) in names
        .into_iter()
        .zip(probes)
        .zip([&world.metrics, &nodes.metrics])
    {
        let holds = |count| eventually(move || metrics.prefetch_used.get() == count, PATIENCE);
        client.put_range(name, 0..10).await;
        assert!(eventually(|| probe.seen() == 10, PATIENCE).await, "{name}");
        assert!(holds(0).await, "{name}");
        probe.stall();
        client.put_range(name, 10..20).await;
        assert!(holds(10).await, "{name}");
        probe.pause(true);
        assert!(holds(0).await, "{name}");
        client.put_range(name, 20..30).await;
        probe.resume();
        probe.pause(false);
        for number in 0..30 {
            let envelope = timeout(PATIENCE, probe.next()).await.expect(name);
            assert_eq!(envelope.payload, number.to_string(), "{name}");
        }
    }
    world.stop().await;
    nodes.stop().await;
}

async fn denied_routing_keys_do_not_hold_up_the_others(rabbit: &Rabbit, client: &Client) {
    client.exchange("denied", "#").await;
    rabbit
        .ctl(&["set_topic_permissions", "guest", "denied", "^ok", ".*"])
        .await;
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    fabric.keep_letters();
    let mut source = fabric.source(&"out".into()).unwrap();
    for number in 0..200 {
        let topic = if number % 10 == 5 {
            format!("no.{number}")
        } else {
            "ok".to_owned()
        };
        source.push(Some(number), envelope(&topic, &number.to_string()));
    }
    let sinks = vec![sink("out", "/exchanges/denied/{subject}")];
    let nodes = Nodes::start(guest(&rabbit.url()), fabric, vec![], sinks);
    let finished = async {
        while source.outstanding() > 0 {
            source.acks(&mut Vec::new()).await;
        }
    };
    timeout(PATIENCE, finished).await.unwrap();
    let letters = nodes.fabric.buried();
    assert!(
        letters
            .iter()
            .all(|(_, cause)| *cause == DropCause::NotAuthorized)
    );
    assert_eq!(
        (letters.len(), nodes.fabric.counters("out").delivered),
        (20, 180)
    );
    nodes.stop().await;
}

/// A route that asks at the broker, and another that answers there.
async fn amqp_7_questions_cross_the_broker_both_ways(rabbit: &Rabbit, client: &Client) {
    client.queue("price").await;
    let fabric = MemoryFabric::new();
    let asks = fabric.add_egress("asks", 64);
    let answer = Reply {
        payload: "4.2".into(),
        ..Reply::default()
    };
    fabric.add_ingress("answers", Outcome::Reply(Box::new(answer)));
    let mut answers = source("answers", "/queues/price");
    answers.route = route("answers", Pattern::Request);
    let mut sink = sink("asks", "/queues/price");
    sink.route = route("asks", Pattern::Reply);
    let nodes = Nodes::start(guest(&rabbit.url()), fabric, vec![answers], vec![sink]);
    let until = Instant::now() + PATIENCE;
    let mut asked = Vec::new();
    for _ in 0..100 {
        let question = envelope("price", "?");
        asked.push(asks.request(question, until));
    }
    for asked in asked {
        let Outcome::Reply(reply) = timeout(PATIENCE, asked).await.unwrap() else {
            panic!("no reply: {:?}", nodes.metrics);
        };
        assert_eq!(&*reply.payload, b"4.2");
    }
    nodes.stop().await;
}

/// Killed in the middle, with unsettled messages on both sides. [amqp 16]
async fn amqp_b03_nothing_is_lost_with_the_broker(rabbit: &mut Rabbit) {
    const COUNT: usize = 2000;
    let client = rabbit.client().await;
    client.queue("b03").await;
    client.close().await;
    let fabric = MemoryFabric::new();
    fabric.add_route("out", RouteSettings::default());
    let mut out = fabric.source(&"out".into()).unwrap();
    let arrived = fabric.add_ingress("in", Outcome::Receipt);
    let (from, to) = (source("in", "/queues/b03"), sink("out", "/queues/b03"));
    let nodes = Nodes::start(guest(&rabbit.url()), fabric, vec![from], vec![to]);
    for number in 0..COUNT {
        out.push(None, envelope("a", &number.to_string()));
    }
    out.acks(&mut Vec::new()).await;
    assert!(eventually(|| arrived.seen() > 0, PATIENCE).await);
    rabbit.crash_and_return().await;
    let mut seen = BTreeSet::new();
    while seen.len() < COUNT {
        let envelope = timeout(PATIENCE, arrived.next()).await;
        seen.insert(envelope.expect("every message").payload);
    }
    nodes.stop().await;
}

/// Version 3 with its plugin: other addresses, and it ends the whole session over a queue that is not there. [amqp 4]
pub(crate) async fn amqp_b01_rabbitmq_3_is_a_broker_too(rabbit: &Rabbit, client: &Client) {
    client.queue("b01-old").await;
    let address = "/amq/queue/b01-old";
    crosses(guest(&rabbit.url()), address, address, 10_000).await;
    assert!(client.is_settled("b01-old").await);
    refuses(rabbit, "/amq/queue/nowhere", address).await;
}

/// A broker made of a library, in a process of its own.
async fn node(program: &str, script: &str) -> (Process, String) {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let modules = cache.or(home).unwrap().join("weida/node/node_modules");
    let addr = free_address();
    let process = Process::builder(program)
        .args([
            scripts.join(script).to_str().unwrap(),
            &addr.port().to_string(),
        ])
        .env("NODE_PATH", modules.to_str().unwrap())
        .ready(Ready::Port(addr))
        .spawn()
        .await
        .unwrap();
    (process, format!("amqp://{addr}"))
}

/// What two other libraries make of us. [amqp 21 B-15]
#[tokio::test(flavor = "multi_thread")]
async fn amqp_b15_nodes_of_rhea_and_proton_are_brokers_too() {
    for (program, script) in [
        ("node", "amqp_node.js"),
        ("/usr/bin/python3", "amqp_node.py"),
    ] {
        let (_process, url) = node(program, script).await;
        crosses(hub(&url), "orders", "orders", 1000).await;
        let fabric = MemoryFabric::new();
        fabric.add_ingress("missing", Outcome::Receipt);
        let asks = fabric.add_egress("asks", 1);
        fabric.add_ingress("answers", Outcome::Reply(Box::default()));
        let mut answers = source("answers", "price");
        answers.route = route("answers", Pattern::Request);
        let mut sink = sink("asks", "price");
        sink.route = route("asks", Pattern::Reply);
        let sources = vec![source("missing", "missing"), answers];
        let nodes = Nodes::start(hub(&url), fabric, sources, vec![sink]);
        let missing = RouteId::new("missing");
        let says = || nodes.metrics.problem(&missing).is_some();
        assert!(eventually(says, PATIENCE).await, "{script}");
        let until = Instant::now() + PATIENCE;
        let asked = asks.request(envelope("price", "?"), until);
        let answer = timeout(PATIENCE, asked).await.unwrap();
        assert!(matches!(answer, Outcome::Reply(_)), "{script}: {answer:?}");
        nodes.stop().await;
    }
}

/// A route that may lose messages asks for no outcome, and none is waited for.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_4_a_route_without_acknowledgement_sends_settled() {
    let (_process, url) = node("node", "amqp_node.js").await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 16);
    let arrived = fabric.add_ingress("in", Outcome::Receipt);
    let mut sink = sink("out", "loose");
    sink.route.delivery = DeliveryClass::AtMostOnce;
    sink.route.ack_on = AckOn::Sent;
    let nodes = Nodes::start(hub(&url), fabric, vec![source("in", "loose")], vec![sink]);
    let sent = out.push(envelope("a", "1"));
    let fanned = Outcome::Fanned {
        copies: 1,
        dropped: 0,
    };
    assert_eq!(timeout(PATIENCE, sent).await.unwrap(), fanned);
    assert_eq!(
        timeout(PATIENCE, arrived.next()).await.unwrap().payload,
        "1"
    );
    nodes.stop().await;
}
