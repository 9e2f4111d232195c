//! The AMQP 1.0 client against real brokers: RabbitMQ 4, RabbitMQ 3 with its plugin, and minimal
//! brokers built on rhea and python-qpid-proton.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::URLS;
use weida_amqp::amqp10::config::broker::{Broker, NodeSink, NodeSource};
use weida_amqp::amqp10::{Connector, ConnectorConfig};
use weida_amqp::metrics::BrokerMetrics;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::config::{Secret, Time};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckOn, ConnectionState, DeliveryClass, DropCause, MemoryRouteTable, Outcome, Pattern, Refusal,
    Reply, RouteId, RouteTable,
};
use weida_testkit::{Process, Ready, eventually, eventually_some, free_address};

use crate::amqp::harness::{self, Harness, TIMEOUT, envelope, route};

/// An AMQP 1.0 connector on an in-memory route table.
struct NodeHarness {
    route_table: MemoryRouteTable,
    metrics: Arc<BrokerMetrics>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

fn broker_config(url: &str) -> Broker {
    let mut broker = Broker::new("hub", URLS.parse(url).unwrap());
    broker.common.reconnect.max = Time::new(1000);
    broker
}

fn guest_broker_config(url: &str) -> Broker {
    let mut broker = broker_config(url);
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

impl NodeHarness {
    fn start(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
    ) -> Self {
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let connector = Connector::new(config, &route_table.context()).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            route_table,
            metrics,
            stop,
            tasks,
        }
    }

    async fn wait_connected(&self, route: &str) {
        let is_connected = || self.route_table.state_of(route) == Some(ConnectionState::Connected);
        assert!(
            eventually(is_connected, TIMEOUT).await,
            "{route}: {:?}, {:?}, {:?}",
            self.route_table.state_of(route),
            self.metrics.problem(&RouteId::new(route)),
            self.metrics.status.snapshot()
        );
    }

    async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}

/// Sends `count` numbers to one address, and receives each exactly once from the other.
async fn assert_round_trip(broker: Broker, to: &str, from: &str, count: usize) {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 512);
    let arrived = route_table.add_ingress("in", Outcome::Receipt);
    let routes = (vec![source("in", from)], vec![sink("out", to)]);
    let connector = NodeHarness::start(broker, route_table, routes.0, routes.1);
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
    timeout(TIMEOUT, both).await.expect("timed out");
    let idle = || connector.metrics.prefetch_used.get() == 0;
    assert!(eventually(idle, TIMEOUT).await, "everything is settled");
    connector.stop().await;
    assert_eq!(arrived.seen(), count as u64, "each message arrives once");
}

