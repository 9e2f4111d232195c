//! The session of an absent client is kept while there is room, and gives way in order.

use std::sync::Arc;
use std::time::Duration;

use weida_engine::access::account::Resource;
use weida_engine::adapter::IncidentKind;
use weida_engine::config::{Count, Size};
use weida_engine::store::{Batch, Table};
use weida_engine::{
    AckOn, Component as _, DropCause, MemoryRouteTable, MemoryStore, Outcome, Principal,
    SourceMode, Store as _,
};
use weida_mqtt::broker::store::rows::{SessionRow, decode_row, encode_row};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::{AuthMethod, Config, QueueFull, SessionExpiry};
use weida_mqtt::testing::message;
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, advance_clock, allow, egress, envelope,
};

const DAY: Duration = Duration::from_hours(24);

/// Returns the default settings of a listener for logins and anonymous clients.
fn config() -> Config {
    let mut config = crate::listener::common::password_config();
    config.listeners[0].common.auth.push(AuthMethod::Anonymous);
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    config.acl.push(allow("anonymous", &["#"], &["#"]));
    config
}

/// Returns the options for a session without expiry. An ID that starts with `ann` logs in as her.
fn options(id: &str) -> ConnectOptions {
    let options = ConnectOptions::v5(id).not_clean().expiry(u32::MAX);
    if id.starts_with("ann") {
        options.login("ann", "ann")
    } else {
        options
    }
}

/// Connects, subscribes and leaves.
async fn visit(server: &TestServer, id: &str, filter: &str) {
    let online = server.metrics.sessions.get();
    let mut client = Client::connect(server.addr, options(id)).await;
    let granted = client.subscribe(filter, QoS::AtLeastOnce).await;
    assert_eq!(granted, ReasonCode::GrantedQos1);
    client.disconnect(ReasonCode::Success).await;
    wait_for("the disconnect", || server.metrics.sessions.get() == online).await;
    // The store's clock counts milliseconds.
    advance_clock(Duration::from_millis(2)).await;
}

fn has_session(server: &TestServer, id: &str) -> bool {
    let sessions = server.handle.sessions();
    sessions.iter().any(|session| session.client_id == id)
}

fn evictions(server: &TestServer) -> u64 {
    let mut incidents = server.handle.incidents().into_iter();
    let evicted = incidents.find(|incident| incident.kind == IncidentKind::SessionsEvicted);
    evicted.unwrap().count
}

async fn receive(client: &mut Client, count: usize) {
    for _ in 0..count {
        let received = client.next_message().await;
        client.acknowledge(&received).await;
    }
}

