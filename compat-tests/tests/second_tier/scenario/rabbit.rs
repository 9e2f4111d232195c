//! The gateway between RabbitMQ, weida peers and AMQP 1.0 clients.

mod kills;
mod operations;
mod slow;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use weida_compat_tests::counting_peer::Peer;
use weida_compat_tests::peers::rabbit::Client;
pub(crate) use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{Gateway, Process, Signal, TIMEOUT, eventually, free_port, run_command};

/// Builds the command for the Proton client script, which needs Debian's system Python.
pub(crate) fn proton(
    job: &str,
    port: u16,
    address: &str,
    count: usize,
) -> weida_testkit::ProcessBuilder {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_proton.py");
    Process::builder("/usr/bin/python3")
        .arg(script)
        .args([job, &format!("amqp://127.0.0.1:{port}"), address])
        .arg(count.to_string())
}

/// The state that successive gateways share: the directory, the port, the broker and the peer.
struct Harness {
    rabbit: Rabbit,
    peer: Peer,
    folder: PathBuf,
    /// The port of the AMQP 1.0 listener.
    port: u16,
}

impl Harness {
    async fn start() -> Self {
        let rabbit = Rabbit::start().await;
        let client = rabbit.client().await;
        // The adapter's tests cover classic queues across a crash.
        let mut quorum = FieldTable::default();
        quorum.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        client.queue_with("in", quorum).await;
        for queue in ["down", "up"] {
            client.queue(queue).await;
        }
        Self {
            rabbit,
            peer: Peer::start().await,
            folder: tempfile::tempdir().unwrap().keep(),
            port: free_port(),
        }
    }

    /// Starts a gateway, with `route_keys` added to every route.
    async fn gateway(&self, route_keys: &str) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listener]]
name = "amqp"
protocol = "amqp10"
bind = "127.0.0.1:{port}"
auth = ["anonymous"]
[[broker]]
name = "rabbit"
protocol = "amqp091"
url = "{rabbit}"
reconnect = {{ min = "10ms", max = "200ms" }}
amqp = {{ heartbeat = "5s" }}
[[route]]
name = "in"
from = {{ broker = "rabbit", queue = "in" }}
to = {{ weida = "weida://{peer}@{address}/readings", pattern = "push", topic = "plant.7.count" }}
{route_keys}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "rabbit", exchange = "", topic = "down" }}
ack_on = "accepted"
{route_keys}
[[route]]
name = "up"
from = {{ listener = "amqp", address = "/up" }}
to = {{ broker = "rabbit", exchange = "", topic = "up" }}
ack_on = "accepted"
{route_keys}
[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/down"]
[[acl]]
principals = ["anonymous"]
listener = "amqp"
publish = ["/up"]
[admin]
bind = "127.0.0.1:{admin}"
"##,
            port = self.port,
            rabbit = self.rabbit.url(),
            peer = self.peer.fingerprint,
            address = self.peer.address,
            admin = free_port(),
        );
        let gateway = Gateway::run_in(self.folder.clone(), &text).await;
        let up = r#"weida_gateway_broker_up{broker="rabbit"}"#;
        gateway.wait_for_metric(up, 1.0).await;
        gateway
    }
}

/// Runs the scenarios for names, poison messages, permissions, reconnects and a frozen broker on
/// one RabbitMQ.
#[tokio::test(flavor = "multi_thread")]
async fn routing_poison_permissions_and_reconnects() {
    let mut harness = Harness::start().await;
    let client = harness.rabbit.client().await;
    routing_keys_and_traces_are_preserved(&harness, &client).await;
    poison_message_goes_to_the_dead_letter_exchange(&harness, &client).await;
    let queues = operations::Queues(harness.rabbit.port, &client);
    crate::scenario::broker_scenarios::poison_message_is_stored_and_replayed(&queues).await;
    operations::denied_queue_affects_only_its_route(&harness, &client).await;
    slow::slow_destination_uses_no_extra_memory(&harness, &client).await;
    let gateway = harness.gateway("").await;
    denied_address_is_not_found_and_audited(&harness).await;
    operations::authenticated_peer_is_reported_to_the_broker(&gateway, &client).await;
    operations::operator_can_force_a_reconnect(&harness, &gateway, &client).await;
    frozen_broker_is_detected(&mut harness, &gateway, &client).await;
}

/// Runs the scenarios for full routes, a prefetch of one, and a multi-hop chain on one RabbitMQ.
#[tokio::test(flavor = "multi_thread")]
async fn outages_prefetch_and_multi_hop_chain() {
    let harness = Harness::start().await;
    let client = harness.rabbit.client().await;
    let queues = operations::Queues(harness.rabbit.port, &client);
    crate::scenario::broker_scenarios::full_routes_survive_an_outage(&queues).await;
    operations::prefetch_of_one_is_never_exceeded(&harness, &client).await;
    operations::default_queues_follow_routes_that_swap_names(&harness, &client).await;
    crate::scenario::guides::requests_are_answered_in_a_private_queue(&harness.rabbit).await;
    crate::scenario::nats::whole_chain_keeps_order_and_headers(&harness.rabbit).await;
}

/// Starts a gateway without listeners, with these routes at the broker.
async fn broker_gateway(harness: &Harness, routes: &str) -> Gateway {
    let text = format!(
        r##"
[gateway]
data_dir = "data"
[store]
engine = "memory"
[[broker]]
name = "rabbit"
protocol = "amqp091"
url = "{}"
{routes}
[admin]
bind = "127.0.0.1:{}"
"##,
        harness.rabbit.url(),
        free_port()
    );
    Gateway::run(&text).await
}