/// Checks that a missing queue fails its route with the broker's error, and that other routes
/// continue.
async fn assert_missing_queue_fails(rabbit: &Rabbit, missing: &str, existing: &str) {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("missing", Outcome::Receipt);
    route_table.add_ingress("there", Outcome::Receipt);
    let sources = vec![source("missing", missing), source("there", existing)];
    let start = Instant::now();
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        sources,
        vec![],
    );
    let route = RouteId::new("missing");
    let has_problem = || {
        let problem = connector.metrics.problem(&route);
        problem.is_some_and(|reason| reason.contains("amqp:not-found"))
    };
    assert!(
        eventually(has_problem, TIMEOUT).await,
        "{:?}",
        connector.metrics
    );
    let attach_timeout = broker_config("amqp://localhost").amqp.attach_timeout.get();
    assert!(start.elapsed() < attach_timeout);
    let failed = || {
        matches!(
            connector.route_table.state_of("missing"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(failed, TIMEOUT).await);
    connector.wait_connected("there").await;
    connector.stop().await;
}

/// Checks that an AMQP 1.0 connection with this broker's address and TLS settings fails with
/// `expected`.
pub(crate) async fn assert_fails_with(other: &weida_amqp::amqp091::Broker, expected: &str) {
    let mut broker = Broker::new("hub", other.urls[0].clone());
    broker.common.tls = other.common.tls.clone();
    let connector = NodeHarness::start(broker, MemoryRouteTable::new(), vec![], vec![]);
    let has_problem = || {
        connector
            .metrics
            .status
            .snapshot()
            .reason
            .is_some_and(|reason| reason.contains(expected))
    };
    assert!(
        eventually(has_problem, TIMEOUT).await,
        "{:?}",
        connector.metrics.status.snapshot()
    );
    connector.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_4() {
    let mut rabbit = Rabbit::start_version_4().await;
    let client = rabbit.client().await;
    ten_thousand_messages_pass_through_a_queue(&rabbit, &client).await;
    missing_queue_fails_its_route(&rabbit, &client).await;
    broker_outcomes_map_to_route_outcomes(&rabbit, &client).await;
    probe_finds_queues_by_name(&rabbit, &client).await;
    crate::amqp::declaring::run(&rabbit, &client).await;
    crate::amqp::declaring::classic_type_overrides_the_default_of_the_virtual_host(&rabbit).await;
    annotations_without_the_prefix_become_properties(&rabbit, &client).await;
    assert_quorum_queue_keeps_its_order(&rabbit, &client, "/queues/steps", Some(-1)).await;
    requests_and_replies_pass_through_the_broker(&rabbit, &client).await;
    paused_single_active_consumer_hands_over_in_order(&rabbit, &client).await;
    denied_routing_keys_do_not_block_other_messages(&rabbit, &client).await;
    stream_continues_where_it_was_paused(&rabbit, &client).await;
    Box::pin(crate::amqp::fidelity::run(&rabbit, &client)).await;
    Box::pin(crate::amqp::shovels::run(&rabbit, &client)).await;
    Box::pin(crate::amqp::recovery::run(&rabbit)).await;
    client.close().await;
    // The restart doubles the duration of the test.
    if std::env::var_os("WEIDA_LONG").is_some() {
        broker_crash_loses_nothing(&mut rabbit).await;
    }
}

async fn ten_thousand_messages_pass_through_a_queue(rabbit: &Rabbit, client: &Client) {
    client.queue("b01").await;
    let address = "/queues/b01";
    assert_round_trip(guest_broker_config(&rabbit.url()), address, address, 10_000).await;
    assert!(client.is_settled("b01").await);
}

async fn missing_queue_fails_its_route(rabbit: &Rabbit, client: &Client) {
    client.queue("b02").await;
    assert_missing_queue_fails(rabbit, "/queues/nowhere", "/queues/b02").await;
}

async fn probe_finds_queues_by_name(rabbit: &Rabbit, client: &Client) {
    client.queue("by name").await;
    let mut found = source("in", "");
    let mut missing = sink("out", "");
    found.from.queue = Some("by name".into());
    missing.to.queue = Some("nowhere".into());
    let config = ConnectorConfig {
        broker: guest_broker_config(&rabbit.url()),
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

async fn broker_outcomes_map_to_route_outcomes(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    client.exchange("b04", "eu.#").await;
    let mut full = FieldTable::default();
    full.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let reject = AMQPValue::LongString("reject-publish".into());
    full.insert("x-overflow".into(), reject);
    client.queue_with("b04-full", full).await;
    client.put("b04-full", "the only one").await;
    let route_table = MemoryRouteTable::new();
    let events = route_table.add_egress("events", 16);
    let full = route_table.add_egress("full", 16);
    let missing = route_table.add_egress("missing", 16);
    let sinks = vec![
        sink("events", "/exchanges/b04/{subject}"),
        sink("full", "/queues/b04-full"),
        sink("missing", "/exchanges/nowhere/{subject}"),
    ];
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        vec![],
        sinks,
    );
    let outcome_of = async |settled| timeout(TIMEOUT, settled).await.unwrap();
    let settled = events.push(envelope("eu.new", "1"));
    assert_eq!(outcome_of(settled).await, Outcome::Accepted);
    let message = client.take("b04").await;
    assert_eq!(
        (&*message.data, message.routing_key.as_str()),
        (&b"1"[..], "eu.new")
    );
    // No queue is bound for it.
    let settled = events.push(envelope("us.new", "2"));
    let unroutable = Outcome::Refused(Refusal::UnknownEndpoint);
    assert_eq!(outcome_of(settled).await, unroutable);
    let settled = full.push(envelope("a", "3"));
    assert_eq!(
        outcome_of(settled).await,
        Outcome::Refused(Refusal::QueueFull)
    );
    let settled = missing.push(envelope("a", "4"));
    assert_eq!(outcome_of(settled).await, Outcome::Unavailable);
    connector.stop().await;
}

async fn paused_single_active_consumer_hands_over_in_order(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    for kind in ["classic", "quorum"] {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        client.queue_with(kind, arguments).await;
        client.put_numbers(kind, 300).await;
        let start = |route_table| {
            let sources = vec![source("in", &format!("/queues/{kind}"))];
            NodeHarness::start(
                guest_broker_config(&rabbit.url()),
                route_table,
                sources,
                vec![],
            )
        };
        let first = MemoryRouteTable::new();
        let second = MemoryRouteTable::new();
        let stalled = first.add_ingress("in", Outcome::Receipt);
        stalled.stall();
        let first = start(first);
        assert!(eventually(|| first.metrics.prefetch_used.get() == 128, TIMEOUT).await);
        let arrived = second.add_ingress("in", Outcome::Receipt);
        let second = start(second);
        second.wait_connected("in").await;
        stalled.pause(true);
        for number in 0..300 {
            let envelope = timeout(TIMEOUT, arrived.next()).await.expect(kind);
            assert_eq!(envelope.payload, number.to_string(), "{kind}");
        }
        first.stop().await;
        second.stop().await;
    }
}

async fn annotations_without_the_prefix_become_properties(rabbit: &Rabbit, client: &Client) {
    use lapin::types::AMQPValue;
    client.queue("hub").await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 1);
    let sinks = vec![sink("out", "/queues/hub")];
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        vec![],
        sinks,
    );
    connector.wait_connected("out").await;
    let mut event = envelope("a", "1");
    for (name, value) in [
        ("amqp.annotation.iothub-connection-device-id", "pump-7"),
        ("amqp.annotation.x-opt-site", "north"),
        ("amqp.annotation.unit", "annotation"),
        ("unit", "property"),
    ] {
        event.headers.push(name, value).unwrap();
    }
    assert_eq!(
        timeout(TIMEOUT, out.push(event)).await,
        Ok(Outcome::Accepted)
    );
    let properties = client.take("hub").await.properties;
    let headers = properties.headers().as_ref().unwrap().inner();
    for (name, value) in [
        ("iothub-connection-device-id", "pump-7"),
        ("x-opt-site", "north"),
        ("unit", "property"),
    ] {
        assert_eq!(headers[name], AMQPValue::LongString(value.into()), "{name}");
    }
    connector.stop().await;
}

/// Pauses and restarts a route from the quorum queue `steps`, which has no delivery limit.
async fn assert_quorum_queue_keeps_its_order(
    rabbit: &Rabbit,
    client: &Client,
    address: &str,
    delivery_limit: Option<i32>,
) {
    use lapin::types::{AMQPValue, FieldTable};
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    if let Some(limit) = delivery_limit {
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
    }
    client.queue_with("steps", arguments).await;
    client.put_numbers("steps", 300).await;
    for is_restart in [true, false] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        probe.stall();
        let broker = guest_broker_config(&rabbit.url());
        let connector =
            NodeHarness::start(broker, route_table, vec![source("in", address)], vec![]);
        let unsettled = || connector.metrics.prefetch_used.get();
        assert!(eventually(|| unsettled() == 128, TIMEOUT).await);
        if !is_restart {
            probe.pause(true);
            assert!(eventually(|| unsettled() == 0, TIMEOUT).await);
            let is_back = || async { (client.ready("steps").await == 300).then_some(()) };
            assert!(eventually_some(is_back, TIMEOUT).await.is_some());
            probe.resume();
            probe.pause(false);
            for number in 0..300 {
                let envelope = timeout(TIMEOUT, probe.next()).await.unwrap();
                assert_eq!(envelope.payload, number.to_string());
            }
        }
        connector.stop().await;
        let expected = if is_restart { 300 } else { 0 };
        let is_settled = || async { (client.ready("steps").await == expected).then_some(()) };
        assert!(eventually_some(is_settled, TIMEOUT).await.is_some());
    }
}

