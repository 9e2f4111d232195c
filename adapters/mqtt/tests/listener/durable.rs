//! Sessions that outlive the process: killed or stopped, what was promised is there. [mqtt 4.3] [mqtt 12]

use std::time::Duration;

use tokio::time::{advance, pause, resume};
use weida_bridge::store::{Batch, KeyRange};
use weida_bridge::{AckOn, MemoryFabric, Outcome, Store};
use weida_mqtt::codec::{Packet, PacketId, QoS, ReasonCode};
use weida_mqtt::config::{Config, SessionExpiry, WillOnShutdown};
use weida_mqtt::store::keys::Table;
use weida_mqtt::store::rows::{SessionRow, open, seal};

use crate::common::client::message;
use crate::common::{Client, Disk, Options, World, allow, config, egress, envelope, eventually};

const HOUR: u32 = 3600;
const QOS1: QoS = QoS::AtLeastOnce;

fn kept() -> Config {
    let mut config = config();
    let listener = &mut config.listeners[0];
    listener.options.session_expiry_max =
        Some(SessionExpiry::After(Duration::from_secs(HOUR.into())));
    listener.options.anonymous_sessions = true;
    config
}

fn stays(id: &str) -> Options {
    Options::v5(id).not_clean().expiry(HOUR)
}

fn present(client: &Client) -> bool {
    client.connack.as_ref().unwrap().session_present
}

/// Kills the gateway and starts it again on the same disk.
async fn again(mut world: World, config: Config, disk: &Disk) -> World {
    world.kill().await;
    World::on(config, disk).await
}

/// Whoever was not back yet gets what others publish after the restart. [mqtt 18 #15] [mqtt 18 #22]
#[tokio::test]
async fn mqtt_18_15_mqtt_18_22_a_restarted_gateway_routes_to_absent_sessions() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x/#", QOS1).await;
    let mut client = world.client("p").await;
    client.publish_acked("x/1", b"before").await;
    let world = again(world, kept(), &disk).await;
    assert_eq!(world.metrics.sessions_away.get(), 1);
    let mut client = world.client("p").await;
    let reason = client.publish_acked("x/2", b"after").await;
    assert_eq!(
        reason,
        ReasonCode::Success,
        "the restored subscription matches"
    );
    let mut reader = Client::connect(world.addr, stays("r")).await;
    assert!(present(&reader));
    for payload in ["before", "after"] {
        let got = reader.message().await;
        assert_eq!(&got.payload[..], payload.as_bytes());
        reader.acknowledge(&got).await;
    }
    eventually("the queue is empty", || {
        world.metrics.queue_messages.get() == 0
    })
    .await;
    world.stop().await;
    let copies = disk.0.scan(Table::Queue.all(), 9).await.unwrap();
    assert!(copies.is_empty(), "{copies:?}");
}

/// Both halves of a QoS 2 exchange go on where they were. [mqtt 4.3]
#[tokio::test]
async fn mqtt_4_3_qos_2_survives_a_kill_at_each_step() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(5);
    client.publish_with(publish.clone()).await;
    client.pubrec().await;
    let received = reader.message().await.packet_id.unwrap();
    reader
        .send(&Packet::PubRec(weida_mqtt::codec::Ack::new(
            received,
            ReasonCode::Success,
        )))
        .await;
    assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
    // Neither PUBREL nor PUBCOMP came through, in either direction.
    let world = again(world, kept(), &disk).await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    publish.dup = true;
    client.publish_with(publish.clone()).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    let released = client.release(PacketId::new(5).unwrap()).await;
    assert_eq!(released, ReasonCode::Success);
    let world = again(world, kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, received),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    // The identifier is free: its next message is no repeat.
    let mut client = Client::connect(world.addr, stays("p")).await;
    publish.dup = false;
    publish.payload = b"2"[..].into();
    client.publish_with(publish).await;
    assert_eq!(&reader.message().await.payload[..], b"2");
}

/// Time passes while the gateway is down. [mqtt 18 #3]
#[tokio::test]
async fn mqtt_18_3_sessions_expire_while_the_gateway_is_down() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    for (id, expiry) in [("short", 60), ("long", HOUR)] {
        let mut client = Client::connect(world.addr, stays(id).expiry(expiry)).await;
        client.subscribe("x", QOS1).await;
    }
    world.stop().await;
    // Ten minutes go by.
    for (key, record) in disk.0.scan(Table::Session.all(), 9).await.unwrap() {
        let mut row: SessionRow<'_> = open(&key, &record).unwrap();
        row.left_at = row.left_at.map(|at| at - 600_000);
        assert!(
            row.left_at.is_some(),
            "shutdown records the disconnect time"
        );
        let batch = Batch::new().put(key.clone(), seal(&key, &row));
        disk.0.batch(batch).await.unwrap().await.unwrap();
    }
    let world = World::on(kept(), &disk).await;
    eventually("one session has expired", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    assert!(!present(&Client::connect(world.addr, stays("short")).await));
    assert!(present(&Client::connect(world.addr, stays("long")).await));
}

