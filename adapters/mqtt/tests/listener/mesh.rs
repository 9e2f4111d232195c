//! Publish/subscribe between the shards of a cluster. `delivery.rs` covers routes into a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::cluster::{ANY_SEQUENCE, ReplicatedLog as _};
use weida_bridge::config::{Count, Parsed};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckOn, ConnectionState, DropCause, MemoryRouteTable, Outcome, Resent, RouteTable as _,
    Store as _,
};
use weida_mqtt::broker::store::keys::Table;
use weida_mqtt::codec::{
    Packet, Publish, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties, TopicFilter,
};
use weida_mqtt::config::{QueueFull, Reassign};

use crate::common::client::{message, user_properties};
use crate::common::{
    Client, ConnectOptions, Disk, TestCluster, advance_clock, allow, egress, envelope, eventually,
    persistent_config, persistent_options, push_route,
};

const QUIET_PERIOD: Duration = Duration::from_millis(150);

async fn start(shards: usize) -> TestCluster {
    TestCluster::start(persistent_config(), shards).await
}

async fn subscriber(cluster: &TestCluster, shard: usize, name: &str, filter: &str) -> Client {
    let mut client = cluster.client_on(shard, name).await;
    client.subscribe(filter, QoS::AtLeastOnce).await;
    client
}

async fn persistent_client(cluster: &TestCluster, shard: usize) -> Client {
    let id = cluster.id_on(shard, "device");
    cluster.connect(persistent_options(&id)).await
}

/// Creates an offline persistent session.
async fn offline_subscriber(cluster: &TestCluster, shard: usize, filter: &str) {
    let mut client = persistent_client(cluster, shard).await;
    client.subscribe(filter, QoS::AtLeastOnce).await;
    client.disconnect(ReasonCode::Success).await;
    cluster.shard(shard).wait_offline(1).await;
}

async fn publish_numbers(publisher: &mut Client, numbers: std::ops::Range<u8>) {
    for number in numbers {
        let code = publisher.publish_acked("t", &[number]).await;
        assert_eq!(code, ReasonCode::Success);
    }
}

/// Receives and acknowledges `count` messages, and returns their first bytes.
async fn consume(client: &mut Client, count: usize) -> Vec<u8> {
    let mut numbers = Vec::new();
    for _ in 0..count {
        let publish = client.next_message().await;
        client.acknowledge(&publish).await;
        numbers.push(publish.payload[0]);
    }
    numbers
}

fn rows(disk: &Disk, table: Table) -> usize {
    let rows = disk.0.scan(table.all(), usize::MAX).now_or_never();
    rows.unwrap().unwrap().len()
}

/// Returns the retained message of `t` that a new subscriber gets.
async fn retained_on(cluster: &TestCluster, shard: usize) -> Option<Vec<u8>> {
    let mut client = cluster.client_on(shard, "late").await;
    let filter = TopicFilter::parse("t").unwrap();
    let subscribe = Subscribe {
        packet_id: client.next_packet_id(),
        properties: SubscribeProperties::default(),
        filters: [(filter, SubscribeOptions::new(QoS::AtLeastOnce))]
            .into_iter()
            .collect(),
    };
    client.send(&Packet::Subscribe(subscribe)).await;
    // Messages can precede the SUBACK, including live ones that have waited for this shard.
    let mut limit = Duration::from_secs(10);
    loop {
        match timeout(limit, client.next()).await.ok()?.unwrap() {
            Packet::Publish(publish) if publish.retain => return Some(publish.payload.to_vec()),
            Packet::Suback(_) => limit = QUIET_PERIOD,
            _ => {}
        }
    }
}

async fn wait_for_retained(cluster: &TestCluster, shard: usize, expected: Option<&[u8]>) {
    let converged = async { while retained_on(cluster, shard).await.as_deref() != expected {} };
    timeout(Duration::from_secs(10), converged).await.unwrap();
}

#[tokio::test]
async fn subscriptions_with_identifiers_get_a_copy_each_from_another_shard() {
    let cluster = start(2).await;
    let mut reader = persistent_client(&cluster, 1).await;
    reader.subscribe_with_id("a/#", 1).await;
    reader.subscribe_with_id("a/b", 2).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publisher.publish_acked("a/b", b"x").await;
    assert_eq!(reader.copies(2, b"x").await, [[1], [2]]);
    reader.ping().await;
}

#[tokio::test]
async fn message_reaches_each_matching_session_once_with_its_properties() {
    let cluster = start(4).await;
    let mut subscribers = Vec::new();
    for (shard, filter) in [(0, "a/b"), (1, "a/+"), (2, "#")] {
        subscribers.push(subscriber(&cluster, shard, "reader", filter).await);
    }
    subscribers[1].subscribe("a/#", QoS::AtLeastOnce).await;
    let mut other = subscriber(&cluster, 3, "other", "a/c").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let mut publish = message("a/b", &vec![7; 200_000], QoS::AtLeastOnce);
    publish.properties.message.user_properties = user_properties(&[("k", "1"), ("k", "2")]);
    publish.properties.message.message_expiry_secs = Some(600);
    publisher.publish_with(publish.clone()).await;
    assert_eq!(publisher.puback().await.1, ReasonCode::Success);
    for client in &mut subscribers {
        let received = client.next_message().await;
        let (properties, sent) = (&received.properties.message, &publish.properties.message);
        assert_eq!(received.payload, publish.payload);
        assert_eq!(properties.user_properties, sent.user_properties);
        assert!(matches!(properties.message_expiry_secs, Some(590..=600)));
        client.ping().await;
    }
    other.ping().await;

    subscribers[2].unsubscribe(&["#"]).await;
    let code = publisher.publish_acked("x", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
}

#[tokio::test]
async fn puback_waits_for_the_store_of_the_subscriber() {
    let cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    cluster.disks[1].0.hold_commits();
    publisher.publish("t", &[1], QoS::AtLeastOnce).await;
    publisher.assert_silent_for(QUIET_PERIOD).await;
    cluster.disks[1].0.release_commits();
    assert_eq!(publisher.puback().await.1, ReasonCode::Success);
}

#[tokio::test]
async fn messages_for_a_shard_without_owner_are_acknowledged_and_survive_their_own_shard() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 0..5).await;
    cluster.kill_shard(1).await;
    let code = publisher.publish_acked("other", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    for _ in 0..1000 {
        publisher.publish("t", b"dropped", QoS::AtMostOnce).await;
    }
    publish_numbers(&mut publisher, 5..8).await;
    cluster.kill_shard(0).await;
    cluster.start_shard(0).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let code = publisher.publish_acked("other", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    publish_numbers(&mut publisher, 8..10).await;
    cluster.start_shard(1).await;
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 10).await, Vec::from_iter(0..10));
    let is_deleted = || rows(&cluster.disks[0], Table::Forward) == 0;
    eventually("the rows are deleted", is_deleted).await;
}

