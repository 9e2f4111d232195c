//! Acknowledgements and recovery when the store fails, fills up or is restored.

use std::time::Duration;

use futures_util::FutureExt as _;
use weida_engine::Store;
use weida_engine::config::{Size, Time};
use weida_engine::store::{Batch, KeyRange, StoreClock};
use weida_mqtt::broker::store::keys::Table;
use weida_mqtt::broker::store::rows::{SessionRow, decode_row, encode_row};
use weida_mqtt::codec::{
    Ack, Packet, PacketId, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties,
    TopicFilter, Unsubscribe, UserProperties,
};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, Disk, HOUR, TestServer, advance_clock, allow, persistent_config,
    persistent_options,
};
use weida_mqtt::testing::message;

const QOS1: QoS = QoS::AtLeastOnce;
const QUIET_PERIOD: Duration = Duration::from_millis(60);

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

/// Covers SUBACK, UNSUBACK, PUBACK, PUBREC, PUBCOMP and PUBREL.
#[tokio::test]
async fn acknowledgements_wait_for_the_store() {
    let server = TestServer::with_disk(persistent_config(), &Disk::new()).await;
    let mut offline = Client::connect(server.addr, persistent_options("away")).await;
    offline.subscribe("x", QoS::ExactlyOnce).await;
    drop(offline);
    server.wait_offline(1).await;
    let mut client = Client::connect(server.addr, persistent_options("c")).await;
    client.subscribe("old", QOS1).await;
    client.subscribe("double", QoS::ExactlyOnce).await;
    let mut open = message("x", b"open", QoS::ExactlyOnce);
    open.packet_id = Some(id(5));
    client.publish_with(open).await;
    client.pubrec().await;
    let mut other = server.client("other").await;
    other.publish("double", b"", QoS::ExactlyOnce).await;
    other.pubrec().await;
    let packet_id = client.next_message().await.packet_id.unwrap();

    let mut qos1 = message("x", b"1", QOS1);
    let mut qos2 = message("x", b"2", QoS::ExactlyOnce);
    qos1.packet_id = Some(id(6));
    qos2.packet_id = Some(id(7));
    let ack = |id| Ack::new(id, ReasonCode::Success);
    let cases = [
        (subscribe("new"), "Suback"),
        (unsubscribe("old"), "Unsuback"),
        (Packet::Publish(qos1), "PubAck"),
        (Packet::Publish(qos2), "PubRec"),
        (Packet::PubRel(ack(id(5))), "PubComp"),
        (Packet::PubRec(ack(packet_id)), "PubRel"),
    ];
    for (packet, expected) in cases {
        server.fail_disk();
        client.send(&packet).await;
        client.assert_silent_for(QUIET_PERIOD).await;
        server.restore_disk();
        let actual = format!("{:?}", client.next().await.unwrap());
        assert!(actual.starts_with(expected), "{expected}: {actual}");
    }
}

#[tokio::test]
async fn retained_messages_do_not_overtake_a_delayed_suback() {
    let server = TestServer::with_disk(persistent_config(), &Disk::new()).await;
    let mut client = Client::connect(server.addr, persistent_options("c")).await;
    let mut publish = message("a", b"1", QOS1);
    publish.retain = true;
    client.publish_with(publish).await;
    client.puback().await;
    server.fail_disk();
    client.send(&subscribe("a")).await;
    client.assert_silent_for(QUIET_PERIOD).await;
    server.restore_disk();
    assert!(matches!(client.next().await, Some(Packet::Suback(_))));
    assert_eq!(client.next_message().await.topic.as_str(), "a");
}

#[tokio::test]
async fn failing_store_refuses_only_persistent_sessions() {
    let mut config = persistent_config();
    config.listeners[0].common.handshake_timeout = Some(Time::new(300));
    let server = TestServer::with_disk(config, &Disk::new()).await;
    server.fail_disk();
    for _ in 0..2 {
        let refused = Client::try_connect(server.addr, persistent_options("kept")).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::ServerUnavailable)
        );
        let mut v4 = ConnectOptions::v4("kept-4");
        v4.connect.clean_start = false;
        let refused = Client::try_connect(server.addr, v4).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::ServerUnavailable)
        );
    }
    assert!(!weida_engine::Component::is_persisting(&server.handle));
    server.client("short").await.ping().await;
    server.restore_disk();
    let mut accepted = Client::try_connect(server.addr, persistent_options("kept")).await;
    while accepted.connack_reason() != Some(ReasonCode::Success) {
        tokio::time::sleep(Duration::from_millis(20)).await;
        accepted = Client::try_connect(server.addr, persistent_options("kept")).await;
    }
    assert!(
        !accepted.session_present(),
        "the refused connections left no session"
    );
}

