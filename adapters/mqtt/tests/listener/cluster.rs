//! Clients that a front end relays to their shards.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use weida_bridge::cluster::shard_of;
use weida_bridge::config::{Count, Time};
use weida_bridge::store::{Batch, KeyRange, Write};
use weida_bridge::{
    Component as _, MemoryRouteTable, Outcome, Rejection, RouteId, RouteTable, RouteTableError,
    SinkHandle, SourceHandle, Store as _,
};
use weida_mqtt::codec::{QoS, ReasonCode, Version};
use weida_mqtt::config::{AuthMethod, Bind, Listener, WillOnShutdown};
use weida_mqtt::metrics::{CloseCause, Operation, RejectionCause};

use crate::common::{
    Client, ConnectOptions, Disk, HOUR, TestCluster, TestServer, advance_clock, allow, config,
    eventually, listener, password_config, persistent_config, persistent_options, push_route,
};

const SHUTTING_DOWN: Option<ReasonCode> = Some(ReasonCode::ServerShuttingDown);

/// Returns a subscriber to `will` on shard 0.
async fn watch_wills(cluster: &TestCluster) -> Client {
    let mut watcher = cluster.client_on(0, "watcher").await;
    watcher.subscribe("will", QoS::AtMostOnce).await;
    watcher
}

/// Returns the payloads that arrive before a message that the watcher publishes to itself now.
async fn received_wills(watcher: &mut Client) -> Vec<Bytes> {
    watcher.publish("will", b"", QoS::AtMostOnce).await;
    let mut wills = Vec::new();
    loop {
        match watcher.next_message().await.payload {
            payload if payload.is_empty() => return wills,
            payload => wills.push(payload),
        }
    }
}

fn client_ids(server: &TestServer) -> Vec<String> {
    let sessions = server.handle.sessions().into_iter();
    sessions.map(|session| session.client_id).collect()
}

#[tokio::test]
async fn session_resumes_and_is_taken_over_through_another_front_end() {
    let cluster = TestCluster::start(persistent_config(), 3).await;
    let (other, id) = (cluster.add_front().await, cluster.id_on(1, "device"));
    let mut first = cluster.connect(persistent_options(&id)).await;
    first.subscribe("t", QoS::AtLeastOnce).await;
    first.disconnect(ReasonCode::Success).await;
    cluster.shard(1).wait_offline(1).await;
    let payload = vec![7; 300_000];
    let mut publisher = cluster.client_on(1, "publisher").await;
    publisher.publish_acked("t", &payload).await;

    let mut second = Client::connect(other.addr, persistent_options(&id)).await;
    assert!(second.session_present());
    assert_eq!(second.next_message().await.payload, payload);
    let third = cluster.connect(persistent_options(&id)).await;
    assert!(third.session_present());
    let code = second.wait_closed().await;
    assert_eq!(code, Some(ReasonCode::SessionTakenOver));

    let (front, shard) = (&cluster.front.metrics, &cluster.shard(1).metrics);
    assert_eq!((front.accepted.get(), shard.accepted.get()), (3, 0));
    assert_eq!((front.sessions.get(), shard.sessions.get()), (0, 2));
    assert!(cluster.shard(1).addrs.is_empty());
}

#[tokio::test]
async fn packets_that_follow_connect_arrive_after_the_client_has_closed() {
    let cluster = TestCluster::start(config(), 1).await;
    let mut watcher = watch_wills(&cluster).await;
    let mut client = Client::open(cluster.front.addr, Version::V311).await;
    let connect = "10 0d 0004 4d515454 04 02 003c 0001 63";
    let publish = "30 07 0004 77696c6c 78";
    client.send_hex(&format!("{connect} {publish} e000")).await;
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.wait_closed().await, Some(ReasonCode::Success));
    assert_eq!(watcher.next_message().await.payload, "x");
    assert_eq!(cluster.shard(0).metrics.closed(CloseCause::Client).get(), 1);
}

