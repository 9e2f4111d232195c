//! Tests of durable sessions across crashes and restarts.

use std::time::Duration;

use weida_engine::store::{Batch, KeyRange};
use weida_engine::{AckOn, MemoryRouteTable, Outcome, Store};
use weida_mqtt::broker::store::keys::Table;
use weida_mqtt::broker::store::rows::{SessionRow, decode_row, encode_row};
use weida_mqtt::codec::{Packet, PacketId, QoS, ReasonCode};
use weida_mqtt::config::Config;
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, Disk, HOUR, TestServer, advance_clock, allow, egress, envelope,
    persistent_config, persistent_options,
};
use weida_mqtt::testing::message;

const QOS1: QoS = QoS::AtLeastOnce;

/// Kills the server and restarts it on the same disk.
async fn crash_and_restart(mut server: TestServer, config: Config, disk: &Disk) -> TestServer {
    server.kill().await;
    TestServer::with_disk(config, disk).await
}

#[tokio::test]
async fn stored_session_keeps_a_long_queue_with_little_memory_and_across_a_crash() {
    let mut config = persistent_config();
    config.limits.max_held_bytes = weida_engine::config::Size::new(1 << 20);
    let disk = Disk::new();
    let mut server = TestServer::with_disk(config.clone(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QOS1).await;
    drop(reader);
    server.wait_offline(1).await;
    let payload = |number: u32| format!("{number:01000}");
    for numbers in [0..1100, 1100..1200] {
        let mut client = server.client("p").await;
        for number in numbers {
            client.publish_acked("x", payload(number).as_bytes()).await;
        }
        server = crash_and_restart(server, config.clone(), &disk).await;
    }
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    for number in 0..1200 {
        let received = reader.next_message().await;
        assert_eq!(received.payload, payload(number));
        reader.acknowledge(&received).await;
    }
}

#[tokio::test]
async fn restored_offline_session_receives_new_messages() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x/#", QOS1).await;
    let mut client = server.client("p").await;
    client.publish_acked("x/1", b"before").await;
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    assert_eq!(server.metrics.sessions_offline.get(), 1);
    let mut client = server.client("p").await;
    let reason = client.publish_acked("x/2", b"after").await;
    assert_eq!(
        reason,
        ReasonCode::Success,
        "the restored subscription matches"
    );
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    assert!(reader.session_present());
    for payload in ["before", "after"] {
        let received = reader.next_message().await;
        assert_eq!(&received.payload[..], payload.as_bytes());
        reader.acknowledge(&received).await;
    }
    wait_for("the queue is empty", || {
        server.metrics.queue_messages.get() == 0
    })
    .await;
    server.stop().await;
    let copies = disk.0.scan(Table::Queue.all(), 9).await.unwrap();
    assert!(copies.is_empty(), "{copies:?}");
}

#[tokio::test]
async fn queued_qos0_messages_outlast_restarts_and_leave_no_rows() {
    let mut config = persistent_config();
    config.listeners[0].options.mqtt.queue_qos0 = true;
    let disk = Disk::new();
    let mut server = TestServer::with_disk(config.clone(), &disk).await;
    for id in ["r1", "r2"] {
        let mut reader = Client::connect(server.addr, persistent_options(id)).await;
        reader.subscribe("x", QOS1).await;
    }
    server.wait_offline(2).await;
    for payload in [b"1", b"2"] {
        let mut client = server.client("p").await;
        let unacknowledged = message("x", payload, QoS::AtMostOnce);
        client.publish_with(unacknowledged).await;
        client.publish_acked("x", payload).await;
        server.stop().await;
        server = TestServer::with_disk(config.clone(), &disk).await;
    }
    for id in ["r1", "r2"] {
        let mut reader = Client::connect(server.addr, persistent_options(id)).await;
        let mut at_most_once = Vec::new();
        for _ in 0..4 {
            let received = reader.next_message().await;
            if received.qos == QOS1 {
                reader.acknowledge(&received).await;
            } else {
                at_most_once.push(received.payload);
            }
        }
        assert_eq!(at_most_once, ["1", "2"]);
        let is_read = || server.metrics.queue_messages.get() <= if id == "r1" { 2 } else { 0 };
        wait_for("the acknowledgements", is_read).await;
    }
    server.stop().await;
    let copies = disk.0.scan(Table::Queue.all(), 9).await.unwrap();
    assert!(copies.is_empty(), "{copies:?}");
}

