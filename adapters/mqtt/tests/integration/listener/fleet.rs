//! Many honest clients that act at the same moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use weida_engine::access::account::{Account, Resource};
use weida_engine::config::{Count, Size};
use weida_engine::{Principal, Store as _};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::{Config, QueueFull};
use weida_mqtt::testing::message;
use weida_testkit::wait_for;

use crate::listener::common::users::received_topics;
use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, advance_clock, config, persistent_config,
    persistent_options,
};

/// Returns the limits of a container of 128 MiB.
fn small_container() -> Config {
    let mut config = config();
    config.limits.max_held_bytes = Size::new(32 << 20);
    config.limits.session_memory = 80 << 20;
    config
}

fn account(server: &TestServer) -> Arc<Account> {
    server.security.accounts().get(&Principal::anonymous())
}

/// Starts `devices` clients, each of which publishes `each` messages and expects their PUBACKs.
async fn report(server: &TestServer, devices: usize, each: usize, bytes: usize) -> JoinSet<()> {
    let mut reports = JoinSet::new();
    for number in 0..devices {
        let mut device = server.client(&format!("device-{number}")).await;
        reports.spawn(async move {
            for _ in 0..each {
                device.publish("t", &vec![7; bytes], QoS::AtLeastOnce).await;
            }
            for _ in 0..each {
                assert_eq!(device.puback().await.1, ReasonCode::Success);
            }
        });
    }
    reports
}

async fn receive(reader: &mut Client, count: usize) {
    for _ in 0..count {
        let received = reader.next_message().await;
        reader.acknowledge(&received).await;
    }
}

#[tokio::test]
async fn busy_subscriber_loses_nothing_below_6_mib_whatever_the_size() {
    for (each, bytes) in [(60, 100), (8, 19_000), (1, 150_000)] {
        let server = TestServer::with_config(small_container()).await;
        let mut reader = server.client("reader").await;
        reader.subscribe("t", QoS::AtLeastOnce).await;
        report(&server, 40, each, bytes).await.join_all().await;
        receive(&mut reader, 40 * each).await;
    }
}

#[tokio::test]
async fn publishers_wait_while_memory_is_short_for_a_subscriber_that_reads() {
    let qos_levels = [QoS::AtMostOnce, QoS::AtLeastOnce];
    let subscriptions = qos_levels.map(|qos| [("t", qos), ("$share/workers/t", qos)]);
    for (filter, qos) in subscriptions.concat() {
        let mut config = config();
        // The queue has room for a few of these messages, and the burst has 6 MB.
        config.limits.max_held_bytes = Size::new(256 << 10);
        let server = TestServer::with_config(config).await;
        let mut reader = server.client("reader").await;
        reader.subscribe(filter, qos).await;
        let reports = report(&server, 40, 10, 15_000).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        tokio::join!(reports.join_all(), receive(&mut reader, 400));
    }
}

#[tokio::test]
async fn publisher_waits_for_memory_only_once_for_five_seconds() {
    waits_once_for("t").await;
    waits_once_for("$share/workers/t").await;
}

async fn waits_once_for(filter: &str) {
    let mut config = config();
    config.limits.max_held_bytes = Size::new(256 << 10);
    let server = TestServer::with_config(config).await;
    let mut reader = server.client("reader").await;
    reader.subscribe(filter, QoS::AtLeastOnce).await;
    let mut camera = server.client("camera").await;
    camera.publish_acked("t", &vec![0; 100_000]).await;
    camera
        .publish("t", &vec![0; 100_000], QoS::AtLeastOnce)
        .await;
    camera.assert_silent_for(Duration::from_millis(200)).await;
    let dropped = || server.metrics.queue_dropped(QueueFull::DropNewest).get();
    assert_eq!(dropped(), 0);
    advance_clock(Duration::from_secs(5)).await;
    assert_eq!(camera.puback().await.1, ReasonCode::Success);
    assert_eq!(dropped(), 1);
    camera
        .publish("t", &vec![0; 100_000], QoS::AtLeastOnce)
        .await;
    let asked_at = tokio::time::Instant::now();
    camera.puback().await;
    assert!(asked_at.elapsed() < Duration::from_secs(5));
    assert_eq!(dropped(), 2);
}

#[tokio::test]
async fn messages_for_an_offline_fleet_move_to_the_store() {
    const DEVICES: usize = 20;
    let mut config = persistent_config();
    // This has room for a third of the messages.
    config.limits.max_held_bytes = Size::new(1 << 20);
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let names = Vec::from_iter((0..DEVICES).map(|number| format!("device-{number}")));
    for name in &names {
        let mut device = Client::connect(server.addr, persistent_options(name)).await;
        device.subscribe(name, QoS::AtLeastOnce).await;
        device.disconnect(ReasonCode::Success).await;
    }
    server.wait_offline(DEVICES as u64).await;
    let mut office = server.client("office").await;
    for name in &names {
        office
            .publish(name, &vec![0; 100_000], QoS::AtLeastOnce)
            .await;
    }
    for _ in &names {
        assert_eq!(office.puback().await.1, ReasonCode::Success);
    }
    assert_eq!(server.metrics.queue_dropped(QueueFull::DropNewest).get(), 0);
    let account = account(&server);
    let is_free = || account.held(Resource::Buffers) == 0;
    wait_for("the memory is free", is_free).await;
    // Subscribers that do not acknowledge take all the memory that queues may have.
    let mut stuck = Vec::new();
    for number in 0..7 {
        let name = format!("stuck-{number}");
        let mut subscriber = server.client(&name).await;
        subscriber.subscribe(&name, QoS::AtLeastOnce).await;
        office.publish_acked(&name, &vec![0; 100_000]).await;
        stuck.push(subscriber);
    }
    for name in &names {
        office.publish_acked(name, &vec![0; 100_000]).await;
    }
    drop(stuck);
    for name in &names {
        let mut device = Client::connect(server.addr, persistent_options(name)).await;
        receive(&mut device, 2).await;
    }
}

