//! Tests of flow control and packet identifiers in the connection state machine.

use std::num::NonZeroU16;

use bytes::BytesMut;
use weida_mqtt::codec::{Ack, Packet, PacketType, QoS, ReasonCode, Version};
use weida_mqtt::state::{AckEffect, Event, InboundQuota, OutboundWindow, SendError, ServerLimits};

use crate::state::helpers::{
    connect, connected, connected_with, id, publish, read_as_client, start_time,
};

#[test]
fn identifiers_follow_the_sequence_and_are_never_0() {
    assert_eq!(OutboundWindow::packet_id(0), id(1));
    assert_eq!(OutboundWindow::packet_id(65_534), id(65_535));
    assert_eq!(OutboundWindow::packet_id(65_535), id(1));
    assert_eq!(
        OutboundWindow::packet_id(u64::MAX),
        id(1),
        "2^64 - 1 is a multiple of 65535"
    );
}

#[test]
fn identifier_in_use_blocks_its_next_sequence_number() {
    let mut window = OutboundWindow::new(10);
    window
        .begin(OutboundWindow::packet_id(5), QoS::AtLeastOnce)
        .unwrap();
    let reused = OutboundWindow::packet_id(5 + 65_535);
    assert!(window.begin(reused, QoS::AtLeastOnce).is_err());
    assert_eq!(window.on_puback(id(6)), AckEffect::Finished);
    assert_eq!(window.begin(reused, QoS::AtLeastOnce), Ok(()));
}

#[test]
fn outbound_qos2_state_transitions() {
    let mut window = OutboundWindow::new(2);
    let one = id(1);
    let two = id(2);
    window.begin(one, QoS::ExactlyOnce).unwrap();
    window.begin(two, QoS::ExactlyOnce).unwrap();
    assert!(window.begin(id(3), QoS::ExactlyOnce).is_err());
    assert_eq!(
        window.on_puback(one),
        AckEffect::Unknown,
        "PUBACK is not for QoS 2"
    );
    assert_eq!(
        window.on_pubcomp(one),
        AckEffect::Unknown,
        "not released yet"
    );
    assert_eq!(
        window.on_pubrec(one, ReasonCode::Success),
        AckEffect::SendPubrel
    );
    assert_eq!(
        window.on_pubrec(one, ReasonCode::Success),
        AckEffect::SendPubrel,
        "repeated"
    );
    assert_eq!(window.on_pubcomp(one), AckEffect::Finished);
    assert_eq!(
        window.on_pubrec(two, ReasonCode::QuotaExceeded),
        AckEffect::Finished
    );
    assert_eq!(window.in_flight(), 0);
}

#[test]
fn in_flight_never_exceeds_the_peers_receive_maximum() {
    let now = start_time();
    let mut request = connect(Version::V5);
    request.properties.receive_maximum = NonZeroU16::new(2);
    let mut connection = connected_with(ServerLimits::default(), request, now);
    let mut wire = BytesMut::new();
    for n in 1..=2 {
        connection
            .publish(&publish("t", QoS::AtLeastOnce, Some(n)), &mut wire)
            .unwrap();
    }
    let written = wire.len();
    let third = connection.publish(&publish("t", QoS::AtLeastOnce, Some(3)), &mut wire);
    assert!(matches!(third, Err(SendError::WindowFull(_))));
    assert_eq!(wire.len(), written, "nothing was written");
    assert!(
        connection
            .publish(&publish("t", QoS::AtMostOnce, None), &mut wire)
            .is_ok()
    );
    let Packet::Publish(first) = read_as_client(Version::V5, &mut wire) else {
        panic!()
    };
    let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::NotAuthorized);
    let event = connection.on_packet(Packet::PubAck(ack), now).unwrap();
    assert_eq!(
        event,
        Event::Acknowledged {
            packet: PacketType::PubAck,
            packet_id: id(1),
            reason: ReasonCode::NotAuthorized
        }
    );
    assert_eq!(connection.in_flight(), 1);
    connection
        .publish(&publish("t", QoS::AtLeastOnce, Some(3)), &mut wire)
        .unwrap();
}

#[test]
fn default_send_windows_depend_on_the_version() {
    for (version, window) in [(Version::V311, 20), (Version::V5, 64)] {
        let mut connection = connected(version);
        let mut wire = BytesMut::new();
        let mut sent = 0;
        while connection
            .publish(&publish("t", QoS::AtLeastOnce, Some(sent + 1)), &mut wire)
            .is_ok()
        {
            sent += 1;
        }
        assert_eq!(sent, window);
    }
}

