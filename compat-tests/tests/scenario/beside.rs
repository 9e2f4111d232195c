//! Scenarios that are the same beside RabbitMQ and beside a NATS server; the tests of each run them. [gateway 17]

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use weida_testkit::{Process, TcpRelay, bin, eventually, eventually_some, free_port};

use crate::endurance::outage;
use crate::spilled::Choosy;
use crate::world::{Gateway, PATIENCE, finish, is_long, python, report, script};

/// A broker that keeps messages in places with names: queues or streams.
pub(crate) trait Keeper {
    /// As `[[broker]]` says it.
    const PROTOCOL: &str;
    /// Of its URL.
    const SCHEME: &str;

    fn port(&self) -> u16;
    /// The `from` of a route at broker `b`.
    fn source(place: &str) -> String;
    /// The `to`.
    fn sink(place: &str) -> String;
    async fn make(&self, place: &str);
    async fn put(&self, place: &str, payload: &str);
    /// Everything that is there, in its order.
    async fn payloads(&self, place: &str) -> Vec<String>;
}

fn configuration<K: Keeper>(port: u16, routes: &str) -> String {
    let (protocol, scheme, admin) = (K::PROTOCOL, K::SCHEME, free_port());
    format!(
        r#"
[gateway]
data_dir = "data"
[store]
min_free_disk = "0B"
[[broker]]
name = "b"
protocol = "{protocol}"
url = "{scheme}://127.0.0.1:{port}"
reconnect = {{ min = "10ms", max = "200ms" }}
{routes}
[admin]
bind = "127.0.0.1:{admin}"
"#
    )
}

const MQTT: &str = r##"
[[listen]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[grant]]
who = ["anonymous"]
listen = "mqtt"
publish = ["#"]
"##;