/// A backlog of a shared subscription is there after a restart, for whichever member comes first. [mqtt 18 #25, #28]
#[tokio::test]
async fn mqtt_18_25_mqtt_18_28_a_shared_backlog_survives() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    for id in ["a", "b"] {
        let mut member = Client::connect(world.addr, stays(id)).await;
        member.subscribe("$share/g/jobs/#", QOS1).await;
    }
    eventually("both members are offline", || {
        world.metrics.sessions_away.get() == 2
    })
    .await;
    let mut client = world.client("p").await;
    for n in 0..50 {
        let job = format!("jobs/{n}");
        assert_eq!(client.publish_acked(&job, b"").await, ReasonCode::Success);
    }
    let world = again(world, kept(), &disk).await;
    let mut member = Client::connect(world.addr, stays("b")).await;
    assert!(present(&member));
    for n in 0..50 {
        let got = member.message().await;
        assert_eq!(got.topic.as_str(), format!("jobs/{n}"));
        member.acknowledge(&got).await;
    }
    member.ping().await;
    world.stop().await;
    for table in [Table::Group, Table::Queue, Table::Body] {
        let rows = disk.0.scan(table.all(), 9).await.unwrap();
        assert!(rows.is_empty(), "{table:?}");
    }
}

/// A stored session works on every listener of its group, and its grants are judged anew. [mqtt 18 #37]
#[tokio::test]
async fn mqtt_18_37_a_stored_session_works_on_each_listener_of_its_group() {
    let disk = Disk::new();
    let mut config = kept();
    let mut second = config.listeners[0].clone();
    second.name = "other".into();
    config.listeners.push(second);
    let world = World::on(config.clone(), &disk).await;
    let mut reader = Client::connect(world.addrs[1], stays("r")).await;
    reader.subscribe("x", QOS1).await;
    reader.subscribe("secret", QOS1).await;
    config.grants = vec![allow("anonymous", &["#"], &["x"])];
    let world = again(world, config.clone(), &disk).await;
    let mut client = world.client("p").await;
    let reason = client.publish_acked("secret", b"").await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers, "revoked");
    client.publish_acked("x", b"1").await;
    let mut reader = Client::connect(world.addrs[0], stays("r")).await;
    assert!(present(&reader));
    assert_eq!(&reader.message().await.payload[..], b"1");
    // What is not granted now is gone for good.
    config.grants = vec![allow("anonymous", &["#"], &["#"])];
    let world = again(world, config, &disk).await;
    let mut client = world.client("p").await;
    let reason = client.publish_acked("secret", b"").await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
}

/// Retained messages are there after a kill, each as it was last. [mqtt 6]
#[tokio::test]
async fn mqtt_6_retained_messages_survive() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut client = world.client("p").await;
    for (topic, payload) in [("a", "1"), ("b", "1"), ("a", "2"), ("b", "")] {
        let mut publish = message(topic, payload.as_bytes(), QOS1);
        publish.retain = true;
        client.publish_with(publish).await;
        client.puback().await;
    }
    let world = again(world, kept(), &disk).await;
    assert_eq!(world.metrics.retained_messages.get(), 1);
    let mut reader = world.client("r").await;
    reader.subscribe("#", QOS1).await;
    let got = reader.message().await;
    assert_eq!((got.topic.as_str(), &got.payload[..]), ("a", &b"2"[..]));
}

/// Named loss N13: nobody waits for a QoS 0 publish, so its retained message may be the one that a crash costs.
#[tokio::test]
async fn mqtt_n13_a_qos_0_update_of_a_retained_message_may_be_lost() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut client = world.client("p").await;
    let mut publish = message("a", b"1", QOS1);
    publish.retain = true;
    client.publish_with(publish.clone()).await;
    client.puback().await;
    world.cut_disk();
    (publish.qos, publish.packet_id) = (QoS::AtMostOnce, None);
    publish.payload = b"2"[..].into();
    client.publish_with(publish).await;
    client.ping().await;
    let world = again(world, kept(), &disk).await;
    let mut reader = world.client("r").await;
    reader.subscribe("a", QOS1).await;
    assert_eq!(&reader.message().await.payload[..], b"1");
}

