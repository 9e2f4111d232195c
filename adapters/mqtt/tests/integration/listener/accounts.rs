//! One login must not use up what another needs, and a removed or banned one gives way.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::access::account::Resource;
use weida_engine::access::auth::Ban;
use weida_engine::config::{Count, Size};
use weida_engine::store::Table;
use weida_engine::{MemoryStore, Principal, Store as _};
use weida_mqtt::codec::{Packet, QoS, ReasonCode};
use weida_mqtt::config::Config;
use weida_mqtt::testing::message;
use weida_testkit::wait_for;

use crate::listener::common::users::config;
use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, advance_clock, persistent_options,
};

const QOS1: QoS = QoS::AtLeastOnce;

async fn log_in(server: &TestServer, user: &str, id: &str) -> Client {
    Client::connect(server.addr, persistent_options(id).login(user, user)).await
}

fn small_disk() -> Disk {
    let mut disk = Disk::new();
    disk.0 = Arc::new(MemoryStore::new(1 << 20, 2 << 20));
    disk
}

fn limited(limit: fn(&mut Config)) -> Config {
    let mut config = config("#");
    limit(&mut config);
    config
}

fn assert_refused(server: &TestServer, user: &str, resource: Resource) {
    let refusals = server.security.accounts().refusals();
    assert_eq!(refusals, [(Principal::user(user), resource)]);
}

fn ban_ann(server: &TestServer) {
    let clients = "user:ann".parse().unwrap();
    let until = None;
    server.security.set_bans([Ban { clients, until }]);
}

/// Subscribes until that is refused, and returns the number of subscriptions.
async fn subscribe_until_refused(client: &mut Client) -> usize {
    for count in 0..2000 {
        let code = client.subscribe(&format!("a/b/c/{count}"), QOS1).await;
        if code != ReasonCode::GrantedQos1 {
            assert_eq!(code, ReasonCode::QuotaExceeded);
            return count;
        }
    }
    panic!("no subscription was refused");
}

/// Checks that `bob` can connect, subscribe, and get a command that was sent while it was offline.
async fn assert_bob_is_served(server: &TestServer) {
    let offline = server.metrics.sessions_offline.get();
    let mut device = log_in(server, "bob", "device").await;
    assert_eq!(device.subscribe("cmd", QOS1).await, ReasonCode::GrantedQos1);
    device.disconnect(ReasonCode::Success).await;
    server.wait_offline(offline + 1).await;
    let mut office = log_in(server, "bob", "office").await;
    office.publish_acked("cmd", &[0; 100_000]).await;
    let mut device = log_in(server, "bob", "device").await;
    assert_eq!(device.next_message().await.payload.len(), 100_000);
}

/// A limit on subscriptions, and its resource. Each allows one login about 670.
type SubscriptionLimit = (fn(&mut Config), Resource);
const SUBSCRIPTION_LIMITS: [SubscriptionLimit; 2] = [
    (
        |config| config.limits.session_memory = 715_000,
        Resource::Memory,
    ),
    (
        |config| config.limits.max_filters_total = Count::new(900),
        Resource::Subscriptions,
    ),
];

#[tokio::test]
async fn subscriptions_of_one_login_leave_room_also_after_a_restart() {
    for (limit, resource) in SUBSCRIPTION_LIMITS {
        let disk = Disk::new();
        let server = TestServer::with_disk(limited(limit), &disk).await;
        let mut thief = log_in(&server, "ann", "thief").await;
        let count = subscribe_until_refused(&mut thief).await;
        assert!((660..=680).contains(&count), "{count}");
        assert_refused(&server, "ann", resource);
        thief.unsubscribe(&["a/b/c/200"]).await;
        assert_eq!(
            thief.subscribe("a/b/c/new", QOS1).await,
            ReasonCode::GrantedQos1
        );
        server.stop().await;

        let server = TestServer::with_disk(limited(limit), &disk).await;
        let mut thief = log_in(&server, "ann", "second").await;
        let first = if resource == Resource::Memory { 16 } else { 0 };
        assert_eq!(subscribe_until_refused(&mut thief).await, first);
        assert_bob_is_served(&server).await;
    }
}