#[tokio::test]
async fn assigned_id_leads_back_to_its_shard() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 8).await;
    cluster.start_shard(5).await;
    for _ in 0..5 {
        let client = cluster.connect(ConnectOptions::v5("").expiry(HOUR)).await;
        let id = client
            .connack
            .unwrap()
            .properties
            .assigned_client_id
            .unwrap();
        assert_eq!(shard_of(id.as_str().as_bytes(), 8), 5);
        let resumed = cluster.connect(persistent_options(id.as_str())).await;
        assert!(resumed.session_present());
    }
}

#[tokio::test]
async fn shard_sees_the_proxy_address_and_the_unix_peer() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mqtt.sock");
    let mut config = config();
    config.listeners[0].options.proxy_protocol.0 = vec![[127, 0, 0, 1].into()];
    let bind = Bind::Unix(path.clone());
    let local = Listener::new("local", bind, AuthMethod::UnixPeer);
    config.listeners.push(local);
    config.limits.max_connections_per_ip = Count::new(1);
    let uid = std::os::unix::fs::MetadataExt::uid(&dir.path().metadata().unwrap());
    config.acl.push(allow(&format!("uid:{uid}"), &["#"], &[]));
    let mut cluster = TestCluster::start(config, 1).await;
    let _first = Client::via_proxy(cluster.front.addr, ConnectOptions::v5("a")).await;
    let refused = Client::via_proxy(cluster.front.addr, ConnectOptions::v5("b")).await;
    assert_eq!(refused.connack_reason(), Some(ReasonCode::QuotaExceeded));
    // The limit applies to each front end, and not again in the shard.
    cluster.config.listeners.pop();
    let other = cluster.add_front().await;
    let _second = Client::via_proxy(other.addr, ConnectOptions::v5("b")).await;
    let mut unix = Client::from_stream(UnixStream::connect(path).await.unwrap(), Version::V5);
    unix.handshake(ConnectOptions::v5("c")).await;

    let sessions = cluster.shard(0).handle.sessions().into_iter();
    let mut addresses: Vec<_> = sessions.filter_map(|session| session.address).collect();
    addresses.sort();
    let proxied = "192.0.2.7:5000";
    assert_eq!(addresses, [proxied, proxied, &format!("uid:{uid}")]);
}

/// A route table without routes, which records the rejections.
#[derive(Debug, Default)]
struct RejectionLog(Mutex<Vec<Rejection>>);

impl RouteTable for RejectionLog {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Err(RouteTableError::SinkTaken)
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        Err(RouteTableError::SinkTaken)
    }

    fn record_rejection(&self, rejection: &Rejection) {
        self.0.lock().push(rejection.clone());
    }
}

#[tokio::test]
async fn client_of_a_shard_without_owner_is_refused_at_the_deadline() {
    let mut config = config();
    config.listeners[0].common.handshake_timeout = Some(Time::new(300));
    let cluster = TestCluster::without_owners(config, 2).await;
    let log = Arc::new(RejectionLog::default());
    let front = cluster.add_front_with(Arc::clone(&log) as _).await;
    let refused = Client::try_connect(front.addr, ConnectOptions::v4("device")).await;
    let code = refused.connack_reason();
    assert_eq!(code, Some(ReasonCode::ServerUnavailable));
    assert_eq!(log.0.lock()[0].cause, "shard_unavailable");
}

#[tokio::test]
async fn handover_disconnects_clients_and_the_next_owner_resumes_them() {
    let mut cluster = TestCluster::start(persistent_config(), 2).await;
    let options = persistent_options(&cluster.id_on(0, "device")).will("will", "x", None);
    let mut client = cluster.connect(options.clone()).await;
    cluster.stop_shard(0).await;
    assert_eq!(client.wait_closed().await, SHUTTING_DOWN);

    // An owner that stops before it has accepted the client does not cost it the connection.
    let mut stopping = cluster.network.listen(0, "mqtt/listener/mqtt");
    let addr = cluster.front.addr;
    let (client, ()) = tokio::join!(Client::connect(addr, options), async {
        drop((stopping.recv().await, stopping));
        cluster.start_shard(0).await;
    });
    assert!(client.session_present());
}