#[tokio::test]
async fn qos2_exchange_survives_a_crash_at_each_step() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(5);
    client.publish_with(publish.clone()).await;
    client.pubrec().await;
    let packet_id = reader.next_message().await.packet_id.unwrap();
    reader
        .send(&Packet::PubRec(weida_mqtt::codec::Ack::new(
            packet_id,
            ReasonCode::Success,
        )))
        .await;
    assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
    // Crash with both exchanges incomplete.
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    publish.dup = true;
    client.publish_with(publish.clone()).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    let released = client.release(PacketId::new(5).unwrap()).await;
    assert_eq!(released, ReasonCode::Success);
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, packet_id),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    // The identifier is free, so its next message is not a duplicate.
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    publish.dup = false;
    publish.payload = b"2"[..].into();
    client.publish_with(publish).await;
    assert_eq!(&reader.next_message().await.payload[..], b"2");
}

#[tokio::test]
async fn sessions_expire_while_the_gateway_is_down() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    for (id, expiry) in [("short", 60), ("long", HOUR)] {
        let mut client = Client::connect(server.addr, persistent_options(id).expiry(expiry)).await;
        client.subscribe("x", QOS1).await;
    }
    server.stop().await;
    // Backdate the disconnect by ten minutes.
    for (key, record) in disk.0.scan(Table::Session.all(), 9).await.unwrap() {
        let mut row: SessionRow<'_> = decode_row(&key, &record).unwrap();
        row.left_at = row.left_at.map(|at| at - 600_000);
        assert!(
            row.left_at.is_some(),
            "shutdown records the disconnect time"
        );
        let batch = Batch::new().put(key.clone(), encode_row(&key, &row));
        disk.0.batch(batch).await.unwrap().await.unwrap();
    }
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    server.wait_offline(1).await;
    assert!(
        !Client::connect(server.addr, persistent_options("short"))
            .await
            .session_present()
    );
    assert!(
        Client::connect(server.addr, persistent_options("long"))
            .await
            .session_present()
    );
}

#[tokio::test]
async fn shared_subscription_queue_survives_a_crash() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    for id in ["a", "b"] {
        let mut member = Client::connect(server.addr, persistent_options(id)).await;
        member.subscribe("$share/g/jobs/#", QOS1).await;
    }
    server.wait_offline(2).await;
    let mut client = server.client("p").await;
    for n in 0..50 {
        let job = format!("jobs/{n}");
        assert_eq!(client.publish_acked(&job, b"").await, ReasonCode::Success);
    }
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    let mut member = Client::connect(server.addr, persistent_options("b")).await;
    assert!(member.session_present());
    for n in 0..50 {
        let received = member.next_message().await;
        assert_eq!(received.topic.as_str(), format!("jobs/{n}"));
        member.acknowledge(&received).await;
    }
    member.ping().await;
    server.stop().await;
    for table in [Table::Group, Table::Queue, Table::Body] {
        let rows = disk.0.scan(table.all(), 9).await.unwrap();
        assert!(rows.is_empty(), "{table:?}");
    }
}

