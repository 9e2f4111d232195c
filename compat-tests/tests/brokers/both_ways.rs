//! Messages from the broker to weida and back, in both versions and at every QoS.

use tokio::time::timeout;
use weida_bridge::{MemoryFabric, Outcome, Refusal};
use weida_mqtt::codec::Version;
use weida_mqtt::config::VersionChoice;
use weida_testkit::{Process, Ready, bin, free_port};

use crate::rumqttd;
use crate::world::{
    Mosquitto, PATIENCE, World, broker, envelope, publish, sink, source, subscriber,
};

/// The connector speaks `speaks` when it is told `version`, and the broker's other clients do.
async fn both_ways(port: u16, version: VersionChoice, speaks: Version) {
    let url = format!("mqtt://127.0.0.1:{port}");
    let fabric = MemoryFabric::new();
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    let names = ["0", "1", "2"];
    let mut ends = Vec::new();
    for (qos, name) in (0..).zip(names) {
        let (from, to) = (format!("from-{name}"), format!("to-{name}"));
        let read = fabric.add_ingress(&from, Outcome::Receipt);
        ends.push((read, fabric.add_egress(&to, 64)));
        sources.push(source(&from, &format!("in/{name}/#"), qos));
        sinks.push(sink(&to, qos));
    }
    let world = World::start(broker(&url, version), fabric, sources, sinks).await;
    let seen = subscriber(port, speaks, "out/#").await;
    for ((qos, name), (read, write)) in (0..).zip(names).zip(&ends) {
        let topic = format!("in/{name}/v1.0/é");
        publish(port, speaks, &topic, "21.5 °C", qos).await;
        let envelope_in = timeout(PATIENCE, read.next()).await.unwrap();
        assert_eq!(envelope_in.topic.as_str(), topic);
        assert_eq!(envelope_in.payload, "21.5 °C".as_bytes());

        let message = envelope(&format!("out.{name}"), "on");
        let settled = write.push(message);
        let outcome = timeout(PATIENCE, settled).await.unwrap();
        let expected = match qos {
            0 => Outcome::Fanned {
                copies: 1,
                dropped: 0,
            },
            _ => Outcome::Receipt,
        };
        assert_eq!(outcome, expected, "QoS {qos}");
        let line = format!("out/{name} on 0");
        assert!(seen.line(&line, PATIENCE).await.is_some(), "{line}");
    }
    let version = if speaks.is_v5() { "5" } else { "3.1.1" };
    assert_eq!(
        world.metrics.status.snapshot().version.as_deref(),
        Some(version)
    );
    world.stop().await;
}

/// What the broker itself says of our connection: `p5` or `p2`.
fn mosquitto_speaks_5(mosquitto: &Mosquitto) -> bool {
    let lines = mosquitto.process.stderr();
    let ours = lines.iter().find(|line| line.contains(" as gw-")).unwrap();
    assert!(ours.contains("(p5") || ours.contains("(p2"), "{ours}");
    ours.contains("(p5")
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_mosquitto_in_5_0_both_ways() {
    let mosquitto = Mosquitto::start().await;
    let port = mosquitto.port;
    both_ways(port, VersionChoice::Auto, Version::V5).await;
    assert!(mosquitto_speaks_5(&mosquitto));
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_mosquitto_in_3_1_1_both_ways() {
    let mosquitto = Mosquitto::start().await;
    let port = mosquitto.port;
    both_ways(port, VersionChoice::V311, Version::V311).await;
    assert!(!mosquitto_speaks_5(&mosquitto));
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_rumqttd_in_5_0_both_ways() {
    let (_, port) = rumqttd::start().await;
    both_ways(port, VersionChoice::Auto, Version::V5).await;
}

/// Its 3.1.1 port does not speak 5.0, and says so only by closing.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_1_rumqttd_in_3_1_1_both_ways() {
    let (port, _) = rumqttd::start().await;
    both_ways(port, VersionChoice::Auto, Version::V311).await;
}

/// The broker is a gateway itself.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_a_second_gateway_both_ways() {
    let gateway = Process::builder(bin("weida-gateway").unwrap())
        .args(["quickstart", "--data-dir", "data", "--json"])
        .args(["--mqtt", "127.0.0.1:0", "--weida", "127.0.0.1:0"])
        .args(["--admin", "127.0.0.1:0"])
        .ready(Ready::Line("\"schema\"".to_owned()))
        .ready_within(PATIENCE)
        .spawn()
        .await
        .unwrap();
    let lines = gateway.stdout();
    let line = lines.iter().find(|line| line.starts_with('{')).unwrap();
    let ready: serde_json::Value = serde_json::from_str(line).unwrap();
    let at = ready["mqtt"].as_str().unwrap();
    let port = at.rsplit(':').next().unwrap().parse().unwrap();
    both_ways(port, VersionChoice::Auto, Version::V5).await;
}

/// In and out on the same topics, with No Local: one copy per side, for what weida sends and for what the broker's clients send.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_18_42_mqtt_13_11_the_same_topics_both_ways_do_not_loop() {
    let mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let fabric = MemoryFabric::new();
    let read = fabric.add_ingress("in", Outcome::Receipt);
    let write = fabric.add_egress("out", 8);
    let mut ours = broker(&url, VersionChoice::V5);
    ours.options.mqtt.no_local = true;
    let world = World::start(
        ours,
        fabric,
        vec![source("in", "a/#", 1)],
        vec![sink("out", 1)],
    )
    .await;
    let seen = mosquitto.subscriber("a/#").await;
    for n in 0..5 {
        let message = envelope("a.b", &format!("ours-{n}"));
        let settled = write.push(message);
        assert_eq!(settled.await, Outcome::Receipt);
    }
    // In order behind ours: when it is here, none of ours can still come.
    mosquitto.publish("a/b", "theirs", 1).await;
    let first = timeout(PATIENCE, read.next()).await.unwrap();
    assert_eq!(first.payload, "theirs");
    assert!(seen.line("theirs", PATIENCE).await.is_some());
    assert_eq!(read.seen(), 1);
    let copies = seen.stdout();
    let ours = copies.iter().filter(|line| line.contains("ours-"));
    assert_eq!(ours.count(), 5, "{copies:?}");
    world.stop().await;
}

