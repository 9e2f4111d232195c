//! Tests of the MQTT client's outbox (unacknowledged outgoing messages) and its keep-alive pings.
//! [MQTT5 4.4]

use std::time::Duration;

use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::state::{Heartbeat, HeartbeatAction, NextPacket, Outbox, OutboxAck, request_id};

use crate::state::helpers::{id, publish, start_time};

fn send_next(outbox: &mut Outbox<u32>) -> Option<(u16, bool)> {
    let next = match outbox.next_packet()? {
        NextPacket::Publish(publish) => (publish.packet_id?.get(), publish.dup),
        NextPacket::Release(packet_id) => (packet_id.get(), true),
    };
    outbox.mark_sent().unwrap();
    Some(next)
}

/// A message that is never acknowledged blocks the later message that needs its identifier.
#[test]
fn identifier_is_not_reused_while_in_flight() {
    let mut outbox = Outbox::default();
    outbox.resume(true, 10);
    outbox.push(publish("stuck", QoS::AtLeastOnce, None), 0);
    assert_eq!(send_next(&mut outbox), Some((1, false)));
    let mut finished = 0;
    while outbox.free_slots() > 0 {
        outbox.push(publish("a", QoS::AtLeastOnce, None), 1);
        let (packet_id, _) = send_next(&mut outbox).unwrap();
        assert!((2..=65_279).contains(&packet_id));
        let done = outbox.on_puback(id(packet_id), ReasonCode::Success);
        assert_eq!(done, OutboxAck::Finished(1, ReasonCode::Success));
        finished += 1;
    }
    assert_eq!(
        finished, 65_278,
        "the next message would reuse identifier 1"
    );
    assert!(matches!(
        outbox.on_puback(id(1), ReasonCode::Success),
        OutboxAck::Finished(0, _)
    ));
    for _ in 0..150_000 {
        assert!(outbox.free_slots() > 0);
        outbox.push(publish("a", QoS::AtLeastOnce, None), 1);
        let (packet_id, _) = send_next(&mut outbox).unwrap();
        outbox.on_puback(id(packet_id), ReasonCode::Success);
    }
    assert_eq!((outbox.unfinished(), outbox.on_wire()), (0, 0));
}

/// [MQTT5 4.9]
#[test]
fn resend_respects_a_smaller_window() {
    let mut outbox = Outbox::default();
    outbox.resume(true, 5);
    for n in 0..5 {
        outbox.push(publish("a", QoS::AtLeastOnce, None), n);
        send_next(&mut outbox).unwrap();
    }
    outbox.resume(true, 2);
    assert_eq!(send_next(&mut outbox), Some((1, true)));
    assert_eq!(send_next(&mut outbox), Some((2, true)));
    assert_eq!(outbox.next_packet(), None);
    assert_eq!(outbox.free_slots(), 0);
    assert_eq!(
        outbox.on_puback(id(4), ReasonCode::Success),
        OutboxAck::Unknown,
        "not sent on this connection"
    );
    outbox.on_puback(id(2), ReasonCode::Success);
    assert_eq!(send_next(&mut outbox), Some((3, true)));
    let remaining: Vec<_> = outbox.drain().collect();
    assert_eq!(remaining, [0, 2, 3, 4]);
}

#[test]
fn requests_and_messages_never_share_an_identifier() {
    let ids: std::collections::BTreeSet<_> = (0..1000).map(|n| request_id(n).get()).collect();
    assert_eq!((ids.first(), ids.last()), (Some(&65_280), Some(&65_535)));
    assert_eq!(ids.len(), 256);
}

#[test]
fn any_packet_extends_the_pingresp_deadline() {
    let now = start_time();
    let at = |secs| now + Duration::from_secs(secs);
    let mut heartbeat = Heartbeat::new(30, now);
    assert_eq!(
        heartbeat.poll(at(29)),
        HeartbeatAction::WaitUntil(Some(at(30)))
    );
    assert_eq!(heartbeat.poll(at(30)), HeartbeatAction::SendPing);
    assert_eq!(
        heartbeat.poll(at(30)),
        HeartbeatAction::WaitUntil(Some(at(45)))
    );
    heartbeat.on_packet(at(44));
    assert_eq!(
        heartbeat.poll(at(58)),
        HeartbeatAction::WaitUntil(Some(at(59)))
    );
    assert_eq!(heartbeat.on_pingresp(at(58)), Some(Duration::from_secs(28)));
    assert_eq!(heartbeat.poll(at(60)), HeartbeatAction::SendPing);
    assert_eq!(heartbeat.poll(at(75)), HeartbeatAction::TimedOut);
    assert_eq!(
        Heartbeat::new(0, now).poll(at(9999)),
        HeartbeatAction::WaitUntil(None)
    );
}
