//! Session takeover: two connections with the same client ID.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};
use weida_engine::config::{Count, PerSecond};
use weida_engine::engine::{RouteSettings, SpoolPlan};
use weida_engine::metrics::{LossCause, RefusedCause, RefusedOp};
use weida_engine::{
    ConnectionState, DeliveryPlan, Keeps, MaxWait, MemoryRouteTable, Outcome, RouteTable,
};
use weida_mqtt::codec::{QoS, ReasonCode, Version};
use weida_mqtt::metrics::{CloseCause, PublishResult};
use weida_testkit::TIMEOUT;

use crate::listener::common::log::LogCapture;
use crate::listener::common::{
    Client, ConnectOptions, TestServer, config, password_config, push_route,
};

#[tokio::test]
async fn takeover_disconnects_the_old_client_with_0x8e() {
    let server = TestServer::local().await;
    let mut old = server.client("same").await;
    old.subscribe("x", QoS::AtLeastOnce).await;
    let new = server.client("same").await;
    assert!(!new.session_present());
    assert_eq!(old.wait_closed().await, Some(ReasonCode::SessionTakenOver));
    let mut other = server.client("other").await;
    let code = other.publish_acked("x", b"").await;
    assert_eq!(
        code,
        ReasonCode::NoMatchingSubscribers,
        "nothing was inherited"
    );
    assert_eq!(server.metrics.takeovers_same.get(), 1);
    assert_eq!(server.metrics.closed(CloseCause::TakenOver).get(), 1);
    assert_eq!(server.metrics.sessions.get(), 2);
}

#[tokio::test]
async fn takeover_closes_a_v311_client_without_disconnect() {
    let server = TestServer::local().await;
    let mut old = server.client_v4("same").await;
    let _new = server.client("same").await;
    assert_eq!(old.wait_closed().await, None);
}

#[tokio::test]
async fn an_expiry_0_session_is_not_inherited() {
    let server = TestServer::local().await;
    let mut old = Client::connect(server.addr, ConnectOptions::v5("same").not_clean()).await;
    old.subscribe("x", QoS::AtMostOnce).await;
    let mut new = Client::connect(server.addr, ConnectOptions::v5("same").not_clean()).await;
    assert!(!new.session_present());
    new.publish("x", b"", QoS::AtMostOnce).await;
    new.ping().await;
}

/// Covers all combinations of versions and Clean Start.
#[tokio::test]
async fn other_principal_cannot_take_over_a_session() {
    let mut config = password_config();
    config.limits.takeovers_per_minute = Count::new(100);
    let server = TestServer::with_config(config).await;
    let versions = [Version::V311, Version::V5];
    for owner_version in versions {
        for other_version in versions {
            for clean in [true, false] {
                let mut options =
                    ConnectOptions::new(owner_version, "sensor-7").login("ann", "ann");
                options.connect.clean_start = clean;
                let mut owner = Client::connect(server.addr, options).await;
                owner.subscribe("mine/#", QoS::AtLeastOnce).await;
                let mut options =
                    ConnectOptions::new(other_version, "sensor-7").login("bob", "bob");
                options.connect.clean_start = clean;
                let other = Client::try_connect(server.addr, options).await;
                assert_eq!(
                    other.connack_reason(),
                    Some(ReasonCode::ClientIdentifierNotValid)
                );
                owner
                    .publish("mine/x", b"still here", QoS::AtMostOnce)
                    .await;
                assert_eq!(&owner.next_message().await.payload[..], b"still here");
                // The client ID is free once its owner's session has ended.
                owner.disconnect(ReasonCode::Success).await;
                owner.wait_closed().await;
                let mut options =
                    ConnectOptions::new(other_version, "sensor-7").login("bob", "bob");
                options.connect.clean_start = clean;
                let mut successor = Client::connect(server.addr, options).await;
                successor.publish("mine/x", b"", QoS::AtMostOnce).await;
                successor.ping().await;
                successor.disconnect(ReasonCode::Success).await;
                successor.wait_closed().await;
            }
        }
    }
    assert_eq!(server.metrics.takeovers_other.get(), 8);
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Connect, RefusedCause::ClientIdInUse)
            .get(),
        8
    );
}