#[tokio::test]
async fn sessions_give_way_in_order_also_after_a_restart() {
    let mut config = config();
    config.listeners[0].common.max_sessions = Some(Count::new(7));
    let disk = Disk::new();
    let server = TestServer::with_disk(config.clone(), &disk).await;
    visit(&server, "ann-oldest", "t").await;
    visit(&server, "ann-old", "t").await;
    advance_clock(8 * DAY).await;
    for id in [
        "ann-recent",
        "long",
        "long",
        "short",
        "early",
        "late",
        "short",
    ] {
        visit(&server, id, "t").await;
    }
    let clock = server.cx.process.clock.clone();
    server.stop().await;

    let server = TestServer::with_clock(config, &disk, &clock).await;
    let mut newcomers = Vec::new();
    for id in ["late", "early", "long", "short", "ann-oldest", "ann-old"] {
        assert!(has_session(&server, id), "{id}");
        newcomers.push(server.client(&format!("after-{id}")).await);
        assert!(!has_session(&server, id), "{id}");
    }
    let refused = Client::try_connect(server.addr, options("one-more")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    assert!(has_session(&server, "ann-recent"));
    assert_eq!(evictions(&server), 6);
}

#[tokio::test]
async fn login_at_its_share_of_the_sessions_replaces_those_that_are_long_absent() {
    let mut config = config();
    config.limits.max_sessions_per_principal = Some(Count::new(2));
    let server = TestServer::with_disk(config, &Disk::new()).await;
    for id in ["guest", "ann-1", "ann-2"] {
        visit(&server, id, "t").await;
    }
    let refused = Client::try_connect(server.addr, options("ann-3")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    advance_clock(8 * DAY).await;
    visit(&server, "ann-3", "t").await;
    let kept = ["guest", "ann-1", "ann-2"].map(|id| has_session(&server, id));
    assert_eq!(kept, [true, false, true]);
}

#[tokio::test]
async fn random_client_ids_displace_only_each_other() {
    let limits: [fn(&mut Config); 3] = [
        |config| config.listeners[0].common.max_sessions = Some(Count::new(10)),
        |config| config.limits.session_memory = 128 << 10,
        |config| config.limits.max_filters_total = Count::new(16),
    ];
    for limit in limits {
        let mut config = config();
        limit(&mut config);
        let server = TestServer::with_disk(config, &Disk::new()).await;
        visit(&server, "backend", "readings").await;
        visit(&server, "ann", "readings").await;
        for number in 0..40 {
            visit(&server, &format!("random-{number}"), "other").await;
        }
        assert!(server.metrics.sessions_evicted.get() > 0);
        server
            .client("device")
            .await
            .publish_acked("readings", b"1")
            .await;
        for id in ["backend", "ann"] {
            receive(&mut Client::connect(server.addr, options(id)).await, 1).await;
        }
    }
}

#[tokio::test]
async fn absent_sessions_give_way_at_the_filter_limit_of_an_anonymous_listener() {
    let mut config = config();
    config.listeners[0].common.auth = vec![AuthMethod::Anonymous];
    config.limits.max_filters_total = Count::new(2);
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let ids = ["first", "second", "third"];
    for id in ids {
        visit(&server, id, id).await;
    }
    assert_eq!(ids.map(|id| has_session(&server, id)), [true, false, true]);
}

#[tokio::test]
async fn abandoned_queues_lose_their_oldest_messages_to_a_later_absentee() {
    let mut disk = Disk::new();
    disk.0 = Arc::new(MemoryStore::new(1 << 20, 4 << 20));
    let server = TestServer::with_disk(config(), &disk).await;
    visit(&server, "ann", "ticks").await;
    let tools = ["tool-1", "tool-2", "tool-3"];
    for id in tools {
        visit(&server, id, "old").await;
    }
    visit(&server, "backend", "readings").await;
    let mut device = server.client("device").await;
    // The tools share their payloads, which leave too little for the backend.
    for number in 0..70 {
        device.publish_acked("old", &vec![number; 40_000]).await;
    }
    assert_eq!(evictions(&server), 0);
    for _ in 0..35 {
        // A trickle of expiring messages does not stop the eviction.
        let mut tick = message("ticks", b"1", QoS::AtLeastOnce);
        tick.properties.message.message_expiry_secs = Some(1);
        device.publish_with(tick).await;
        device.puback().await;
        device.publish_acked("readings", &vec![0; 40_000]).await;
        advance_clock(Duration::from_secs(2)).await;
    }
    assert_eq!(server.metrics.queue_dropped(QueueFull::DropNewest).get(), 0);
    assert!(evictions(&server) > 0);

    // The backend loses nothing to sessions that have been absent for longer.
    for _ in 0..20 {
        device.publish_acked("old", &vec![0; 40_000]).await;
        advance_clock(Duration::from_secs(1)).await;
    }
    let mut backend = Client::connect(server.addr, options("backend")).await;
    receive(&mut backend, 35).await;
    for id in tools {
        let mut tool = Client::connect(server.addr, options(id)).await;
        assert!(tool.session_present());
        assert!(tool.next_message().await.payload[0] > 0);
    }
}

#[tokio::test]
async fn anonymous_session_keeps_the_messages_whose_payloads_a_login_holds() {
    let mut disk = Disk::new();
    disk.0 = Arc::new(MemoryStore::new(1 << 20, 4 << 20));
    let server = TestServer::with_disk(config(), &disk).await;
    for (id, topic) in [
        ("tool", "a"),
        ("ann-1", "a"),
        ("ann-2", "b"),
        ("backend", "c"),
    ] {
        visit(&server, id, topic).await;
    }
    let mut device = server.client("device").await;
    for (topic, count) in [("a", 38), ("b", 38), ("c", 20)] {
        for _ in 0..count {
            device.publish_acked(topic, &vec![0; 40_000]).await;
            advance_clock(Duration::from_secs(1)).await;
        }
    }
    assert!(server.metrics.queue_dropped(QueueFull::DropNewest).get() > 0);
    assert_eq!(evictions(&server), 0);
}

#[tokio::test]
async fn queues_of_one_login_leave_memory_for_the_queue_of_another() {
    let mut config = config();
    config.limits.session_memory = 1 << 20;
    let server = TestServer::with_disk(config, &Disk::new()).await;
    for number in 0..20 {
        visit(&server, &format!("ann-{number}"), "t").await;
    }
    let mut device = server.client("device").await;
    while server.metrics.queue_dropped(QueueFull::DropNewest).get() == 0 {
        device.publish_acked("t", &[0; 100]).await;
    }
    visit(&server, "backend", "t").await;
    for _ in 0..300 {
        device.publish_acked("t", &[0; 100]).await;
    }
    let mut backend = Client::connect(server.addr, options("backend")).await;
    receive(&mut backend, 300).await;
}

#[tokio::test]
async fn absent_anonymous_session_takes_a_waiting_message_only_once_it_is_delivered() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    let server = TestServer::start(config, route_table).await;
    visit(&server, "tool", "cmd/#").await;
    visit(&server, "member", "$share/tools/cmd/8").await;
    let mut for_group = envelope("cmd.8", b"");
    for_group.source_mode = SourceMode::Redelivers;
    assert_eq!(
        probe.push(for_group).await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );
    let command = |payload: &[u8]| {
        let mut command = envelope("cmd.7", payload);
        command.source_mode = SourceMode::Redelivers;
        probe.push(command)
    };
    let no_subscriber = Outcome::Dropped(DropCause::NoSubscriber);
    assert_eq!(command(b"early").await, no_subscriber);

    let mut device = server.client("device").await;
    device.subscribe("cmd/7", QoS::AtLeastOnce).await;
    let unacknowledged = command(b"lost");
    device.next_message().await;
    drop(device);
    assert_eq!(unacknowledged.await, Outcome::Unavailable);

    let mut device = server.client("device").await;
    device.subscribe("cmd/7", QoS::AtLeastOnce).await;
    let delivered = command(b"open");
    let first = device.next_message().await;
    // A client that returns meanwhile gets the messages in order.
    let mut tool = Client::connect(server.addr, options("tool")).await;
    let _later = command(b"close");
    let second = device.next_message().await;
    device.acknowledge(&first).await;
    device.acknowledge(&second).await;
    assert_eq!(delivered.await, Outcome::Receipt);
    for payload in ["open", "close"] {
        assert_eq!(tool.next_message().await.payload, payload);
    }
}

#[tokio::test]
async fn purge_deletes_only_sessions_that_are_still_long_absent() {
    let server = TestServer::with_disk(config(), &Disk::new()).await;
    for id in ["abandoned", "returned", "unselected"] {
        visit(&server, id, "t").await;
    }
    advance_clock(2 * DAY).await;
    visit(&server, "recent", "t").await;
    let mut sessions = server.handle.sessions();
    for session in &sessions {
        let is_long = session.absence.unwrap() >= 2 * DAY;
        assert_eq!(is_long, session.client_id != "recent");
    }
    sessions.retain(|session| session.client_id != "unselected");
    let numbers = sessions.iter().map(|session| session.number).collect();
    let _returned = Client::connect(server.addr, options("returned")).await;

    assert_eq!(server.handle.delete_absent_sessions(&numbers, DAY), 1);
    for id in ["abandoned", "returned", "unselected", "recent"] {
        assert_eq!(has_session(&server, id), id != "abandoned", "{id}");
    }
}

#[tokio::test]
async fn long_absence_with_messages_is_reported_with_the_command_that_ends_it() {
    let server = TestServer::with_disk(config(), &Disk::new()).await;
    visit(&server, "ann-idle", "other").await;
    visit(&server, "billing", "t").await;
    server.client("device").await.publish_acked("t", b"1").await;
    let abandoned = || {
        let mut incidents = server.handle.incidents().into_iter();
        incidents.find(|incident| incident.kind == IncidentKind::SessionAbandoned)
    };
    advance_clock(6 * DAY).await;
    assert_eq!(abandoned(), None);
    advance_clock(2 * DAY).await;
    let message = abandoned().unwrap().message;
    let text = "client \"billing\" has been absent for 8 days, with 1 queued messages";
    assert_eq!(message, text);
    let (_, command) = message
        .remedy()
        .unwrap()
        .split_once("sessions end ")
        .unwrap();
    let (number, _) = command.split_once(" --purge").unwrap();
    assert!(server.handle.end_session(number.parse().unwrap(), true));
    assert_eq!(abandoned(), None);
}

#[tokio::test]
async fn former_default_expiry_is_lifted_but_that_of_a_client_holds() {
    let disk = Disk::new();
    let server = TestServer::with_disk(config(), &disk).await;
    for id in ["earlier-version", "own-choice"] {
        let mut client = Client::connect(server.addr, options(id).expiry(7 * 86_400)).await;
        client.disconnect(ReasonCode::Success).await;
    }
    server.wait_offline(2).await;
    let clock = server.cx.process.clock.clone();
    server.stop().await;
    for (key, record) in disk.0.scan(Table::Session.all(), 10).await.unwrap() {
        let mut row: SessionRow<'_> = decode_row(&key, &record).unwrap();
        if row.client_id == "earlier-version" {
            row.created_at = None;
            let record = encode_row(&key, &row);
            let written = disk.0.batch(Batch::new().put(key, record)).await;
            written.unwrap().await.unwrap();
        }
    }
    advance_clock(14 * DAY).await;
    let server = TestServer::with_clock(config(), &disk, &clock).await;
    server.wait_offline(1).await;
    assert!(has_session(&server, "earlier-version"));
}

#[tokio::test]
async fn files_in_flight_leave_the_memory_to_other_clients() {
    const DEVICES: usize = 30;
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        let mut config = config();
        // This has room for a third of the files.
        config.limits.max_held_bytes = Size::new(1 << 20);
        let disk = Disk::new();
        let mut server = TestServer::with_disk(config.clone(), &disk).await;
        let held = |server: &TestServer| {
            let account = server.security.accounts().get(&Principal::anonymous());
            account.held(Resource::Buffers)
        };
        let mut office = server.client("office").await;
        let mut devices = Vec::new();
        let names = Vec::from_iter((0..DEVICES).map(|number| format!("device-{number}")));
        for name in &names {
            let mut device = Client::connect(server.addr, options(name)).await;
            device.subscribe(name, qos).await;
            office
                .publish_with(message(name, &vec![7; 100_000], qos))
                .await;
            office.next().await.unwrap();
            device.next_message().await;
            devices.push(device);
        }
        // No device has acknowledged its file.
        let mut online = server.client("online").await;
        online.subscribe("file", QoS::AtLeastOnce).await;
        office.publish_acked("file", &vec![7; 100_000]).await;
        receive(&mut online, 1).await;
        drop(devices);
        wait_for("the memory is free", || held(&server) == 0).await;

        server.kill().await;
        let server = TestServer::with_disk(config, &disk).await;
        assert_eq!(held(&server), 0);
        for name in &names {
            let mut device = Client::connect(server.addr, options(name)).await;
            let file = device.next_message().await;
            assert_eq!(
                (file.dup, file.qos, file.payload.len()),
                (true, qos, 100_000)
            );
        }
    }
}

