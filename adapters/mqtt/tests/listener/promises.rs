//! What leaves when the disk does not answer, row by row: nothing that would be a promise. [mqtt 4.3]

use std::time::Duration;

use weida_bridge::Store;
use weida_bridge::config::{Size, Time};
use weida_bridge::store::{Batch, KeyRange};
use weida_mqtt::codec::{
    Ack, Packet, PacketId, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties,
    TopicFilter, Unsubscribe, UserProperties,
};
use weida_mqtt::config::{Config, SessionExpiry};
use weida_mqtt::store::keys::{Table, last_seen};
use weida_mqtt::store::rows::{SeenRow, SessionRow, open, seal};

use crate::common::client::message;
use crate::common::{Client, Disk, Options, World, allow, config, eventually};

const HOUR: u32 = 3600;
const QOS1: QoS = QoS::AtLeastOnce;
const QUIET: Duration = Duration::from_millis(60);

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

fn id(id: u16) -> PacketId {
    PacketId::new(id).unwrap()
}

fn subscribe(filter: &str) -> Packet {
    let filter = TopicFilter::parse(filter).unwrap();
    Packet::Subscribe(Subscribe {
        packet_id: id(9),
        properties: SubscribeProperties::default(),
        filters: std::iter::once((filter, SubscribeOptions::new(QOS1))).collect(),
    })
}

fn unsubscribe(filter: &str) -> Packet {
    Packet::Unsubscribe(Unsubscribe {
        packet_id: id(9),
        user_properties: UserProperties::default(),
        filters: std::iter::once(TopicFilter::parse(filter).unwrap()).collect(),
    })
}

/// SUBACK, UNSUBACK, PUBACK, PUBREC, PUBCOMP and PUBREL: each comes when the disk works again, and not before.
#[tokio::test]
async fn mqtt_4_3_every_promise_waits_for_the_disk() {
    let world = World::on(kept(), &Disk::new()).await;
    let mut away = Client::connect(world.addr, stays("away")).await;
    away.subscribe("x", QoS::ExactlyOnce).await;
    drop(away);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let mut client = Client::connect(world.addr, stays("c")).await;
    client.subscribe("old", QOS1).await;
    client.subscribe("double", QoS::ExactlyOnce).await;
    let mut open = message("x", b"open", QoS::ExactlyOnce);
    open.packet_id = Some(id(5));
    client.publish_with(open).await;
    client.pubrec().await;
    let mut other = world.client("other").await;
    other.publish("double", b"", QoS::ExactlyOnce).await;
    other.pubrec().await;
    let received = client.message().await.packet_id.unwrap();

    let (mut once, mut twice) = (
        message("x", b"1", QOS1),
        message("x", b"2", QoS::ExactlyOnce),
    );
    (once.packet_id, twice.packet_id) = (Some(id(6)), Some(id(7)));
    let ack = |id| Ack::new(id, ReasonCode::Success);
    let rows = [
        (subscribe("new"), "Suback"),
        (unsubscribe("old"), "Unsuback"),
        (Packet::Publish(once), "PubAck"),
        (Packet::Publish(twice), "PubRec"),
        (Packet::PubRel(ack(id(5))), "PubComp"),
        (Packet::PubRec(ack(received)), "PubRel"),
    ];
    for (packet, answer) in rows {
        world.cut_disk();
        client.send(&packet).await;
        client.silent_for(QUIET).await;
        world.mend_disk();
        let came = format!("{:?}", client.next().await.unwrap());
        assert!(came.starts_with(answer), "{answer}: {came}");
    }
}

/// CONNACK says that a session will be there. While that cannot be kept nobody is let in with one; others are. [mqtt 3.4]
#[tokio::test]
async fn mqtt_3_4_no_session_begins_without_the_disk() {
    let mut config = kept();
    config.listeners[0].common.handshake_timeout = Some(Time::new(300));
    let world = World::on(config, &Disk::new()).await;
    world.cut_disk();
    for _ in 0..2 {
        let refused = Client::try_connect(world.addr, stays("kept")).await;
        assert_eq!(refused.refusal(), Some(ReasonCode::ServerUnavailable));
        let mut v4 = Options::v4("kept-4");
        v4.connect.clean_start = false;
        let refused = Client::try_connect(world.addr, v4).await;
        assert_eq!(refused.refusal(), Some(ReasonCode::ServerUnavailable));
    }
    assert!(!weida_bridge::Component::is_persisting(&world.server));
    world.client("short").await.ping().await;
    world.mend_disk();
    let mut let_in = Client::try_connect(world.addr, stays("kept")).await;
    while let_in.refusal() != Some(ReasonCode::Success) {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let_in = Client::try_connect(world.addr, stays("kept")).await;
    }
    assert!(!present(&let_in), "the refused connections left no session");
}

