//! Tests of protocol violations that depend on the connection's state.

use std::num::NonZeroU16;

use weida_mqtt::codec::{
    Disconnect, DisconnectProperties, MessageProperties, Packet, PublishProperties, QoS,
    ReasonCode, TopicName, UserProperties, Utf8Bytes, Version, Violation, ViolationScope,
};
use weida_mqtt::state::{Event, ServerLimits};

use crate::state::helpers::{connect, connected, connected_with, id, publish, start_time};

fn with_alias(topic: &str, alias: u16) -> Packet {
    let mut publish = publish("t", QoS::AtMostOnce, None);
    publish.topic = if topic.is_empty() {
        TopicName::default()
    } else {
        TopicName::parse(topic).unwrap()
    };
    publish.properties.topic_alias = NonZeroU16::new(alias);
    Packet::Publish(publish)
}

#[test]
fn out_of_range_or_unknown_alias_is_a_violation() {
    let now = start_time();
    let mut connection = connected(Version::V5);
    let Ok(Event::Publish(received)) = connection.on_packet(with_alias("a/b", 16), now) else {
        panic!("16 is the advertised maximum")
    };
    assert_eq!(
        (received.topic.as_str(), received.properties.topic_alias),
        ("a/b", None)
    );
    let Ok(Event::Publish(received)) = connection.on_packet(with_alias("", 16), now) else {
        panic!()
    };
    assert_eq!(received.topic.as_str(), "a/b");

    let violation = connection
        .on_packet(with_alias("a/b", 17), now)
        .unwrap_err();
    assert_eq!(
        violation,
        Violation::TopicAliasRange {
            alias: 17,
            max_alias: 16
        }
    );
    assert_eq!(violation.reason_code(), ReasonCode::TopicAliasInvalid);
    let violation = connected(Version::V5)
        .on_packet(with_alias("", 3), now)
        .unwrap_err();
    assert_eq!(violation, Violation::TopicAliasUnknown { alias: 3 });
    assert_eq!(violation.reason_code(), ReasonCode::ProtocolError);
    assert_eq!(violation.rule(), "topic_alias");
}

#[test]
fn unsupported_qos_or_retain_is_a_violation() {
    let now = start_time();
    let limits = ServerLimits {
        max_qos: QoS::AtLeastOnce,
        retain_available: false,
        ..ServerLimits::default()
    };
    for version in [Version::V311, Version::V5] {
        let mut connection = connected_with(limits, connect(version), now);
        let good = publish("t", QoS::AtLeastOnce, Some(1));
        assert!(
            connection
                .on_packet(Packet::Publish(good.clone()), now)
                .is_ok()
        );
        let mut retained = good.clone();
        retained.retain = true;
        let violation = connection
            .on_packet(Packet::Publish(retained), now)
            .unwrap_err();
        assert_eq!(violation.reason_code(), ReasonCode::RetainNotSupported);
        let qos2 = publish("t", QoS::ExactlyOnce, Some(2));
        let violation = connection
            .on_packet(Packet::Publish(qos2), now)
            .unwrap_err();
        assert_eq!(violation.reason_code(), ReasonCode::QosNotSupported);
        assert_eq!(
            (violation.rule(), violation.scope()),
            ("unsupported_feature", ViolationScope::Connection)
        );
    }
}

#[test]
fn disconnect_may_not_raise_expiry_from_0() {
    let now = start_time();
    let disconnect_with = |secs| {
        Packet::Disconnect(Disconnect {
            reason: ReasonCode::Success,
            properties: DisconnectProperties {
                session_expiry_secs: Some(secs),
                ..DisconnectProperties::default()
            },
        })
    };
    assert!(
        connected(Version::V5)
            .on_packet(disconnect_with(0), now)
            .is_ok()
    );
    let violation = connected(Version::V5)
        .on_packet(disconnect_with(1), now)
        .unwrap_err();
    assert_eq!(violation, Violation::SessionExpiryRaised);
    assert_eq!(violation.reason_code(), ReasonCode::ProtocolError);
    let mut request = connect(Version::V5);
    request.properties.session_expiry_secs = Some(1);
    assert!(
        connected_with(ServerLimits::default(), request, now)
            .on_packet(disconnect_with(9), now)
            .is_ok()
    );
}

#[test]
fn oversized_topic_rejects_only_its_message() {
    let now = start_time();
    let mut connection = connected(Version::V5);
    let fits = "a/".repeat(31) + "a";
    let deep = "a/".repeat(32) + "a";
    let long = "a".repeat(1025);
    let event = connection.on_packet(
        Packet::Publish(publish(&fits, QoS::AtLeastOnce, Some(1))),
        now,
    );
    assert!(matches!(event, Ok(Event::Publish(_))));
    for topic in [&deep, &long, &"/".repeat(60_000)] {
        let packet = Packet::Publish(publish(topic, QoS::AtLeastOnce, Some(2)));
        let Ok(Event::PublishRejected {
            packet_id,
            violation,
            ..
        }) = connection.on_packet(packet, now)
        else {
            panic!("expected a rejected message")
        };
        assert_eq!(packet_id, Some(id(2)));
        assert_eq!(violation.reason_code(), ReasonCode::TopicNameInvalid);
        assert_eq!(
            (violation.rule(), violation.scope()),
            ("topic_too_large", ViolationScope::Message)
        );
    }
    assert_eq!(
        connection.unacknowledged(),
        1,
        "rejected messages use no receive quota"
    );
    // An alias for a rejected topic stays valid, and its messages are rejected too.
    let rejected = connection.on_packet(with_alias(&deep, 1), now);
    assert!(matches!(rejected, Ok(Event::PublishRejected { .. })));
    let again = connection.on_packet(with_alias("", 1), now);
    assert!(
        matches!(again, Ok(Event::PublishRejected { .. })),
        "{again:?}"
    );
}

#[test]
fn oversized_user_properties_reject_only_their_message() {
    let now = start_time();
    let mut connection = connected(Version::V5);
    let mut packet = |pairs: usize, value: &str| {
        let mut user_properties = UserProperties::default();
        for _ in 0..pairs {
            user_properties.push(
                &Utf8Bytes::from_static("k"),
                &Utf8Bytes::parse(value).unwrap(),
            );
        }
        let mut publish = publish("t", QoS::AtMostOnce, None);
        publish.properties = PublishProperties {
            message: MessageProperties {
                user_properties,
                ..MessageProperties::default()
            }
            .into(),
            ..PublishProperties::default()
        };
        connection.on_packet(Packet::Publish(publish), now).unwrap()
    };
    assert!(matches!(packet(1000, "v"), Event::Publish(_)));
    let Event::PublishRejected {
        packet_id: None,
        violation,
        ..
    } = packet(5, &"v".repeat(60_000))
    else {
        panic!("too large")
    };
    assert_eq!(violation.reason_code(), ReasonCode::QuotaExceeded);
}
