//! Tests of when Will Messages are published.

use std::time::Duration;

use weida_engine::{AckOn, MemoryRouteTable, Outcome};
use weida_mqtt::codec::{Publish, QoS, ReasonCode};

use crate::listener::common::{Client, ConnectOptions, TestServer, allow, config, ingress};

async fn subscribe_to_wills(server: &TestServer) -> Client {
    let mut subscriber = server.client("watch").await;
    subscriber.subscribe("will/#", QoS::AtLeastOnce).await;
    subscriber
}

async fn receive_will(subscriber: &mut Client) -> Publish {
    let will = subscriber.next_message().await;
    subscriber.acknowledge(&will).await;
    will
}

/// Covers a lost connection, DISCONNECT with 0x04 or an error code, and a protocol error.
#[tokio::test]
async fn will_is_published_unless_the_client_disconnects_normally() {
    let server = TestServer::local().await;
    let mut subscriber = subscribe_to_wills(&server).await;
    let with_will = || ConnectOptions::v5("dying").will("will/x", "gone", None);
    let lost = Client::connect(server.addr, with_will()).await;
    drop(lost);
    let will = receive_will(&mut subscriber).await;
    assert_eq!(
        (&will.payload[..], will.qos, will.retain),
        (&b"gone"[..], QoS::AtLeastOnce, false)
    );
    for reason in [ReasonCode::DisconnectWithWill, ReasonCode::UnspecifiedError] {
        let mut client = Client::connect(server.addr, with_will()).await;
        client.disconnect(reason).await;
        receive_will(&mut subscriber).await;
    }
    let mut malformed = Client::connect(server.addr, with_will()).await;
    malformed.send_hex("00 00").await;
    receive_will(&mut subscriber).await;
    let mut normal = Client::connect(server.addr, with_will()).await;
    normal.disconnect(ReasonCode::Success).await;
    normal.wait_closed().await;
    let mut v4 = Client::connect(
        server.addr,
        ConnectOptions::v4("dying").will("will/x", "v4", None),
    )
    .await;
    v4.disconnect(ReasonCode::Success).await;
    v4.wait_closed().await;
    subscriber
        .assert_silent_for(Duration::from_millis(100))
        .await;
}

#[tokio::test]
async fn will_delay_is_capped_by_the_session_expiry() {
    let server = TestServer::local().await;
    let mut subscriber = subscribe_to_wills(&server).await;
    let options = ConnectOptions::v5("dying").will("will/x", "gone", Some(30));
    drop(Client::connect(server.addr, options).await);
    receive_will(&mut subscriber).await;
}

#[tokio::test]
async fn a_takeover_publishes_the_will_once() {
    let server = TestServer::local().await;
    let mut subscriber = subscribe_to_wills(&server).await;
    let _old = Client::connect(
        server.addr,
        ConnectOptions::v5("same").will("will/x", "v5", Some(30)),
    )
    .await;
    let _new = Client::connect(
        server.addr,
        ConnectOptions::v4("same").will("will/x", "v4", None),
    )
    .await;
    assert_eq!(&receive_will(&mut subscriber).await.payload[..], b"v5");
    let _newest = Client::connect(server.addr, ConnectOptions::v4("same")).await;
    assert_eq!(&receive_will(&mut subscriber).await.payload[..], b"v4");
    subscriber
        .assert_silent_for(Duration::from_millis(100))
        .await;
}

#[tokio::test]
async fn a_silent_client_is_closed_and_its_will_published() {
    let server = TestServer::local().await;
    let mut subscriber = subscribe_to_wills(&server).await;
    let options = ConnectOptions::v5("silent")
        .keep_alive(1)
        .will("will/x", "silent", None);
    let mut client = Client::connect(server.addr, options).await;
    let started = tokio::time::Instant::now();
    assert_eq!(
        client.wait_closed().await,
        Some(ReasonCode::KeepAliveTimeout)
    );
    let waited = started.elapsed();
    assert!(waited >= Duration::from_millis(1400), "{waited:?}");
    assert!(waited < Duration::from_millis(2800), "{waited:?}");
    receive_will(&mut subscriber).await;
    assert_eq!(server.metrics.keepalive_timeouts.get(), 1);
}

#[tokio::test]
async fn a_will_is_authorised_and_routed() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.acl = vec![allow("anonymous", &["will/#"], &["#"])];
    config.ingress = vec![ingress("in", "will/#", AckOn::Receipt)];
    let server = TestServer::start(config, route_table).await;
    drop(
        Client::connect(
            server.addr,
            ConnectOptions::v5("a").will("will/x", "routed", None),
        )
        .await,
    );
    assert_eq!(&probe.next().await.payload[..], b"routed");
    for options in [ConnectOptions::v5("b"), ConnectOptions::v4("b")] {
        let refused = Client::try_connect(server.addr, options.will("secret", "", None)).await;
        assert_eq!(refused.connack_reason(), Some(ReasonCode::NotAuthorized));
    }
}

/// [MQTT-3.14.4-3]
#[tokio::test]
async fn disconnect_after_many_pipelined_packets_discards_the_will() {
    let server = TestServer::local().await;
    let mut subscriber = subscribe_to_wills(&server).await;
    for _ in 0..5 {
        let options = ConnectOptions::v4("dying").will("will/x", "gone", None);
        let mut client = Client::connect(server.addr, options).await;
        let mut bytes = Vec::new();
        for id in 1..=4000u16 {
            bytes.extend_from_slice(b"\x32\x05\x00\x01t");
            bytes.extend_from_slice(&id.to_be_bytes());
        }
        bytes.extend_from_slice(b"\xe0\x00");
        client.send_raw(&bytes).await;
        drop(client);
        subscriber
            .assert_silent_for(Duration::from_millis(50))
            .await;
    }
}