/// Three routes run full while their broker is away: one makes its producer wait, one spills, one drops and counts. All go on by
/// themselves, and memory stays as it is however often the broker is dialled. [amqp 20.9] [amqp 20.15]
pub(crate) async fn scenario_5_scenario_6_full_routes_outlast_an_outage<K: Keeper>(broker: &K) {
    const SENT: usize = 200;
    let upstream = SocketAddr::from(([127, 0, 0, 1], broker.port()));
    let relay = TcpRelay::start(upstream, 0).await.unwrap();
    let ways = [
        ("block", "ack_on = \"accepted\""),
        ("spill", "ack_on = \"accepted\""),
        ("drop-oldest", "delivery = \"at-most-once\""),
    ];
    let mut routes = MQTT.to_owned();
    for (way, more) in ways {
        broker.make(way).await;
        let to = K::sink(way);
        routes += &format!(
            r#"
[[route]]
name = "{way}"
from = {{ listen = "mqtt", filter = "{way}" }}
to = {to}
overflow = "{way}"
in_flight = 1
buffer = {{ messages = 20 }}
{more}"#
        );
    }
    let gateway = Gateway::run(&configuration::<K>(relay.addr().port(), &routes)).await;
    let all_are = async |state: &str| {
        for (way, _) in ways {
            let series = format!(r#"weida_gateway_route_state{{route="{way}",state="{state}"}}"#);
            gateway.metric_reaches(&series, 1.0).await;
        }
    };
    all_are("idle").await;
    relay.faults(|it| it.refusing = true);
    relay.cut();
    all_are("retrying").await;

    let (port, sent) = (gateway.mqtt_port.to_string(), SENT.to_string());
    let publish = async |way: &str| {
        let publisher = Process::builder(python())
            .env("PATIENCE", (outage() + PATIENCE * 2).as_secs().to_string())
            .args([&script("publish_numbered.py"), &port, way, &sent, "50", way]);
        publisher.spawn().await.unwrap()
    };
    let (blocked, spilled) = (publish("block").await, publish("spill").await);
    let numbers: Vec<String> = (0..SENT).map(|number| number.to_string()).collect();
    let careless = ["-p", &port, "-t", "drop-oldest", "-q", "0", "-l"];
    finish(
        "mosquitto_pub",
        &careless,
        (numbers.join("\n") + "\n").as_bytes(),
    )
    .await;
    let series = |name: &str, way: &str| format!(r#"weida_gateway_route_{name}{{route="{way}"}}"#);
    gateway
        .metric_reaches(&series("received_total", "drop-oldest"), SENT as f64)
        .await;
    gateway
        .metric_reaches(&series("queued", "block"), 20.0)
        .await;
    assert!(eventually(|| spilled.stdout().len() == SENT, PATIENCE).await);
    let resident = || gateway.process.resident_bytes().unwrap();
    let before = resident();
    let away = if is_long() {
        outage()
    } else {
        Duration::from_secs(1)
    };
    sleep(away).await;
    let grown = resident().saturating_sub(before) >> 20;
    assert!(grown < 8, "memory grew by {grown} MiB while idle");
    assert!(
        blocked.stdout().is_empty(),
        "blocked messages are not acknowledged"
    );

    relay.restore();
    let dropped = gateway.sum("route_dropped_total").await as usize;
    assert!((1..=SENT - 20).contains(&dropped), "{dropped}");
    for (way, count) in [
        ("block", SENT),
        ("spill", SENT),
        ("drop-oldest", SENT - dropped),
    ] {
        gateway
            .metric_reaches(&series("delivered_total", way), count as f64)
            .await;
        let kept = broker.payloads(way).await;
        assert_eq!(kept.len(), count, "{way}");
        let newest = if count == SENT { 0 } else { SENT - 20 };
        assert!(kept.ends_with(&numbers[newest..]), "{way}: {kept:?}");
    }
    assert!(eventually(|| blocked.stdout().len() == SENT, PATIENCE).await);
    gateway.law_holds().await;
    report(
        &format!("broker ({}) away for {} s", K::PROTOCOL, away.as_secs()),
        &format!(
            "`block` and `spill`: all {SENT} in order; `drop-oldest`: {dropped} missing and counted; {grown} MiB more memory"
        ),
    );
}

/// A dead letter after its last attempt; the next message arrives, and so does this one when an operator sends it again.
pub(crate) async fn scenario_24_poison_is_kept_and_replayed<K: Keeper>(broker: &K) {
    broker.make("ill").await;
    broker.put("ill", "poison").await;
    broker.put("ill", "next").await;
    let peer = Choosy::start().await;
    let (from, url) = (K::source("ill"), &peer.url);
    let route = format!(
        r#"
[[route]]
name = "ill"
from = {from}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "accepted"
dead_letter = {{ to = "store" }}"#
    );
    let folder = tempfile::tempdir().unwrap();
    let text = configuration::<K>(broker.port(), &route);
    let gateway = Gateway::run_in(folder.path().to_owned(), &text).await;
    let kept = r#"weida_gateway_route_dead_letters{route="ill"}"#;
    gateway.metric_reaches(kept, 1.0).await;
    assert!(eventually(|| peer.taken() == [b"next"], PATIENCE).await);
    let config = folder.path().join("gateway.toml").display().to_string();
    let dead = async |deed| {
        let arguments = ["--config", &config, "routes", "dead", deed, "ill"];
        let (code, out, said) = finish(bin("weida-gateway").unwrap(), &arguments, b"").await;
        assert_eq!(code, Some(0), "{said}");
        out
    };
    let listed = dead("list").await;
    assert!(
        listed.contains("refused_by_destination after 1 attempt"),
        "{listed}"
    );
    peer.chokes.store(false, Ordering::SeqCst);
    dead("replay").await;
    assert!(eventually(|| peer.taken() == [&b"next"[..], b"poison"], PATIENCE).await);
    let none = || async { gateway.metric(kept).await.filter(|it| *it < 0.5) };
    assert!(eventually_some(none, PATIENCE).await.is_some());
}
