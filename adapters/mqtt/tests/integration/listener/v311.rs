//! Behaviour specific to MQTT 3.1.1, which has no CONNACK properties or reason codes.

use weida_engine::config::Count;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{MemoryRouteTable, Outcome, Refusal};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::V3DenyAction;
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::listener::common::{TestServer, allow, config, push_route};
use weida_mqtt::testing::message;

/// A 3.1.1 connection is closed without a reason, and a 5.0 client gets 0x9B or 0x9A.
#[tokio::test]
async fn unsupported_qos_or_retain_closes_the_connection() {
    let mut config = config();
    config.listeners[0].options.mqtt.max_qos = Count::new(1);
    config.listeners[0].options.mqtt.retain = false;
    let server = TestServer::with_config(config).await;
    let mut retained = message("x", b"", QoS::AtMostOnce);
    retained.retain = true;
    let qos2 = message("x", b"", QoS::ExactlyOnce);
    for (publish, code) in [
        (qos2, ReasonCode::QosNotSupported),
        (retained, ReasonCode::RetainNotSupported),
    ] {
        let mut v5 = server.client("v5").await;
        v5.publish_with(publish.clone()).await;
        assert_eq!(v5.wait_closed().await, Some(code));
        let mut v4 = server.client_v4("v4").await;
        v4.ping().await;
        v4.publish_with(publish).await;
        assert_eq!(v4.wait_closed().await, None);
    }
    assert_eq!(server.metrics.closed(CloseCause::Unsupported).get(), 4);
    assert_eq!(server.metrics.malformed_count("unsupported_feature"), 4);
}

#[tokio::test]
async fn rejected_publish_follows_v3_deny_action() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["ok/#"], &["#"])];
    let server = TestServer::with_config(config.clone()).await;
    let mut v4 = server.client_v4("v4").await;
    v4.publish_acked("ok/x", b"").await;
    v4.publish("secret", b"", QoS::AtMostOnce).await;
    v4.ping().await;
    v4.publish("secret", b"", QoS::AtLeastOnce).await;
    assert_eq!(v4.wait_closed().await, None);
    assert_eq!(server.metrics.closed(CloseCause::Refused).get(), 1);
    config.listeners[0].options.v3_deny_action = V3DenyAction::Drop;
    let server = TestServer::with_config(config).await;
    let mut v4 = server.client_v4("v4").await;
    assert_eq!(v4.publish_acked("secret", b"").await, ReasonCode::Success);
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Publish, RefusedCause::NotAuthorized)
            .get(),
        1
    );
}

/// Such clients are detected by TCP keep-alive and by `idle_max`.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn client_without_keep_alive_is_closed_when_idle() {
    use weida_engine::config::Time;

    use crate::listener::common::{Client, ConnectOptions};

    let mut config = config();
    config.listeners[0].options.mqtt.idle_max = Time::new(2000);
    let server = TestServer::with_config(config).await;
    let silent = ConnectOptions::v4("silent").keep_alive(0);
    let mut silent = Client::connect(server.addr, silent).await;
    let local = silent.stream.local_addr().unwrap();
    let endpoints = format!(":{:04X} 0100007F:{:04X} ", server.addr.port(), local.port());
    wait_for("the keep-alive timer runs", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let socket = sockets
            .lines()
            .find(|line| line.contains(&endpoints))
            .unwrap();
        // The sixth column is the active timer, and 02 means keep-alive.
        socket.split_whitespace().nth(5).unwrap().starts_with("02:")
    })
    .await;
    assert_eq!(silent.wait_closed().await, None);
    assert_eq!(server.metrics.keepalive_timeouts.get(), 1);
}

/// An indeterminate outcome sends no PUBACK and keeps the connection open.
#[tokio::test]
async fn route_rejection_closes_the_connection() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut v4 = server.client_v4("v4").await;
    v4.publish_acked("x", b"").await;
    probe.set_outcome(Outcome::Refused(Refusal::UnknownEndpoint));
    v4.publish_acked("x", b"").await;
    probe.set_outcome(Outcome::Indeterminate);
    v4.publish("x", b"", QoS::AtLeastOnce).await;
    v4.ping().await;
    probe.set_outcome(Outcome::Refused(Refusal::Rejected));
    v4.publish("x", b"", QoS::AtLeastOnce).await;
    assert_eq!(v4.wait_closed().await, None);
    assert_eq!(server.metrics.closed(CloseCause::Refused).get(), 1);
}

#[tokio::test]
async fn reused_packet_id_is_forwarded_again() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut v4 = server.client_v4("v4").await;
    let mut v5 = server.client("v5").await;
    probe.hold();
    let mut publish = message("x", b"", QoS::AtLeastOnce);
    publish.packet_id = weida_mqtt::codec::PacketId::new(7);
    v4.publish_with(publish.clone()).await;
    publish.dup = true;
    v4.publish_with(publish.clone()).await;
    publish.dup = false;
    v5.publish_with(publish.clone()).await;
    v5.publish_with(publish.clone()).await;
    assert_eq!(
        v5.puback().await,
        (
            publish.packet_id.unwrap(),
            ReasonCode::PacketIdentifierInUse
        )
    );
    wait_for("three messages are forwarded", || probe.seen() == 3).await;
    probe.release_all();
    assert_eq!(v5.puback().await.1, ReasonCode::Success);
    v4.puback().await;
    v4.puback().await;
    assert_eq!(server.metrics.dup_in.get(), 1);
}