#[tokio::test]
async fn failed_login_does_not_take_over_a_session() {
    let config = password_config();
    let server = TestServer::with_config(config).await;
    let mut owner =
        Client::connect(server.addr, ConnectOptions::v5("id").login("ann", "ann")).await;
    let attacker =
        Client::try_connect(server.addr, ConnectOptions::v5("id").login("ann", "guess")).await;
    assert_eq!(
        attacker.connack_reason(),
        Some(ReasonCode::BadUserNameOrPassword)
    );
    owner.ping().await;
    assert_eq!(server.metrics.takeovers_same.get(), 0);
}

#[tokio::test]
async fn principal_scoped_client_ids_do_not_collide() {
    let mut config = password_config();
    config.listeners[0].options.client_id_scope = weida_mqtt::config::ClientIdScope::Principal;
    let server = TestServer::with_config(config).await;
    let mut ann = Client::connect(server.addr, ConnectOptions::v5("id").login("ann", "ann")).await;
    let mut bob = Client::connect(server.addr, ConnectOptions::v5("id").login("bob", "bob")).await;
    ann.ping().await;
    bob.ping().await;
}

#[tokio::test]
async fn frequent_takeovers_are_delayed_but_never_refused() {
    let mut config = config();
    config.limits.takeovers_per_minute = Count::new(2);
    let server = TestServer::with_config(config).await;
    let mut left_open = Vec::new();
    for _ in 0..3 {
        left_open.push(server.client("sleeper").await);
    }
    let started = Instant::now();
    server.client("sleeper").await.ping().await;
    assert!(started.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn racing_connects_of_one_id_leave_exactly_one() {
    let mut config = config();
    config.limits.takeovers_per_minute = Count::new(1000);
    let server = TestServer::with_config(config).await;
    let mut clients: Vec<Client> = Vec::new();
    let racing = (0..8).map(|_| Client::connect(server.addr, ConnectOptions::v5("race")));
    clients.extend(futures_util::future::join_all(racing).await);
    let mut taken_over = 0;
    let mut alive = 0;
    for client in &mut clients {
        client.send(&weida_mqtt::codec::Packet::Pingreq).await;
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            assert!(Instant::now() < deadline);
            match client.next().await {
                Some(weida_mqtt::codec::Packet::Pingresp) => {
                    alive += 1;
                    break;
                }
                Some(weida_mqtt::codec::Packet::Disconnect(disconnect)) => {
                    assert_eq!(disconnect.reason, ReasonCode::SessionTakenOver);
                    taken_over += 1;
                    break;
                }
                None => break,
                Some(_) => {}
            }
        }
    }
    assert!(alive >= 1);
    assert_eq!(taken_over + alive, 8);
    weida_testkit::wait_for("one session remains", || server.metrics.sessions.get() == 1).await;
}

#[test]
fn a_takeover_is_logged_with_both_addresses() {
    LogCapture::run(tracing::Level::INFO, async |log| {
        let server = TestServer::local().await;
        let old = server.client("same\"id").await;
        let new = server.client("same\"id").await;
        let old = old.stream.local_addr().unwrap();
        let new = new.stream.local_addr().unwrap();
        let line = log.find("session taken over").unwrap();
        assert!(line.contains(&format!("old_address={old}")), "{line}");
        assert!(line.contains(&format!("new_address={new}")), "{line}");
        assert!(line.contains(r#"claimed_id="same\"id""#), "{line}");
    });
}

/// A QoS 0 PUBLISH of one byte to `data`.
const PUBLISH: &[u8] = b"\x30\x07\x00\x04datax";

/// Returns a server that reads 5,000 publishes at once and then 5,000 per second, so that input
/// waits in the socket, and a subscriber to all topics.
async fn server_that_reads_slowly() -> (TestServer, Client) {
    let mut config = config();
    config.acl[0].rate = Some(weida_engine::access::acl::PublishRate {
        messages_per_second: Some(PerSecond::new(5000.0)),
        ..Default::default()
    });
    let server = TestServer::with_config(config).await;
    let mut reader = server.client("reader").await;
    reader.subscribe("#", QoS::AtMostOnce).await;
    (server, reader)
}

async fn expect_data_without_will(server: &TestServer, reader: &mut Client, count: usize) {
    for _ in 0..count {
        assert_eq!(reader.next_message().await.topic.as_str(), "data");
    }
    server
        .client("marker")
        .await
        .publish_acked("end", b"")
        .await;
    assert_eq!(reader.next_message().await.topic.as_str(), "end");
}

#[tokio::test]
async fn takeover_first_processes_what_the_old_connection_has_sent() {
    let (server, mut reader) = server_that_reads_slowly().await;
    let options = || ConnectOptions::v4("script").will("will", "off", None);
    for _ in 0..3 {
        let mut client = Client::connect(server.addr, options()).await;
        client.send_raw(&PUBLISH.repeat(5500)).await;
        client.disconnect(ReasonCode::Success).await;
    }
    expect_data_without_will(&server, &mut reader, 3 * 5500).await;
    assert_eq!(server.metrics.takeovers_same.get(), 0);
}

#[tokio::test]
async fn input_before_a_reset_is_processed() {
    let (server, mut reader) = server_that_reads_slowly().await;
    let options = ConnectOptions::v4("script").will("will", "off", None);
    let mut client = Client::connect(server.addr, options).await;
    // The server fails to write the client's own copies.
    client.subscribe("data", QoS::AtMostOnce).await;
    client.send_raw(&PUBLISH.repeat(5500)).await;
    client.disconnect(ReasonCode::Success).await;
    drop(client);
    expect_data_without_will(&server, &mut reader, 5500).await;
}

#[tokio::test]
async fn flooding_connection_is_taken_over() {
    let (server, _reader) = server_that_reads_slowly().await;
    let mut old = server.client_v4("same").await;
    let flood = async { while old.stream.write_all(&PUBLISH.repeat(1000)).await.is_ok() {} };
    tokio::join!(flood, server.client_v4("same"));
    assert_eq!(server.metrics.takeovers_same.get(), 1);
}

/// Returns QoS 0 publishes to `data` with these numbers as their payloads.
fn numbered(numbers: Range<u16>) -> Vec<u8> {
    let packet = |number: u16| [b"\x30\x08\x00\x04data", &number.to_be_bytes()[..]].concat();
    numbers.flat_map(packet).collect()
}

/// The short run has ended before the next one connects, and the long ones have not.
#[tokio::test]
async fn slowed_client_that_reconnects_loses_nothing_and_keeps_its_order() {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        plan: DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(MaxWait::WhileMoving)),
        spool: SpoolPlan::DEFAULT,
        can_spool: true,
        spools_only_copies: true,
        buffer_messages: 8,
        max_in_flight: 4,
        ..RouteSettings::default()
    };
    route_table.add_route("in", settings);
    let mut sink = route_table.sink(&"in".into()).unwrap();
    sink.set_state(ConnectionState::Connected);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table.clone()).await;
    let is_slow = Cell::new(true);
    let script = async {
        for numbers in [0..60, 60..500, 500..1000, 1000..1001] {
            let mut client = server.client_v4("script").await;
            client.send_raw(&numbered(numbers)).await;
            client.disconnect(ReasonCode::Success).await;
        }
        is_slow.set(false);
    };
    let destination = async {
        let mut batch = Vec::new();
        for number in 0..=1000_u16 {
            let received = timeout(TIMEOUT, sink.recv_many(&mut batch, 1)).await;
            assert_eq!(received, Ok(Some(1)), "message {number}");
            let delivery = batch.remove(0);
            assert_eq!(delivery.envelope.payload[..], number.to_be_bytes());
            if is_slow.get() {
                sleep(Duration::from_millis(50)).await;
            }
            sink.complete([(delivery.id, Outcome::Receipt)]);
        }
    };
    tokio::join!(script, destination);
    assert_eq!(route_table.counters("in").dropped.total(), 0);
}

#[tokio::test]
async fn messages_that_a_takeover_cannot_wait_for_are_counted() {
    let mut config = config();
    config.acl[0].rate = Some(weida_engine::access::acl::PublishRate {
        messages_per_second: Some(PerSecond::new(10.0)),
        ..Default::default()
    });
    let server = TestServer::with_config(config).await;
    let mut old = server.client_v4("script").await;
    old.send_raw(&numbered(0..200)).await;
    old.disconnect(ReasonCode::Success).await;
    server.client_v4("script").await;
    let metrics = &server.metrics;
    let processed = metrics.published_in(QoS::AtMostOnce, PublishResult::NoSubscriber);
    let lost = metrics.lost(LossCause::ConnectionLost);
    assert!(lost > 0);
    assert_eq!(processed.get() + lost, 200);
}