async fn stream_continues_where_it_was_paused(rabbit: &Rabbit, client: &Client) {
    use lapin::types::{AMQPValue, FieldTable};
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("stream".into()),
    );
    let route_table = MemoryRouteTable::new();
    let names = ["stream-091", "stream-10"];
    let probes = names.map(|name| route_table.add_ingress(name, Outcome::Receipt));
    for name in names {
        client.queue_with(name, arguments.clone()).await;
    }
    let url = rabbit.url();
    let sources = vec![harness::source(names[0])];
    let harness = Harness::start(harness::broker(&url), route_table.clone(), sources, vec![]).await;
    let sources = vec![source(names[1], "/queues/stream-10")];
    let connector = NodeHarness::start(guest_broker_config(&url), route_table, sources, vec![]);
    connector.wait_connected(names[1]).await;
    for ((name, probe), metrics) in names
        .into_iter()
        .zip(probes)
        .zip([&harness.metrics, &connector.metrics])
    {
        let has_unsettled =
            |count| eventually(move || metrics.prefetch_used.get() == count, TIMEOUT);
        client.put_range(name, 0..10).await;
        assert!(eventually(|| probe.seen() == 10, TIMEOUT).await, "{name}");
        assert!(has_unsettled(0).await, "{name}");
        probe.stall();
        client.put_range(name, 10..20).await;
        assert!(has_unsettled(10).await, "{name}");
        probe.pause(true);
        assert!(has_unsettled(0).await, "{name}");
        client.put_range(name, 20..30).await;
        probe.resume();
        probe.pause(false);
        for number in 0..30 {
            let envelope = timeout(TIMEOUT, probe.next()).await.expect(name);
            assert_eq!(envelope.payload, number.to_string(), "{name}");
        }
    }
    harness.stop().await;
    connector.stop().await;
}