#[tokio::test]
async fn subscriptions_beyond_a_lowered_memory_limit_stay_until_their_client_connects() {
    let disk = Disk::new();
    let server = TestServer::with_disk(config("#"), &disk).await;
    for id in ["kept", "told", "ended"] {
        let mut client = log_in(&server, "ann", id).await;
        for filter in ["t", "old", "$share/g/jobs"] {
            client.subscribe(filter, QOS1).await;
        }
    }
    server.wait_offline(3).await;
    let mut office = log_in(&server, "bob", "office").await;
    office.publish_acked("jobs", b"job").await;
    server.stop().await;

    let lowered = limited(|config| config.limits.session_memory = 1);
    let server = TestServer::with_disk(lowered, &disk).await;
    advance_clock(Duration::from_secs(61)).await;
    assert_refused(&server, "ann", Resource::Memory);
    server.security.accounts().set_max_memory(1 << 20);
    let mut client = log_in(&server, "ann", "told").await;
    assert!(!client.session_present());
    client.subscribe("t", QOS1).await;
    Client::connect(server.addr, ConnectOptions::v5("ended").login("ann", "ann")).await;
    server.stop().await;
    assert_eq!(disk.0.scan(Table::Filter.all(), 9).await.unwrap().len(), 4);

    let server = TestServer::with_disk(config("#"), &disk).await;
    let mut client = log_in(&server, "ann", "kept").await;
    assert!(client.session_present());
    assert_eq!(client.next_message().await.payload, "job");
    client.publish("t", b"new", QoS::AtMostOnce).await;
    assert_eq!(client.next_message().await.payload, "new");
}

#[tokio::test]
async fn wills_of_one_login_leave_room() {
    let config = limited(|config| config.limits.session_memory = 1 << 20);
    let server = TestServer::with_config(config).await;
    let will = "w".repeat(60_000);
    let connect = async |number: u64| {
        let options = persistent_options(&number.to_string()).login("ann", "ann");
        let client = Client::try_connect(server.addr, options.will("w", &will, Some(600))).await;
        client.connack_reason().unwrap()
    };
    for number in 0..8 {
        assert_eq!(connect(number).await, ReasonCode::Success);
    }
    assert_eq!(connect(8).await, ReasonCode::QuotaExceeded);
    assert_refused(&server, "ann", Resource::Memory);
    assert_eq!(connect(0).await, ReasonCode::Success, "an existing session");
    server.wait_offline(8).await;
    assert_bob_is_served(&server).await;
}

#[tokio::test]
async fn login_without_room_resumes_its_sessions_and_finishes_large_messages() {
    let config = limited(|config| config.limits.session_memory = 4 << 20);
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let mut office = log_in(&server, "bob", "office").await;
    office.subscribe("t", QOS1).await;
    for id in ["a", "b", "c"] {
        drop(log_in(&server, "ann", id).await);
    }
    server.wait_offline(3).await;
    let account = server.security.accounts().get(&Principal::user("ann"));
    let _held = account.charge(Resource::Memory, 3 << 20);
    let new = Client::try_connect(server.addr, persistent_options("d").login("ann", "ann")).await;
    assert_eq!(new.connack_reason(), Some(ReasonCode::QuotaExceeded));
    let publish = async |id| {
        let mut client = log_in(&server, "ann", id).await;
        assert!(client.session_present());
        let code = client.publish_acked("t", &vec![0; 150_000]).await;
        assert_eq!(code, ReasonCode::Success);
    };
    futures_util::future::join_all(["a", "b", "c"].map(publish)).await;
    for _ in 0..3 {
        assert_eq!(office.next_message().await.payload.len(), 150_000);
    }
}

#[tokio::test]
async fn small_unfinished_packets_of_a_login_without_room_take_turns() {
    let config = limited(|config| config.limits.session_memory = 4 << 20);
    let server = TestServer::with_config(config).await;
    let mut thieves = Vec::new();
    for id in 0..10 {
        thieves.push(log_in(&server, "ann", &id.to_string()).await);
    }
    let account = server.security.accounts().get(&Principal::user("ann"));
    let _held = account.charge(Resource::Memory, 3 << 20);
    let before = account.memory();
    for thief in &mut thieves {
        // The start of a PUBLISH of 16,003 bytes.
        thief.send_hex("30 80 7d 0001 74 00").await;
        thief.send_raw(&[0; 15_000]).await;
    }
    assert_bob_is_served(&server).await;
    assert_eq!(account.held(Resource::Uploads), 16_003);
    assert!(account.memory() <= before + 16_003 + 9 * (4 << 10));
}