#[tokio::test]
async fn retained_message_is_stored_once_for_subscribers_that_come_one_by_one() {
    const BYTES: usize = 100_000;
    for restarts in [false, true] {
        let disk = Disk::new();
        let stored_bytes = || disk.open().space().unwrap().bytes;
        let mut server = TestServer::with_disk(persistent_config(), &disk).await;
        let mut office = server.client("office").await;
        office.retain("firmware", &vec![0; BYTES]).await;
        if restarts {
            server.stop().await;
            server = TestServer::with_disk(persistent_config(), &disk).await;
        }
        let mut devices = Vec::new();
        for number in 0..10 {
            let options = persistent_options(&format!("device-{number}"));
            let mut device = Client::connect(server.addr, options).await;
            device.subscribe("firmware", QoS::AtLeastOnce).await;
            device.next_message().await;
            // This waits for a commit, which includes the unacknowledged copy.
            device.subscribe("other", QoS::AtLeastOnce).await;
            devices.push(device);
        }
        let copies = stored_bytes() / BYTES as u64;
        assert_eq!(copies, 2, "the retained message, and one for all queues");
    }
}

#[tokio::test]
async fn copies_for_clients_that_do_not_read_stay_within_the_budget() {
    const DEVICES: usize = 40;
    for bytes in [1000, 30_000, 200_000] {
        let mut config = config();
        config.limits.max_held_bytes = Size::new(1 << 20);
        let server = TestServer::with_config(config).await;
        let mut devices = Vec::new();
        for number in 0..DEVICES {
            // With a small buffer, the kernel cannot take the messages in the gateway's place.
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(4096).unwrap();
            let stream = socket.connect(server.addr).await.unwrap();
            let mut device = Client::from_stream(stream, weida_mqtt::codec::Version::V5);
            device
                .handshake(ConnectOptions::v5(&number.to_string()))
                .await;
            device.subscribe("t", QoS::AtMostOnce).await;
            devices.push(device);
        }
        let account = account(&server);
        let mut office = server.client("office").await;
        // Publishers do not wait for clients that have stalled.
        let dropped = || server.metrics.qos0_dropped.get();
        while dropped() == 0 {
            office.publish("t", &vec![0; bytes], QoS::AtLeastOnce).await;
            office.puback().await;
            let copies = account.held(Resource::Output);
            assert!(
                copies <= (192 << 10) + DEVICES * (6 << 10),
                "{bytes}: {copies}"
            );
        }
        drop((devices, office));
        wait_for("all memory is returned", || account.memory() == 0).await;
    }
}

#[tokio::test]
async fn subscriber_that_missed_retained_messages_ends_on_the_newest_values() {
    for policy in [QueueFull::DropNewest, QueueFull::DropOldest] {
        let mut config = persistent_config();
        let mqtt = &mut config.listeners[0].options.mqtt;
        mqtt.queue_messages = Some(Count::new(4));
        mqtt.queue_full = policy;
        let server = TestServer::with_disk(config, &Disk::new()).await;
        let mut source = server.client("source").await;
        source.retain("state/old", b"known").await;
        let mut display = Client::connect(server.addr, persistent_options("display")).await;
        display.subscribe("end", QoS::AtLeastOnce).await;
        display.subscribe("state/#", QoS::AtLeastOnce).await;
        receive(&mut display, 1).await;
        display.ping().await;
        display.disconnect(ReasonCode::Success).await;
        server.wait_offline(1).await;
        for value in 0..3 {
            for topic in 0..10 {
                source
                    .retain(&format!("state/{topic}"), &[value; 500])
                    .await;
            }
            source.retain("other", &[value]).await;
        }

        let mut display = Client::connect(server.addr, persistent_options("display")).await;
        let mut shown = BTreeMap::new();
        while shown.len() < 10 || shown.values().any(|value| *value < 2) {
            let state = display.next_message().await;
            display.acknowledge(&state).await;
            let before = shown.insert(state.topic.as_str().to_owned(), state.payload[0]);
            assert!(before < Some(state.payload[0]), "{policy:?}: {state:?}");
        }
        assert_eq!(shown.len(), 10, "it gets only what it has missed");
        assert!(received_topics(&mut display).await.is_empty());
    }
}

#[tokio::test]
async fn missed_values_arrive_although_there_is_no_memory_to_list_them() {
    const TOPICS: usize = 1000;
    let mut config = persistent_config();
    config.limits.max_held_bytes = Size::new(64 << 10);
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(100));
    let server = TestServer::with_config(config).await;
    let mut display = Client::connect(server.addr, persistent_options("display")).await;
    display.subscribe("state/#", QoS::AtLeastOnce).await;
    display.disconnect(ReasonCode::Success).await;
    server.wait_offline(1).await;
    let mut source = server.client("source").await;
    for topic in 0..TOPICS {
        let mut state = message(&format!("state/{topic}"), b"on", QoS::AtLeastOnce);
        state.retain = true;
        source.publish_with(state).await;
        source.puback().await;
    }
    let mut display = Client::connect(server.addr, persistent_options("display")).await;
    let mut shown = BTreeMap::new();
    while shown.len() < TOPICS {
        let state = display.next_message().await;
        display.acknowledge(&state).await;
        shown.insert(state.topic.as_str().to_owned(), state.payload);
    }
}
