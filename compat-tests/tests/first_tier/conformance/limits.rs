//! Conformance cases for the MQTT 5.0 limits that client and server announce to each other.

use std::num::NonZeroU16;
use std::time::Duration;

use weida_mqtt::codec::{QoS, ReasonCode, TopicName};
use weida_mqtt::testing::{Client, message};

use crate::common::conformance::{TestCase, publish, publish_with, receive, receive_until_end};

/// An alias of 0 or above the maximum closes the connection. Aliases do not outlive their
/// connection.
pub(crate) async fn client_topic_alias(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case.client("reader").await;
    reader.subscribe(&topic, QoS::AtLeastOnce).await;
    let mut writer = case.client("writer").await;
    let max = announced(&writer).topic_alias_maximum.unwrap();
    let aliased = |alias: u16, text: &str| {
        let mut publish = message(&topic, text.as_bytes(), QoS::AtLeastOnce);
        publish.properties.topic_alias = NonZeroU16::new(alias);
        publish
    };
    publish_with(&mut writer, aliased(max, "taught")).await;
    let mut short = aliased(max, "used");
    short.topic = TopicName::default();
    publish_with(&mut writer, short.clone()).await;
    for text in [b"taught", &b"used"[..]] {
        let received = receive(&mut reader).await;
        assert_eq!(
            (received.topic.as_str(), &received.payload[..]),
            (&*topic, text)
        );
    }
    writer.disconnect(ReasonCode::Success).await;
    writer.wait_closed().await;
    let mut again = case.client("writer").await;
    again.publish_with(short).await;
    assert_eq!(again.wait_closed().await, Some(ReasonCode::ProtocolError));
    let mut beyond = case.client("beyond").await;
    beyond.publish_with(aliased(max + 1, "")).await;
    assert_eq!(
        beyond.wait_closed().await,
        Some(ReasonCode::TopicAliasInvalid)
    );
    let mut zero = case.client("zero").await;
    // PUBLISH to "a" with Topic Alias 0.
    zero.send_hex("30 07 00 01 61 03 23 00 00").await;
    assert_eq!(
        zero.wait_closed().await,
        Some(ReasonCode::TopicAliasInvalid)
    );
}

/// A client that allows aliases receives them from the first message on, at every QoS.
pub(crate) async fn server_topic_alias(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case.client_with(case.options("reader").aliases(1)).await;
    reader.subscribe(&topic, QoS::ExactlyOnce).await;
    let mut writer = case.client("writer").await;
    for (index, qos) in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]
        .into_iter()
        .enumerate()
    {
        publish(&mut writer, &topic, "x", qos).await;
        let received = receive(&mut reader).await;
        assert_eq!(received.properties.topic_alias, NonZeroU16::new(1));
        assert_eq!(
            received.topic.as_str(),
            if index == 0 { &*topic } else { "" }
        );
    }
    let mut plain = case.client("plain").await;
    plain.subscribe(&topic, QoS::AtMostOnce).await;
    publish(&mut writer, &topic, "x", QoS::AtMostOnce).await;
    assert_eq!(receive(&mut plain).await.properties.topic_alias, None);
}

/// A message that is too large for the client is skipped. A packet that is too large for the server
/// closes the connection.
pub(crate) async fn maximum_packet_size(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case
        .client_with(case.options("reader").max_packet(64))
        .await;
    reader.subscribe(&topic, QoS::AtLeastOnce).await;
    let mut writer = case.client("writer").await;
    let long = "x".repeat(64);
    for text in ["short", &long, "end"] {
        publish(&mut writer, &topic, text, QoS::AtLeastOnce).await;
    }
    assert_eq!(receive_until_end(&mut reader).await, ["short"]);
    let max = announced(&writer).maximum_packet_bytes.unwrap().get();
    writer
        .publish(&topic, &vec![0; max as usize], QoS::AtMostOnce)
        .await;
    assert_eq!(writer.wait_closed().await, Some(ReasonCode::PacketTooLarge));
}

pub(crate) async fn server_keep_alive(case: &TestCase<'_>) {
    for (requested, expected) in [(120, Some(60)), (60, None), (0, Some(60))] {
        let client = case
            .client_with(case.options("a").keep_alive(requested))
            .await;
        assert_eq!(
            announced(&client).server_keep_alive_secs,
            expected,
            "{requested}"
        );
    }
}

/// The server never exceeds the client's Receive Maximum.
pub(crate) async fn flow_control_toward_the_client(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case
        .client_with(case.options("reader").receive_maximum(2))
        .await;
    reader.subscribe(&topic, QoS::AtLeastOnce).await;
    let mut writer = case.client("writer").await;
    for text in ["0", "1", "2", "3", "end"] {
        publish(&mut writer, &topic, text, QoS::AtLeastOnce).await;
    }
    let open = [reader.next_message().await, reader.next_message().await];
    reader.assert_silent_for(Duration::from_millis(200)).await;
    for publish in &open {
        reader.acknowledge(publish).await;
    }
    assert_eq!(receive_until_end(&mut reader).await, ["2", "3"]);
}

/// Exceeding the server's Receive Maximum causes DISCONNECT 0x93, which arrives before the
/// connection closes.
pub(crate) async fn flow_control_toward_the_server(case: &TestCase<'_>) {
    let mut writer = case.client("writer").await;
    let max = announced(&writer).receive_maximum.unwrap().get();
    for _ in 0..=max {
        // The client never sends PUBREL, so each message stays in flight.
        writer
            .publish(&case.topic("a"), b"x", QoS::ExactlyOnce)
            .await;
    }
    let reason = writer.wait_closed().await;
    assert_eq!(reason, Some(ReasonCode::ReceiveMaximumExceeded));
}

/// If the session ends with the connection, the will is published without its delay.
pub(crate) async fn will_delay_ends_with_the_session(case: &TestCase<'_>) {
    let topic = case.topic("will");
    let mut watcher = case.client("watcher").await;
    watcher.subscribe(&topic, QoS::AtLeastOnce).await;
    let options = case
        .options("cut")
        .expiry(0)
        .will(&topic, "cut", Some(3600));
    drop(case.client_with(options).await);
    // `receive` gives up long before the delay has passed.
    assert_eq!(&receive(&mut watcher).await.payload[..], b"cut");
}

fn announced(client: &Client) -> &weida_mqtt::codec::ConnackProperties {
    &client.connack.as_ref().unwrap().properties
}
