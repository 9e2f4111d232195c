//! Tests of the fill levels, and of reloads that change `store.max_bytes`.

use serde_json::Value;

use crate::common::brokers::{accept_mqtt, ack_publish, with_route_keys};
use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};

/// Publishes 150 KiB to `t`. Six such messages fit into 1 MiB.
fn publish_large(client: &mut MqttStream) {
    client.send(
        0x32,
        &[&b"\0\x01t\0\x01\0"[..], &vec![b'x'; 150 << 10]].concat(),
    );
}

fn fill(client: &mut MqttStream, messages: usize) {
    for _ in 0..messages {
        publish_large(client);
        assert!(matches!(client.receive(0x40)[2..], [] | [0, ..]));
    }
}

fn limit_to_one_mib(gateway: &BlockingGateway) {
    gateway.reload_with("[gateway]", "store.max_bytes = '1MiB'\n[gateway]");
}

fn level(gateway: &BlockingGateway, kind: &str) -> Value {
    let status = gateway.get("status");
    let mut levels = status["store_usage"].as_array().unwrap().iter();
    levels.find(|level| level["kind"] == kind).unwrap().clone()
}

#[test]
fn nearly_full_spool_is_shown_and_a_reload_changes_the_limit() {
    let (gateway, _socket) = with_route_keys("overflow = 'spill'", "");
    limit_to_one_mib(&gateway);
    let mut client = gateway.client("a");
    fill(&mut client, 6);
    wait_until(|| gateway.has_alarm("store_nearly_full", "store"));
    // The forecast needs growth that continues.
    wait_until(|| {
        client.publish();
        client.receive(0x40);
        gateway.metric("store_full_in_seconds{") > 0.0
            && gateway.stdout_of("status").contains(", full in ")
    });
    assert_eq!(level(&gateway, "store")["max_bytes"], 1 << 20);
    assert_eq!(gateway.metric("store_limit_bytes{"), 1_048_576.0);
    assert!((0.87..1.0).contains(&gateway.metric("store_fill_ratio{")));
    let status = gateway.stdout_of("status");
    for expected in ["\nstore  ", " of 1.0 MiB;", " spool "] {
        assert!(status.contains(expected), "{expected}: {status}");
    }

    publish_large(&mut client);
    wait_until(|| gateway.has_alarm("store_full", "out"));
    assert_eq!(level(&gateway, "store")["full_in_seconds"], Value::Null);
    gateway.reload_with("'1MiB'", "'4MiB'");
    client.receive(0x40);
    wait_until(|| !gateway.has_alarm("store_nearly_full", "store"));

    gateway.reload_with("'4MiB'", "'1MiB'");
    assert!(level(&gateway, "store")["fill_ratio"].as_f64() > Some(1.0));
    publish_large(&mut client);
    wait_until(|| gateway.has_alarm("store_full", "out"));
}

#[test]
fn sessions_fill_the_store_and_drain_it_after_the_limit_was_lowered() {
    const SESSION: &[u8] = b"\0\x04MQTT\x05\0\0\0\x05\x11\0\0\x10\0\0\x01s";
    let gateway = BlockingGateway::run(&format!("{MQTT}anonymous_sessions = true"));
    let resume = || {
        let mut subscriber = gateway.dial();
        subscriber.send(0x10, SESSION);
        subscriber.receive(0x20);
        subscriber
    };
    let mut subscriber = resume();
    subscriber.send(0x82, b"\0\x01\0\0\x01t\x01");
    subscriber.receive(0x90);
    subscriber.send(0xE0, b"");
    let mut client = gateway.client("a");
    fill(&mut client, 12);
    limit_to_one_mib(&gateway);
    wait_until(|| gateway.has_alarm("store_nearly_full", "store"));

    let mut subscriber = resume();
    for _ in 0..12 {
        ack_publish(&mut subscriber, "t", 0);
    }
    wait_until(|| !gateway.has_alarm("store_nearly_full", "store"));
}

#[test]
fn dead_letter_queue_shows_its_nearest_limit() {
    let (gateway, socket) = with_route_keys("dead_letter.max_messages = 5", "");
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    for _ in 0..4 {
        client.publish();
        ack_publish(&mut broker, "t", 0x87);
        client.receive(0x40);
    }
    wait_until(|| gateway.has_alarm("dead_letters_nearly_full", "out"));
    assert_eq!(
        level(&gateway, "dead_letters")["limit"],
        "dead_letter.max_messages"
    );
    let series = r#"store_fill_ratio{kind="dead_letters",name="out"}"#;
    assert_eq!(gateway.metric(series), 0.8);
}