/// Routing keys and trace context are unchanged after a route back into the broker.
async fn routing_keys_and_traces_are_preserved(harness: &Harness, client: &Client) {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    client.exchange("odd", "#").await;
    client.exchange("even", "#").await;
    let gateway = broker_gateway(
        harness,
        r##"
[[route]]
name = "copy"
from = { broker = "rabbit", queue = "odd" }
to = { broker = "rabbit", exchange = "even" }
ack_on = "accepted"
"##,
    )
    .await;
    let long = "x".repeat(255);
    let names = ["a b", "100%.%41", "é.ü", "a..b", ".", "*.#", "%2E", &long];
    for name in names {
        let mut headers = FieldTable::default();
        headers.insert("traceparent".into(), AMQPValue::LongString(TRACE.into()));
        let properties = BasicProperties::default()
            .with_headers(headers)
            .with_content_type("text/plain".into());
        let options = BasicPublishOptions::default();
        let sent =
            client
                .channel
                .basic_publish("odd".into(), name.into(), options, b"x", properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }
    let mut received = BTreeSet::new();
    for _ in names {
        let message = client.take("even").await;
        let headers = message.properties.headers().clone().unwrap();
        let trace = match headers.inner().get("traceparent") {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(trace[..35], TRACE[..35], "the same trace");
        let kind = message.properties.content_type().clone().unwrap();
        assert_eq!(kind.as_str(), "text/plain");
        received.insert(message.routing_key.to_string());
    }
    assert_eq!(received, BTreeSet::from(names.map(str::to_owned)));
    gateway.assert_counters_balance().await;
}

/// An undeliverable message leaves the route immediately, and blocks no later one.
async fn poison_message_goes_to_the_dead_letter_exchange(harness: &Harness, client: &Client) {
    client.exchange("dead", "#").await;
    client.queue("good").await;
    let mut arguments = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    arguments.insert("x-dead-letter-exchange".into(), text("dead"));
    client.queue_with("jobs", arguments).await;
    let options = QueueBindOptions::default();
    let bound = client.channel.queue_bind(
        "jobs".into(),
        "amq.direct".into(),
        "jobs".into(),
        options,
        FieldTable::default(),
    );
    bound.await.unwrap();
    let gateway = broker_gateway(
        harness,
        r##"
[[route]]
name = "jobs"
from = { broker = "rabbit", queue = "jobs" }
to = { broker = "rabbit", exchange = "", topic = "good" }
max_message_bytes = "100B"
dead_letter = { to = "discard" }
"##,
    )
    .await;
    client.put("jobs", &"x".repeat(101)).await;
    client.put("jobs", "good").await;
    assert_eq!(client.take("good").await.data, b"good");
    assert_eq!(client.take("dead").await.data.len(), 101);
    let dropped = r#"weida_gateway_route_dropped_total{route="jobs",cause="too_large"}"#;
    gateway.wait_for_metric(dropped, 1.0).await;
    gateway.assert_counters_balance().await;
    drop(gateway);

    // The queue has no dead-letter exchange, so the gateway stores the dead letter.
    client.queue("plain").await;
    let gateway = broker_gateway(
        harness,
        r##"
[[route]]
name = "plain"
from = { broker = "rabbit", queue = "plain" }
to = { broker = "rabbit", exchange = "", topic = "good" }
max_message_bytes = "100B"
"##,
    )
    .await;
    client.put("plain", &"x".repeat(101)).await;
    client.put("plain", "good").await;
    assert_eq!(client.take("good").await.data, b"good");
    let stored = r#"weida_gateway_route_dead_letters{route="plain"}"#;
    gateway.wait_for_metric(stored, 1.0).await;
    gateway.assert_counters_balance().await;
}

/// A denied address looks like a missing one, and the rejection is audited.
async fn denied_address_is_not_found_and_audited(harness: &Harness) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_proton.py");
    let url = format!("amqp://127.0.0.1:{}", harness.port);
    let arguments = [script.to_str().unwrap(), "refused", &url, "secret", "1"];
    let (code, out, stderr) = run_command("/usr/bin/python3", &arguments, b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert_eq!(out.lines().collect::<Vec<_>>(), ["amqp:not-found"; 2]);
    let audit = harness.folder.join("data/audit.jsonl");
    let written = || {
        let text = std::fs::read_to_string(&audit).unwrap_or_default();
        let rejections = text.lines().filter(|line| line.contains("\"refused\""));
        rejections.filter(|line| line.contains("secret")).count() >= 1
    };
    assert!(eventually(written, TIMEOUT).await);
}

/// The broker is stopped with SIGSTOP. It counts as disconnected, and the routes resume when it
/// continues.
async fn frozen_broker_is_detected(harness: &mut Harness, gateway: &Gateway, client: &Client) {
    let up = r#"weida_gateway_broker_up{broker="rabbit"}"#;
    harness.rabbit.process.signal(Signal::Stop).unwrap();
    let down = || async { gateway.metric(up).await.filter(|up| *up == 0.0) };
    let down = weida_testkit::eventually_some(down, TIMEOUT * 2).await;
    assert!(down.is_some(), "two heartbeats were missed");
    harness.rabbit.process.signal(Signal::Cont).unwrap();
    gateway.wait_for_metric(up, 1.0).await;
    client.put("in", "7").await;
    let arrived = || harness.peer.seen().contains_key(&7);
    assert!(eventually(arrived, TIMEOUT).await);
}