#[tokio::test]
async fn crash_of_a_front_end_publishes_wills_and_of_a_shard_closes_connections() {
    let mut cluster = TestCluster::start(persistent_config(), 2).await;
    let mut watcher = watch_wills(&cluster).await;
    let mut other = cluster.add_front().await;
    let options = persistent_options(&cluster.id_on(0, "device")).will("will", "lost", None);
    let _client = Client::connect(other.addr, options).await;
    other.kill().await;
    assert_eq!(watcher.next_message().await.payload, "lost");
    cluster.kill_shard(0).await;
    assert_eq!(watcher.wait_closed().await, None);
}

#[tokio::test]
async fn drain_of_a_front_end_treats_wills_like_a_restart() {
    for (policy, at_drain, later) in [
        (WillOnShutdown::Keep, &["clean"][..], &["gone"][..]),
        (WillOnShutdown::Publish, &["back", "clean", "gone"], &[]),
    ] {
        let mut config = persistent_config();
        config.listeners[0].options.mqtt.will_on_shutdown = policy;
        let cluster = TestCluster::start(config, 2).await;
        let (mut watcher, draining) = (watch_wills(&cluster).await, cluster.add_front().await);
        let options = |name, expiry| {
            let options = persistent_options(&cluster.id_on(0, name));
            options.expiry(expiry).will("will", name, None)
        };
        let mut clients = Vec::new();
        for (name, expiry) in [("clean", 0), ("back", HOUR), ("gone", HOUR)] {
            clients.push(Client::connect(draining.addr, options(name, expiry)).await);
        }
        let (report, ()) = tokio::join!(draining.stop(), async {
            for mut client in clients {
                assert_eq!(client.wait_closed().await, SHUTTING_DOWN);
            }
        });
        assert_eq!(report.aborted_connections, 0);
        let mut wills = received_wills(&mut watcher).await;
        wills.sort();
        assert_eq!(wills, at_drain);

        let _back = cluster.connect(options("back", HOUR)).await;
        advance_clock(Duration::from_secs(31)).await;
        let pending = &cluster.shard(0).metrics.wills_pending;
        eventually("the wills are due", || pending.get() == 0).await;
        assert_eq!(received_wills(&mut watcher).await, later);
    }
}

#[tokio::test]
async fn drain_of_a_front_end_acknowledges_publishes_in_flight() {
    let routes = MemoryRouteTable::new();
    let probe = routes.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    // The time for a handover does not limit a front end.
    config.drain_timeout = Duration::from_millis(10);
    let mut cluster = TestCluster::without_owners(config.clone(), 1).await;
    cluster.start_shard_with(0, &config, routes).await;
    let draining = cluster.add_front().await;
    let (mut idle, mut busy) = (draining.client("a").await, draining.client("b").await);
    probe.hold();
    let packet_id = busy.publish("t", b"", QoS::AtLeastOnce).await.unwrap();
    probe.next().await;
    tokio::join!(draining.stop(), async move {
        assert_eq!(idle.wait_closed().await, SHUTTING_DOWN);
        busy.assert_silent_for(Duration::from_millis(50)).await;
        probe.release_all();
        assert_eq!(busy.puback().await, (packet_id, ReasonCode::Success));
        assert_eq!(busy.wait_closed().await, SHUTTING_DOWN);
    });
}