#[tokio::test]
async fn puback_for_a_shard_without_owner_waits_for_the_store_of_the_publisher() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    cluster.kill_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    cluster.disks[0].0.hold_commits();
    publisher.publish("t", &[1], QoS::AtLeastOnce).await;
    publisher.assert_silent_for(QUIET_PERIOD).await;
    cluster.disks[0].0.release_commits();
    assert_eq!(publisher.puback().await.1, ReasonCode::Success);
}

#[tokio::test]
async fn long_absence_of_a_shard_refuses_only_the_messages_that_it_must_store() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    let _dashboard = subscriber(&cluster, 1, "dashboard", "#").await;
    cluster.kill_shard(1).await;
    // A reload lowers the limit while the shard runs.
    cluster.disks[0].0.set_max_bytes(64 << 20);
    let (mut publisher, large) = (cluster.client_on(0, "publisher").await, vec![0; 512 << 10]);
    for _ in 0..64 {
        assert!(!publisher.publish_acked("other", &large).await.is_error());
    }
    let mut accepted = 0;
    while publisher.publish_acked("t", &large).await == ReasonCode::Success {
        accepted += 1;
    }
    // A quarter of the store is for the other shard, and half of that for persistent sessions.
    assert!((15..=16).contains(&accepted), "{accepted}");
    assert_eq!(publisher.retain("other", b"1").await, ReasonCode::Success);
    let mut legacy = cluster.front.client_v4(&cluster.id_on(0, "legacy")).await;
    legacy.publish("t", &[1], QoS::AtLeastOnce).await;
    legacy.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn full_store_of_a_shard_leaves_no_publisher_of_another_without_an_answer() {
    let cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    let mut reader = subscriber(&cluster, 1, "reader", "other").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    cluster.disks[1].set_full(true);
    publish_numbers(&mut publisher, 0..1).await;
    let code = publisher.publish_acked("t", &[1]).await;
    assert_eq!(code, ReasonCode::QuotaExceeded);
    assert_eq!(publisher.retain("other", &[2]).await, ReasonCode::Success);
    assert_eq!(consume(&mut reader, 1).await, [2]);
    cluster.disks[1].set_full(false);
    while publisher.publish_acked("t", &[3]).await != ReasonCode::Success {
        sleep(QUIET_PERIOD).await;
    }
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 2).await, [0, 3]);
}

#[tokio::test]
async fn new_owner_keeps_messages_for_a_shard_whose_filters_it_does_not_know() {
    for filter in ["t", "$share/g/t"] {
        let mut cluster = start(2).await;
        offline_subscriber(&cluster, 1, filter).await;
        cluster.kill_shard(1).await;
        cluster.kill_shard(0).await;
        cluster.filter_log.wipe();
        cluster.start_shard(0).await;
        publish_numbers(&mut cluster.client_on(0, "publisher").await, 1..2).await;
        cluster.start_shard(1).await;
        assert_eq!(
            consume(&mut persistent_client(&cluster, 1).await, 1).await,
            [1]
        );
    }
}

#[tokio::test]
async fn suback_does_not_wait_for_a_shard_without_owner() {
    let mut cluster = start(2).await;
    cluster.kill_shard(1).await;
    let mut client = subscriber(&cluster, 0, "reader", "t").await;
    cluster.start_shard(1).await;
    publish_numbers(&mut cluster.client_on(1, "publisher").await, 1..2).await;
    assert_eq!(consume(&mut client, 1).await, [1]);
}

#[tokio::test]
async fn message_after_a_suback_arrives_although_its_shard_has_not_read_the_filter() {
    let cluster = start(2).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    // Shard 0 reports this only while it relies on the filters that it has read.
    while publisher.publish_acked("t", &[0]).await != ReasonCode::NoMatchingSubscribers {
        sleep(QUIET_PERIOD).await;
    }
    cluster.stall_filter_reads(0);
    let mut reader = subscriber(&cluster, 1, "reader", "t").await;
    publish_numbers(&mut publisher, 1..2).await;
    assert_eq!(consume(&mut reader, 1).await, [1]);
}

#[tokio::test]
async fn shard_that_has_not_read_the_filters_drops_nothing_for_an_absent_one() {
    let mut cluster = start(2).await;
    cluster.stall_filter_reads(0);
    offline_subscriber(&cluster, 1, "t").await;
    cluster.kill_shard(1).await;
    cluster.disks[0].0.set_max_bytes(64 << 20);
    let (mut publisher, large) = (cluster.client_on(0, "publisher").await, vec![0; 512 << 10]);
    let mut accepted = 0;
    while !publisher.publish_acked("t", &large).await.is_error() {
        accepted += 1;
        assert!(accepted <= 32, "the queue has no room for this message");
    }
}