/// A route reads what another wrote, with the loop marks that decide whether it is an echo.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_11_our_own_messages_come_back_with_their_marks() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let mosquitto = Mosquitto::start().await;
        let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
        let fabric = MemoryFabric::new();
        let read = fabric.add_ingress("in", Outcome::Receipt);
        let write = fabric.add_egress("out", 8);
        let (sources, sinks) = (vec![source("in", "a/#", 1)], vec![sink("out", 1)]);
        let world = World::start(broker(&url, version), fabric, sources, sinks).await;
        let mut message = envelope("a.b", "same");
        message.via.push([7; 8]).unwrap();
        assert_eq!(write.push(message).await, Outcome::Receipt);
        mosquitto.publish("a/b", "same", 1).await;
        for marks in [1, 0] {
            let message = timeout(PATIENCE, read.next()).await.unwrap();
            assert_eq!(message.via.len(), marks, "{version:?}");
        }
        world.stop().await;
    }
}

/// Mosquitto refuses it with a reason code that the standard does not list for PUBACK.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_above_mosquittos_size_limit_is_rejected_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = Mosquitto::start_in(folder.path(), port, "message_size_limit 4").await;
    let fabric = MemoryFabric::new();
    let write = fabric.add_egress("out", 8);
    let ours = broker(&format!("mqtt://127.0.0.1:{port}"), VersionChoice::V5);
    let world = World::start(ours, fabric, Vec::new(), vec![sink("out", 1)]).await;
    let outcome = write.push(envelope("a", "too large")).await;
    assert_eq!(outcome, Outcome::Refused(Refusal::TooLarge));
    assert_eq!(write.push(envelope("a", "fits")).await, Outcome::Receipt);
    assert_eq!(world.metrics.status.snapshot().connects, 1);
    world.stop().await;
}

/// Two routes whose filters overlap: Mosquitto sends two copies in 5.0 and one in 3.1.1, and each route gets one.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_9_overlapping_filters_at_mosquitto_give_one_copy_per_route() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let mosquitto = Mosquitto::start().await;
        let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
        let fabric = MemoryFabric::new();
        let wide = fabric.add_ingress("wide", Outcome::Receipt);
        let narrow = fabric.add_ingress("narrow", Outcome::Receipt);
        let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
        let world = World::start(broker(&url, version), fabric, sources, Vec::new()).await;
        for n in 0..5 {
            mosquitto.publish("a/b", &n.to_string(), 1).await;
        }
        mosquitto.publish("a/last", "", 1).await;
        for _ in 0..6 {
            timeout(PATIENCE, wide.next()).await.unwrap();
        }
        assert_eq!((wide.seen(), narrow.seen()), (6, 5), "{version:?}");
        world.stop().await;
    }
}