#[tokio::test]
async fn drain_reaches_a_shard_that_does_not_read_the_connection() {
    let cluster = TestCluster::start(persistent_config(), 1).await;
    let draining = cluster.add_front().await;
    let mut client = Client::connect(draining.addr, persistent_options("device")).await;
    client.subscribe("t", QoS::AtLeastOnce).await;
    // The shard stops reading, because its acknowledgements wait for the store.
    cluster.disks[0].0.hold_commits();
    let subscribe = b"\x82\x07\x00\x01\x00\x00\x01u\x01".repeat(16_000);
    client.send_raw(&subscribe).await;
    let is_held = || cluster.disks[0].0.held_commits() > 0;
    eventually("the shard waits for its store", is_held).await;
    let closed = async move { client.wait_closed().await };
    assert_eq!(tokio::join!(draining.stop(), closed).1, SHUTTING_DOWN);
}

#[tokio::test]
async fn keep_alive_and_write_stall_apply_through_the_relay() {
    let mut config = config();
    config.listeners[0].options.mqtt.write_stall = Time::new(1000);
    let cluster = TestCluster::start(config, 1).await;
    let mut silent = cluster.connect(ConnectOptions::v5("a").keep_alive(1)).await;
    advance_clock(Duration::from_secs(2)).await;
    let code = silent.wait_closed().await;
    assert_eq!(code, Some(ReasonCode::KeepAliveTimeout));

    let mut stalled = cluster.client_on(0, "stalled").await;
    stalled.subscribe("t", QoS::AtMostOnce).await;
    let mut publisher = cluster.client_on(0, "publisher").await;
    let stalls = cluster.shard(0).metrics.closed(CloseCause::WriteStall);
    for _ in 0..200 {
        if stalls.get() == 0 {
            publisher.publish_acked("t", &vec![0; 500_000]).await;
            advance_clock(Duration::from_millis(200)).await;
        }
    }
    assert_eq!(stalls.get(), 1);
    // The front end closes the socket too, or it would delay the drain.
    drop((silent, publisher));
    for _ in 0..4 {
        advance_clock(Duration::from_secs(2)).await;
    }
    let stopping = tokio::time::Instant::now();
    cluster.front.stop().await;
    assert!(stopping.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn silent_connections_are_evicted_but_clients_that_wait_for_their_shard_are_not() {
    let mut config = config();
    config.limits.max_handshakes = Count::new(2);
    let mut cluster = TestCluster::without_owners(config, 1).await;
    let (addr, metrics) = (cluster.front.addr, Arc::clone(&cluster.front.metrics));
    let mut starting = cluster.network.listen(0, "mqtt/listener/mqtt");
    let (mut waiting, mut channels) = (Vec::new(), Vec::new());
    for id in 1..=4 {
        let mut client = Client::open(addr, Version::V311).await;
        let connect = format!("10 0d 0004 4d515454 04 02 003c 0001 3{id}");
        client.send_hex(&connect).await;
        channels.push(starting.recv().await.unwrap());
        waiting.push(client);
    }
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(Client::open(addr, Version::V5).await);
    }
    assert_eq!(silent[0].wait_closed().await, None);
    cluster.start_shard(0).await;
    for (mut client, channel) in waiting.into_iter().zip(channels) {
        drop(channel);
        assert!(client.next().await.is_some());
        client.ping().await;
    }
    let evicted = metrics.refused(Operation::Connect, RejectionCause::RateLimited);
    assert_eq!(evicted.get(), 1);
}

#[tokio::test]
async fn refusal_is_counted_once_and_a_full_front_end_refuses_new_sessions() {
    let mut config = password_config();
    config.listeners[0].common.max_sessions = Some(Count::new(1));
    let cluster = TestCluster::start(config, 2).await;
    let log_in = async |addr: SocketAddr, shard, password| {
        let options = ConnectOptions::v5(&cluster.id_on(shard, "device"));
        Client::try_connect(addr, options.login("ann", password)).await
    };
    let addr = cluster.front.addr;
    let code = log_in(addr, 0, "wrong").await.connack_reason();
    assert_eq!(code, Some(ReasonCode::BadUserNameOrPassword));
    let refused = |server: &TestServer| server.metrics.refused_total();
    assert_eq!((refused(&cluster.front), refused(cluster.shard(0))), (0, 1));

    let mut first = log_in(addr, 0, "ann").await;
    first.ping().await;
    let code = log_in(addr, 1, "ann").await.connack_reason();
    assert_eq!(code, Some(ReasonCode::QuotaExceeded));
    log_in(addr, 0, "ann").await.ping().await;
    let other = cluster.add_front().await;
    log_in(other.addr, 1, "ann").await.ping().await;
}

#[tokio::test]
async fn reload_adds_and_removes_relayed_listeners() {
    let cluster = TestCluster::start(config(), 1).await;
    let mut extended = config();
    extended.listeners.push(listener("new", "127.0.0.1:0"));
    for removing in [&cluster.front, cluster.shard(0)] {
        cluster.front.reload(&extended).await;
        cluster.shard(0).reload(&extended).await;
        let addr = cluster.front.handle.addresses()[1].1.ip().unwrap();
        let mut client = Client::connect(addr, ConnectOptions::v5("new")).await;
        let mut staying = cluster.client_on(0, "staying").await;
        removing.reload(&config()).await;
        assert_eq!(client.wait_closed().await, SHUTTING_DOWN);
        staying.ping().await;
    }
}

#[tokio::test]
async fn shards_split_the_copies_of_one_store() {
    let mut cluster = TestCluster::without_owners(persistent_config(), 2).await;
    let (ids, disk) = ([0, 1].map(|shard| cluster.id_on(shard, "id")), Disk::new());
    let single = TestServer::with_disk(persistent_config(), &disk).await;
    for (id, filter) in ids.iter().zip(["t", "$share/g/t"]) {
        let options = persistent_options(id).will("will", "x", Some(600));
        let mut client = Client::connect(single.addr, options).await;
        client.subscribe(filter, QoS::AtLeastOnce).await;
    }
    single.wait_offline(2).await;
    let mut publisher = single.client("publisher").await;
    publisher.publish_acked("t", b"queued").await;
    drop(publisher);
    single.stop().await;
    let rows = async |disk: &Disk| disk.0.scan(KeyRange::all(), 100).await.unwrap();
    for index in 0..2 {
        let mut batch = Batch::new();
        for (key, value) in rows(&disk).await {
            batch.push(Write::Put(key, value));
        }
        let commit = cluster.disks[index].0.batch(batch).await.unwrap();
        commit.await.unwrap();
        cluster.start_shard(index).await;
        assert_eq!(client_ids(cluster.shard(index)), ids[index..=index]);
        assert_eq!(cluster.shard(index).metrics.wills_pending.get(), 1);
    }
    for (index, id) in ids.iter().enumerate() {
        let mut client = cluster.connect(persistent_options(id)).await;
        assert_eq!(client.next_message().await.payload, "queued");
        drop(client);
        cluster.stop_shard(index).await;
        let reopened = TestServer::with_disk(persistent_config(), &cluster.disks[index]).await;
        assert_eq!(client_ids(&reopened), ids[index..=index]);
    }
}

#[tokio::test]
async fn fenced_shard_neither_acknowledges_nor_forwards() {
    let cluster = TestCluster::start(persistent_config(), 2).await;
    let mut watcher = cluster.client_on(0, "watcher").await;
    watcher.subscribe("t", QoS::AtMostOnce).await;
    let mut device = cluster.client_on(1, "device").await;
    device.publish_acked("t", b"in time").await;
    watcher.next_message().await;

    cluster.fence_shard(1);
    for topic in ["unused", "t"] {
        device.publish(topic, b"late", QoS::AtLeastOnce).await;
    }
    device.assert_silent_for(Duration::from_millis(100)).await;
    watcher.ping().await;
}