#[tokio::test]
async fn filter_log_stays_short_and_still_has_all_filters() {
    let mut cluster = start(2).await;
    let mut client = persistent_client(&cluster, 1).await;
    client.subscribe("t", QoS::AtLeastOnce).await;
    let filters = Vec::from_iter((0..100).map(|number| format!("long/{number:01000}")));
    let filters = Vec::from_iter(filters.iter().map(String::as_str));
    while cluster.filter_log.bounds().await.unwrap().start < 10 {
        let parse = |text| {
            (
                TopicFilter::parse(text).unwrap(),
                SubscribeOptions::new(QoS::AtMostOnce),
            )
        };
        let subscribe = Subscribe {
            packet_id: client.next_packet_id(),
            properties: SubscribeProperties::default(),
            filters: filters.iter().copied().map(parse).collect(),
        };
        client.send(&Packet::Subscribe(subscribe)).await;
        client.suback().await;
        client.unsubscribe(&filters).await;
    }
    cluster.kill_shard(1).await;
    cluster.kill_shard(0).await;
    cluster.start_shard(0).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let code = publisher.publish_acked("other", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    publish_numbers(&mut publisher, 0..1).await;
}

#[tokio::test]
async fn late_record_of_a_former_owner_does_not_replace_the_filters() {
    let mut cluster = start(2).await;
    let _first = subscriber(&cluster, 1, "first", "old").await;
    let stale = cluster.filter_log.read(1).await.unwrap();
    cluster.kill_shard(1).await;
    cluster.start_shard(1).await;
    offline_subscriber(&cluster, 1, "t").await;
    cluster.kill_shard(1).await;
    for (_, record) in stale {
        cluster
            .filter_log
            .append(ANY_SEQUENCE, record)
            .await
            .unwrap();
    }
    cluster.kill_shard(0).await;
    cluster.start_shard(0).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 0..1).await;
    let code = publisher.publish_acked("old", b"").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
}

#[tokio::test]
async fn qos2_message_that_its_shard_did_not_forward_before_a_crash_is_not_lost() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    cluster.stop_shard(1).await;
    let mut publisher = persistent_client(&cluster, 0).await;
    let packet_id = publisher.publish("t", &[1], QoS::ExactlyOnce).await;
    publisher.pubrec().await;
    cluster.kill_shard(0).await;
    cluster.start_shard(0).await;
    cluster.start_shard(1).await;
    let mut publisher = persistent_client(&cluster, 0).await;
    let again = Publish {
        dup: true,
        packet_id,
        ..message("t", &[1], QoS::ExactlyOnce)
    };
    publisher.publish_with(again).await;
    assert_eq!(publisher.pubrec().await.1, ReasonCode::Success);
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 1).await, [1]);
    resumed.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn qos2_message_is_delivered_once_although_its_publisher_repeats_it_after_a_crash() {
    for killed in [&[0][..], &[0, 1]] {
        let mut cluster = start(2).await;
        offline_subscriber(&cluster, 1, "t").await;
        let mut publisher = persistent_client(&cluster, 0).await;
        publisher.publish("t", &[1], QoS::ExactlyOnce).await;
        let (packet_id, _) = publisher.pubrec().await;
        for shard in killed {
            cluster.kill_shard(*shard).await;
            cluster.start_shard(*shard).await;
        }
        // After PUBCOMP, the same packet is a new message.
        let mut publisher = persistent_client(&cluster, 0).await;
        for _ in 0..2 {
            let again = Publish {
                dup: true,
                packet_id: Some(packet_id),
                ..message("t", &[1], QoS::ExactlyOnce)
            };
            publisher.publish_with(again).await;
            assert_eq!(publisher.pubrec().await.1, ReasonCode::Success);
            assert_eq!(publisher.release(packet_id).await, ReasonCode::Success);
        }
        let mut resumed = persistent_client(&cluster, 1).await;
        assert_eq!(consume(&mut resumed, 2).await, [1, 1]);
        resumed.assert_silent_for(QUIET_PERIOD).await;
        let is_released = || rows(&cluster.disks[0], Table::Forward) == 0;
        eventually("the rows are deleted", is_released).await;
    }
}

#[tokio::test]
async fn qos2_messages_of_a_shard_that_has_lost_its_store_are_delivered() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    for number in 0..3 {
        // Each new owner skips sequence numbers, and the last one no longer knows of that.
        cluster.stop_shard(0).await;
        if number == 2 {
            cluster.disks[0] = Disk::new();
            cluster.next_generation();
        }
        cluster.start_shard(0).await;
        let mut publisher = cluster.client_on(0, "publisher").await;
        publisher.publish("t", &[number], QoS::ExactlyOnce).await;
        assert_eq!(publisher.pubrec().await.1, ReasonCode::Success);
    }
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 3).await, [0, 1, 2]);
}

#[tokio::test]
async fn qos2_messages_of_a_shard_that_starts_with_a_new_log_are_delivered() {
    for was_recovered in [false, true] {
        let mut cluster = start(2).await;
        offline_subscriber(&cluster, 1, "t").await;
        if was_recovered {
            cluster.next_generation();
        }
        for number in 0..4 {
            // The last owner has lower sequence numbers, and after a recovery a lower generation.
            cluster.stop_shard(0).await;
            if number == 3 {
                cluster.disks[0] = Disk::new();
                cluster.reset_epochs();
            }
            cluster.start_shard(0).await;
            let mut publisher = cluster.client_on(0, "publisher").await;
            publisher.publish("t", &[number], QoS::ExactlyOnce).await;
            assert_eq!(publisher.pubrec().await.1, ReasonCode::Success);
        }
        let mut resumed = persistent_client(&cluster, 1).await;
        assert_eq!(consume(&mut resumed, 4).await, [0, 1, 2, 3]);
    }
}

