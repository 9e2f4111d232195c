//! Tests of messages from the broker into a route and from a route to the broker, in both MQTT
//! versions and at every QoS.

use std::path::PathBuf;

use tokio::time::timeout;
use weida_compat_tests::peers::rumqttd;
use weida_engine::{MemoryRouteTable, Outcome, Refusal};
use weida_mqtt::codec::Version;
use weida_mqtt::config::VersionChoice;
use weida_testkit::{Gateway, Process, Ready, free_port};

use crate::brokers::harness::{
    Mosquitto, TIMEOUT, TestClient, broker, envelope, publish, sink, source, subscriber,
};

/// Sends a message each way at every QoS. The adapter is configured with `version`, and must
/// negotiate `expected_version`, which the other clients also use.
async fn assert_delivery_in_both_directions(
    port: u16,
    version: VersionChoice,
    expected_version: Version,
) {
    let url = format!("mqtt://127.0.0.1:{port}");
    let route_table = MemoryRouteTable::new();
    let mut sources = Vec::new();
    let mut sinks = Vec::new();
    let names = ["0", "1", "2"];
    let mut ends = Vec::new();
    for (qos, name) in (0..).zip(names) {
        let from = format!("from-{name}");
        let to = format!("to-{name}");
        let read = route_table.add_ingress(&from, Outcome::Receipt);
        ends.push((read, route_table.add_egress(&to, 64)));
        sources.push(source(&from, &format!("in/{name}/#"), qos));
        sinks.push(sink(&to, qos));
    }
    let client = TestClient::start(broker(&url, version), route_table, sources, sinks).await;
    let subscriber_process = subscriber(port, expected_version, "out/#").await;
    for ((qos, name), (read, write)) in (0..).zip(names).zip(&ends) {
        let topic = format!("in/{name}/v1.0/é");
        publish(port, expected_version, &topic, "21.5 °C", qos).await;
        let envelope_in = timeout(TIMEOUT, read.next()).await.unwrap();
        assert_eq!(envelope_in.topic.as_str(), topic);
        assert_eq!(envelope_in.payload, "21.5 °C".as_bytes());

        let message = envelope(&format!("out.{name}"), "on");
        let pending_outcome = write.push(message);
        let outcome = timeout(TIMEOUT, pending_outcome).await.unwrap();
        let expected = match qos {
            0 => Outcome::Published {
                copies: 1,
                dropped: 0,
            },
            _ => Outcome::Receipt,
        };
        assert_eq!(outcome, expected, "QoS {qos}");
        let line = format!("out/{name} on 0");
        assert!(
            subscriber_process
                .wait_for_line(&line, TIMEOUT)
                .await
                .is_some(),
            "{line}"
        );
    }
    let version = if expected_version.is_v5() {
        "5"
    } else {
        "3.1.1"
    };
    assert_eq!(
        client.metrics.status.snapshot().version.as_deref(),
        Some(version)
    );
    client.stop().await;
}

/// Returns whether Mosquitto logged our connection as MQTT 5.0 (`p5`) and not as 3.1.1 (`p2`).
async fn negotiated_v5(mosquitto: &Mosquitto) -> bool {
    let logged = mosquitto.process.wait_for_line(" as gw-", TIMEOUT);
    let connect_line = logged.await.unwrap();
    assert!(
        connect_line.contains("(p5") || connect_line.contains("(p2"),
        "{connect_line}"
    );
    connect_line.contains("(p5")
}