async fn denied_routing_keys_do_not_block_other_messages(rabbit: &Rabbit, client: &Client) {
    client.exchange("denied", "#").await;
    rabbit
        .ctl(&["set_topic_permissions", "guest", "denied", "^ok", ".*"])
        .await;
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    route_table.store_dead_letters();
    let mut source = route_table.source(&"out".into()).unwrap();
    for number in 0..200 {
        let topic = if number % 10 == 5 {
            format!("no.{number}")
        } else {
            "ok".to_owned()
        };
        source.push(Some(number), envelope(&topic, &number.to_string()));
    }
    let sinks = vec![sink("out", "/exchanges/denied/{subject}")];
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        vec![],
        sinks,
    );
    let finished = async {
        while source.outstanding() > 0 {
            source.acks(&mut Vec::new()).await;
        }
    };
    timeout(TIMEOUT, finished).await.unwrap();
    let dead_letters = connector.route_table.dead_letters();
    assert!(
        dead_letters
            .iter()
            .all(|(_, cause)| *cause == DropCause::NotAuthorized)
    );
    assert_eq!(
        (
            dead_letters.len(),
            connector.route_table.counters("out").delivered
        ),
        (20, 180)
    );
    connector.stop().await;
}

/// One route sends requests to the broker, and another one replies to them.
async fn requests_and_replies_pass_through_the_broker(rabbit: &Rabbit, client: &Client) {
    client.queue("price").await;
    let route_table = MemoryRouteTable::new();
    let requester = route_table.add_egress("asks", 64);
    let reply = Reply {
        payload: "4.2".into(),
        ..Reply::default()
    };
    route_table.add_ingress("answers", Outcome::Reply(Box::new(reply)));
    let mut responder = source("answers", "/queues/price");
    responder.route = route("answers", Pattern::Request);
    let mut sink = sink("asks", "/queues/price");
    sink.route = route("asks", Pattern::Reply);
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        vec![responder],
        vec![sink],
    );
    let until = Instant::now() + TIMEOUT;
    let mut pending = Vec::new();
    for _ in 0..100 {
        let request = envelope("price", "?");
        pending.push(requester.request(request, until));
    }
    for pending in pending {
        let Outcome::Reply(reply) = timeout(TIMEOUT, pending).await.unwrap() else {
            panic!("no reply: {:?}", connector.metrics);
        };
        assert_eq!(&*reply.payload, b"4.2");
    }
    connector.stop().await;
}