/// A message that went from the line of a shared subscription to a member is on the way to the disk again, and its publisher
/// still waits for that, or for the member. [mqtt 5.5]
#[tokio::test]
async fn mqtt_5_5_a_message_that_moves_is_acknowledged_when_it_is_safe() {
    let disk = Disk::new();
    let mut world = World::on(kept(), &disk).await;
    let mut member = Client::connect(world.addr, stays("m").receive_maximum(1)).await;
    member.subscribe("$share/g/jobs", QOS1).await;
    let mut boss = world.client("boss").await;
    boss.publish_acked("jobs", b"1").await;
    let first = member.message().await;
    world.cut_disk();
    boss.publish("jobs", b"2", QOS1).await;
    boss.silent_for(QUIET).await;
    // It moves to the member, which says nothing yet.
    member.acknowledge(&first).await;
    let second = member.message().await;
    assert_eq!(&second.payload[..], b"2");
    boss.silent_for(QUIET).await;
    member.acknowledge(&second).await;
    boss.puback().await;
    // Back to the line, and to the disk of the next run.
    world.mend_disk();
    boss.publish_acked("jobs", b"3").await;
    assert_eq!(&member.message().await.payload[..], b"3");
    drop(member);
    eventually("the member is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    boss.publish_acked("jobs", b"4").await;
    world.kill().await;
    let world = World::on(kept(), &disk).await;
    let mut member = Client::connect(world.addr, stays("m")).await;
    for payload in [b"3", b"4"] {
        assert_eq!(&member.message().await.payload[..], payload);
    }
}

/// What a member had in flight when the gateway was killed still belongs to the group: when the member's session ends, the
/// others get it. [mqtt 18 #27]
#[tokio::test]
async fn mqtt_5_5_a_backlog_goes_back_to_the_group_after_a_restart() {
    let disk = Disk::new();
    let mut world = World::on(kept(), &disk).await;
    let mut gone = Client::connect(world.addr, stays("gone")).await;
    gone.subscribe("$share/g/jobs", QOS1).await;
    let mut boss = world.client("boss").await;
    for payload in [b"1", b"2"] {
        boss.publish_acked("jobs", payload).await;
        gone.message().await;
    }
    let mut other = Client::connect(world.addr, stays("other")).await;
    other.subscribe("$share/g/jobs", QOS1).await;
    world.kill().await;
    let world = World::on(kept(), &disk).await;
    let mut other = Client::connect(world.addr, stays("other")).await;
    other.silent_for(QUIET).await;
    let _new = Client::connect(world.addr, Options::v5("gone")).await;
    for payload in [b"1", b"2"] {
        assert_eq!(&other.message().await.payload[..], payload);
    }
}

/// A store without room: 5.0 publishers hear it at once, subscribers still come, and what they fetch makes room. [mqtt 8.1]
#[tokio::test]
async fn mqtt_3_4_a_full_store_refuses_and_recovers() {
    let world = World::on(kept(), &Disk::small(12)).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QOS1).await;
    drop(reader);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let mut first = world.client("first").await;
    let mut taken = 0;
    loop {
        first.publish("x", b"", QOS1).await;
        match tokio::time::timeout(QUIET, first.next()).await {
            Ok(Some(Packet::PubAck(ack))) => assert_eq!(ack.reason, ReasonCode::Success),
            Ok(other) => panic!("expected PUBACK, got {other:?}"),
            // There was no room for this one.
            Err(_) => break,
        }
        taken += 1;
    }
    assert!(taken > 5, "{taken}");
    let mut second = world.client("second").await;
    let refused = second.publish_acked("x", b"").await;
    assert_eq!(refused, ReasonCode::QuotaExceeded);
    let nobody = second.publish_acked("y", b"").await;
    assert_eq!(
        nobody,
        ReasonCode::NoMatchingSubscribers,
        "an unmatched message needs no space"
    );
    let refused = Client::try_connect(world.addr, stays("new")).await;
    assert_eq!(refused.refusal(), Some(ReasonCode::QuotaExceeded));
    let mut reader = Client::connect(world.addr, stays("r")).await;
    assert!(present(&reader));
    for _ in 0..=taken {
        let got = reader.message().await;
        reader.acknowledge(&got).await;
    }
    assert_eq!(first.puback().await.1, ReasonCode::Success);
    while second.publish_acked("x", b"").await != ReasonCode::Success {}
}

