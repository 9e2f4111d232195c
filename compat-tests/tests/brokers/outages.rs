//! A broker that goes away and comes back, with or without its memory.

use tokio::time::timeout;
use weida_bridge::config::Time;
use weida_bridge::metrics::BROKER_SEND_WINDOW;
use weida_bridge::status::BrokerState;
use weida_bridge::{MemoryFabric, Outcome};
use weida_mqtt::config::VersionChoice;
use weida_testkit::{eventually, free_port};

use crate::world::{CONNECTED, Mosquitto, PATIENCE, World, broker, envelope, sink, source};

/// What the broker's clients publish while we are away waits in our session there.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_3_mosquitto_keeps_messages_while_we_are_away() {
    let mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let ours = broker(&url, VersionChoice::Auto);
    let fabric = MemoryFabric::new();
    let read = fabric.add_ingress("in", Outcome::Receipt);
    let sources = || vec![source("in", "a/#", 1)];
    let world = World::start(ours.clone(), fabric.clone(), sources(), Vec::new()).await;
    world.stop().await;
    for n in 0..20 {
        mosquitto.publish("a/b", &n.to_string(), 1).await;
    }
    let world = World::start(ours, fabric, sources(), Vec::new()).await;
    for n in 0..20 {
        let envelope = timeout(PATIENCE, read.next()).await.unwrap();
        assert_eq!(envelope.payload, n.to_string());
    }
    assert_eq!(world.metrics.session_lost.get(), 0);
    world.stop().await;
}

/// Killed with messages on their way, it comes back without its memory: every message arrives, and the bridge goes on.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_7_mosquitto_restarts_with_an_empty_store() {
    let mosquitto = Mosquitto::start().await;
    let (port, url) = (
        mosquitto.port,
        format!("mqtt://127.0.0.1:{}", mosquitto.port),
    );
    let fabric = MemoryFabric::new();
    let read = fabric.add_ingress("in", Outcome::Receipt);
    let write = fabric.add_egress("out", 64);
    let ours = broker(&url, VersionChoice::Auto);
    let sources = vec![source("in", "in/#", 1)];
    let world = World::start(ours, fabric, sources, vec![sink("out", 2)]).await;
    let mut mosquitto = mosquitto;
    mosquitto.process.kill().unwrap();
    let gone = || world.fabric.state_of("out") != CONNECTED;
    assert!(eventually(gone, PATIENCE).await);
    let mut settled = Vec::new();
    for n in 0..20 {
        let message = envelope("out.a", &format!("n{n}"));
        settled.push(write.push(message));
    }
    let empty = tempfile::tempdir().unwrap().keep();
    let mosquitto = Mosquitto::start_in(&empty, port, "").await;
    for settled in settled {
        let outcome = timeout(PATIENCE, settled).await.unwrap();
        assert_eq!(outcome, Outcome::Receipt);
    }
    let back = || world.fabric.state_of("in") == CONNECTED;
    assert!(eventually(back, PATIENCE).await);
    mosquitto.publish("in/a", "again", 1).await;
    let envelope = timeout(PATIENCE, read.next()).await.unwrap();
    assert_eq!(envelope.payload, "again");
    assert_eq!(world.metrics.session_lost.get(), 1);
    world.stop().await;
}

/// A broker that is frozen answers no ping: it is given up, and found again when it goes on.
#[tokio::test(flavor = "multi_thread")]
async fn mqtt_13_14_a_frozen_mosquitto_is_found_again() {
    let mut mosquitto = Mosquitto::start().await;
    let url = format!("mqtt://127.0.0.1:{}", mosquitto.port);
    let fabric = MemoryFabric::new();
    let read = fabric.add_ingress("in", Outcome::Receipt);
    let mut ours = broker(&url, VersionChoice::Auto);
    ours.options.mqtt.keep_alive = Time::new(1000);
    ours.common.connect_timeout = Some(Time::new(1000));
    let sources = vec![source("in", "a", 1)];
    let world = World::start(ours, fabric, sources, Vec::new()).await;
    mosquitto
        .process
        .signal(weida_testkit::Signal::Stop)
        .unwrap();
    let gone = || world.metrics.status.snapshot().state == BrokerState::Connecting;
    assert!(eventually(gone, PATIENCE).await);
    mosquitto
        .process
        .signal(weida_testkit::Signal::Cont)
        .unwrap();
    let back = || world.fabric.state_of("in") == CONNECTED;
    assert!(eventually(back, PATIENCE).await);
    mosquitto.publish("a", "again", 1).await;
    assert_eq!(
        timeout(PATIENCE, read.next()).await.unwrap().payload,
        "again"
    );
    world.stop().await;
}

/// A broker that takes one message at a time gets 200 of them one by one, on one connection.
#[tokio::test(flavor = "multi_thread")]
async fn scenario_16_mqtt_18_38_mosquitto_with_a_receive_maximum_of_one() {
    let folder = tempfile::tempdir().unwrap().keep();
    let port = free_port();
    let _mosquitto = Mosquitto::start_in(&folder, port, "max_inflight_messages 1").await;
    let fabric = MemoryFabric::new();
    let write = fabric.add_egress("out", 256);
    let ours = broker(&format!("mqtt://127.0.0.1:{port}"), VersionChoice::V5);
    let world = World::start(ours, fabric, Vec::new(), vec![sink("out", 2)]).await;
    assert_eq!(world.scope.value(&BROKER_SEND_WINDOW, &[]), Some(1.0));
    let mut settled = Vec::new();
    for n in 0..200 {
        let message = envelope("a", &n.to_string());
        settled.push(write.push(message));
    }
    for settled in settled {
        let outcome = timeout(PATIENCE, settled).await.unwrap();
        assert_eq!(outcome, Outcome::Receipt);
    }
    assert_eq!(world.metrics.status.snapshot().connects, 1);
    println!("200 messages, one at a time, over one connection");
    world.stop().await;
}
