//! The checks of the Paho interoperability suites that wait for the gateway's timers.

use std::time::Duration;

use tokio::time::Instant;
use weida_mqtt::codec::{Disconnect, Packet, QoS, ReasonCode, Version};

use crate::common::conformance::{
    TestCase, TestGateway, persistent, publish, publish_with, receive, receive_until_end, resumed,
    retained, run_cases,
};

#[tokio::test]
async fn paho_timers_of_3_1_1() {
    let gateway = TestGateway::start().await;
    run_cases!(gateway, Version::V311, self: [keep_alive]);
}

#[tokio::test]
async fn paho_timers_of_5_0() {
    let gateway = TestGateway::start().await;
    run_cases!(gateway, Version::V5, self: [
        keep_alive,
        publication_expiry,
        session_expiry,
        will_delay,
    ]);
}

/// After one and a half keep-alive periods of silence, the connection is closed and its will is
/// published.
async fn keep_alive(case: &TestCase<'_>) {
    let mut watcher = case.client("watcher").await;
    watcher
        .subscribe(&case.topic("will"), QoS::AtLeastOnce)
        .await;
    let options = case.options("silent").keep_alive(1);
    let start = Instant::now();
    let mut silent = case
        .client_with(options.will(&case.topic("will"), "silent", None))
        .await;
    assert_eq!(&receive(&mut watcher).await.payload[..], b"silent");
    assert!(start.elapsed() >= Duration::from_millis(1500));
    let reason = (case.version == Version::V5).then_some(ReasonCode::KeepAliveTimeout);
    assert_eq!(silent.wait_closed().await, reason);
}

/// An expired message is not sent, and a sent one carries its remaining lifetime.
async fn publication_expiry(case: &TestCase<'_>) {
    let mut writer = case.client("writer").await;
    for (name, expiry) in [("short", 1), ("long", 60)] {
        let mut publish = retained(&case.topic(name), name);
        publish.properties.message.message_expiry_secs = Some(expiry);
        publish_with(&mut writer, publish).await;
    }
    // Let the short expiry interval elapse.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let mut reader = case.client("reader").await;
    reader.subscribe(&case.topic("+"), QoS::AtLeastOnce).await;
    let received = receive(&mut reader).await;
    assert_eq!(&received.payload[..], b"long");
    let left = received.properties.message.message_expiry_secs.unwrap();
    assert!((1..60).contains(&left), "{left}");
}

/// A session lasts for the expiry interval of CONNECT, or of DISCONNECT if that has one.
async fn session_expiry(case: &TestCase<'_>) {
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
async fn will_delay(case: &TestCase<'_>) {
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