async fn rewrite<T>(disk: &Disk, range: KeyRange, change: impl Fn(&mut T))
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    for (key, record) in disk.0.scan(range, 99).await.unwrap() {
        let mut row: T = open(&key, &record).unwrap();
        change(&mut row);
        let batch = Batch::new().put(key.clone(), seal(&key, &row));
        disk.0.batch(batch).await.unwrap().await.unwrap();
    }
}

fn sign_of_life() -> KeyRange {
    KeyRange::prefix(last_seen())
}

/// A machine without a clock of its own ran a day at the time of its last start, then heard the right one. [mqtt 4.8]
#[tokio::test]
async fn mqtt_4_8_a_clock_that_was_set_forward_ends_no_session() {
    const DAY: u64 = 86_400_000;
    let disk = Disk::new();
    let world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("x", QOS1).await;
    world.stop().await;
    rewrite(&disk, sign_of_life(), |row: &mut SeenRow| row.at -= DAY).await;
    rewrite(
        &disk,
        Table::Session.all(),
        |row: &mut SessionRow<'static>| {
            row.left_at = row.left_at.map(|at| at - DAY);
        },
    )
    .await;
    let world = World::on(kept(), &disk).await;
    assert!(present(&Client::connect(world.addr, stays("r")).await));
}

/// A will whose delay ran when the gateway was killed waits its whole delay again, however long the gateway was away.
/// [mqtt 7]
#[tokio::test]
async fn mqtt_7_after_a_crash_the_delay_of_a_will_begins_anew() {
    let disk = Disk::new();
    let mut world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("will", QOS1).await;
    let _there = Client::connect(world.addr, stays("w").will("will", "", Some(300))).await;
    world.kill().await;
    rewrite(&disk, sign_of_life(), |row: &mut SeenRow| {
        // Four minutes ago.
        row.at -= 240_000;
        row.wall = row.wall.map(|wall| wall - 240_000);
    })
    .await;
    let world = World::on(kept(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r").keep_alive(1000)).await;
    for (secs, comes) in [(270, false), (31, true)] {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(secs)).await;
        tokio::time::resume();
        if comes {
            assert_eq!(reader.message().await.topic.as_str(), "will");
        } else {
            reader.silent_for(QUIET).await;
            reader.ping().await;
        }
    }
}

/// What was queued, and what was retained, under grants that are gone is not sent any more. [mqtt 18 #48]
#[tokio::test]
async fn mqtt_18_48_nothing_outlives_a_revoked_grant() {
    let disk = Disk::new();
    let mut config = kept();
    let world = World::on(config.clone(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    reader.subscribe("#", QOS1).await;
    drop(reader);
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    let mut client = world.client("p").await;
    for topic in ["secret/1", "open/1"] {
        let mut publish = message(topic, b"", QOS1);
        publish.payload = b"1"[..].into();
        publish.retain = true;
        client.publish_with(publish).await;
        client.puback().await;
    }
    world.stop().await;
    // Neither may be read now, and only one of them be retained.
    config.grants = vec![allow("anonymous", &["open/#"], &["open/#"])];
    let world = World::on(config.clone(), &disk).await;
    let mut reader = Client::connect(world.addr, stays("r")).await;
    let got = reader.message().await;
    assert_eq!(got.topic.as_str(), "open/1");
    reader.silent_for(QUIET).await;
    assert_eq!(world.metrics.retained_messages.get(), 1);
    drop(reader);
    world.stop().await;
    // It is gone for good.
    config.grants = vec![allow("anonymous", &["#"], &["#"])];
    let world = World::on(config, &disk).await;
    assert_eq!(world.metrics.retained_messages.get(), 1);
}

/// Sessions of a listener group that is no more end when their time is over. [mqtt 4.8]
#[tokio::test]
async fn mqtt_4_8_sessions_without_a_listener_are_purged() {
    let disk = Disk::new();
    let mut config = kept();
    let world = World::on(config.clone(), &disk).await;
    for (id, expiry) in [("short", 60), ("long", HOUR)] {
        let mut client = Client::connect(world.addr, stays(id).expiry(expiry)).await;
        client.subscribe("x", QOS1).await;
    }
    eventually("both sessions are offline", || {
        world.metrics.sessions_away.get() == 2
    })
    .await;
    world.client("p").await.publish_acked("x", b"").await;
    world.stop().await;
    rewrite(
        &disk,
        Table::Session.all(),
        |row: &mut SessionRow<'static>| {
            row.left_at = row.left_at.map(|at| at - 600_000);
        },
    )
    .await;
    config.listeners[0].options.mqtt.group = "renamed".into();
    World::on(config, &disk).await.stop().await;
    for table in [Table::Session, Table::Filter, Table::Queue] {
        let rows = disk.0.scan(table.all(), 9).await.unwrap();
        assert_eq!(rows.len(), 1, "{table:?}");
    }
}

/// Of long queues the store has what memory has no room for; every client gets all of its messages, in order, whether the
/// gateway was killed meanwhile or not. [mqtt 12.1]
#[tokio::test]
async fn mqtt_12_1_long_queues_are_on_the_disk() {
    const MESSAGES: usize = 400;
    let mut config = kept();
    config.limits.max_held_bytes = Size::new(128 << 10);
    for killed in [false, true] {
        let disk = Disk::new();
        let mut world = World::on(config.clone(), &disk).await;
        let ids = ["a", "b", "c", "d"];
        for (id, qos) in ids
            .into_iter()
            .zip([QOS1, QoS::ExactlyOnce].into_iter().cycle())
        {
            let mut reader = Client::connect(world.addr, stays(id)).await;
            reader.subscribe("x", qos).await;
        }
        eventually("all sessions are offline", || {
            world.metrics.sessions_away.get() == 4
        })
        .await;
        let mut client = world.client("p").await;
        for n in 0..MESSAGES {
            let payload = format!("{n:04}{}", "-".repeat(1000));
            let mut publish = message("x", payload.as_bytes(), QoS::ExactlyOnce);
            publish.packet_id = Some(id(7));
            client.publish_with(publish).await;
            assert_eq!(client.pubrec().await.1, ReasonCode::Success);
            client.release(id(7)).await;
        }
        if killed {
            world.kill().await;
            world = World::on(config.clone(), &disk).await;
        }
        for reader in ids {
            let mut reader = Client::connect(world.addr, stays(reader)).await;
            let mut next = 0;
            while next < MESSAGES {
                let ack = |id| Ack::new(id, ReasonCode::Success);
                match reader.next().await.unwrap() {
                    Packet::Publish(got) => {
                        assert_eq!(got.payload[..4], *format!("{next:04}").as_bytes());
                        next += 1;
                        let ack = ack(got.packet_id.unwrap());
                        reader
                            .send(&match got.qos {
                                QoS::ExactlyOnce => Packet::PubRec(ack),
                                _ => Packet::PubAck(ack),
                            })
                            .await;
                    }
                    Packet::PubRel(released) => {
                        reader.send(&Packet::PubComp(ack(released.packet_id))).await;
                    }
                    other => panic!("expected a message, got {other:?}"),
                }
            }
        }
    }
}

/// An operator ends connections, or sessions with everything they have. [mqtt 3.4] [mqtt 4.8]
#[tokio::test]
async fn mqtt_3_4_an_operator_ends_connections_and_sessions() {
    let world = World::on(kept(), &Disk::new()).await;
    assert!(!world.end_session("c", true), "the session does not exist");
    for purge in [false, true] {
        let mut client = Client::connect(world.addr, stays("c")).await;
        client.subscribe("x", QOS1).await;
        assert!(world.end_session("c", purge));
        let reason = client.closed().await;
        assert_eq!(reason, Some(ReasonCode::AdministrativeAction));
        let client = Client::connect(world.addr, stays("c")).await;
        assert_eq!(present(&client), !purge);
        drop(client);
    }
    eventually("the session is offline", || {
        world.metrics.sessions_away.get() == 1
    })
    .await;
    assert!(!world.end_session("c", false), "no client is connected");
    assert!(world.end_session("c", true));
    assert!(!present(&Client::connect(world.addr, stays("c")).await));
}
