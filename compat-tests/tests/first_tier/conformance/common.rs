//! Conformance cases for behaviour common to MQTT 3.1.1 and 5.0.

use bytes::Bytes;
use weida_mqtt::codec::{QoS, ReasonCode, Version};
use weida_mqtt::testing::{Client, message};

use crate::common::conformance::{TestCase, publish, publish_with, receive, receive_until_end};

const ALL: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

/// A subscriber receives messages at every QoS.
pub(crate) async fn basic(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case.client("reader").await;
    let mut writer = case.client("writer").await;
    let granted = reader.subscribe(&topic, QoS::ExactlyOnce).await;
    assert_eq!(granted, ReasonCode::GrantedQos2);
    for qos in ALL {
        let text = format!("{qos:?}");
        publish(&mut writer, &topic, &text, qos).await;
        let received = receive(&mut reader).await;
        assert_eq!(
            (received.qos, &received.payload[..]),
            (qos, text.as_bytes())
        );
        assert!(!received.retain && !received.dup);
    }
    // A second CONNECT is a protocol error [MQTT-3.1.0-2].
    let again = weida_mqtt::codec::Packet::Connect(Box::new(case.options("writer").connect));
    writer.send(&again).await;
    writer.wait_closed().await;
}

pub(crate) async fn retained_messages(case: &TestCase<'_>) {
    let mut writer = case.client("writer").await;
    for (index, qos) in ALL.into_iter().enumerate() {
        retain(
            &mut writer,
            &case.topic(&format!("kept/{index}")),
            &index.to_string(),
            qos,
        )
        .await;
    }
    let mut reader = case.client("reader").await;
    reader
        .subscribe(&case.topic("kept/+"), QoS::ExactlyOnce)
        .await;
    let mut received = Vec::new();
    for _ in ALL {
        let message = receive(&mut reader).await;
        assert!(message.retain);
        received.push((message.payload, message.qos));
    }
    // QoS 0 messages can overtake the others.
    received.sort_unstable();
    let texts = [&b"0"[..], b"1", b"2"].map(Bytes::from_static);
    let expected: Vec<(Bytes, QoS)> = texts.into_iter().zip(ALL).collect();
    assert_eq!(received, expected);
    for index in 0..ALL.len() {
        retain(
            &mut writer,
            &case.topic(&format!("kept/{index}")),
            "",
            QoS::AtLeastOnce,
        )
        .await;
    }
    let mut late = case.client("late").await;
    late.subscribe(&case.topic("kept/+"), QoS::ExactlyOnce)
        .await;
    publish(&mut writer, &case.topic("kept/x"), "end", QoS::AtLeastOnce).await;
    assert!(receive_until_end(&mut late).await.is_empty());
}

async fn retain(client: &mut Client, topic: &str, payload: &str, qos: QoS) {
    let mut publish = message(topic, payload.as_bytes(), qos);
    publish.retain = true;
    publish_with(client, publish).await;
}

/// MQTT 3.1.1 rejects an empty client ID without a clean session. MQTT 5.0 assigns an ID.
pub(crate) async fn zero_length_client_id(case: &TestCase<'_>) {
    let mut options = case.options("");
    options.connect.client_id = weida_mqtt::codec::ClientId::default();
    let clean = Client::connect(case.gateway.addr, options.clone()).await;
    let persistent = Client::try_connect(case.gateway.addr, options.not_clean()).await;
    let assigned = |client: &Client| {
        let properties = &client.connack.as_ref().unwrap().properties;
        properties.assigned_client_id.clone()
    };
    if case.version == Version::V311 {
        assert_eq!(
            persistent.connack_reason(),
            Some(ReasonCode::ClientIdentifierNotValid)
        );
    } else {
        assert_eq!(persistent.connack_reason(), Some(ReasonCode::Success));
        assert!(assigned(&clean).is_some() && assigned(&clean) != assigned(&persistent));
    }
}

/// A client without subscription identifiers receives one copy, at the highest granted QoS.
pub(crate) async fn overlapping_subscriptions(case: &TestCase<'_>) {
    let mut reader = case.client("reader").await;
    for (filter, qos) in [("#", QoS::ExactlyOnce), ("+", QoS::AtLeastOnce)] {
        reader.subscribe(&case.topic(filter), qos).await;
    }
    let mut writer = case.client("writer").await;
    publish(&mut writer, &case.topic("a"), "once", QoS::ExactlyOnce).await;
    publish(&mut writer, &case.topic("a"), "end", QoS::ExactlyOnce).await;
    let received = receive(&mut reader).await;
    assert_eq!(
        (received.qos, &received.payload[..]),
        (QoS::ExactlyOnce, &b"once"[..])
    );
    assert!(
        receive_until_end(&mut reader).await.is_empty(),
        "no second copy"
    );
}

/// This deliberately differs from the Paho suites: in 5.0 the reason code is 0x87 (Not authorized),
/// where they expect 0x80.
pub(crate) async fn subscribe_failure(case: &TestCase<'_>) {
    let mut client = case.client("reader").await;
    let refused = client.subscribe("test/nosubscribe", QoS::ExactlyOnce).await;
    let expected = if case.version == Version::V5 {
        ReasonCode::NotAuthorized
    } else {
        ReasonCode::UnspecifiedError
    };
    assert_eq!(refused, expected);
    client.ping().await;
}

/// A filter that starts with a wildcard does not match topics that start with `$`. Publishing there
/// does not close the connection.
pub(crate) async fn dollar_topics(case: &TestCase<'_>) {
    let mut reader = case.client("reader").await;
    let filter = format!("+/{}", case.name);
    reader.subscribe(&filter, QoS::ExactlyOnce).await;
    let mut writer = case.client("writer").await;
    publish(
        &mut writer,
        &format!("$a/{}", case.name),
        "hidden",
        QoS::AtLeastOnce,
    )
    .await;
    publish(
        &mut writer,
        &format!("a/{}", case.name),
        "end",
        QoS::AtLeastOnce,
    )
    .await;
    assert!(receive_until_end(&mut reader).await.is_empty());
}

pub(crate) async fn unsubscribe(case: &TestCase<'_>) {
    let mut reader = case.client("reader").await;
    let topics = ["a", "b", "c"].map(|name| case.topic(name));
    for topic in &topics {
        reader.subscribe(topic, QoS::ExactlyOnce).await;
    }
    let unsuback = reader
        .unsubscribe(&[&topics[0], &case.topic("never")])
        .await;
    if case.version == Version::V5 {
        let expected = [ReasonCode::Success, ReasonCode::NoSubscriptionExisted];
        assert_eq!(unsuback.codes, expected);
    }
    let mut writer = case.client("writer").await;
    for (topic, text) in topics.iter().zip(["gone", "here", "end"]) {
        publish(&mut writer, topic, text, QoS::AtLeastOnce).await;
    }
    assert_eq!(receive_until_end(&mut reader).await, ["here"]);
}
