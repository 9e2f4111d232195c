//! Tests of the server's CONNECT and CONNACK handshake.

use bytes::BytesMut;
use weida_mqtt::codec::{
    ClientId, Connect, Packet, QoS, ReasonCode, SubscribeOptions, Subscription, TopicFilter,
    TopicName, Utf8Bytes, Version, Will, WillProperties,
};
use weida_mqtt::state::{AcceptParams, Connection, Event, ServerLimits};

use crate::state::helpers::{connect, start_time};

/// Returns the reason code with which `connect` is refused, if any.
fn refusal_code(limits: ServerLimits, connect: Connect) -> Option<ReasonCode> {
    let now = start_time();
    let mut connection = Connection::new(limits, now);
    match connection.on_packet(Packet::Connect(Box::new(connect)), now) {
        Ok(Event::Connect(_)) => None,
        Ok(other) => panic!("{other:?}"),
        Err(violation) => Some(violation.reason_code()),
    }
}

#[test]
fn connack_advertises_limits_and_disabled_features() {
    let now = start_time();
    let limits = ServerLimits {
        max_qos: QoS::AtLeastOnce,
        retain_available: false,
        ..ServerLimits::default()
    };
    let mut request = connect(Version::V5);
    request.properties.session_expiry_secs = Some(300);
    let mut connection = Connection::new(limits, now);
    connection
        .on_packet(Packet::Connect(Box::new(request)), now)
        .unwrap();
    let params = AcceptParams {
        assigned_client_id: Some(ClientId::parse("auto-1").unwrap()),
        ..AcceptParams::default()
    };
    let Packet::Connack(connack) = connection.accept(params, now) else {
        panic!()
    };
    let properties = &connack.properties;
    assert_eq!(
        properties.session_expiry_secs,
        Some(0),
        "the expiry was clamped, so CONNACK reports it"
    );
    assert_eq!(properties.maximum_qos, Some(QoS::AtLeastOnce));
    assert_eq!(properties.retain_available, Some(false));
    assert_eq!(
        properties.wildcard_subscription_available, None,
        "default values are omitted"
    );
    assert_eq!(properties.receive_maximum.map(|n| n.get()), Some(64));
    assert_eq!(
        properties.maximum_packet_bytes.map(|n| n.get()),
        Some(1_114_112)
    );
    assert_eq!(properties.topic_alias_maximum, Some(16));
    assert_eq!(
        properties.assigned_client_id.as_ref().map(ClientId::as_str),
        Some("auto-1")
    );
}

#[test]
fn invalid_connect_is_refused_in_both_versions() {
    let limits = ServerLimits {
        max_qos: QoS::AtLeastOnce,
        retain_available: false,
        ..ServerLimits::default()
    };
    let will = |qos, retain, topic: &str| Will {
        topic: TopicName::parse(topic).unwrap(),
        payload: bytes::Bytes::new(),
        qos,
        retain,
        properties: WillProperties::default(),
    };
    let with_will = |version, will| Connect {
        will: Some(will),
        ..connect(version)
    };
    for version in [Version::V311, Version::V5] {
        let valid = with_will(version, will(QoS::AtLeastOnce, false, "w"));
        assert_eq!(refusal_code(limits, valid), None);
        let qos = with_will(version, will(QoS::ExactlyOnce, false, "w"));
        assert_eq!(refusal_code(limits, qos), Some(ReasonCode::QosNotSupported));
        let retain = with_will(version, will(QoS::AtMostOnce, true, "w"));
        assert_eq!(
            refusal_code(limits, retain),
            Some(ReasonCode::RetainNotSupported)
        );
        let deep = with_will(version, will(QoS::AtMostOnce, false, &"/".repeat(40)));
        assert_eq!(
            refusal_code(limits, deep),
            Some(ReasonCode::TopicNameInvalid)
        );
    }
    let empty = |version, clean_start| Connect {
        clean_start,
        ..Connect::new(version, ClientId::default())
    };
    assert_eq!(refusal_code(limits, empty(Version::V311, true)), None);
    let code = refusal_code(limits, empty(Version::V311, false));
    assert_eq!(code, Some(ReasonCode::ClientIdentifierNotValid));
    assert_eq!(
        refusal_code(limits, empty(Version::V5, false)),
        None,
        "an id is assigned"
    );
    let mut method = connect(Version::V5);
    method.properties.authentication_method = Some(Utf8Bytes::from_static("GS2-KRB5"));
    assert_eq!(
        refusal_code(limits, method),
        Some(ReasonCode::BadAuthenticationMethod)
    );
}

