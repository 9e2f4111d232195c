//! Tests of Keep Alive and the handshake deadline.

use std::time::Duration;

use bytes::BytesMut;
use weida_mqtt::codec::{Connect, Packet, ReasonCode, Version, Violation};
use weida_mqtt::state::{AcceptParams, Connection, Event, KeepAlive, ServerLimits, ZeroKeepAlive};

use crate::state::helpers::{connect, connected_with, start_time};

fn connect_with_keep_alive(version: Version, keep_alive_secs: u16) -> Connect {
    Connect {
        keep_alive_secs,
        ..connect(version)
    }
}

#[test]
fn keep_alive_expires_after_one_and_a_half_intervals() {
    let now = start_time();
    let timer = KeepAlive::new(1, now);
    assert_eq!(timer.deadline(), Some(now + Duration::from_millis(1500)));
    assert!(!timer.is_expired(now + Duration::from_millis(1499)));
    assert!(timer.is_expired(now + Duration::from_millis(1500)));
    assert_eq!(KeepAlive::new(0, now).deadline(), None);
    assert_eq!(
        KeepAlive::new(u16::MAX, now).deadline(),
        Some(now + Duration::from_millis(98_302_500))
    );
}

#[test]
fn slow_upload_outlasts_keep_alive_but_a_trickle_does_not() {
    for (bytes_per_second, expected) in [(1000, None), (10, Some(Violation::KeepAliveTimeout))] {
        let mut now = start_time();
        let connect = connect_with_keep_alive(Version::V311, 10);
        let mut connection = connected_with(ServerLimits::default(), connect, now);
        // The start of a PUBLISH of 512 KiB.
        let mut input = BytesMut::from(&[0x30, 0x80, 0x80, 0x20, 0, 1, b't'][..]);
        let timeout = (0..100).find_map(|_| {
            now += Duration::from_secs(1);
            input.resize(input.len() + bytes_per_second, 0);
            assert_eq!(connection.receive(&mut input, now), Ok(None));
            connection.on_timeout(now)
        });
        assert_eq!(timeout, expected);
    }
}

#[test]
fn small_packet_resets_keep_alive_only_when_complete() {
    let now = start_time();
    let mut connection = connected_with(
        ServerLimits::default(),
        connect_with_keep_alive(Version::V5, 10),
        now,
    );
    let late = now + Duration::from_secs(14);
    let mut half = BytesMut::from(&[0xc0][..]);
    assert_eq!(connection.receive(&mut half, late), Ok(None));
    assert_eq!(
        connection.next_deadline(),
        Some(now + Duration::from_secs(15)),
        "a partial packet does not reset the timer"
    );
    half.extend_from_slice(&[0]);
    assert_eq!(
        connection.receive(&mut half, late),
        Ok(Some(Event::Reply(Packet::Pingresp)))
    );
    assert_eq!(
        connection.next_deadline(),
        Some(late + Duration::from_secs(15))
    );
    assert_eq!(connection.on_timeout(late + Duration::from_secs(14)), None);
    let violation = connection
        .on_timeout(late + Duration::from_secs(15))
        .unwrap();
    assert_eq!(violation, Violation::KeepAliveTimeout);
    let Some(Packet::Disconnect(last)) = connection.close(violation.reason_code()) else {
        panic!()
    };
    assert_eq!(last.reason, ReasonCode::KeepAliveTimeout);
    assert_eq!(connection.next_deadline(), None);
}

#[test]
fn server_keep_alive_overrides_zero_and_excessive_values() {
    let now = start_time();
    let allow = ServerLimits {
        keep_alive_zero: ZeroKeepAlive::Allow,
        ..ServerLimits::default()
    };
    let short = ServerLimits {
        keep_alive_max_secs: 60,
        ..ServerLimits::default()
    };
    for (limits, version, requested, announced, timeout_secs) in [
        (
            ServerLimits::default(),
            Version::V5,
            0,
            Some(1200),
            Some(1800),
        ),
        (allow, Version::V5, 0, None, None),
        (short, Version::V5, 120, Some(60), Some(90)),
        (short, Version::V5, 60, None, Some(90)),
        (short, Version::V311, 120, None, Some(180)),
        // 3.1.1 has no Server Keep Alive, so the one-hour idle limit applies.
        (
            ServerLimits::default(),
            Version::V311,
            0,
            None,
            Some(365 * 86_400),
        ),
    ] {
        let mut connection = Connection::new(limits, now);
        let packet = Packet::Connect(Box::new(connect_with_keep_alive(version, requested)));
        let mut wire = BytesMut::new();
        weida_mqtt::codec::Encoder::new(version)
            .encode(&packet, &mut wire)
            .unwrap();
        connection.receive(&mut wire, now).unwrap();
        let Packet::Connack(connack) = connection.accept(AcceptParams::default(), now) else {
            panic!()
        };
        assert_eq!(
            connack.properties.server_keep_alive_secs, announced,
            "{version:?} {requested}"
        );
        let deadline = timeout_secs.map(|secs| now + Duration::from_secs(secs));
        assert_eq!(
            connection.next_deadline(),
            deadline,
            "{version:?} {requested}"
        );
    }
}

#[test]
fn connect_timeout_closes_without_a_connack() {
    let now = start_time();
    let deadline = now + Duration::from_secs(5);
    let mut connection = Connection::new(ServerLimits::default(), deadline);
    let mut partial = BytesMut::from(&[0x10][..]);
    assert_eq!(connection.receive(&mut partial, now), Ok(None));
    assert_eq!(
        connection.next_deadline(),
        Some(deadline),
        "partial input does not extend the deadline"
    );
    assert_eq!(connection.on_timeout(now), None);
    let violation = connection.on_timeout(deadline).unwrap();
    assert_eq!(violation, Violation::ConnectTimeout);
    assert_eq!(connection.close(violation.reason_code()), None);
}
