//! Tests of MQTT flow control and topic aliases over a socket.

use std::num::NonZeroU16;

use weida_mqtt::codec::{Packet, QoS, ReasonCode, TopicName};
use weida_mqtt::config::SessionExpiry;
use weida_mqtt::metrics::PublishResult;
use weida_testkit::wait_for;

use crate::listener::common::{Client, ConnectOptions, TestServer, config};
use weida_mqtt::testing::message;

const EVERY_QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

/// The server drains the socket instead of resetting it, so the client can read the DISCONNECT.
#[tokio::test]
async fn receive_maximum_disconnect_reaches_a_client_that_keeps_writing() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    for _ in 0..2000 {
        client.publish("x", &[0; 64], QoS::ExactlyOnce).await;
    }
    let reason = client.wait_closed().await;
    assert_eq!(reason, Some(ReasonCode::ReceiveMaximumExceeded));
}

#[tokio::test]
async fn v311_client_has_no_receive_maximum() {
    const MESSAGES: u16 = 3000;
    let server = TestServer::local().await;
    let mut reader = server.client("reader").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = server.client_v4("c").await;
    let mut sent = Vec::new();
    for _ in 0..MESSAGES {
        sent.push(client.publish("x", b"", QoS::ExactlyOnce).await.unwrap());
    }
    for id in &sent {
        assert_eq!(client.pubrec().await.0, *id);
    }
    for id in sent {
        client.release(id).await;
    }
    let accepted = || {
        server
            .metrics
            .published_in(QoS::ExactlyOnce, PublishResult::Ok)
    };
    wait_for("each message is counted once", || {
        accepted().get() == u64::from(MESSAGES)
    })
    .await;
    for _ in 0..MESSAGES {
        reader.next_message().await;
    }
}

#[tokio::test]
async fn outgoing_aliases_are_reused_and_evicted_at_every_qos() {
    let server = TestServer::local().await;
    let mut source = server.client("source").await;
    for first in 0..3 {
        let id = format!("reader-{first}");
        let mut reader = Client::connect(server.addr, ConnectOptions::v5(&id).aliases(1)).await;
        reader.subscribe("long/#", QoS::ExactlyOnce).await;
        for (index, topic) in ["long/a", "long/a", "long/a", "long/b", "long/a"]
            .iter()
            .enumerate()
        {
            let qos = EVERY_QOS[(first + index) % 3];
            source.publish(topic, b"", qos).await;
            let received = reader.next_message().await;
            assert_eq!(received.properties.topic_alias, NonZeroU16::new(1));
            let known = index == 1 || index == 2;
            assert_eq!(
                received.topic.as_str(),
                if known { "" } else { topic },
                "{qos:?}"
            );
            assert_eq!(received.qos, qos);
            match qos {
                QoS::AtMostOnce => {}
                QoS::AtLeastOnce => drop(source.puback().await),
                QoS::ExactlyOnce => {
                    let (id, _) = source.pubrec().await;
                    source.release(id).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn aliases_do_not_survive_a_reconnect() {
    let server = TestServer::local().await;
    let mut with_topic = message("x", b"", QoS::AtLeastOnce);
    with_topic.properties.topic_alias = NonZeroU16::new(1);
    let mut alias_only = with_topic.clone();
    alias_only.topic = TopicName::default();
    let mut client = server.client("c").await;
    for publish in [with_topic, alias_only.clone()] {
        client.publish_with(publish).await;
        client.puback().await;
    }
    drop(client);
    let mut client = server.client("c").await;
    client.publish_with(alias_only).await;
    assert_eq!(client.wait_closed().await, Some(ReasonCode::ProtocolError));
}

#[tokio::test]
async fn ordered_acl_rule_keeps_one_message_in_flight() {
    let mut config = config();
    config.acl[0].ordered = true;
    config.listeners[0].options.anonymous_sessions = Some(true);
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    let server = TestServer::with_config(config).await;
    let options = || ConnectOptions::v5("r").not_clean().expiry(60);
    let mut reader = Client::connect(server.addr, options()).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = server.client("p").await;
    for payload in [b"1", b"2", b"3"] {
        client.publish_acked("x", payload).await;
    }
    let first = reader.next_message().await;
    reader.send(&Packet::Pingreq).await;
    assert_eq!(reader.next().await, Some(Packet::Pingresp), "one in flight");
    reader.acknowledge(&first).await;
    assert_eq!(&reader.next_message().await.payload[..], b"2");
    drop(reader);
    let mut reader = Client::connect(server.addr, options()).await;
    for payload in [b"2", b"3"] {
        let received = reader.next_message().await;
        assert_eq!(&received.payload[..], payload);
        reader.acknowledge(&received).await;
    }
}
