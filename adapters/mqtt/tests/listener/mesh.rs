//! Publish/subscribe between the shards of a cluster. `delivery.rs` covers routes into a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional, duplex};
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::config::Count;
use weida_bridge::{AckOn, DropCause, MemoryRouteTable, Outcome, Resent, Store as _};
use weida_mqtt::broker::store::keys::Table;
use weida_mqtt::codec::{
    Packet, Publish, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties, TopicFilter,
};
use weida_mqtt::config::Reassign;

use crate::common::client::{message, user_properties};
use crate::common::{
    Client, ConnectOptions, Disk, TestCluster, egress, envelope, eventually, persistent_config,
    persistent_options,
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
    let mut client = subscriber(cluster, shard, "late", "t").await;
    let publish = timeout(QUIET_PERIOD, client.next_message()).await.ok()?;
    assert!(publish.retain);
    Some(publish.payload.to_vec())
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
async fn shard_without_owner_delays_only_its_own_messages_and_loses_none() {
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
    for number in 5..10 {
        publisher.publish("t", &[number], QoS::AtLeastOnce).await;
    }
    publisher.ping().await;
    cluster.start_shard(1).await;
    for _ in 5..10 {
        assert_eq!(publisher.puback().await.1, ReasonCode::Success);
    }
    let mut resumed = persistent_client(&cluster, 1).await;
    assert_eq!(consume(&mut resumed, 10).await, Vec::from_iter(0..10));
}

#[tokio::test]
async fn new_owner_keeps_messages_for_a_shard_whose_filters_it_does_not_know() {
    for filter in ["t", "$share/g/t"] {
        let mut cluster = start(2).await;
        offline_subscriber(&cluster, 1, filter).await;
        cluster.kill_shard(1).await;
        cluster.kill_shard(0).await;
        cluster.start_shard(0).await;
        let mut publisher = cluster.client_on(0, "publisher").await;
        publisher.publish("t", &[1], QoS::AtLeastOnce).await;
        publisher.assert_silent_for(QUIET_PERIOD).await;
        cluster.start_shard(1).await;
        assert_eq!(publisher.puback().await.1, ReasonCode::Success);
        assert_eq!(
            consume(&mut persistent_client(&cluster, 1).await, 1).await,
            [1]
        );
    }
}

#[tokio::test]
async fn suback_of_a_new_filter_waits_for_all_shards() {
    let mut cluster = start(2).await;
    let _first = subscriber(&cluster, 0, "first", "known").await;
    cluster.kill_shard(1).await;
    let mut client = subscriber(&cluster, 0, "second", "known").await;
    let filter = TopicFilter::parse("new").unwrap();
    let subscribe = Subscribe {
        packet_id: client.next_packet_id(),
        properties: SubscribeProperties::default(),
        filters: [(filter, SubscribeOptions::new(QoS::AtLeastOnce))]
            .into_iter()
            .collect(),
    };
    client.send(&Packet::Subscribe(subscribe)).await;
    client.publish_acked("other", b"").await;
    client.assert_silent_for(QUIET_PERIOD).await;
    cluster.start_shard(1).await;
    assert_eq!(client.suback().await.codes, [ReasonCode::GrantedQos1]);
}

#[tokio::test]
async fn qos2_message_that_its_shard_did_not_forward_before_a_crash_is_not_lost() {
    let mut cluster = start(2).await;
    offline_subscriber(&cluster, 1, "t").await;
    cluster.stop_shard(1).await;
    let mut publisher = persistent_client(&cluster, 0).await;
    let packet_id = publisher.publish("t", &[1], QoS::ExactlyOnce).await;
    // The packet identifier is stored by now.
    publisher.assert_silent_for(QUIET_PERIOD).await;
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
        let is_released = || rows(&cluster.disks[1], Table::Exchange) == 0;
        eventually("the exchanges are released", is_released).await;
    }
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
async fn qos2_message_is_forwarded_only_after_its_exchange_is_stored() {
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
async fn new_owner_passes_a_message_on_to_members_that_it_does_not_know_yet() {
    let mut cluster = start(3).await;
    let _worker = subscriber(&cluster, 1, "worker", "$share/g/t").await;
    offline_subscriber(&cluster, 2, "$share/g/t").await;
    cluster.kill_shard(2).await;
    cluster.kill_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    publisher.publish("t", &[1], QoS::AtLeastOnce).await;
    publisher.ping().await;
    // The message waits for shard 1, whose member has ended with its previous owner.
    cluster.start_shard(1).await;
    publisher.assert_silent_for(QUIET_PERIOD).await;
    cluster.start_shard(2).await;
    assert_eq!(publisher.puback().await.1, ReasonCode::Success);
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
async fn repeated_forward_is_not_acknowledged_before_the_copy_that_was_passed_on() {
    let mut cluster = start(3).await;
    let mut leaving = subscriber(&cluster, 1, "leaves", "$share/g/t").await;
    offline_subscriber(&cluster, 2, "$share/g/t").await;
    // Intercept the channel from shard 0 to shard 1.
    let service = cluster.network.service(1, "mqtt/mesh").unwrap();
    let mut intercepted = cluster.network.listen(1, "mqtt/mesh");
    cluster.stop_shard(0).await;
    cluster.start_shard(0).await;
    let mut sender = intercepted.recv().await.unwrap();
    let (mut receiver, channel) = duplex(1 << 16);
    service.send(Box::new(channel)).await.unwrap();
    let mut publisher = cluster.client_on(0, "publisher").await;
    tokio::select! {
        _ = copy_bidirectional(&mut sender, &mut receiver) => panic!("the channel has ended"),
        _ = publisher.publish_acked("other", b"") => {}
    }

    // Shard 0 does not learn that the member has left, so shard 1 must pass the message on.
    cluster.kill_shard(2).await;
    leaving.unsubscribe(&["$share/g/t"]).await;
    publisher.publish("t", &[1], QoS::AtLeastOnce).await;
    let first_byte = sender.read_u8().await.unwrap();
    receiver.write_u8(first_byte).await.unwrap();
    let one_way = timeout(QUIET_PERIOD, copy(&mut sender, &mut receiver));
    one_way.await.unwrap_err();
    drop((sender, receiver));
    let channel = intercepted.recv().await.unwrap();
    service.send(channel).await.unwrap();
    publisher.assert_silent_for(QUIET_PERIOD).await;

    cluster.start_shard(2).await;
    assert_eq!(publisher.puback().await.1, ReasonCode::Success);
    let mut member = persistent_client(&cluster, 2).await;
    assert_eq!(consume(&mut member, 1).await, [1]);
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
    publisher.publish("t", &[1], QoS::AtLeastOnce).await;
    publisher.ping().await;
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
async fn retained_message_is_not_acknowledged_while_a_shard_lacks_its_listener_group() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    cluster.start_shard(0).await;
    cluster.config.listeners[0].options.mqtt.group = "other".into();
    cluster.start_shard(1).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let code = publisher.publish_acked("t", b"1").await;
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    let mut publish = message("t", b"2", QoS::AtLeastOnce);
    publish.retain = true;
    publisher.publish_with(publish).await;
    publisher.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn refused_message_is_not_acknowledged_after_its_result_was_lost() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let mut config = cluster.config.clone();
    config.listeners[0].options.mqtt.group = "other".into();
    cluster
        .start_shard_with(1, &config, MemoryRouteTable::new())
        .await;
    let service = || cluster.network.service(1, "mqtt/mesh");
    eventually("shard 1 accepts channels", || service().is_some()).await;
    let service = service().unwrap();
    let mut intercepted = cluster.network.listen(1, "mqtt/mesh");
    cluster.start_shard(0).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let mut publish = message("t", b"1", QoS::AtLeastOnce);
    publish.retain = true;
    publisher.publish_with(publish).await;

    // The first channel carries the message to shard 1, but nothing back.
    let mut sender = intercepted.recv().await.unwrap();
    let (mut receiver, channel) = duplex(1 << 16);
    service.send(Box::new(channel)).await.unwrap();
    let one_way = timeout(QUIET_PERIOD, copy(&mut sender, &mut receiver));
    one_way.await.unwrap_err();
    drop((sender, receiver));
    let channel = intercepted.recv().await.unwrap();
    service.send(channel).await.unwrap();
    publisher.assert_silent_for(QUIET_PERIOD).await;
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