#[tokio::test]
async fn qos2_message_is_delivered_once_although_its_shard_is_restored_from_a_copy() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    // A restart leaves no write in progress.
    cluster.stop_shard(1).await;
    cluster.next_generation();
    cluster.start_shard(1).await;
    cluster.stop_shard(0).await;
    cluster.start_shard(0).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    // Shard 0 gets no result, so it keeps the message.
    let disk = cluster.disks[1].clone();
    disk.0.hold_commits();
    publisher.publish("t", &[1], QoS::ExactlyOnce).await;
    eventually("the copy is written", || rows(&disk, Table::Queue) == 1).await;
    cluster.kill_shard(0).await;
    cluster.kill_shard(1).await;
    disk.0.release_commits();
    assert_eq!(rows(&cluster.disks[0], Table::Forward), 1);
    cluster.next_generation();
    cluster.start_shard(1).await;
    cluster.start_shard(0).await;
    publish_numbers(&mut cluster.client_on(0, "publisher").await, 2..3).await;
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 2).await, [1, 2]);
}

#[tokio::test]
async fn qos2_message_is_delivered_once_although_its_result_is_lost_in_a_crash() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    // A restart leaves no write in progress.
    cluster.stop_shard(1).await;
    cluster.start_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let disk = cluster.disks[1].clone();
    // The rows are written, but the shard does not learn of it.
    disk.0.hold_commits();
    publisher.publish("t", &[1], QoS::ExactlyOnce).await;
    eventually("the copy is written", || rows(&disk, Table::Queue) == 1).await;
    cluster.kill_shard(1).await;
    disk.0.release_commits();
    cluster.start_shard(1).await;
    assert_eq!(publisher.pubrec().await.1, ReasonCode::Success);
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 1).await, [1]);
    resumed.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn qos2_message_is_forwarded_only_after_it_is_stored() {
    let cluster = start(2).await;
    let mut subscriber = subscriber(&cluster, 1, "subscriber", "t").await;
    let mut publisher = persistent_client(&cluster, 0).await;
    cluster.disks[0].0.hold_commits();
    publisher.publish("t", &[1], QoS::ExactlyOnce).await;
    subscriber.assert_silent_for(QUIET_PERIOD).await;
    cluster.disks[0].0.release_commits();
    assert_eq!(consume(&mut subscriber, 1).await, [1]);
}

#[tokio::test]
async fn qos2_message_that_a_full_store_cannot_take_delays_only_its_publisher() {
    for is_killed in [false, true] {
        let mut cluster = start(2).await;
        let mut reader = subscriber(&cluster, 1, "reader", "t").await;
        let mut publisher = persistent_client(&cluster, 0).await;
        let mut other = cluster.client_on(0, "other").await;
        cluster.disks[0].set_full(true);
        let packet_id = publisher.publish("t", &[1], QoS::ExactlyOnce).await;
        publisher.publish("t", &[2], QoS::AtLeastOnce).await;
        reader.assert_silent_for(QUIET_PERIOD).await;
        other.publish("t", &[0], QoS::ExactlyOnce).await;
        assert_eq!(other.pubrec().await.1, ReasonCode::Success);
        assert_eq!(consume(&mut reader, 1).await, [0]);
        if is_killed {
            cluster.kill_shard(0).await;
        }
        cluster.disks[0].set_full(false);
        if is_killed {
            cluster.start_shard(0).await;
            publisher = persistent_client(&cluster, 0).await;
            let again = Publish {
                dup: true,
                packet_id,
                ..message("t", &[1], QoS::ExactlyOnce)
            };
            assert_eq!(Some(publisher.next_packet_id()), packet_id);
            publisher.publish_with(again).await;
            publisher.publish("t", &[2], QoS::AtLeastOnce).await;
        }
        assert_eq!(consume(&mut reader, 2).await, [1, 2]);
        reader.assert_silent_for(QUIET_PERIOD).await;
    }
}

#[tokio::test]
async fn blocked_copy_survives_a_new_channel_and_a_crash_of_its_shard() {
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        let mut config = persistent_config();
        let options = &mut config.listeners[0].options.mqtt;
        (options.queue_full, options.queue_messages) = (QueueFull::Block, Count::new(1));
        options.queue_block_for = vec![Parsed("anonymous".parse().unwrap())];
        let mut cluster = TestCluster::without_owners(config, 2).await;
        cluster.start_shard(1).await;
        // The channels to shard 1 pass through a proxy.
        let service = || cluster.network.service(1, "mqtt/mesh");
        eventually("shard 1 listens", || service().is_some()).await;
        let shard = service().unwrap();
        let mut channels = cluster.network.listen(1, "mqtt/mesh");
        let mut next_channel = async || {
            let mut near = channels.recv().await.unwrap();
            let (mut far, theirs) = tokio::io::duplex(1 << 16);
            shard.send(Box::new(theirs)).await.unwrap();
            let mut proxy = tokio::task::JoinSet::new();
            proxy.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
            proxy
        };
        let ((), first) = tokio::join!(cluster.start_shard(0), next_channel());
        let mut reader = persistent_client(&cluster, 1).await;
        reader.subscribe("t", QoS::AtLeastOnce).await;
        let mut witness = subscriber(&cluster, 1, "witness", "t").await;
        let mut publisher = cluster.client_on(0, "publisher").await;
        publish_numbers(&mut publisher, 0..1).await;
        assert_eq!(consume(&mut witness, 1).await, [0]);
        witness.subscribe("u", QoS::AtLeastOnce).await;
        // The blocked copy is only in memory.
        cluster.disks[1].set_full(true);
        publisher.publish("t", &[1], qos).await;
        assert_eq!(consume(&mut witness, 1).await, [1]);
        drop(first);
        let second = next_channel().await;
        // The result of this message follows any result of the repeated one.
        let mut other = cluster.client_on(0, "other").await;
        other.publish_acked("u", &[2]).await;
        assert_eq!(consume(&mut witness, 1).await, [2]);
        sleep(QUIET_PERIOD).await;
        cluster.kill_shard(1).await;
        drop(second);
        cluster.disks[1].set_full(false);
        cluster.start_shard(1).await;
        drop(channels);
        let mut resumed = persistent_client(&cluster, 1).await;
        assert_eq!(consume(&mut resumed, 2).await, [0, 1]);
    }
}