#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_in_5_0_both_ways() {
    let mosquitto = Mosquitto::start().await;
    let port = mosquitto.port;
    assert_delivery_in_both_directions(port, VersionChoice::Auto, Version::V5).await;
    assert!(negotiated_v5(&mosquitto).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_in_3_1_1_both_ways() {
    let mosquitto = Mosquitto::start().await;
    let port = mosquitto.port;
    assert_delivery_in_both_directions(port, VersionChoice::V311, Version::V311).await;
    assert!(!negotiated_v5(&mosquitto).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn rumqttd_in_5_0_both_ways() {
    let (_, port) = rumqttd::start().await;
    assert_delivery_in_both_directions(port, VersionChoice::Auto, Version::V5).await;
}

/// rumqttd's 3.1.1 port closes the connection on an MQTT 5.0 CONNECT, without a CONNACK.
#[tokio::test(flavor = "multi_thread")]
async fn rumqttd_in_3_1_1_both_ways() {
    let (port, _) = rumqttd::start().await;
    assert_delivery_in_both_directions(port, VersionChoice::Auto, Version::V311).await;
}

/// Aedes has no MQTT 5, and says so in a CONNACK of MQTT 3.1.1.
#[tokio::test(flavor = "multi_thread")]
async fn aedes_both_ways() {
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let port = free_port();
    let _aedes = Process::builder("node")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/aedes.js"))
        .arg(port.to_string())
        .env(
            "NODE_PATH",
            cache.or(home).unwrap().join("weida/node/node_modules"),
        )
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap();
    assert_delivery_in_both_directions(port, VersionChoice::Auto, Version::V311).await;
}

/// The broker is a gateway itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_gateway_both_ways() {
    let gateway = Gateway::quickstart(&[]).await;
    let port = gateway.mqtt_port;
    assert_delivery_in_both_directions(port, VersionChoice::Auto, Version::V5).await;
}

/// With No Local, each message crosses once, regardless of the side that published it.
#[tokio::test(flavor = "multi_thread")]
async fn same_topics_in_both_directions_do_not_loop() {
    let mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let route_table = MemoryRouteTable::new();
    let read = route_table.add_ingress("in", Outcome::Receipt);
    let write = route_table.add_egress("out", 8);
    let mut config = broker(&url, VersionChoice::V5);
    config.options.mqtt.no_local = true;
    let client = TestClient::start(
        config,
        route_table,
        vec![source("in", "a/#", 1)],
        vec![sink("out", 1)],
    )
    .await;
    let subscriber_process = mosquitto.subscriber("a/#").await;
    for n in 0..5 {
        let message = envelope("a.b", &format!("ours-{n}"));
        let pending_outcome = write.push(message);
        assert_eq!(pending_outcome.await, Outcome::Receipt);
    }
    // This message is ordered after those of the adapter, so no echo can arrive later.
    mosquitto.publish("a/b", "theirs", 1).await;
    let first = timeout(TIMEOUT, read.next()).await.unwrap();
    assert_eq!(first.payload, "theirs");
    assert!(
        subscriber_process
            .wait_for_line("theirs", TIMEOUT)
            .await
            .is_some()
    );
    assert_eq!(read.seen(), 1);
    let copies = subscriber_process.stdout();
    let ours = copies.iter().filter(|line| line.contains("ours-"));
    assert_eq!(ours.count(), 5, "{copies:?}");
    client.stop().await;
}

/// A source receives the messages that the same client's sink published, including the loop markers
/// that identify an echo.
#[tokio::test(flavor = "multi_thread")]
async fn own_messages_return_with_their_loop_markers() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let mosquitto = Mosquitto::start().await;
        let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
        let route_table = MemoryRouteTable::new();
        let read = route_table.add_ingress("in", Outcome::Receipt);
        let write = route_table.add_egress("out", 8);
        let sources = vec![source("in", "a/#", 1)];
        let sinks = vec![sink("out", 1)];
        let client = TestClient::start(broker(&url, version), route_table, sources, sinks).await;
        let mut message = envelope("a.b", "same");
        message.via.push([7; 8]).unwrap();
        assert_eq!(write.push(message).await, Outcome::Receipt);
        mosquitto.publish("a/b", "same", 1).await;
        for markers in [1, 0] {
            let message = timeout(TIMEOUT, read.next()).await.unwrap();
            assert_eq!(message.via.len(), markers, "{version:?}");
        }
        client.stop().await;
    }
}

/// Mosquitto rejects the message with a reason code that the standard does not list for PUBACK.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_above_mosquittos_size_limit_is_rejected_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let _mosquitto = Mosquitto::start_in(folder.path(), port, "message_size_limit 4").await;
    let route_table = MemoryRouteTable::new();
    let write = route_table.add_egress("out", 8);
    let config = broker(&format!("mqtt://127.0.0.1:{port}"), VersionChoice::V5);
    let client = TestClient::start(config, route_table, Vec::new(), vec![sink("out", 1)]).await;
    let outcome = write.push(envelope("a", "too large")).await;
    assert_eq!(outcome, Outcome::Refused(Refusal::TooLarge));
    assert_eq!(write.push(envelope("a", "fits")).await, Outcome::Receipt);
    assert_eq!(client.metrics.status.snapshot().connects, 1);
    client.stop().await;
}

/// Two routes whose filters overlap: Mosquitto sends two copies in 5.0 and one in 3.1.1, and each
/// route gets one.
#[tokio::test(flavor = "multi_thread")]
async fn overlapping_filters_at_mosquitto_give_one_copy_per_route() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let mosquitto = Mosquitto::start().await;
        let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
        let route_table = MemoryRouteTable::new();
        let wide = route_table.add_ingress("wide", Outcome::Receipt);
        let narrow = route_table.add_ingress("narrow", Outcome::Receipt);
        let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
        let client =
            TestClient::start(broker(&url, version), route_table, sources, Vec::new()).await;
        for n in 0..5 {
            mosquitto.publish("a/b", &n.to_string(), 1).await;
        }
        mosquitto.publish("a/c", "wide", 1).await;
        // Each route delivers in its own task. A surplus copy would arrive before this message.
        mosquitto.publish("a/b", "end", 1).await;
        for (route, payloads) in [(&wide, "0 1 2 3 4 wide end"), (&narrow, "0 1 2 3 4 end")] {
            for payload in payloads.split(' ') {
                let message = timeout(TIMEOUT, route.next()).await.unwrap();
                assert_eq!(message.payload, payload, "{version:?}");
            }
        }
        assert_eq!((wide.seen(), narrow.seen()), (7, 6), "{version:?}");
        client.stop().await;
    }
}