#[tokio::test]
async fn retained_messages_of_one_login_leave_room() {
    type Limit = fn(&mut Config);
    let limits: [(Limit, _, _); 4] = [
        (
            |config| config.limits.max_retained = Count::new(8),
            Resource::Retained,
            6,
        ),
        (
            |config| config.limits.max_retained_bytes = Size::new(810_000),
            Resource::RetainedBytes,
            6,
        ),
        (
            // The fifth message fits, however much of its packet is still charged as input.
            |config| config.limits.session_memory = 1_140_000,
            Resource::Memory,
            5,
        ),
        (|_| {}, Resource::Store, 19),
    ];
    for (limit, resource, expected) in limits {
        let server = TestServer::with_disk(limited(limit), &small_disk()).await;
        let mut thief = log_in(&server, "ann", "thief").await;
        let payload = vec![0; 100_000];
        let mut count = 0;
        while thief.retain(&format!("t/{count}"), &payload).await == ReasonCode::Success {
            count += 1;
        }
        assert_eq!(count, expected, "{resource:?}");
        assert_refused(&server, "ann", resource);
        assert_eq!(thief.retain("t/0", &payload).await, ReasonCode::Success);
        let mut device = log_in(&server, "bob", "device").await;
        let state = &payload[..90_000];
        assert_eq!(device.retain("state", state).await, ReasonCode::Success);
    }
}

/// Queues one message of 17 kB for each of `count` new offline sessions of `user`.
async fn fill_queues(server: &TestServer, user: &str, count: u64) {
    let mut office = log_in(server, "bob", "office").await;
    for number in 0..count {
        let topic = format!("{user}/{number}");
        let mut client = log_in(server, user, &topic).await;
        client.subscribe(&topic, QOS1).await;
        let online = server.metrics.sessions.get();
        client.disconnect(ReasonCode::Success).await;
        wait_for("the disconnect", || server.metrics.sessions.get() < online).await;
    }
    for number in 0..count {
        let topic = format!("{user}/{number}");
        let code = office.publish_acked(&topic, &[0; 17_000]).await;
        assert_eq!(code, ReasonCode::Success);
    }
}

#[tokio::test]
async fn queues_of_one_login_leave_room_in_the_store_and_give_way_after_a_ban() {
    let disk = small_disk();
    let server = TestServer::with_disk(config("#"), &disk).await;
    fill_queues(&server, "ann", 115).await;
    let stored = disk.0.space().unwrap().bytes;
    assert!((1_850_000..1_930_000).contains(&stored), "{stored}");
    assert!(server.metrics.queue_messages.get() < 115);
    let mut office = log_in(&server, "ann", "own-office").await;
    let queued = server.metrics.queue_messages.get();
    office.publish_acked("ann/114", &[0; 10_000]).await;
    assert_eq!(server.metrics.queue_messages.get(), queued + 1);
    assert_eq!(office.retain("state", b"on").await, ReasonCode::Success);
    assert_refused(&server, "ann", Resource::Store);

    advance_clock(Duration::from_secs(10)).await;
    ban_ann(&server);
    advance_clock(Duration::from_secs(10)).await;
    assert_eq!(server.metrics.sessions_evicted.get(), 0);
    fill_queues(&server, "bob", 22).await;
    wait_for("an eviction", || server.metrics.sessions_evicted.get() > 0).await;
}

#[tokio::test]
async fn sessions_of_a_revoked_login_give_way_at_the_limit_and_not_before() {
    let revocations: [fn(&TestServer); 2] = [ban_ann, |server| server.users.remove("ann")];
    for revoke in revocations {
        let config =
            limited(|config| config.listeners[0].common.max_sessions = Some(Count::new(4)));
        let server = TestServer::with_config(config).await;
        for id in ["a", "b", "c"] {
            drop(log_in(&server, "ann", id).await);
        }
        server.wait_offline(3).await;
        revoke(&server);
        let mut fleet = Vec::new();
        for (id, evicted) in [("x", 0), ("y", 1), ("z", 2)] {
            fleet.push(log_in(&server, "bob", id).await);
            assert_eq!(server.metrics.sessions_evicted.get(), evicted);
        }
    }
}

#[tokio::test]
async fn subscriptions_of_a_banned_login_give_way() {
    for (limit, _) in SUBSCRIPTION_LIMITS {
        let server = TestServer::with_config(limited(limit)).await;
        subscribe_until_refused(&mut log_in(&server, "ann", "thief").await).await;
        server.wait_offline(1).await;
        advance_clock(Duration::from_secs(1)).await;
        ban_ann(&server);
        let count = subscribe_until_refused(&mut log_in(&server, "bob", "hub").await).await;
        assert!(count >= 290, "{count}");
        assert_eq!(server.metrics.sessions_evicted.get(), 1);
    }
}