#[tokio::test]
async fn burst_beyond_the_queue_of_a_subscriber_slows_the_publisher_down() {
    let cluster = start(2).await;
    let mut reader = subscriber(&cluster, 1, "reader", "t").await;
    let mut publisher = cluster.front.client_v4(&cluster.id_on(0, "burst")).await;
    let numbers = Vec::from_iter((0..=u8::MAX).cycle().take(3000));
    let publish = async {
        for number in &numbers {
            publisher.publish("t", &[*number], QoS::AtLeastOnce).await;
        }
    };
    let read = async {
        sleep(QUIET_PERIOD).await;
        consume(&mut reader, numbers.len()).await
    };
    assert_eq!(tokio::join!(publish, read).1, numbers);
}

#[tokio::test]
async fn all_shards_store_a_retained_message_and_its_deletion() {
    let mut cluster = start(3).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    for (payload, expected) in [(&b"1"[..], Some(b"1".to_vec())), (b"", None)] {
        publisher.retain("t", payload).await;
        cluster.kill_shard(2).await;
        cluster.start_shard(2).await;
        for shard in 0..3 {
            assert_eq!(retained_on(&cluster, shard).await, expected);
        }
    }
}

#[tokio::test]
async fn shard_that_has_missed_retained_changes_gets_them_by_comparison() {
    for (payload, expected) in [(&b"2"[..], Some(b"2".to_vec())), (b"", None)] {
        let mut cluster = start(2).await;
        cluster.client_on(1, "first").await.retain("t", b"1").await;
        cluster.kill_shard(1).await;
        let code = cluster
            .client_on(0, "second")
            .await
            .retain("t", payload)
            .await;
        assert_eq!(code, ReasonCode::Success);
        cluster.kill_shard(0).await;
        cluster.start_shard(1).await;
        cluster.start_shard(0).await;
        for shard in [1, 0] {
            wait_for_retained(&cluster, shard, expected.as_deref()).await;
        }
    }
}

#[tokio::test]
async fn will_from_a_killed_shard_replaces_only_earlier_messages() {
    for is_back in [false, true] {
        let mut config = persistent_config();
        config.stores_all_wills = true;
        let mut cluster = TestCluster::start(config, 2).await;
        let mut watcher = subscriber(&cluster, 1, "watcher", "t").await;
        let mut options = ConnectOptions::v5(&cluster.id_on(0, "device")).will("t", "0", None);
        options.connect.will.as_mut().unwrap().retain = true;
        let mut device = cluster.connect(options).await;
        device.retain("t", b"1").await;
        cluster.kill_shard(0).await;
        if is_back {
            cluster.client_on(1, "device").await.retain("t", b"2").await;
        }
        cluster.start_shard(0).await;
        let last = if is_back { b'2' } else { b'0' };
        assert_eq!(consume(&mut watcher, 2).await, [b'1', last]);
        for shard in 0..2 {
            wait_for_retained(&cluster, shard, Some(&[last])).await;
        }
        watcher.assert_silent_for(QUIET_PERIOD).await;
    }
}

#[tokio::test]
async fn will_that_is_not_retained_is_skipped_only_after_the_return_of_its_device() {
    for (next_will, expected) in [("0", &b"12"[..]), ("another device", b"120")] {
        let mut config = persistent_config();
        config.stores_all_wills = true;
        let mut cluster = TestCluster::start(config, 2).await;
        let mut watcher = subscriber(&cluster, 1, "watcher", "t").await;
        let options = ConnectOptions::v5(&cluster.id_on(0, "device")).will("t", "0", None);
        let mut device = cluster.connect(options).await;
        device.publish_acked("t", b"1").await;
        let disk = cluster.disks[0].clone();
        eventually("it is stored", || rows(&disk, Table::Will) == 1).await;
        cluster.kill_shard(0).await;
        let options = ConnectOptions::v5(&cluster.id_on(1, "device")).will("t", next_will, None);
        let mut next = cluster.connect(options).await;
        next.publish_acked("t", b"2").await;
        cluster.start_shard(0).await;
        assert_eq!(consume(&mut watcher, expected.len()).await, expected);
        eventually("it is handled", || rows(&disk, Table::Will) == 0).await;
        watcher.assert_silent_for(QUIET_PERIOD).await;
    }
}

#[tokio::test]
async fn concurrent_retained_messages_leave_the_same_one_on_all_shards() {
    let cluster = start(3).await;
    let mut publishers = Vec::new();
    for shard in 0..3 {
        publishers.push(cluster.client_on(shard, "publisher").await);
    }
    for _ in 0..5 {
        for (number, publisher) in (0..).zip(&mut publishers) {
            let mut publish = message("t", &[number], QoS::AtLeastOnce);
            publish.retain = true;
            publisher.publish_with(publish).await;
        }
        let mut values = BTreeSet::new();
        for publisher in &mut publishers {
            publisher.puback().await;
        }
        for shard in 0..3 {
            values.insert(retained_on(&cluster, shard).await.unwrap());
        }
        assert_eq!(values.len(), 1);
    }
}

#[tokio::test]
async fn will_reaches_other_shards_even_at_a_handover() {
    let mut cluster = start(2).await;
    let mut watcher = subscriber(&cluster, 1, "watcher", "t").await;
    let mut options = ConnectOptions::v5(&cluster.id_on(0, "device")).will("t", "1", None);
    options.connect.will.as_mut().unwrap().retain = true;
    drop(cluster.connect(options.clone()).await);
    assert_eq!(consume(&mut watcher, 1).await, b"1");
    assert_eq!(retained_on(&cluster, 1).await.unwrap(), b"1");

    let mut client = cluster.connect(options.will("t", "2", None)).await;
    tokio::join!(
        cluster.stop_shard(0),
        async move { client.wait_closed().await }
    );
    assert_eq!(consume(&mut watcher, 1).await, b"2");
}