/// The publisher is acknowledged once the message is stored or a member has acknowledged it.
#[tokio::test]
async fn shared_message_is_acknowledged_only_when_stored_or_delivered() {
    let disk = Disk::new();
    let mut server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut member = Client::connect(server.addr, persistent_options("m").receive_maximum(1)).await;
    member.subscribe("$share/g/jobs", QOS1).await;
    let mut producer = server.client("boss").await;
    producer.publish_acked("jobs", b"1").await;
    let first = member.next_message().await;
    server.fail_disk();
    producer.publish("jobs", b"2", QOS1).await;
    producer.assert_silent_for(QUIET_PERIOD).await;
    // The message moves to the member, which does not acknowledge it yet.
    member.acknowledge(&first).await;
    let second = member.next_message().await;
    assert_eq!(&second.payload[..], b"2");
    producer.assert_silent_for(QUIET_PERIOD).await;
    member.acknowledge(&second).await;
    producer.puback().await;
    // Unacknowledged messages survive a crash.
    server.restore_disk();
    producer.publish_acked("jobs", b"3").await;
    assert_eq!(&member.next_message().await.payload[..], b"3");
    drop(member);
    server.wait_offline(1).await;
    producer.publish_acked("jobs", b"4").await;
    server.kill().await;
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut member = Client::connect(server.addr, persistent_options("m")).await;
    for payload in [b"3", b"4"] {
        assert_eq!(&member.next_message().await.payload[..], payload);
    }
}

#[tokio::test]
async fn in_flight_messages_return_to_the_group_after_a_restart() {
    let disk = Disk::new();
    let mut server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut leaving = Client::connect(server.addr, persistent_options("gone")).await;
    leaving.subscribe("$share/g/jobs", QOS1).await;
    let mut producer = server.client("boss").await;
    for payload in [b"1", b"2"] {
        producer.publish_acked("jobs", payload).await;
        leaving.next_message().await;
    }
    let mut other = Client::connect(server.addr, persistent_options("other")).await;
    other.subscribe("$share/g/jobs", QOS1).await;
    server.kill().await;
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut other = Client::connect(server.addr, persistent_options("other")).await;
    other.assert_silent_for(QUIET_PERIOD).await;
    let _new = Client::connect(server.addr, ConnectOptions::v5("gone")).await;
    for payload in [b"1", b"2"] {
        assert_eq!(&other.next_message().await.payload[..], payload);
    }
}

/// Publishers get Quota exceeded, while subscribers can still connect and free space.
#[tokio::test]
async fn full_store_rejects_publishes_and_recovers() {
    let server = TestServer::with_disk(persistent_config(), &Disk::small(12)).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QOS1).await;
    drop(reader);
    server.wait_offline(1).await;
    let mut first = server.client("first").await;
    let mut acked = 0;
    loop {
        first.publish("x", b"", QOS1).await;
        match tokio::time::timeout(Duration::from_secs(2), first.next()).await {
            Ok(Some(Packet::PubAck(ack))) => assert_eq!(ack.reason, ReasonCode::Success),
            Ok(other) => panic!("expected PUBACK, got {other:?}"),
            // The store is full.
            Err(_) => break,
        }
        acked += 1;
    }
    assert!(acked > 5, "{acked}");
    let mut second = server.client("second").await;
    let refused = second.publish_acked("x", b"").await;
    assert_eq!(refused, ReasonCode::QuotaExceeded);
    let unmatched = second.publish_acked("y", b"").await;
    assert_eq!(
        unmatched,
        ReasonCode::NoMatchingSubscribers,
        "an unmatched message needs no space"
    );
    let refused = Client::try_connect(server.addr, persistent_options("new")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    assert!(reader.session_present());
    for _ in 0..=acked {
        let received = reader.next_message().await;
        reader.acknowledge(&received).await;
    }
    assert_eq!(first.puback().await.1, ReasonCode::Success);
    while second.publish_acked("x", b"").await != ReasonCode::Success {}
}