/// Returns how much of `resource` the user `ann` holds.
fn held_by_ann(server: &TestServer, resource: Resource) -> usize {
    let accounts = server.security.accounts();
    accounts.get(&Principal::user("ann")).held(resource)
}

#[tokio::test]
async fn stored_queues_of_one_login_are_read_within_its_share() {
    let disk = Disk::new();
    let server = TestServer::with_disk(config("#"), &disk).await;
    for id in 0..20 {
        let mut client = log_in(&server, "ann", &id.to_string()).await;
        client.subscribe("t", QOS1).await;
    }
    server.wait_offline(20).await;
    let mut office = log_in(&server, "bob", "office").await;
    for number in 0..3 {
        office.publish_acked("t", &vec![number; 100_000]).await;
    }
    server.stop().await;

    let config = limited(|config| config.limits.max_held_bytes = Size::new(2 << 20));
    let server = TestServer::with_disk(config, &disk).await;
    let mut clients = Vec::new();
    for id in 0..20 {
        clients.push(log_in(&server, "ann", &id.to_string()).await);
    }
    assert_bob_is_served(&server).await;
    let held = held_by_ann(&server, Resource::Buffers);
    assert!(held < 1_400_000, "{held}");
    let drain = async |mut client: Client| {
        for number in 0..3 {
            let message = client.next_message().await;
            assert_eq!(message.payload[0], number);
            client.acknowledge(&message).await;
        }
    };
    futures_util::future::join_all(clients.into_iter().map(drain)).await;
}

#[tokio::test]
async fn unreleased_qos2_messages_of_one_login_leave_room() {
    let config = limited(|config| config.limits.session_memory = 1 << 20);
    let server = TestServer::with_disk(config, &Disk::new()).await;
    let account = server.security.accounts().get(&Principal::user("ann"));
    let _held = account.charge(Resource::Memory, 740_000);
    let options = ConnectOptions::v4("thief").not_clean().login("ann", "ann");
    let mut thief = Client::connect(server.addr, options).await;
    for count in 0.. {
        assert!(count < 550, "no message was refused");
        thief.publish("t", b"", QoS::ExactlyOnce).await;
        if !matches!(thief.next().await, Some(Packet::PubRec(_))) {
            break;
        }
    }
    assert_refused(&server, "ann", Resource::Memory);
    server.wait_offline(1).await;
    assert_bob_is_served(&server).await;
}

#[tokio::test]
async fn topic_aliases_count_against_their_login() {
    let config = limited(|config| config.limits.session_memory = 1 << 20);
    let server = TestServer::with_config(config).await;
    let mut first = log_in(&server, "ann", "first").await;
    let mut second = log_in(&server, "ann", "second").await;
    let mut publish = message(&"t".repeat(1000), b"", QoS::AtMostOnce);
    publish.properties.topic_alias = NonZeroU16::new(16);
    let account = server.security.accounts().get(&Principal::user("ann"));
    let before = account.held(Resource::Memory);
    first.publish_with(publish.clone()).await;
    first.ping().await;
    assert!(account.held(Resource::Memory) > before + 8000);

    let _held = account.charge(Resource::Memory, 800_000);
    second.publish_with(publish).await;
    assert_eq!(second.wait_closed().await, Some(ReasonCode::QuotaExceeded));
    assert_refused(&server, "ann", Resource::Memory);
}

#[tokio::test]
async fn start_after_a_crash_loads_nothing_of_what_may_have_been_in_flight() {
    let disk = Disk::new();
    let mut server = TestServer::with_disk(config("#"), &disk).await;
    let mut office = log_in(&server, "bob", "office").await;
    let mut clients = Vec::new();
    for number in 0..20 {
        let id = number.to_string();
        let mut client = log_in(&server, "ann", &id).await;
        client.subscribe(&id, QOS1).await;
        office.publish_acked(&id, &vec![number; 1_000_000]).await;
        let packet_id = client.next_message().await.packet_id;
        clients.push((client, packet_id));
    }
    server.kill().await;

    let server = TestServer::with_disk(config("#"), &disk).await;
    assert_eq!(held_by_ann(&server, Resource::Buffers), 0);
    for (number, (_, packet_id)) in (0_u8..).zip(clients) {
        let mut client = log_in(&server, "ann", &number.to_string()).await;
        let message = client.next_message().await;
        assert_eq!((message.payload[0], message.packet_id), (number, packet_id));
    }
}