#[tokio::test]
async fn next_owner_publishes_the_wills_of_clean_sessions_that_were_connected() {
    let mut config = persistent_config();
    config.stores_all_wills = true;
    let mut cluster = TestCluster::start(config, 2).await;
    let mut watcher = subscriber(&cluster, 1, "watcher", "t").await;
    let device = |name, will| ConnectOptions::v5(&cluster.id_on(0, name)).will("t", will, None);
    let (leaving, staying) = (device("leaves", "1"), device("stays", "2"));
    let mut leaving = cluster.connect(leaving).await;
    let _staying = cluster.connect(staying).await;
    let disk = cluster.disks[0].clone();
    eventually("both are stored", || rows(&disk, Table::Will) == 2).await;
    leaving.disconnect(ReasonCode::Success).await;
    eventually("one is deleted", || rows(&disk, Table::Will) == 1).await;
    cluster.kill_shard(0).await;
    cluster.start_shard(0).await;
    assert_eq!(consume(&mut watcher, 1).await, b"2");
    watcher.assert_silent_for(QUIET_PERIOD).await;
    let is_empty = || rows(&disk, Table::Will) + rows(&disk, Table::Session) == 0;
    eventually("the rows are deleted", is_empty).await;
}

#[tokio::test]
async fn shared_subscription_gives_each_member_its_share_and_no_duplicate() {
    let cluster = start(4).await;
    let mut members = Vec::new();
    for shard in 0..3 {
        members.push(subscriber(&cluster, shard, "worker", "$share/g/t").await);
    }
    let mut other_group = subscriber(&cluster, 1, "other", "$share/h/+").await;
    // One publisher's shard has a member, and the other's has none.
    for (shard, numbers) in [(0, 0..15), (3, 15..30)] {
        publish_numbers(&mut cluster.client_on(shard, "publisher").await, numbers).await;
    }
    let mut all = BTreeSet::new();
    for member in &mut members {
        all.extend(consume(member, 10).await);
        member.ping().await;
    }
    assert!(all.into_iter().eq(0..30));
    assert_eq!(consume(&mut other_group, 30).await, Vec::from_iter(0..30));
}

#[tokio::test]
async fn messages_of_a_member_that_leaves_go_to_a_member_on_another_shard() {
    for expiry in [0, 3600] {
        let mut config = persistent_config();
        config.listeners[0].options.mqtt.reassign = Reassign::OnDisconnect;
        let cluster = TestCluster::start(config, 3).await;
        let options = ConnectOptions::v5(&cluster.id_on(1, "crashes")).expiry(expiry);
        let mut crashing = cluster.connect(options.receive_maximum(2)).await;
        crashing.subscribe("$share/g/t", QoS::AtLeastOnce).await;
        let mut publisher = cluster.client_on(0, "publisher").await;
        publish_numbers(&mut publisher, 0..100).await;
        let mut staying = subscriber(&cluster, 2, "stays", "$share/g/t").await;
        drop(crashing);
        publish_numbers(&mut publisher, 100..150).await;
        let received = BTreeSet::from_iter(consume(&mut staying, 150).await);
        assert!(received.into_iter().eq(0..150));
        staying.ping().await;
        let queued = &cluster.shard(1).metrics.share_messages;
        eventually("the queue is empty", || queued.get() == 0).await;
    }
}

#[tokio::test]
async fn messages_of_a_member_without_a_persistent_session_outlast_its_shard() {
    for (is_killed, next_shard) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let mut cluster = start(2).await;
        let options = ConnectOptions::v5(&cluster.id_on(1, "worker")).receive_maximum(2);
        let mut worker = cluster.connect(options).await;
        worker.subscribe("$share/g/t", QoS::AtLeastOnce).await;
        let mut publisher = cluster.client_on(0, "publisher").await;
        // Two are in flight, and the others are queued.
        publish_numbers(&mut publisher, 0..5).await;
        match is_killed {
            true => cluster.kill_shard(1).await,
            false => cluster.stop_shard(1).await,
        }
        cluster.start_shard(1).await;
        let mut next = subscriber(&cluster, next_shard, "worker", "$share/g/t").await;
        assert_eq!(consume(&mut next, 5).await, [0, 1, 2, 3, 4]);
        let is_deleted = || {
            cluster
                .disks
                .iter()
                .all(|disk| rows(disk, Table::Group) == 0)
        };
        eventually("the rows are deleted", is_deleted).await;
    }
}

#[tokio::test]
async fn queue_waits_for_a_member_on_another_shard_that_moves() {
    let mut cluster = start(2).await;
    let leaving = subscriber(&cluster, 0, "leaves", "$share/g/t").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 0..5).await;
    let mut moving = subscriber(&cluster, 1, "moves", "$share/g/t").await;
    drop(leaving);
    moving.next_message().await;
    cluster.stop_shard(1).await;
    cluster.start_shard(1).await;
    // Shard 0 notices that there is no member.
    sleep(4 * QUIET_PERIOD).await;
    let mut moved = subscriber(&cluster, 1, "moves", "$share/g/t").await;
    let received = BTreeSet::from_iter(consume(&mut moved, 5).await);
    assert!(received.into_iter().eq(0..5));
}

#[tokio::test]
async fn new_owner_without_members_stores_a_message_that_it_passes_on() {
    let mut cluster = start(3).await;
    let _worker = subscriber(&cluster, 1, "worker", "$share/g/t").await;
    offline_subscriber(&cluster, 2, "$share/g/t").await;
    cluster.kill_shard(2).await;
    cluster.kill_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 1..2).await;
    // The message waits for shard 1, whose member has ended with its previous owner.
    cluster.start_shard(1).await;
    let is_passed_on = || rows(&cluster.disks[0], Table::Forward) == 0;
    eventually("shard 1 has taken it", is_passed_on).await;
    cluster.kill_shard(1).await;
    cluster.start_shard(1).await;
    cluster.start_shard(2).await;
    let mut member = persistent_client(&cluster, 2).await;
    assert_eq!(consume(&mut member, 1).await, [1]);
}