#[test]
fn refusal_is_encoded_in_the_clients_version() {
    let now = start_time();
    for (version, reason, wire) in [
        (
            Version::V311,
            ReasonCode::BadUserNameOrPassword,
            Some(&b"\x20\x02\x00\x04"[..]),
        ),
        (
            Version::V311,
            ReasonCode::QuotaExceeded,
            Some(b"\x20\x02\x00\x03"),
        ),
        (
            Version::V311,
            ReasonCode::ConnectionRateExceeded,
            Some(b"\x20\x02\x00\x03"),
        ),
        (Version::V311, ReasonCode::Banned, Some(b"\x20\x02\x00\x05")),
        (Version::V311, ReasonCode::PacketTooLarge, None),
        (
            Version::V5,
            ReasonCode::Banned,
            Some(b"\x20\x03\x00\x8a\x00"),
        ),
        (
            Version::V5,
            ReasonCode::NotAuthorized,
            Some(b"\x20\x03\x00\x87\x00"),
        ),
    ] {
        let mut connection = Connection::new(ServerLimits::default(), now);
        let packet = Packet::Connect(Box::new(connect(version)));
        let mut input = BytesMut::new();
        weida_mqtt::codec::Encoder::new(version)
            .encode(&packet, &mut input)
            .unwrap();
        connection.receive(&mut input, now).unwrap();
        let last = connection.close(reason);
        let mut output = BytesMut::new();
        if let Some(packet) = &last {
            connection.write(packet, &mut output).unwrap();
        }
        assert_eq!(last.map(|_| &output[..]), wire, "{version:?} {reason:?}");
        assert_eq!(connection.state(), "closing");
    }
}

#[test]
fn unsupported_levels_get_a_compatible_connack() {
    let now = start_time();
    for (input, expected) in [
        (
            &b"\x10\x0d\x00\x04MQTT\x03\x02\x00\x3c\x00\x01a"[..],
            Some(&b"\x20\x02\x00\x01"[..]),
        ),
        (
            b"\x10\x0e\x00\x04MQTT\x06\x02\x00\x3c\x00\x00\x01a",
            Some(b"\x20\x03\x00\x84\x00"),
        ),
        (b"\x10\x0d\x00\x04HTTP\x04\x02\x00\x3c\x00\x01a", None),
        (b"GET / HTTP/1.1\r\n\r\n", None),
    ] {
        let mut connection = Connection::new(ServerLimits::default(), now);
        let violation = connection
            .receive(&mut BytesMut::from(input), now)
            .unwrap_err();
        let mut output = BytesMut::new();
        let last = connection.close(violation.reason_code());
        if let Some(packet) = &last {
            let version = connection.version().unwrap();
            weida_mqtt::codec::Encoder::new(version)
                .encode(packet, &mut output)
                .unwrap();
        }
        assert_eq!(last.map(|_| &output[..]), expected, "{input:?}");
    }
}

#[test]
fn pipelined_packets_wait_for_authentication() {
    let now = start_time();
    let mut connection = Connection::new(ServerLimits::default(), now);
    let mut input = BytesMut::from(&b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a\xc0\x00"[..]);
    assert!(matches!(
        connection.receive(&mut input, now),
        Ok(Some(Event::Connect(_)))
    ));
    assert_eq!(connection.receive(&mut input, now), Ok(None));
    assert_eq!(&input[..], b"\xc0\x00", "the PINGREQ stays in the buffer");
    connection.accept(AcceptParams::default(), now);
    assert_eq!(
        connection.receive(&mut input, now),
        Ok(Some(Event::Reply(Packet::Pingresp)))
    );
}

#[test]
fn invalid_or_too_deep_filters_are_rejected() {
    let error = |filter: &str| {
        ServerLimits::default().subscription_error(&Subscription {
            filter: TopicFilter::from_text(Utf8Bytes::parse(filter).unwrap()),
            options: SubscribeOptions::default(),
        })
    };
    for filter in ["a", "a/#", "$share/g/+"] {
        assert_eq!(error(filter), None, "{filter}");
    }
    for filter in ["a#", &("a/".repeat(32) + "a")] {
        assert_eq!(
            error(filter),
            Some(ReasonCode::TopicFilterInvalid),
            "{filter}"
        );
    }
}
