//! Behaviour specific to MQTT 3.1.

use weida_mqtt::codec::{Packet, QoS, ReasonCode, Version};

use crate::listener::common::{
    Client, ConnectOptions, TestServer, allow, config, persistent_config,
};

fn v31(id: &str) -> ConnectOptions {
    let mut options = ConnectOptions::v4(id);
    options.connect.legacy = true;
    options
}

#[tokio::test]
async fn session_resumes_without_the_session_present_flag() {
    let server = TestServer::with_config(persistent_config()).await;
    let options = || v31("an-id-that-is-longer-than-23-characters").not_clean();
    let mut meter = Client::connect(server.addr, options()).await;
    meter.subscribe("cmd", QoS::AtLeastOnce).await;
    drop(meter);
    server.wait_offline(1).await;
    server
        .client("other")
        .await
        .publish_acked("cmd", b"on")
        .await;
    let mut meter = Client::connect(server.addr, options()).await;
    assert!(!meter.session_present());
    assert_eq!(&meter.next_message().await.payload[..], b"on");
}

#[tokio::test]
async fn flags_that_3_1_1_forbids_are_accepted() {
    let server = TestServer::local().await;
    let mut client = Client::open(server.addr, Version::V311).await;
    for (packet, reply) in [
        // A will QoS without a will, and credentials that are announced but missing.
        ("10 0f 0006 4d5149736470 03 ca 003c 0001 61", "CONNACK"),
        // All of these have DUP.
        ("8a 06 0001 0001 78 00", "SUBACK"),
        ("38 03 0001 78", "PUBLISH"),
        ("aa 05 0002 0001 78", "UNSUBACK"),
        ("3c 05 0001 78 0003", "PUBREC"),
        ("6a 02 0003", "PUBCOMP"),
    ] {
        client.send_hex(packet).await;
        let received = client.next().await.as_ref().map(Packet::packet_type);
        assert_eq!(received.expect(reply).to_string(), reply);
    }
}

#[tokio::test]
async fn denied_subscription_is_acknowledged_and_receives_nothing() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#"], &["open"])];
    let server = TestServer::with_config(config).await;
    let mut client = Client::connect(server.addr, v31("meter")).await;
    for topic in ["secret", "open"] {
        assert_eq!(
            client.subscribe(topic, QoS::AtLeastOnce).await,
            ReasonCode::GrantedQos1
        );
        client.publish(topic, b"", QoS::AtMostOnce).await;
    }
    assert_eq!(client.next_message().await.topic.as_str(), "open");
}