/// Wills of clients that were there when the gateway ended go out when they do not return, and not before a fleet had the
/// time to. [mqtt 7]
#[tokio::test]
async fn mqtt_7_a_will_survives_the_gateway() {
    for stopped in [false, true] {
        let disk = Disk::new();
        let mut world = World::on(kept(), &disk).await;
        let mut reader = Client::connect(world.addr, stays("reader")).await;
        reader.subscribe("will/#", QOS1).await;
        let will = |id| stays(id).will(&format!("will/{id}"), "gone", None);
        let (_back, _gone) = (
            Client::connect(world.addr, will("back")).await,
            Client::connect(world.addr, will("gone")).await,
        );
        if stopped {
            world.stop().await;
        } else {
            world.kill().await;
        }
        let world = World::on(kept(), &disk).await;
        let _back = Client::connect(world.addr, stays("back")).await;
        let mut reader = Client::connect(world.addr, stays("reader")).await;
        reader.silent_for(Duration::from_millis(20)).await;
        pause();
        advance(Duration::from_secs(31)).await;
        resume();
        assert_eq!(reader.message().await.topic.as_str(), "will/gone");
        reader.ping().await;
    }
}

/// `will_on_shutdown = "publish"`: nobody is waited for. [mqtt 7]
#[tokio::test]
async fn mqtt_7_a_stop_may_publish_wills() {
    let disk = Disk::new();
    let mut config = kept();
    config.listeners[0].options.mqtt.will_on_shutdown = WillOnShutdown::Publish;
    let world = World::on(config.clone(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("reader")).await;
    reader.subscribe("will", QOS1).await;
    let _there = Client::connect(world.addr, stays("there").will("will", "1", None)).await;
    let gone = Client::connect(world.addr, stays("gone").will("will", "2", Some(60))).await;
    drop(gone);
    eventually("one session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    world.stop().await;
    let world = World::on(config, &disk).await;
    let mut reader = Client::connect(world.addr, stays("reader")).await;
    let mut got = [reader.message().await, reader.message().await];
    got.sort_by(|a, b| a.payload.cmp(&b.payload));
    assert_eq!(got[0].payload[..], b"1"[..]);
    assert_eq!(got[1].payload[..], b"2"[..]);
}

/// Sessions that end with their connections leave nothing on the disk, nor do those that were ended.
#[tokio::test]
async fn mqtt_4_2_what_ended_leaves_nothing() {
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut short = world.client("short").await;
    short.subscribe("x", QoS::ExactlyOnce).await;
    let mut old = Client::connect(world.addr, stays("kept").will("w", "", Some(60))).await;
    old.subscribe("x", QoS::ExactlyOnce).await;
    drop(old);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let mut client = Client::connect(world.addr, stays("p")).await;
    client.publish("x", b"1", QoS::ExactlyOnce).await;
    client.pubrec().await;
    let rows = disk.0.scan(KeyRange::all(), 99).await.unwrap();
    assert!(rows.len() >= 6, "{rows:?}");
    // A clean start ends the old session, durably, before it is answered.
    let _new = Client::connect(world.addr, Options::v5("kept")).await;
    let _new = Client::connect(world.addr, Options::v5("p")).await;
    let rows = disk.0.scan(KeyRange::all(), 99).await.unwrap();
    let left: Vec<_> = rows.iter().filter(|(key, _)| key[0] != b'M').collect();
    assert!(left.is_empty(), "{left:?}");
}

/// A queue longer than what is held in memory arrives whole and in order, however little that is. [mqtt 12.1]
#[tokio::test]
async fn mqtt_12_1_a_small_cache_changes_no_order() {
    const MESSAGES: u16 = 200;
    let mut config = kept();
    config.fixed.queue_cache = 1;
    let world = World::on(config, &Disk::new()).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QOS1).await;
    drop(reader);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let mut client = world.client("p").await;
    for number in 0..MESSAGES {
        client.publish_acked("x", &number.to_be_bytes()).await;
    }
    let mut reader = Client::connect(world.addr, stays("r")).await;
    for number in 0..MESSAGES {
        let got = reader.message().await;
        assert_eq!(got.payload[..], number.to_be_bytes());
        reader.acknowledge(&got).await;
    }
}

/// `ack_on = "stored"` toward clients: the rows of all sessions that outlive their connections are on the disk, whether their clients
/// are there or not. Without such a session it is less. [reconciled 4]
#[tokio::test]
async fn reconciled_4_a_delivery_is_stored_when_the_rows_of_durable_sessions_are() {
    let disk = Disk::new();
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = kept();
    config.egress = vec![egress("out", AckOn::Stored)];
    let world = World::on_with(config, &disk, fabric).await;
    let push = |payload: &[u8]| probe.push(envelope("cmd", payload));
    let mut fleeting = world.client("fleeting").await;
    fleeting.subscribe("cmd", QOS1).await;
    let outcome = push(b"0");
    let got = fleeting.message().await;
    fleeting.acknowledge(&got).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    drop(fleeting);
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("cmd", QOS1).await;
    drop(reader);
    assert_eq!(push(b"1").await, Outcome::Stored);
    let mut world = world;
    world.kill().await;
    let world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    assert!(present(&reader));
    assert_eq!(&reader.message().await.payload[..], b"1");
}