/// Completes the delivery of `count` messages, and returns their topics and QoS.
async fn drain(client: &mut Client, count: usize) -> Vec<(String, QoS)> {
    let ack = |id| Ack::new(id, ReasonCode::Success);
    let mut messages = Vec::new();
    let mut unreleased = 0;
    while messages.len() < count || unreleased > 0 {
        match client.next().await.unwrap() {
            Packet::Publish(publish) => {
                messages.push((publish.topic.as_str().to_owned(), publish.qos));
                if publish.qos == QoS::ExactlyOnce {
                    unreleased += 1;
                    let pubrec = Packet::PubRec(ack(publish.packet_id.unwrap()));
                    client.send(&pubrec).await;
                } else {
                    client.acknowledge(&publish).await;
                }
            }
            Packet::PubRel(pubrel) => {
                unreleased -= 1;
                client.send(&Packet::PubComp(ack(pubrel.packet_id))).await;
            }
            Packet::Suback(_) => {}
            other => panic!("expected a message, got {other:?}"),
        }
    }
    messages
}

#[tokio::test]
async fn sessions_drain_after_a_restart_on_a_full_disk() {
    for (qos, is_killed) in [
        (QOS1, true),
        (QoS::ExactlyOnce, true),
        (QoS::ExactlyOnce, false),
    ] {
        let disk = Disk::new();
        let mut server = TestServer::with_disk(persistent_config(), &disk).await;
        let options = || ConnectOptions::v4("r").not_clean().will("will", "", None);
        for (options, filter) in [(options(), "x"), (persistent_options("away"), "y")] {
            let mut client = Client::connect(server.addr, options).await;
            client.subscribe(filter, qos).await;
        }
        server.wait_offline(2).await;
        let mut writer = server.client("w").await;
        for topic in ["x"; 100].into_iter().chain(["kept"]) {
            let mut publish = message(topic, b"1", QoS::ExactlyOnce);
            publish.retain = topic == "kept";
            let packet_id = writer.publish_with(publish).await.unwrap();
            writer.pubrec().await;
            writer.release(packet_id).await;
        }
        // The next start has a row to quarantine.
        let damage = Batch::new().put("Fdamaged", "damaged");
        disk.0.batch(damage).await.unwrap().await.unwrap();
        disk.set_full(true);
        if is_killed {
            server.kill().await;
        } else {
            server.stop().await;
        }

        let server = TestServer::with_disk(persistent_config(), &disk).await;
        let refused = Client::try_connect(server.addr, persistent_options("new")).await;
        assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
        let mut reader = Client::connect(server.addr, options()).await;
        assert!(reader.session_present());
        // This cannot be stored, so `drain` must see no PUBACK for it.
        reader.publish("y", b"", QOS1).await;
        assert_eq!(
            drain(&mut reader, 100).await,
            vec![("x".to_owned(), qos); 100]
        );
        reader.subscribe("kept", qos).await;
        assert_eq!(drain(&mut reader, 1).await, [("kept".to_owned(), QOS1)]);
        wait_for("the delivered rows are deleted", || {
            let rows = disk.0.scan(Table::Queue.all(), 1).now_or_never();
            rows.unwrap().unwrap().is_empty()
        })
        .await;
        reader.assert_silent_for(QUIET_PERIOD).await;
        disk.set_full(false);
        assert_eq!(reader.puback().await.1, ReasonCode::Success);
    }
}

async fn rewrite_rows<T>(disk: &Disk, range: KeyRange, change: impl Fn(&mut T))
where
    T: serde::Serialize + serde::de::DeserializeOwned,
{
    for (key, record) in disk.0.scan(range, 99).await.unwrap() {
        let mut row: T = decode_row(&key, &record).unwrap();
        change(&mut row);
        let batch = Batch::new().put(key.clone(), encode_row(&key, &row));
        disk.0.batch(batch).await.unwrap().await.unwrap();
    }
}