#[tokio::test]
async fn member_that_hangs_does_not_hold_up_the_queue_of_another_shard() {
    let cluster = start(3).await;
    let worker = async |shard| {
        let options = ConnectOptions::v5(&cluster.id_on(shard, "worker")).receive_maximum(1);
        let mut worker = cluster.connect(options).await;
        worker.subscribe("$share/g/t", QoS::AtLeastOnce).await;
        worker
    };
    let leaving = worker(0).await;
    publish_numbers(&mut cluster.client_on(0, "publisher").await, 0..200).await;
    let mut hanging = worker(1).await;
    drop(leaving);
    let held = hanging.next_message().await.payload[0];
    let mut received = consume(&mut worker(2).await, 199).await;
    received.push(held);
    assert!(BTreeSet::from_iter(received).into_iter().eq(0..200));
}

#[tokio::test]
async fn shard_that_has_stopped_frees_its_state() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "$share/g/t").await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 0..5).await;
    let store = Arc::downgrade(cluster.shard(1).cx.process.store.as_ref().unwrap());
    cluster.stop_shard(1).await;
    eventually("the store is dropped", || store.strong_count() == 0).await;
    assert_eq!(rows(&cluster.disks[1], Table::Group), 5);
}

#[tokio::test]
async fn route_gets_the_reply_of_a_responder_on_another_shard() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let (route_table, mut config) = (MemoryRouteTable::new(), persistent_config());
    let probe = route_table.add_egress("rpc", 4);
    config.egress = vec![egress("rpc", AckOn::Reply)];
    cluster.start_shard_with(0, &config, route_table).await;
    cluster.start_shard(1).await;
    let mut responder = subscriber(&cluster, 1, "device", "rpc").await;
    let request = |topic| {
        probe.request(
            envelope(topic, b"?"),
            Instant::now() + Duration::from_secs(9),
        )
    };
    assert_eq!(
        request("other").await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );

    let outcome = request("rpc");
    let received = responder.next_message().await.properties.message;
    let mut reply = message("x", b"open", QoS::AtLeastOnce);
    reply.topic = received.response_topic.clone().unwrap();
    reply.properties.message.correlation_data = received.correlation_data.clone();
    for shard in 0..2 {
        let mut outsider = cluster.client_on(shard, "outsider").await;
        outsider.publish_with(reply.clone()).await;
        assert_ne!(outsider.puback().await.1, ReasonCode::Success);
    }
    responder.publish_with(reply).await;
    assert!(matches!(outcome.await, Outcome::Reply(reply) if reply.payload == "open"));
}

#[tokio::test]
async fn at_most_once_route_does_not_wait_for_a_shard_without_an_owner() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let (route_table, mut config) = (MemoryRouteTable::new(), persistent_config());
    let probe = route_table.add_egress("out", 4);
    config.egress = vec![egress("out", AckOn::Receipt)];
    cluster.start_shard_with(0, &config, route_table).await;
    cluster.start_shard(1).await;
    offline_subscriber(&cluster, 1, "t").await;
    let mut reader = subscriber(&cluster, 0, "reader", "t").await;
    // The first messages are in flight when the shard is killed.
    cluster.disks[1].0.hold_commits();
    let _outcomes = Vec::from_iter((0..20).map(|number| {
        let mut envelope = envelope("t", &[number]);
        envelope.at_most_once = true;
        probe.push(envelope)
    }));
    assert_eq!(consume(&mut reader, 4).await, [0, 1, 2, 3]);
    cluster.kill_shard(1).await;
    assert_eq!(consume(&mut reader, 16).await, Vec::from_iter(4..20));

    // More than the queue for a shard can hold. Clients must still be able to use it.
    reader.disconnect(ReasonCode::Success).await;
    let mut large = envelope("t", &vec![0; 512 << 10]);
    large.at_most_once = true;
    for _ in 0..200 {
        probe.push(large.clone()).await;
    }
    let outcome = probe.push(large).await;
    assert!(
        matches!(outcome, Outcome::Published { dropped: 1, .. }),
        "{outcome:?}"
    );
    let mut publisher = cluster.client_on(0, "publisher").await;
    publish_numbers(&mut publisher, 1..2).await;
}

#[tokio::test]
async fn resent_value_does_not_undo_a_deletion_on_another_shard() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let (route_table, mut config) = (MemoryRouteTable::new(), persistent_config());
    let probe = route_table.add_egress("down", 4);
    config.egress = vec![egress("down", AckOn::Receipt)];
    cluster.start_shard_with(0, &config, route_table).await;
    cluster.start_shard(1).await;
    cluster.client_on(1, "device").await.retain("t", b"").await;
    let mut resent = envelope("t", b"old");
    resent.headers.push("mqtt.retain", "1").unwrap();
    Resent::Value.mark(&mut resent);
    assert_eq!(probe.push(resent).await, Outcome::Filtered);
}

#[tokio::test]
async fn shard_that_gets_a_listener_group_later_gets_its_retained_messages() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    cluster.start_shard(0).await;
    let mut config = cluster.config.clone();
    config.listeners[0].options.mqtt.group = "other".into();
    let routes = MemoryRouteTable::new();
    cluster.start_shard_with(1, &config, routes).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    assert_eq!(publisher.retain("t", b"1").await, ReasonCode::Success);
    cluster.stop_shard(0).await;
    cluster.stop_shard(1).await;
    cluster.start_shard(0).await;
    cluster.start_shard(1).await;
    wait_for_retained(&cluster, 1, Some(b"1")).await;
}

