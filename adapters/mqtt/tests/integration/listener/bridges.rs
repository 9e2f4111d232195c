//! Clients that are bridges from a Mosquitto broker.

use weida_engine::config::Size;
use weida_engine::{AckOn, MemoryRouteTable};
use weida_mqtt::codec::{Publish, QoS, ReasonCode, Version};

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, allow, config, egress, envelope, persistent_config,
};
use weida_mqtt::testing::message;

const STATE: &str = "$SYS/broker/connection/site/state";

/// Returns the CONNECT of a bridge with default settings.
fn bridge(version: Version) -> ConnectOptions {
    let mut options = ConnectOptions::new(version, "site")
        .not_clean()
        .will(STATE, "0", None);
    options.connect.bridge = true;
    options.connect.will.as_mut().unwrap().retain = true;
    options
}

fn retained(topic: &str, payload: &[u8]) -> Publish {
    Publish {
        retain: true,
        ..message(topic, payload, QoS::AtLeastOnce)
    }
}

/// Asserts that `site`, which subscribes to all topics, gets only another client's message.
async fn assert_no_echo_and_retain_as_published(server: &TestServer, site: &mut Client) {
    site.publish_acked("from/site", b"").await;
    let mut centre = server.client("centre").await;
    centre.publish_with(retained("from/centre", b"")).await;
    let received = site.next_message().await;
    assert_eq!(
        (received.topic.as_str(), received.retain),
        ("from/centre", true)
    );
}

#[tokio::test]
async fn bridge_of_every_version_gets_no_echo_and_the_retain_flag() {
    for (version, legacy) in [
        (Version::V311, true),
        (Version::V311, false),
        (Version::V5, false),
    ] {
        let server = TestServer::local().await;
        let mut options = bridge(version);
        options.connect.legacy = legacy;
        let mut site = Client::connect(server.addr, options).await;
        site.subscribe("#", QoS::AtMostOnce).await;
        assert_no_echo_and_retain_as_published(&server, &mut site).await;
    }
}

#[tokio::test]
async fn subscriptions_of_a_bridge_keep_their_options_across_a_restart() {
    let disk = Disk::new();
    let mut server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    site.subscribe("#", QoS::AtLeastOnce).await;
    server.kill().await;
    let server = TestServer::with_disk(persistent_config(), &disk).await;
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    assert!(site.session_present());
    assert_no_echo_and_retain_as_published(&server, &mut site).await;
}

#[tokio::test]
async fn routed_message_reaches_a_bridge_with_its_retain_flag() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Sent)];
    config.egress[0].to.retain = true;
    let server = TestServer::start(config, route_table).await;
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    site.subscribe("#", QoS::AtMostOnce).await;
    site.ping().await;
    probe.push(envelope("door", b"open")).await;
    assert!(site.next_message().await.retain);
}

#[tokio::test]
async fn client_that_may_publish_everything_reports_only_its_own_state() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#"], &["$SYS/#"])];
    let server = TestServer::with_config(config).await;
    let mut monitor = server.client("monitor").await;
    monitor.subscribe("$SYS/#", QoS::AtMostOnce).await;
    for id in ["other", "+"] {
        let code = server
            .client(id)
            .await
            .publish_acked(STATE, b"forged")
            .await;
        assert_eq!(code, ReasonCode::NotAuthorized);
    }
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    site.publish_with(retained(STATE, b"1")).await;
    site.puback().await;
    drop(site);
    for state in [b"1", b"0"] {
        assert_eq!(&monitor.next_message().await.payload[..], state);
    }
}

#[tokio::test]
async fn bridge_stays_connected_when_its_will_and_messages_are_rejected() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["site/#"], &["#", "$SYS/#"])];
    config.listeners[0].common.max_message_bytes = Some(Size::new(1024));
    let server = TestServer::with_config(config).await;
    let mut monitor = server.client("monitor").await;
    monitor.subscribe("$SYS/#", QoS::AtMostOnce).await;
    monitor.subscribe("#", QoS::AtMostOnce).await;
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    site.publish_acked(STATE, b"1").await;
    site.publish_acked("elsewhere", b"").await;
    site.publish_acked("site/large", &[0; 1025]).await;
    site.publish_acked(&"site/".repeat(100), b"").await;
    let mut site = Client::connect(server.addr, bridge(Version::V311)).await;
    site.publish_acked("site/ok", b"").await;
    assert_eq!(monitor.next_message().await.topic.as_str(), "site/ok");
    assert_eq!(server.metrics.refused_total(), 4);
}