#[tokio::test]
async fn shared_subscription_overflows_to_its_absent_member_in_order() {
    // The messages exceed the memory in the first case, and the group's 8 MiB in the second.
    for (memory_bytes, bytes) in [(256 << 10, 100_000), (256 << 20, 400_000)] {
        let mut config = config();
        config.limits.max_held_bytes = Size::new(memory_bytes);
        let disk = Disk::new();
        let mut server = TestServer::with_disk(config.clone(), &disk).await;
        visit(&server, "worker", "$share/workers/jobs").await;
        let mut office = server.client("office").await;
        for number in 0..30 {
            let job = vec![number; bytes];
            office.publish("jobs", &job, QoS::AtLeastOnce).await;
        }
        for _ in 0..30 {
            assert_eq!(office.puback().await.1, ReasonCode::Success);
        }
        server.kill().await;
        let server = TestServer::with_disk(config, &disk).await;
        let mut worker = Client::connect(server.addr, options("worker")).await;
        for number in 0..30 {
            let job = worker.next_message().await;
            assert_eq!(job.payload[0], number);
            worker.acknowledge(&job).await;
        }
    }
}

#[tokio::test]
async fn shared_copy_does_not_keep_the_queue_of_a_slow_member_in_memory() {
    const FILES: u8 = 120;
    let mut config = config();
    config.limits.max_held_bytes = Size::new(1 << 20);
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let mut worker = Client::connect(server.addr, options("worker")).await;
    for filter in ["files", "$share/workers/jobs"] {
        worker.subscribe(filter, QoS::AtLeastOnce).await;
    }
    let mut office = server.client("office").await;
    for number in 0..FILES {
        office.publish_acked("files", &vec![number; 100_000]).await;
        office.publish_acked("jobs", &[number]).await;
    }
    let mut next_file = 0;
    for _ in 0..2 * FILES {
        let message = worker.next_message().await;
        if message.topic.as_str() == "files" {
            assert_eq!(message.payload[0], next_file);
            next_file += 1;
        }
        worker.acknowledge(&message).await;
    }
}