/// The machine is off for half an hour, boots at the time of its shutdown, and then gets the time.
#[tokio::test]
async fn first_step_of_the_clock_expires_what_was_stored_before_the_boot() {
    const SHUTDOWN: u64 = 1_767_225_600_000;
    let publish_brief = async |server: &TestServer, topic| {
        let mut publish = message(topic, b"1", QOS1);
        publish.retain = true;
        publish.properties.message.message_expiry_secs = Some(600);
        let mut client = server.client("p").await;
        client.publish_with(publish).await;
        client.puback().await;
    };
    let disk = Disk::new();
    let clock = StoreClock::boot_at(None, SHUTDOWN);
    let mut server = TestServer::with_clock(persistent_config(), &disk, &clock).await;
    let mut readers = Vec::new();
    for (id, expiry) in [("short", 600), ("long", HOUR)] {
        let mut reader = Client::connect(server.addr, persistent_options(id).expiry(expiry)).await;
        reader.subscribe("#", QOS1).await;
        readers.push(reader);
    }
    // A copy that has already been sent is sent again, even if it has expired since.
    drop(readers.pop());
    server.wait_offline(1).await;
    publish_brief(&server, "old").await;
    server.kill().await;

    let clock = StoreClock::boot_at(Some(clock.reading()), SHUTDOWN);
    let server = TestServer::with_clock(persistent_config(), &disk, &clock).await;
    publish_brief(&server, "new").await;
    server.wait_offline(2).await;
    assert!(clock.check_at(SHUTDOWN + 1_800_000).is_some());
    server.wait_offline(1).await;
    let mut reader = server.client("fresh").await;
    reader.subscribe("#", QOS1).await;
    assert_eq!(reader.next_message().await.topic.as_str(), "new");
    reader.ping().await;
    let mut reader = Client::connect(server.addr, persistent_options("long")).await;
    assert_eq!(reader.next_message().await.topic.as_str(), "new");
}

#[tokio::test]
async fn first_step_of_the_clock_makes_room_in_a_full_queue() {
    const SHUTDOWN: u64 = 1_767_225_600_000;
    let config = || {
        let mut config = persistent_config();
        config.listeners[0].options.mqtt.queue_messages = Some(weida_engine::config::Count::new(2));
        config
    };
    let fill_queue = async |server: &TestServer, topic| {
        let mut client = server.client("p").await;
        for _ in 0..2 {
            let mut publish = message(topic, b"1", QOS1);
            publish.properties.message.message_expiry_secs = Some(600);
            client.publish_with(publish).await;
            client.puback().await;
        }
    };
    let disk = Disk::new();
    let clock = StoreClock::boot_at(None, SHUTDOWN);
    let mut server = TestServer::with_clock(config(), &disk, &clock).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("#", QOS1).await;
    drop(reader);
    server.wait_offline(1).await;
    fill_queue(&server, "old").await;
    server.kill().await;

    let clock = StoreClock::boot_at(Some(clock.reading()), SHUTDOWN);
    let server = TestServer::with_clock(config(), &disk, &clock).await;
    assert!(clock.check_at(SHUTDOWN + 1_800_000).is_some());
    fill_queue(&server, "new").await;
    assert_eq!(server.metrics.expired.get(), 2);
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    for _ in 0..2 {
        assert_eq!(reader.next_message().await.topic.as_str(), "new");
    }
}

async fn destroy_rows(disk: &Disk, table: Table) {
    for (key, _) in disk.0.scan(table.all(), 9).await.unwrap() {
        let damage = Batch::new().put(key, "damaged");
        disk.0.batch(damage).await.unwrap().await.unwrap();
    }
}

#[tokio::test]
async fn subscription_survives_the_loss_of_either_copy() {
    let disk = Disk::new();
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    for filter in ["x", "old"] {
        reader.subscribe(filter, QOS1).await;
    }
    reader.send(&unsubscribe("old")).await;
    assert!(matches!(reader.next().await, Some(Packet::Unsuback(_))));
    server.stop().await;
    // Each start writes the lost copy again.
    for table in [Table::Filter, Table::Spare, Table::Filter] {
        destroy_rows(&disk, table).await;
        let server = TestServer::with_disk(persistent_config(), &disk).await;
        let mut writer = server.client("p").await;
        let unmatched = writer.publish_acked("old", b"").await;
        assert_eq!(unmatched, ReasonCode::NoMatchingSubscribers);
        assert_eq!(writer.publish_acked("x", b"new").await, ReasonCode::Success);
        let mut reader = Client::connect(server.addr, persistent_options("r")).await;
        assert!(reader.session_present());
        reader.copies(1, b"new").await;
        reader.ping().await;
        server.stop().await;
    }
}