#[tokio::test]
async fn restored_session_is_reauthorized_and_works_on_any_listener() {
    let disk = Disk::new();
    let mut config = persistent_config();
    let mut second = config.listeners[0].clone();
    second.name = "other".into();
    config.listeners.push(second);
    let server = TestServer::with_disk(config.clone(), &disk).await;
    let mut reader = Client::connect(server.addrs[1], persistent_options("r")).await;
    reader.subscribe("x", QOS1).await;
    reader.subscribe("secret", QOS1).await;
    config.acl = vec![allow("anonymous", &["#"], &["x"])];
    let server = crash_and_restart(server, config.clone(), &disk).await;
    let mut client = server.client("p").await;
    let reason = client.publish_acked("secret", b"").await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers, "revoked");
    client.publish_acked("x", b"1").await;
    let mut reader = Client::connect(server.addrs[0], persistent_options("r")).await;
    assert!(reader.session_present());
    assert_eq!(&reader.next_message().await.payload[..], b"1");
    // The revoked subscription is deleted permanently.
    config.acl = vec![allow("anonymous", &["#"], &["#"])];
    let server = crash_and_restart(server, config, &disk).await;
    let mut client = server.client("p").await;
    let reason = client.publish_acked("secret", b"").await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
}

#[tokio::test]
async fn retained_messages_survive_a_crash() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut client = server.client("p").await;
    for (topic, payload) in [("a", "1"), ("b", "1"), ("a", "2"), ("b", "")] {
        let mut publish = message(topic, payload.as_bytes(), QOS1);
        publish.retain = true;
        client.publish_with(publish).await;
        client.puback().await;
    }
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    assert_eq!(server.metrics.retained_messages.get(), 1);
    let mut reader = server.client("r").await;
    reader.subscribe("#", QOS1).await;
    let received = reader.next_message().await;
    assert_eq!(
        (received.topic.as_str(), &received.payload[..]),
        ("a", &b"2"[..])
    );
}

/// QoS 0 is not acknowledged, so nothing waits for the write.
#[tokio::test]
async fn qos0_retained_update_may_be_lost_in_a_crash() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut client = server.client("p").await;
    let mut publish = message("a", b"1", QOS1);
    publish.retain = true;
    client.publish_with(publish.clone()).await;
    client.puback().await;
    server.fail_disk();
    publish.qos = QoS::AtMostOnce;
    publish.packet_id = None;
    publish.payload = b"2"[..].into();
    client.publish_with(publish).await;
    client.ping().await;
    let server = crash_and_restart(server, persistent_config(), &disk).await;
    let mut reader = server.client("r").await;
    reader.subscribe("a", QOS1).await;
    assert_eq!(&reader.next_message().await.payload[..], b"1");
}

/// After a restart, clients get a grace period to reconnect before their wills are published.
#[tokio::test]
async fn will_is_published_after_a_restart_unless_the_client_returns() {
    for stopped in [false, true] {
        let disk = Disk::new();
        let mut server = TestServer::with_disk(persistent_config(), &disk).await;
        let mut reader = Client::connect(server.addr, persistent_options("reader")).await;
        reader.subscribe("will/#", QOS1).await;
        let will = |id| persistent_options(id).will(&format!("will/{id}"), "gone", None);
        let _returning = Client::connect(server.addr, will("back")).await;
        let _absent = Client::connect(server.addr, will("gone")).await;
        if stopped {
            server.stop().await;
        } else {
            server.kill().await;
        }
        let server = TestServer::with_disk(persistent_config(), &disk).await;
        let _returning = Client::connect(server.addr, persistent_options("back")).await;
        let mut reader = Client::connect(server.addr, persistent_options("reader")).await;
        reader.assert_silent_for(Duration::from_millis(20)).await;
        advance_clock(Duration::from_secs(31)).await;
        assert_eq!(reader.next_message().await.topic.as_str(), "will/gone");
        reader.ping().await;
    }
}