#[tokio::test]
async fn reliable_route_serves_other_shards_while_one_has_no_owner() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let (route_table, mut config) = (MemoryRouteTable::new(), persistent_config());
    let probe = route_table.add_egress("out", 4);
    config.egress = vec![egress("out", AckOn::Receipt)];
    cluster.start_shard_with(0, &config, route_table).await;
    cluster.start_shard(1).await;
    offline_subscriber(&cluster, 1, "t").await;
    let mut reader = subscriber(&cluster, 0, "reader", "t").await;
    cluster.kill_shard(1).await;
    let _outcomes = Vec::from_iter((0..20).map(|number| probe.push(envelope("t", &[number]))));
    assert_eq!(consume(&mut reader, 20).await, Vec::from_iter(0..20));
    cluster.start_shard(1).await;
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 20).await, Vec::from_iter(0..20));
}

#[tokio::test]
async fn queue_of_a_member_that_has_left_survives_a_handover_before_it_can_move() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 0, "$share/g/t").await;
    publish_numbers(&mut cluster.client_on(0, "publisher").await, 0..10).await;
    offline_subscriber(&cluster, 1, "$share/g/t").await;
    cluster.stop_shard(1).await;
    assert!(
        cluster
            .shard(0)
            .end_session(&cluster.id_on(0, "device"), true)
    );
    cluster.stop_shard(0).await;
    cluster.start_shard(0).await;
    cluster.start_shard(1).await;
    let received = consume(&mut persistent_client(&cluster, 1).await, 10).await;
    assert!(BTreeSet::from_iter(received).into_iter().eq(0..10));
}

#[tokio::test]
async fn shard_keeps_a_retained_message_of_another_beyond_its_own_limit() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    cluster.start_shard(0).await;
    cluster.config.limits.max_retained = Count::new(1);
    cluster.start_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    for topic in ["u", "t"] {
        assert_eq!(publisher.retain(topic, b"1").await, ReasonCode::Success);
    }
    assert_eq!(retained_on(&cluster, 1).await.unwrap(), b"1");
    let code = cluster
        .client_on(1, "publisher")
        .await
        .retain("v", b"1")
        .await;
    assert_eq!(code, ReasonCode::QuotaExceeded);
}

#[tokio::test]
async fn connected_event_is_followed_by_a_disconnected_one_when_the_shard_moves() {
    for (is_killed, expiry) in [(false, 0), (true, 0), (true, 3600)] {
        let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
        let mut config = cluster.config.clone();
        config.stores_all_wills = true;
        config.ingress = vec![push_route("events", "$SYS/gateway/clients/#")];
        let start = async |cluster: &mut TestCluster| {
            let routes = MemoryRouteTable::new();
            let events = routes.add_ingress("events", Outcome::Receipt);
            cluster.start_shard_with(0, &config, routes).await;
            events
        };
        cluster.start_shard(1).await;
        let (mut events, id) = (start(&mut cluster).await, cluster.id_on(0, "device"));
        let mut client = cluster
            .connect(ConnectOptions::v5(&id).expiry(expiry))
            .await;
        assert!(events.next().await.topic.as_str().ends_with("/connected"));
        let disk = cluster.disks[0].clone();
        eventually("it is stored", || rows(&disk, Table::Session) == 1).await;
        if is_killed {
            cluster.kill_shard(0).await;
            events = start(&mut cluster).await;
        } else {
            tokio::join!(
                cluster.stop_shard(0),
                async move { client.wait_closed().await }
            );
        }
        let topic = format!("$SYS/gateway/clients/{id}/disconnected");
        assert_eq!(events.next().await.topic.as_str(), topic);
    }
}

#[tokio::test]
async fn mirror_corrects_a_value_that_it_resent_before_a_change_arrived() {
    for payload in [&b"2"[..], b""] {
        let mut cluster = start(2).await;
        cluster.client_on(0, "first").await.retain("t", b"1").await;
        cluster.stop_shard(0).await;
        cluster
            .client_on(1, "second")
            .await
            .retain("t", payload)
            .await;
        cluster.stop_shard(1).await;
        let (routes, mut config) = (MemoryRouteTable::new(), cluster.config.clone());
        routes.add_route("up", RouteSettings::default());
        let mut sink = routes.sink(&"up".into()).unwrap();
        sink.set_state(ConnectionState::Connected);
        config.ingress = vec![push_route("up", "t")];
        cluster.start_shard_with(0, &config, routes).await;
        cluster.client_on(0, "third").await.ping().await;
        sink.request_resync();
        let mut next = async || {
            let mut batch = Vec::new();
            let received = timeout(Duration::from_secs(10), sink.recv_many(&mut batch, 1));
            received.await.unwrap();
            sink.complete([(batch[0].id, Outcome::Receipt)]);
            batch[0].envelope.payload.clone()
        };
        assert_eq!(next().await, "1");
        cluster.start_shard(1).await;
        assert_eq!(next().await, payload);
    }
}

/// Lets the statistics be published until `reader` receives `expected`.
async fn wait_for_statistic(reader: &mut Client, expected: &str) {
    let mut values = Vec::new();
    for _ in 0..5 {
        advance_clock(Duration::from_secs(10)).await;
        let value = reader.next_message().await.payload;
        if value == expected {
            return;
        }
        values.push(value);
    }
    panic!("expected {expected}, but received {values:?}");
}

#[tokio::test]
async fn sys_topics_count_the_clients_of_all_available_shards() {
    let mut config = persistent_config();
    config.listeners[0].options.mqtt.sys_topics = true;
    config.acl = vec![allow("anonymous", &["#"], &["$SYS/#"])];
    let mut cluster = TestCluster::start(config, 3).await;
    let mut clients = Vec::new();
    for (shard, name) in [(0, "a"), (2, "b"), (2, "c")] {
        clients.push(cluster.client_on(shard, name).await);
    }
    let mut reader = cluster.client_on(1, "reader").await;
    let topic = "$SYS/gateway/clients/connected";
    reader.subscribe(topic, QoS::AtMostOnce).await;
    wait_for_statistic(&mut reader, "4").await;
    cluster.kill_shard(2).await;
    wait_for_statistic(&mut reader, "2").await;
}