#[tokio::test]
async fn lost_subscriptions_are_reported_after_a_refused_connection_and_a_restart() {
    for restarts in [false, true] {
        let disk = Disk::new();
        let mut config = persistent_config();
        config.listeners[0].common.handshake_timeout = Some(Time::new(1000));
        let server = TestServer::with_disk(config.clone(), &disk).await;
        let mut reader = Client::connect(server.addr, persistent_options("r")).await;
        reader.subscribe("x", QOS1).await;
        drop(reader);
        server.wait_offline(1).await;
        server.client("p").await.publish_acked("x", b"kept").await;
        server.stop().await;
        for table in [Table::Session, Table::Spare] {
            destroy_rows(&disk, table).await;
        }
        let mut server = TestServer::with_disk(config.clone(), &disk).await;
        server.fail_disk();
        let refused = Client::try_connect(server.addr, persistent_options("r")).await;
        assert_eq!(
            refused.connack_reason(),
            Some(ReasonCode::ServerUnavailable)
        );
        server.restore_disk();
        wait_for("the store has recovered", || {
            weida_engine::Component::is_persisting(&server.handle)
        })
        .await;
        if restarts {
            server.stop().await;
            server = TestServer::with_disk(config, &disk).await;
        }
        let mut reader = Client::connect(server.addr, persistent_options("r")).await;
        assert!(!reader.session_present(), "restarts: {restarts}");
        reader.copies(1, b"kept").await;
        let reader = Client::connect(server.addr, persistent_options("r")).await;
        assert!(reader.session_present());
    }
}

#[tokio::test]
async fn destroyed_session_rows_cost_no_queued_message() {
    for tables in [&[Table::Session][..], &[Table::Session, Table::Spare]] {
        let disk = Disk::new();
        let server = TestServer::with_disk(persistent_config(), &disk).await;
        for id in ["a", "b"] {
            let mut reader = Client::connect(server.addr, persistent_options(id)).await;
            reader.subscribe("x", QOS1).await;
        }
        server.wait_offline(2).await;
        server.client("p").await.publish_acked("x", b"kept").await;
        server.stop().await;
        for table in tables {
            destroy_rows(&disk, *table).await;
        }
        // The second client's message also survives a run in which it does not connect.
        for id in ["a", "b"] {
            let server = TestServer::with_disk(persistent_config(), &disk).await;
            let mut reader = Client::connect(server.addr, persistent_options(id)).await;
            assert_eq!(reader.session_present(), tables.len() == 1);
            reader.copies(1, b"kept").await;
            reader.ping().await;
            server.stop().await;
        }
        assert_eq!(disk.0.scan(Table::Body.all(), 1).await.unwrap(), []);
    }
}

#[tokio::test]
async fn will_delay_restarts_after_a_crash() {
    let disk = Disk::new();
    let clock = StoreClock::boot_at(None, 0);
    let mut server = TestServer::with_clock(persistent_config(), &disk, &clock).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("will", QOS1).await;
    let _online = Client::connect(
        server.addr,
        persistent_options("w").will("will", "", Some(300)),
    )
    .await;
    server.kill().await;
    // The machine was off for four minutes.
    let clock = StoreClock::boot_at(Some(clock.reading()), 240_000);
    let server = TestServer::with_clock(persistent_config(), &disk, &clock).await;
    let mut reader = Client::connect(server.addr, persistent_options("r").keep_alive(1000)).await;
    for (secs, is_published) in [(270, false), (31, true)] {
        advance_clock(Duration::from_secs(secs)).await;
        if is_published {
            assert_eq!(reader.next_message().await.topic.as_str(), "will");
        } else {
            reader.assert_silent_for(QUIET_PERIOD).await;
            reader.ping().await;
        }
    }
}

