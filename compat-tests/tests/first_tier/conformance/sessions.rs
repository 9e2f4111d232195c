//! Conformance cases for persistent MQTT sessions.

use weida_mqtt::codec::{Ack, Packet, QoS, ReasonCode};

use crate::common::conformance::{
    TestCase, persistent, publish, receive, receive_until_end, resumed,
};

/// QoS 1 and 2 messages are queued for a disconnected client, but QoS 0 messages are not.
pub(crate) async fn offline_message_queueing(case: &TestCase<'_>) {
    let mut subscriber = case.client_with(persistent(case, "sleeper")).await;
    assert!(!resumed(&subscriber));
    subscriber
        .subscribe(&case.topic("+"), QoS::ExactlyOnce)
        .await;
    subscriber.disconnect(ReasonCode::Success).await;
    subscriber.wait_closed().await;
    let mut writer = case.client("writer").await;
    for (topic, qos) in [
        ("zero", QoS::AtMostOnce),
        ("one", QoS::AtLeastOnce),
        ("two", QoS::ExactlyOnce),
        ("end", QoS::AtLeastOnce),
    ] {
        publish(&mut writer, &case.topic(topic), topic, qos).await;
    }
    let mut subscriber = case.client_with(persistent(case, "sleeper")).await;
    assert!(resumed(&subscriber));
    assert_eq!(receive_until_end(&mut subscriber).await, ["one", "two"]);
}

/// After a reconnect, unacknowledged messages are resent with DUP and their packet IDs. PUBREL is
/// resent if the client had sent PUBREC.
pub(crate) async fn redelivery_on_reconnect(case: &TestCase<'_>) {
    let topic = case.topic("a");
    let mut reader = case.client_with(persistent(case, "reader")).await;
    reader.subscribe(&topic, QoS::ExactlyOnce).await;
    let mut writer = case.client("writer").await;
    let mut open = Vec::new();
    for (text, qos) in [
        ("answered", QoS::ExactlyOnce),
        ("one", QoS::AtLeastOnce),
        ("two", QoS::ExactlyOnce),
    ] {
        publish(&mut writer, &topic, text, qos).await;
        open.push(reader.next_message().await);
    }
    let received_id = open[0].packet_id.unwrap();
    let ack = Ack::new(received_id, ReasonCode::Success);
    reader.send(&Packet::PubRec(ack)).await;
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, received_id),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    drop(reader);
    let mut reader = case.client_with(persistent(case, "reader")).await;
    assert!(resumed(&reader));
    match reader.next().await {
        Some(Packet::PubRel(ack)) => assert_eq!(ack.packet_id, received_id),
        other => panic!("expected PUBREL, got {other:?}"),
    }
    let ack = Ack::new(received_id, ReasonCode::Success);
    reader.send(&Packet::PubComp(ack)).await;
    for sent in &open[1..] {
        let again = receive(&mut reader).await;
        assert!(again.dup);
        assert_eq!(
            (again.packet_id, again.qos, &again.payload),
            (sent.packet_id, sent.qos, &sent.payload)
        );
    }
    publish(&mut writer, &topic, "end", QoS::AtLeastOnce).await;
    assert!(
        receive_until_end(&mut reader).await.is_empty(),
        "each of them once"
    );
}
