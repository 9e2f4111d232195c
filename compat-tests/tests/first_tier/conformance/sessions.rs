//! Conformance cases for persistent MQTT sessions.

use std::time::Duration;

use tokio::time::Instant;
use weida_mqtt::codec::{Ack, Disconnect, Packet, QoS, ReasonCode, Version};
use weida_mqtt::testing::{Client, ConnectOptions};

use crate::conformance::harness::{TestCase, publish, receive, receive_until_end};

/// Returns options for a session that outlives its connection by at least a minute.
fn persistent(case: &TestCase<'_>, name: &str) -> ConnectOptions {
    let options = case.options(name).not_clean();
    match case.version {
        Version::V5 => options.expiry(60),
        Version::V311 => options,
    }
}

fn resumed(client: &Client) -> bool {
    client.connack.as_ref().unwrap().session_present
}

/// QoS 1 and 2 messages are queued for a disconnected client, but QoS 0 messages are not.
pub(crate) async fn offline_message_queueing(case: &TestCase<'_>) {
    let mut subscriber = case.client_with(persistent(case, "sleeper")).await;
    assert!(!resumed(&subscriber));
    subscriber
        .subscribe(&case.topic("+"), QoS::ExactlyOnce)
        .await;
    subscriber.disconnect(ReasonCode::Success).await;
    subscriber.wait_closed().await;
    let mut writer = case.client("writer").await;
    for (topic, qos) in [
        ("zero", QoS::AtMostOnce),
        ("one", QoS::AtLeastOnce),
        ("two", QoS::ExactlyOnce),
        ("end", QoS::AtLeastOnce),
    ] {
        publish(&mut writer, &case.topic(topic), topic, qos).await;
    }
    let mut subscriber = case.client_with(persistent(case, "sleeper")).await;
    assert!(resumed(&subscriber));
    assert_eq!(receive_until_end(&mut subscriber).await, ["one", "two"]);
}

/// After a reconnect, unacknowledged messages are resent with DUP and their packet IDs. PUBREL is
/// resent if the client had sent PUBREC.
pub(crate) async fn redelivery_on_reconnect(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case.client_with(persistent(case, "reader")).await;
    reader.subscribe(&topic, QoS::ExactlyOnce).await;
    let mut writer = case.client("writer").await;
    let mut open = Vec::new();
    for (text, qos) in [
        ("answered", QoS::ExactlyOnce),
        ("one", QoS::AtLeastOnce),
        ("two", QoS::ExactlyOnce),
    ] {
        publish(&mut writer, &topic, text, qos).await;
        open.push(reader.next_message().await);
    }
    let received_id = open[0].packet_id.unwrap();
    let ack = Ack::new(received_id, ReasonCode::Success);
    reader.send(&Packet::PubRec(ack)).await;
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, received_id),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    drop(reader);
    let mut reader = case.client_with(persistent(case, "reader")).await;
    assert!(resumed(&reader));
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, received_id),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    let ack = Ack::new(received_id, ReasonCode::Success);
    reader.send(&Packet::PubComp(ack)).await;
    for sent in &open[1..] {
        let again = receive(&mut reader).await;
        assert!(again.dup);
        assert_eq!(
            (again.packet_id, again.qos, &again.payload),
            (sent.packet_id, sent.qos, &sent.payload)
        );
    }
    publish(&mut writer, &topic, "end", QoS::AtLeastOnce).await;
    assert!(
        receive_until_end(&mut reader).await.is_empty(),
        "each of them once"
    );
}

/// A session lasts for the expiry interval of CONNECT, or of DISCONNECT if that has one.
pub(crate) async fn session_expiry(case: &TestCase<'_>) {
    let rows = [
        ("none", 0, None, false),
        ("long", 60, None, true),
        ("short", 1, None, false),
        ("ended", 60, Some(0), false),
        ("prolonged", 1, Some(60), true),
    ];
    let options = |name, secs| case.options(name).not_clean().expiry(secs);
    for (name, at_connect, at_disconnect, _) in rows {
        let mut client = case.client_with(options(name, at_connect)).await;
        let mut disconnect = Disconnect::new(ReasonCode::Success);
        disconnect.properties.session_expiry_secs = at_disconnect;
        client.send(&Packet::Disconnect(disconnect)).await;
        client.wait_closed().await;
    }
    // Let the short expiry interval elapse.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    for (name, at_connect, _, survives) in rows {
        let client = case.client_with(options(name, at_connect)).await;
        assert_eq!(resumed(&client), survives, "{name}");
    }
}

/// A will is delayed while its session exists, and reconnecting cancels it.
pub(crate) async fn will_delay(case: &TestCase<'_>) {
    const DELAY: u32 = 3;
    let topic = case.topic("will");
    let mut watcher = case.client("watcher").await;
    watcher.subscribe(&topic, QoS::AtLeastOnce).await;
    let with_will = |name| persistent(case, name).will(&topic, name, Some(DELAY));
    let back = case.client_with(with_will("back")).await;
    let lost = case.client_with(with_will("gone")).await;
    drop(back);
    let back = case.client_with(with_will("back")).await;
    assert!(resumed(&back));
    let lost_at = Instant::now();
    drop(lost);
    assert_eq!(&receive(&mut watcher).await.payload[..], b"gone");
    assert!(lost_at.elapsed() >= Duration::from_secs(DELAY.into()));
    // The cancelled will would have been published by now.
    let mut writer = case.client("writer").await;
    publish(&mut writer, &topic, "end", QoS::AtLeastOnce).await;
    assert!(receive_until_end(&mut watcher).await.is_empty());
}