#[tokio::test]
async fn ended_sessions_leave_no_rows() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut short = server.client("short").await;
    short.subscribe("x", QoS::ExactlyOnce).await;
    let mut old = Client::connect(
        server.addr,
        persistent_options("kept").will("w", "", Some(60)),
    )
    .await;
    old.subscribe("x", QoS::ExactlyOnce).await;
    drop(old);
    server.wait_offline(1).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    client.publish("x", b"1", QoS::ExactlyOnce).await;
    client.pubrec().await;
    let rows = disk.0.scan(KeyRange::all(), 99).await.unwrap();
    assert!(rows.len() >= 6, "{rows:?}");
    // Clean Start deletes the old session before CONNACK is sent.
    let _new = Client::connect(server.addr, ConnectOptions::v5("kept")).await;
    let _new = Client::connect(server.addr, ConnectOptions::v5("p")).await;
    let rows = disk.0.scan(KeyRange::all(), 99).await.unwrap();
    let remaining: Vec<_> = rows.iter().filter(|(key, _)| key[0] != b'M').collect();
    assert!(remaining.is_empty(), "{remaining:?}");
}

#[tokio::test]
async fn long_queue_keeps_its_order_with_a_minimal_cache() {
    const MESSAGES: u16 = 200;
    let mut config = persistent_config();
    config.fixed.queue_cache = 1;
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QOS1).await;
    drop(reader);
    server.wait_offline(1).await;
    let mut client = server.client("p").await;
    for number in 0..MESSAGES {
        client.publish_acked("x", &number.to_be_bytes()).await;
    }
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    for number in 0..MESSAGES {
        let received = reader.next_message().await;
        assert_eq!(received.payload[..], number.to_be_bytes());
        reader.acknowledge(&received).await;
    }
}

/// The outcome is `Stored` only if a durable session has the message, and `Receipt` otherwise.
#[tokio::test]
async fn ack_on_stored_waits_for_durable_sessions() {
    let disk = Disk::new();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = persistent_config();
    config.egress = vec![egress("out", AckOn::Stored)];
    let server = TestServer::with_disk_and_routes(config, &disk, route_table).await;
    let push = |payload: &[u8]| probe.push(envelope("cmd", payload));
    let mut transient = server.client("fleeting").await;
    transient.subscribe("cmd", QOS1).await;
    let outcome = push(b"0");
    let received = transient.next_message().await;
    transient.acknowledge(&received).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    drop(transient);
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("cmd", QOS1).await;
    drop(reader);
    assert_eq!(push(b"1").await, Outcome::Stored);
    let mut server = server;
    server.kill().await;
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    assert!(reader.session_present());
    assert_eq!(&reader.next_message().await.payload[..], b"1");
}

#[tokio::test]
async fn message_in_flight_at_a_crash_is_not_resent_after_its_timeout() {
    for qos in [QOS1, QoS::ExactlyOnce] {
        let disk = Disk::new();
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_egress("out", 16);
        let mut config = persistent_config();
        config.egress = vec![egress("out", AckOn::Stored)];
        config.egress[0].to.qos = weida_engine::config::Count::new(2);
        let server = TestServer::with_disk_and_routes(config, &disk, route_table).await;
        let mut reader = Client::connect(server.addr, persistent_options("r")).await;
        reader.subscribe("cmd", qos).await;
        let mut command = envelope("cmd", b"old");
        command.deliver_by = Some(command.received_at + Duration::from_secs(600));
        assert_eq!(probe.push(command).await, Outcome::Stored);
        assert_eq!(reader.next_message().await.qos, qos);
        let server = crash_and_restart(server, persistent_config(), &disk).await;
        advance_clock(Duration::from_secs(1800)).await;
        let mut reader = Client::connect(server.addr, persistent_options("r")).await;
        if qos == QoS::ExactlyOnce {
            let Some(Packet::PubRel(release)) = reader.next().await else {
                panic!("expected PUBREL");
            };
            reader.send(&Packet::PubComp(release)).await;
        }
        server.client("p").await.publish_acked("cmd", b"new").await;
        assert_eq!(reader.next_message().await.payload, "new");
    }
}
