//! The gateway between an existing RabbitMQ, weida peers and AMQP 1.0 clients. [gateway 17] [amqp 16]

#[expect(dead_code, reason = "the adapter's tests use more of this module")]
#[path = "../amqp/rabbit.rs"]
mod broker;
mod joined;
mod kills;
mod slow;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, QueueBindOptions};
use lapin::types::{AMQPValue, FieldTable};
use weida_testkit::{Process, Signal, eventually, free_port};

pub(crate) use self::broker::Rabbit;

use self::broker::Client;
use crate::counting_peer::Peer;
use crate::world::{Gateway, PATIENCE, finish};

/// A script of the clients, with Debian's own Python, which has the library.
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

/// Everything that a killed gateway finds again: its folder, its ports, the broker and the peer.
struct World {
    rabbit: Rabbit,
    peer: Peer,
    folder: PathBuf,
    /// Where 1.0 clients find every gateway after the other.
    port: u16,
}

impl World {
    async fn start() -> Self {
        let rabbit = Rabbit::start().await;
        let client = rabbit.client().await;
        // Classic ones are read through a crash in the tests of the adapter. [amqp 21 A-3]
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

    /// `each` is more that every route is told.
    async fn gateway(&self, each: &str) -> Gateway {
        let text = format!(
            r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[store]
min_free_disk = "0B"
[[listen]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"
[[listen]]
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
{each}
[[route]]
name = "down"
from = {{ weida = "/down", pattern = "pull" }}
to = {{ broker = "rabbit", exchange = "", routing_key = "down" }}
ack_on = "accepted"
{each}
[[route]]
name = "up"
from = {{ listen = "amqp", address = "/up" }}
to = {{ broker = "rabbit", exchange = "", routing_key = "up" }}
ack_on = "accepted"
{each}
[[grant]]
who = ["peer:*"]
listen = "weida"
publish = ["/down"]
[[grant]]
who = ["anonymous"]
listen = "amqp"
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
        gateway.metric_reaches(up, 1.0).await;
        gateway
    }
}

/// What a gateway beside one broker has to do besides moving messages.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_joined_4_amqp_joined_18_amqp_joined_20_amqp_joined_23_amqp_joined_24() {
    let mut world = World::start().await;
    let client = world.rabbit.client().await;
    scenario_18_scenario_23_names_and_traces_cross_unchanged(&world, &client).await;
    scenario_24_poison_goes_where_the_queue_says(&world, &client).await;
    let queues = joined::Queues(world.rabbit.port, &client);
    crate::beside::scenario_24_poison_is_kept_and_replayed(&queues).await;
    joined::scenario_20_what_the_broker_denies_concerns_one_route(&world, &client).await;
    slow::amqp_a07_a_slow_path_costs_no_memory(&world, &client).await;
    let gateway = world.gateway("").await;
    scenario_20_a_refusal_is_the_protocols_own_and_written_down(&world).await;
    joined::s8_32_the_proved_peer_is_named_to_the_broker(&gateway, &client).await;
    joined::gateway_4_an_operator_has_the_broker_dialled_anew(&world, &gateway, &client).await;
    scenario_4_a_broker_that_hangs_is_no_running_one(&mut world, &gateway, &client).await;
}

/// The same broker with full routes, with a narrow one, and as a leg of a long way.
#[tokio::test(flavor = "multi_thread")]
async fn amqp_scenario_2_amqp_joined_5_amqp_joined_6_amqp_joined_16() {
    let world = World::start().await;
    let client = world.rabbit.client().await;
    let queues = joined::Queues(world.rabbit.port, &client);
    crate::beside::scenario_5_scenario_6_full_routes_outlast_an_outage(&queues).await;
    joined::scenario_16_a_prefetch_of_one_is_never_exceeded(&world, &client).await;
    crate::nats::scenario_2_the_whole_chain_keeps_order_and_headers(&world.rabbit).await;
}

/// Routes of one broker on top of a configuration without listeners.
async fn beside(world: &World, routes: &str) -> Gateway {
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
        world.rabbit.url(),
        free_port()
    );
    Gateway::run(&text).await
}

/// Through the gateway and back into the broker: every routing key is as it was, and so is the trace.
async fn scenario_18_scenario_23_names_and_traces_cross_unchanged(world: &World, client: &Client) {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    client.exchange("odd", "#").await;
    client.exchange("even", "#").await;
    let gateway = beside(
        world,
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
    let mut came = BTreeSet::new();
    for _ in names {
        let taken = client.take("even").await;
        let headers = taken.properties.headers().clone().unwrap();
        let trace = match headers.inner().get("traceparent") {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(trace[..35], TRACE[..35], "the same trace");
        let kind = taken.properties.content_type().clone().unwrap();
        assert_eq!(kind.as_str(), "text/plain");
        came.insert(taken.routing_key.to_string());
    }
    assert_eq!(came, BTreeSet::from(names.map(str::to_owned)));
    gateway.law_holds().await;
}

/// What the route can never take leaves it at once, and nobody waits behind it.
async fn scenario_24_poison_goes_where_the_queue_says(world: &World, client: &Client) {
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
    let gateway = beside(
        world,
        r##"
[[route]]
name = "jobs"
from = { broker = "rabbit", queue = "jobs" }
to = { broker = "rabbit", exchange = "", routing_key = "good" }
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
    gateway.metric_reaches(dropped, 1.0).await;
    gateway.law_holds().await;
    drop(gateway);

    // Nothing of the queue's own would keep it: the route does.
    client.queue("plain").await;
    let gateway = beside(
        world,
        r##"
[[route]]
name = "plain"
from = { broker = "rabbit", queue = "plain" }
to = { broker = "rabbit", exchange = "", routing_key = "good" }
max_message_bytes = "100B"
"##,
    )
    .await;
    client.put("plain", &"x".repeat(101)).await;
    client.put("plain", "good").await;
    assert_eq!(client.take("good").await.data, b"good");
    let kept = r#"weida_gateway_route_dead_letters{route="plain"}"#;
    gateway.metric_reaches(kept, 1.0).await;
    gateway.law_holds().await;
}

/// An address without a grant looks like one that is not there, and operators are told.
async fn scenario_20_a_refusal_is_the_protocols_own_and_written_down(world: &World) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_proton.py");
    let at = format!("amqp://127.0.0.1:{}", world.port);
    let asked = [script.to_str().unwrap(), "refused", &at, "secret", "1"];
    let (code, out, said) = finish("/usr/bin/python3", &asked, b"").await;
    assert_eq!(code, Some(0), "{said}");
    assert_eq!(out.lines().collect::<Vec<_>>(), ["amqp:not-found"; 2]);
    let audit = world.folder.join("data/audit.jsonl");
    let written = || {
        let text = std::fs::read_to_string(&audit).unwrap_or_default();
        let about = text.lines().filter(|it| it.contains("\"refused\""));
        about.filter(|it| it.contains("secret")).count() >= 1
    };
    assert!(eventually(written, PATIENCE).await);
}

/// Stopped, not gone: nothing is heard, so it counts as away; when it goes on, so does everything else.
async fn scenario_4_a_broker_that_hangs_is_no_running_one(
    world: &mut World,
    gateway: &Gateway,
    client: &Client,
) {
    let up = r#"weida_gateway_broker_up{broker="rabbit"}"#;
    world.rabbit.process.signal(Signal::Stop).unwrap();
    let mut now = Some(1.0);
    for _ in 0..300 {
        now = gateway.metric(up).await;
        if now == Some(0.0) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(now, Some(0.0), "two missed heartbeats");
    world.rabbit.process.signal(Signal::Cont).unwrap();
    gateway.metric_reaches(up, 1.0).await;
    client.put("in", "7").await;
    let arrived = || world.peer.seen().contains_key(&7);
    assert!(eventually(arrived, PATIENCE).await);
}
