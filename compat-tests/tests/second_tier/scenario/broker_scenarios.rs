//! Scenarios that are shared by the RabbitMQ and NATS tests.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use weida_compat_tests::{python, report, script};
use weida_testkit::{
    Gateway, Process, TIMEOUT, TcpRelay, bin, eventually, eventually_some, free_port, is_long,
    run_command,
};

use crate::scenario::endurance::outage_length;
use crate::scenario::spool::RejectingPeer;

/// A broker that stores messages in named queues or streams.
pub(crate) trait StoringBroker {
    /// The `protocol` of its `[[broker]]` table.
    const PROTOCOL: &str;
    /// The scheme of its URL.
    const SCHEME: &str;

    fn port(&self) -> u16;
    /// Returns the `from` table of a route at broker `b`.
    fn source(name: &str) -> String;
    /// Returns the `to` table of a route at broker `b`.
    fn sink(name: &str) -> String;
    async fn create(&self, name: &str);
    async fn put(&self, name: &str, payload: &str);
    /// Returns all stored payloads, in order.
    async fn payloads(&self, name: &str) -> Vec<String>;
}

fn configuration<K: StoringBroker>(port: u16, routes: &str) -> String {
    let protocol = K::PROTOCOL;
    let scheme = K::SCHEME;
    let admin = free_port();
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
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
"##;

/// Three routes fill up while their broker is unreachable: one applies backpressure, one spills to
/// disk, and one drops and counts. All recover, and memory does not grow with reconnect attempts.
pub(crate) async fn full_routes_survive_an_outage<K: StoringBroker>(broker: &K) {
    const SENT: usize = 200;
    let upstream = SocketAddr::from(([127, 0, 0, 1], broker.port()));
    let relay = TcpRelay::start(upstream, 0).await.unwrap();
    let policies = [
        ("block", "ack_on = \"accepted\""),
        ("spill", "ack_on = \"accepted\""),
        ("drop-oldest", "delivery = \"at-most-once\""),
    ];
    let mut routes = MQTT.to_owned();
    for (policy, extra) in policies {
        broker.create(policy).await;
        let to = K::sink(policy);
        routes += &format!(
            r#"
[[route]]
name = "{policy}"
from = {{ listener = "mqtt", topic = "{policy}" }}
to = {to}
overflow = "{policy}"
max_in_flight = 1
buffer = {{ messages = 20 }}
{extra}"#
        );
    }
    let gateway = Gateway::run(&configuration::<K>(relay.addr().port(), &routes)).await;
    let wait_for_state = async |state: &str| {
        for (policy, _) in policies {
            let series =
                format!(r#"weida_gateway_route_state{{route="{policy}",state="{state}"}}"#);
            gateway.wait_for_metric(&series, 1.0).await;
        }
    };
    wait_for_state("idle").await;
    relay.faults(|faults| faults.refusing = true);
    relay.cut();
    wait_for_state("retrying").await;

    let port = gateway.mqtt_port.to_string();
    let sent = SENT.to_string();
    let publish = async |policy: &str| {
        let publisher = Process::builder(python())
            .env(
                "ACK_TIMEOUT",
                (outage_length() + TIMEOUT * 2).as_secs().to_string(),
            )
            .args([
                &script("publish_numbered.py"),
                &port,
                policy,
                &sent,
                "50",
                policy,
            ]);
        publisher.spawn().await.unwrap()
    };
    let blocked = publish("block").await;
    let spilled = publish("spill").await;
    let numbers: Vec<String> = (0..SENT).map(|number| number.to_string()).collect();
    let qos0_arguments = ["-p", &port, "-t", "drop-oldest", "-q", "0", "-l"];
    run_command(
        "mosquitto_pub",
        &qos0_arguments,
        (numbers.join("\n") + "\n").as_bytes(),
    )
    .await;
    let series =
        |name: &str, policy: &str| format!(r#"weida_gateway_route_{name}{{route="{policy}"}}"#);
    gateway
        .wait_for_metric(&series("received_total", "drop-oldest"), SENT as f64)
        .await;
    gateway
        .wait_for_metric(&series("queued", "block"), 20.0)
        .await;
    assert!(eventually(|| spilled.stdout().len() == SENT, TIMEOUT).await);
    let resident = || gateway.process.resident_bytes().unwrap();
    let before = resident();
    let outage_duration = if is_long() {
        outage_length()
    } else {
        Duration::from_secs(1)
    };
    sleep(outage_duration).await;
    let grown = resident().saturating_sub(before) >> 20;
    assert!(grown < 8, "memory grew by {grown} MiB while idle");
    assert!(
        blocked.stdout().is_empty(),
        "blocked messages are not acknowledged"
    );

    relay.restore();
    let dropped = gateway.sum("route_dropped_total").await as usize;
    assert!((1..=SENT - 20).contains(&dropped), "{dropped}");
    for (policy, count) in [
        ("block", SENT),
        ("spill", SENT),
        ("drop-oldest", SENT - dropped),
    ] {
        gateway
            .wait_for_metric(&series("delivered_total", policy), count as f64)
            .await;
        let stored = broker.payloads(policy).await;
        assert_eq!(stored.len(), count, "{policy}");
        let newest = if count == SENT { 0 } else { SENT - 20 };
        assert!(stored.ends_with(&numbers[newest..]), "{policy}: {stored:?}");
    }
    assert!(eventually(|| blocked.stdout().len() == SENT, TIMEOUT).await);
    gateway.assert_counters_balance().await;
    report(
        &format!(
            "broker ({}) away for {} s",
            K::PROTOCOL,
            outage_duration.as_secs()
        ),
        &format!(
            "`block` and `spill`: all {SENT} in order; `drop-oldest`: {dropped} missing and \
             counted; {grown} MiB more memory"
        ),
    );
}

/// A poison message is dead-lettered, the next message arrives, and an operator can replay the
/// first.
pub(crate) async fn poison_message_is_stored_and_replayed<K: StoringBroker>(broker: &K) {
    broker.create("ill").await;
    broker.put("ill", "poison").await;
    broker.put("ill", "next").await;
    let peer = RejectingPeer::start().await;
    let from = K::source("ill");
    let url = &peer.url;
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
    let stored = r#"weida_gateway_route_dead_letters{route="ill"}"#;
    gateway.wait_for_metric(stored, 1.0).await;
    assert!(eventually(|| peer.accepted_payloads() == [b"next"], TIMEOUT).await);
    let config = folder.path().join("gateway.toml").display().to_string();
    let dead_letter_command = async |action| {
        let arguments = ["--config", &config, "routes", "dead", action, "ill"];
        let (code, out, stderr) = run_command(bin("weida-gateway").unwrap(), &arguments, b"").await;
        assert_eq!(code, Some(0), "{stderr}");
        out
    };
    let listed = dead_letter_command("list").await;
    assert!(listed.contains("refused_by_destination  1 "), "{listed}");
    peer.rejects_poison.store(false, Ordering::SeqCst);
    dead_letter_command("replay").await;
    assert!(
        eventually(
            || peer.accepted_payloads() == [&b"next"[..], b"poison"],
            TIMEOUT
        )
        .await
    );
    let is_empty = || async { gateway.metric(stored).await.filter(|count| *count < 0.5) };
    assert!(eventually_some(is_empty, TIMEOUT).await.is_some());
}