#[tokio::test]
async fn revoked_acl_rule_drops_queued_messages_and_keeps_retained_ones() {
    let disk = Disk::new();
    let mut config = persistent_config();
    let server = TestServer::with_disk(config.clone(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("#", QOS1).await;
    drop(reader);
    server.wait_offline(1).await;
    let mut client = server.client("p").await;
    for topic in ["secret/1", "open/1"] {
        let mut publish = message(topic, b"", QOS1);
        publish.payload = b"1"[..].into();
        publish.retain = true;
        client.publish_with(publish).await;
        client.puback().await;
    }
    server.stop().await;
    // Revoke access to `secret/#`.
    config.acl = vec![allow("anonymous", &["open/#"], &["open/#"])];
    let server = TestServer::with_disk(config.clone(), &disk).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    let received = reader.next_message().await;
    assert_eq!(received.topic.as_str(), "open/1");
    reader.assert_silent_for(QUIET_PERIOD).await;
    drop(reader);
    server.stop().await;
    // The retained message was only withheld.
    config.acl = vec![allow("anonymous", &["#"], &["#"])];
    let server = TestServer::with_disk(config, &disk).await;
    assert_eq!(server.metrics.retained_messages.get(), 2);
}

#[tokio::test]
async fn sessions_of_a_removed_listener_group_expire() {
    let disk = Disk::new();
    let mut config = persistent_config();
    let server = TestServer::with_disk(config.clone(), &disk).await;
    for (id, expiry) in [("short", 60), ("long", HOUR)] {
        let mut client = Client::connect(server.addr, persistent_options(id).expiry(expiry)).await;
        client.subscribe("x", QOS1).await;
    }
    server.wait_offline(2).await;
    server.client("p").await.publish_acked("x", b"").await;
    server.stop().await;
    rewrite_rows(
        &disk,
        Table::Session.all(),
        |row: &mut SessionRow<'static>| {
            row.left_at = row.left_at.map(|at| at - 600_000);
        },
    )
    .await;
    config.listeners[0].options.mqtt.group = "renamed".into();
    TestServer::with_disk(config, &disk).await.stop().await;
    for (table, count) in [
        (Table::Session, 1),
        (Table::Spare, 2),
        (Table::Filter, 1),
        (Table::Queue, 1),
    ] {
        let rows = disk.0.scan(table.all(), 9).await.unwrap();
        assert_eq!(rows.len(), count, "{table:?}");
    }
}

#[tokio::test]
async fn queues_larger_than_memory_are_delivered_in_order() {
    const MESSAGES: usize = 400;
    let mut config = persistent_config();
    config.limits.max_held_bytes = Size::new(128 << 10);
    for killed in [false, true] {
        let disk = Disk::new();
        let mut server = TestServer::with_disk(config.clone(), &disk).await;
        let ids = ["a", "b", "c", "d"];
        for (id, qos) in ids
            .into_iter()
            .zip([QOS1, QoS::ExactlyOnce].into_iter().cycle())
        {
            let mut reader = Client::connect(server.addr, persistent_options(id)).await;
            reader.subscribe("x", qos).await;
        }
        server.wait_offline(4).await;
        let mut client = server.client("p").await;
        for n in 0..MESSAGES {
            let payload = format!("{n:04}{}", "-".repeat(1000));
            let mut publish = message("x", payload.as_bytes(), QoS::ExactlyOnce);
            publish.packet_id = Some(id(7));
            client.publish_with(publish).await;
            assert_eq!(client.pubrec().await.1, ReasonCode::Success);
            client.release(id(7)).await;
        }
        if killed {
            server.kill().await;
            server = TestServer::with_disk(config.clone(), &disk).await;
        }
        for reader in ids {
            let mut reader = Client::connect(server.addr, persistent_options(reader)).await;
            let mut next = 0;
            while next < MESSAGES {
                let ack = |id| Ack::new(id, ReasonCode::Success);
                match reader.next().await.unwrap() {
                    Packet::Publish(received) => {
                        assert_eq!(received.payload[..4], *format!("{next:04}").as_bytes());
                        next += 1;
                        let ack = ack(received.packet_id.unwrap());
                        reader
                            .send(&match received.qos {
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

#[tokio::test]
async fn operator_can_disconnect_and_delete_sessions() {
    let server = TestServer::with_disk(persistent_config(), &Disk::new()).await;
    assert!(!server.end_session("c", true), "the session does not exist");
    for purge in [false, true] {
        let mut client = Client::connect(server.addr, persistent_options("c")).await;
        client.subscribe("x", QOS1).await;
        assert!(server.end_session("c", purge));
        let reason = client.wait_closed().await;
        assert_eq!(reason, Some(ReasonCode::AdministrativeAction));
        let client = Client::connect(server.addr, persistent_options("c")).await;
        assert_eq!(client.session_present(), !purge);
        drop(client);
    }
    server.wait_offline(1).await;
    assert!(!server.end_session("c", false), "no client is connected");
    assert!(server.end_session("c", true));
    assert!(
        !Client::connect(server.addr, persistent_options("c"))
            .await
            .session_present()
    );
}