/// The broker is killed with unsettled messages in both directions.
async fn broker_crash_loses_nothing(rabbit: &mut Rabbit) {
    const COUNT: usize = 2000;
    let client = rabbit.client().await;
    client.queue("b03").await;
    rabbit.sync_declarations().await;
    client.close().await;
    let route_table = MemoryRouteTable::new();
    route_table.add_route("out", RouteSettings::default());
    let mut out = route_table.source(&"out".into()).unwrap();
    let arrived = route_table.add_ingress("in", Outcome::Receipt);
    let from = source("in", "/queues/b03");
    let to = sink("out", "/queues/b03");
    let connector = NodeHarness::start(
        guest_broker_config(&rabbit.url()),
        route_table,
        vec![from],
        vec![to],
    );
    for number in 0..COUNT {
        out.push(None, envelope("a", &number.to_string()));
    }
    out.acks(&mut Vec::new()).await;
    assert!(eventually(|| arrived.seen() > 0, TIMEOUT).await);
    rabbit.kill_and_restart().await;
    let mut seen = BTreeSet::new();
    while seen.len() < COUNT {
        let envelope = timeout(TIMEOUT, arrived.next()).await;
        seen.insert(envelope.expect("every message").payload);
    }
    connector.stop().await;
}

/// RabbitMQ 3 has other addresses, and ends the whole session if a queue does not exist.
pub(crate) async fn rabbitmq_3_works_with_its_amqp10_plugin(rabbit: &Rabbit, client: &Client) {
    client.queue("b01-old").await;
    let address = "/amq/queue/b01-old";
    assert_round_trip(guest_broker_config(&rabbit.url()), address, address, 10_000).await;
    assert!(client.is_settled("b01-old").await);
    assert_missing_queue_fails(rabbit, "/amq/queue/nowhere", address).await;
    assert_quorum_queue_keeps_its_order(rabbit, client, "/amq/queue/steps", None).await;
    crate::amqp::declaring::classic_type_accepts_a_queue_that_was_declared_without_it(
        rabbit, client,
    )
    .await;
}

/// Starts a minimal broker script in its own process.
async fn start_broker_script(program: &str, script: &str) -> (Process, String) {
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

#[tokio::test(flavor = "multi_thread")]
async fn rhea_and_proton_work_as_brokers() {
    for (program, script) in [
        ("node", "amqp_node.js"),
        ("/usr/bin/python3", "amqp_node.py"),
    ] {
        let (_process, url) = start_broker_script(program, script).await;
        assert_round_trip(broker_config(&url), "orders", "orders", 1000).await;
        let route_table = MemoryRouteTable::new();
        route_table.add_ingress("missing", Outcome::Receipt);
        let requester = route_table.add_egress("asks", 1);
        route_table.add_ingress("answers", Outcome::Reply(Box::default()));
        let mut responder = source("answers", "price");
        responder.route = route("answers", Pattern::Request);
        let mut sink = sink("asks", "price");
        sink.route = route("asks", Pattern::Reply);
        let sources = vec![source("missing", "missing"), responder];
        let connector = NodeHarness::start(broker_config(&url), route_table, sources, vec![sink]);
        let missing = RouteId::new("missing");
        let has_problem = || connector.metrics.problem(&missing).is_some();
        assert!(eventually(has_problem, TIMEOUT).await, "{script}");
        let until = Instant::now() + TIMEOUT;
        let pending = requester.request(envelope("price", "?"), until);
        let reply = timeout(TIMEOUT, pending).await.unwrap();
        assert!(matches!(reply, Outcome::Reply(_)), "{script}: {reply:?}");
        connector.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn route_without_acknowledgements_sends_presettled() {
    let (_process, url) = start_broker_script("node", "amqp_node.js").await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 16);
    let arrived = route_table.add_ingress("in", Outcome::Receipt);
    let mut sink = sink("out", "loose");
    sink.route = sink.route.with_delivery(DeliveryClass::AtMostOnce);
    sink.route.ack_on = AckOn::Sent;
    let connector = NodeHarness::start(
        broker_config(&url),
        route_table,
        vec![source("in", "loose")],
        vec![sink],
    );
    let sent = out.push(envelope("a", "1"));
    let expected = Outcome::Published {
        copies: 1,
        dropped: 0,
    };
    assert_eq!(timeout(TIMEOUT, sent).await.unwrap(), expected);
    assert_eq!(timeout(TIMEOUT, arrived.next()).await.unwrap().payload, "1");
    connector.stop().await;
}
