//! Broker outages, with and without loss of the session.

use tokio::time::timeout;
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::Time;
use weida_engine::metrics::BROKER_SEND_WINDOW;
use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{eventually, free_port};

use crate::brokers::harness::{
    CONNECTED, Mosquitto, TIMEOUT, TestClient, broker, envelope, sink, source,
};

#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_queues_messages_while_the_adapter_is_disconnected() {
    let mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let config = broker(&url, VersionChoice::Auto);
    let route_table = MemoryRouteTable::new();
    let read = route_table.add_ingress("in", Outcome::Receipt);
    let sources = || vec![source("in", "a/#", 1)];
    let client =
        TestClient::start(config.clone(), route_table.clone(), sources(), Vec::new()).await;
    client.stop().await;
    for n in 0..20 {
        mosquitto.publish("a/b", &n.to_string(), 1).await;
    }
    let client = TestClient::start(config, route_table, sources(), Vec::new()).await;
    for n in 0..20 {
        let envelope = timeout(TIMEOUT, read.next()).await.unwrap();
        assert_eq!(envelope.payload, n.to_string());
    }
    assert_eq!(client.metrics.session_lost.get(), 0);
    client.stop().await;
}

/// The broker is killed and restarts without its sessions. Every pending message is delivered, and
/// the subscription is restored.
#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_restarts_with_an_empty_store() {
    let mosquitto = Mosquitto::start().await;
    let port = mosquitto.port;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let route_table = MemoryRouteTable::new();
    let read = route_table.add_ingress("in", Outcome::Receipt);
    let write = route_table.add_egress("out", 64);
    let config = broker(&url, VersionChoice::Auto);
    let sources = vec![source("in", "in/#", 1)];
    let client = TestClient::start(config, route_table, sources, vec![sink("out", 2)]).await;
    let mut mosquitto = mosquitto;
    mosquitto.process.kill().unwrap();
    let is_disconnected = || client.route_table.state_of("out") != CONNECTED;
    assert!(eventually(is_disconnected, TIMEOUT).await);
    let mut pending = Vec::new();
    for n in 0..20 {
        let message = envelope("out.a", &format!("n{n}"));
        pending.push(write.push(message));
    }
    let empty = tempfile::tempdir().unwrap().keep();
    let mosquitto = Mosquitto::start_in(&empty, port, "").await;
    for pending in pending {
        let outcome = timeout(TIMEOUT, pending).await.unwrap();
        assert_eq!(outcome, Outcome::Receipt);
    }
    let is_connected = || client.route_table.state_of("in") == CONNECTED;
    assert!(eventually(is_connected, TIMEOUT).await);
    mosquitto.publish("in/a", "again", 1).await;
    let envelope = timeout(TIMEOUT, read.next()).await.unwrap();
    assert_eq!(envelope.payload, "again");
    assert_eq!(client.metrics.session_lost.get(), 1);
    client.stop().await;
}

/// A stopped broker does not respond to pings. The adapter disconnects, and reconnects when the
/// broker continues.
#[tokio::test(flavor = "multi_thread")]
async fn adapter_reconnects_to_a_frozen_mosquitto() {
    let mut mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let route_table = MemoryRouteTable::new();
    let read = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = broker(&url, VersionChoice::Auto);
    config.options.mqtt.keep_alive = Time::new(1000);
    config.common.connect_timeout = Some(Time::new(1000));
    let sources = vec![source("in", "a", 1)];
    let client = TestClient::start(config, route_table, sources, Vec::new()).await;
    mosquitto
        .process
        .signal(weida_testkit::Signal::Stop)
        .unwrap();
    let is_disconnected = || client.metrics.status.snapshot().state == BrokerState::Connecting;
    assert!(eventually(is_disconnected, TIMEOUT).await);
    mosquitto
        .process
        .signal(weida_testkit::Signal::Cont)
        .unwrap();
    let is_connected = || client.route_table.state_of("in") == CONNECTED;
    assert!(eventually(is_connected, TIMEOUT).await);
    mosquitto.publish("a", "again", 1).await;
    assert_eq!(
        timeout(TIMEOUT, read.next()).await.unwrap().payload,
        "again"
    );
    client.stop().await;
}

/// With a Receive Maximum of 1, all 200 messages are sent one at a time on one connection.
#[tokio::test(flavor = "multi_thread")]
async fn mosquitto_with_a_receive_maximum_of_one() {
    let folder = tempfile::tempdir().unwrap().keep();
    let port = free_port();
    let _mosquitto = Mosquitto::start_in(&folder, port, "max_inflight_messages 1").await;
    let route_table = MemoryRouteTable::new();
    let write = route_table.add_egress("out", 256);
    let config = broker(&format!("mqtt://127.0.0.1:{port}"), VersionChoice::V5);
    let client = TestClient::start(config, route_table, Vec::new(), vec![sink("out", 2)]).await;
    let window = || client.scope.value(&BROKER_SEND_WINDOW, &[]);
    assert!(eventually(|| window() == Some(1.0), TIMEOUT).await);
    let mut pending = Vec::new();
    for n in 0..200 {
        let message = envelope("a", &n.to_string());
        pending.push(write.push(message));
    }
    for pending in pending {
        let outcome = timeout(TIMEOUT, pending).await.unwrap();
        assert_eq!(outcome, Outcome::Receipt);
    }
    assert_eq!(client.metrics.status.snapshot().connects, 1);
    println!("200 messages, one at a time, over one connection");
    client.stop().await;
}