#[test]
fn oversized_message_uses_no_send_quota() {
    let now = start_time();
    let mut request = connect(Version::V5);
    request.properties.maximum_packet_bytes = std::num::NonZeroU32::new(20);
    let mut connection = connected_with(ServerLimits::default(), request, now);
    let mut wire = BytesMut::new();
    let mut large = publish("t", QoS::AtLeastOnce, Some(1));
    large.payload = vec![0; 64].into();
    assert!(matches!(
        connection.publish(&large, &mut wire),
        Err(SendError::Encode(_))
    ));
    assert_eq!((wire.len(), connection.in_flight()), (0, 0));
    assert!(
        connection
            .publish(&publish("t", QoS::AtLeastOnce, Some(1)), &mut wire)
            .is_ok()
    );
}

#[test]
fn identifier_in_use_is_rejected_only_in_v5() {
    let now = start_time();
    let packet = || Packet::Publish(publish("t", QoS::AtLeastOnce, Some(9)));
    let mut connection = connected(Version::V5);
    connection.on_packet(packet(), now).unwrap();
    let Ok(Event::PublishRejected {
        packet_id,
        violation,
        ..
    }) = connection.on_packet(packet(), now)
    else {
        panic!("expected a rejected message")
    };
    assert_eq!(packet_id, Some(id(9)));
    assert_eq!(violation.reason_code(), ReasonCode::PacketIdentifierInUse);
    let mut connection = connected(Version::V311);
    for _ in 0..2 {
        assert!(matches!(
            connection.on_packet(packet(), now),
            Ok(Event::Publish(_))
        ));
    }
    assert_eq!(connection.unacknowledged(), 1);
}

#[test]
fn unknown_acknowledgements_do_not_close_the_connection() {
    let now = start_time();
    for (version, code) in [
        (Version::V5, ReasonCode::PacketIdentifierNotFound),
        (Version::V311, ReasonCode::Success),
    ] {
        let mut connection = connected(version);
        let ack = || Ack::new(id(5), ReasonCode::Success);
        let event = connection.on_packet(Packet::PubAck(ack()), now).unwrap();
        assert!(matches!(event, Event::Unmatched { .. }));
        let event = connection.on_packet(Packet::PubComp(ack()), now).unwrap();
        assert!(matches!(event, Event::Unmatched { .. }));
        let event = connection.on_packet(Packet::PubRel(ack()), now).unwrap();
        assert_eq!(event, Event::Released { packet_id: id(5) });
        let pubcomp = connection.pubcomp(id(5), false);
        assert_eq!(pubcomp, Packet::PubComp(Ack::new(id(5), code)));
        let event = connection.on_packet(Packet::PubRec(ack()), now).unwrap();
        assert_eq!(event, Event::Reply(Packet::PubRel(Ack::new(id(5), code))));
    }
}

#[test]
fn qos2_publish_uses_receive_quota_until_pubcomp() {
    let now = start_time();
    let mut connection = connected(Version::V5);
    let packet = |qos| Packet::Publish(publish("t", qos, Some(9)));
    for _ in 0..2 {
        let event = connection.on_packet(packet(QoS::ExactlyOnce), now);
        assert!(matches!(event, Ok(Event::Publish(_))));
        connection.pubrec(id(9), ReasonCode::Success);
        assert_eq!(connection.unacknowledged(), 1);
    }
    let event = connection.on_packet(packet(QoS::AtLeastOnce), now);
    assert!(matches!(event, Ok(Event::PublishRejected { .. })), "0x91");
    connection.pubcomp(id(9), true);
    assert_eq!(connection.unacknowledged(), 0);
    connection.on_packet(packet(QoS::ExactlyOnce), now).unwrap();
    connection.pubrec(id(9), ReasonCode::QuotaExceeded);
    assert_eq!(
        connection.unacknowledged(),
        0,
        "a rejection ends the exchange"
    );
}

#[test]
fn resumed_messages_keep_their_identifiers_and_use_send_quota() {
    let mut request = connect(Version::V5);
    request.properties.receive_maximum = NonZeroU16::new(2);
    let mut connection = connected_with(ServerLimits::default(), request, start_time());
    let mut wire = BytesMut::new();
    connection.resume_released(id(7)).unwrap();
    let resent = publish("t", QoS::ExactlyOnce, Some(8));
    connection.publish(&resent, &mut wire).unwrap();
    let sent = read_as_client(Version::V5, &mut wire);
    assert_eq!(sent, Packet::Publish(resent));
    let third = connection.resume_released(id(9));
    assert!(matches!(third, Err(SendError::WindowFull(_))));
    let done = Packet::PubComp(Ack::new(id(7), ReasonCode::Success));
    let event = connection.on_packet(done, start_time()).unwrap();
    assert!(matches!(event, Event::Acknowledged { .. }));
    connection.resume_released(id(9)).unwrap();
}

#[test]
fn quota_counts_open_identifiers() {
    let mut quota = InboundQuota::default();
    for n in 1..=1000 {
        quota.admit(id(n), QoS::AtLeastOnce);
    }
    assert_eq!(quota.open(), 1000);
    assert!(quota.release(id(1)) && !quota.release(id(1)));
}
