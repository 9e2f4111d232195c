//! Tests that the client obeys the limits in the broker's CONNACK.

use std::num::NonZeroU16;

use crate::remedy::for_code;
use weida_engine::{Outcome, Reason};

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};
use crate::config::QosCap;

#[tokio::test(start_paused = true)]
async fn the_brokers_receive_maximum_is_obeyed() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 64);
    let mut fixture = Fixture::start(broker(), route_table, Vec::new(), vec![sink("out", 1)]);
    let (_, mut peer) = fixture.next_dial().await;
    peer.accept_with(|connack| connack.properties.receive_maximum = NonZeroU16::new(10))
        .await;
    let mut outcomes = Vec::new();
    for n in 0..30 {
        let message = envelope("a", &n.to_string());
        outcomes.push(out.push(message));
    }
    let mut open = std::collections::VecDeque::new();
    for _ in 0..10 {
        open.push_back(peer.expect_publish().await.packet_id.unwrap());
    }
    for _ in 0..20 {
        peer.expect_idle().await;
        peer.puback(open.pop_front().unwrap(), ReasonCode::Success)
            .await;
        open.push_back(peer.expect_publish().await.packet_id.unwrap());
    }
    for packet_id in open {
        peer.puback(packet_id, ReasonCode::Success).await;
    }
    for outcome in outcomes {
        assert_eq!(outcome.await, Outcome::Receipt);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn route_above_the_maximum_qos_fails_or_is_lowered() {
    for (cap, state) in [
        (
            QosCap::Refuse,
            ConnectionState::Failed(
                Reason::new("the broker does not support the route's QoS")
                    .or_remedy(for_code(ReasonCode::QosNotSupported)),
            ),
        ),
        (QosCap::Lower, ConnectionState::Connected),
    ] {
        let mut broker = broker();
        broker.options.mqtt.qos_cap = cap;
        let (mut fixture, out) = Fixture::with_sink(broker, sink("out", 2));
        let (_, mut peer) = fixture.next_dial().await;
        peer.accept_with(|connack| connack.properties.maximum_qos = Some(QoS::AtLeastOnce))
            .await;
        peer.expect_idle().await;
        assert_eq!(fixture.route_table.state_of("out"), Some(state));
        let _outcome = out.push(envelope("a", "1"));
        if cap == QosCap::Lower {
            assert_eq!(peer.expect_publish().await.qos, QoS::AtLeastOnce);
        } else {
            peer.expect_idle().await;
        }
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn retaining_route_needs_retain_available() {
    for available in [true, false] {
        let route_table = MemoryRouteTable::new();
        let out = route_table.add_egress("out", 8);
        let mut retaining = sink("out", 1);
        retaining.to.retain = true;
        let mut fixture = Fixture::start(broker(), route_table, Vec::new(), vec![retaining]);
        let (_, mut peer) = fixture.next_dial().await;
        peer.accept_with(|connack| connack.properties.retain_available = Some(available))
            .await;
        let _outcome = out.push(envelope("a", "1"));
        if available {
            assert!(peer.expect_publish().await.retain);
        } else {
            peer.expect_idle().await;
            let reason = Reason::new("the broker does not support retained messages")
                .or_remedy(for_code(ReasonCode::RetainNotSupported));
            assert_eq!(
                fixture.route_table.state_of("out"),
                Some(ConnectionState::Failed(reason))
            );
        }
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_keep_alive_applies_and_offered_topic_aliases_are_not_used() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 0));
    let (_, mut peer) = fixture.next_dial().await;
    peer.accept_with(|connack| {
        connack.properties.server_keep_alive_secs = Some(12);
        connack.properties.topic_alias_maximum = Some(1);
    })
    .await;
    for _ in 0..2 {
        drop(out.push(envelope("a", "1")).await);
        let publish = peer.expect_publish().await;
        assert_eq!(publish.properties.topic_alias, None);
        assert_eq!(publish.topic.as_str(), "a");
    }
    let start = Instant::now();
    // The broker stays silent: 12 s until the ping, and 6 s of timeout.
    fixture.next_dial().await;
    let waited = start.elapsed().as_secs();
    assert!((17..=18).contains(&waited), "{waited}");
    fixture.stop().await;
}

/// Above 1,000 unwritten packets, Mosquitto skips some until the next connection.
#[tokio::test(start_paused = true)]
async fn default_window_is_just_below_the_queue_of_a_stock_mosquitto() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "#", 1));
    let (_, mut peer) = fixture.next_dial().await;
    let window = peer.expect_connect().await.properties.receive_maximum;
    assert_eq!(window, NonZeroU16::new(900));
    fixture.kill().await;
}

/// Mosquitto 2.0.11 does this under load. Disconnecting would only make it resend the same excess.
#[tokio::test(start_paused = true)]
async fn broker_that_exceeds_our_receive_maximum_is_tolerated() {
    let mut broker = broker();
    broker.options.mqtt.receive_maximum = Count::new(2);
    let (mut fixture, probe) = Fixture::with_source(broker, source("in", "#", 1));
    probe.hold();
    let mut peer = fixture.accept_connection(false).await;
    for packet_id in 1..=5 {
        peer.publish("a", "x", QoS::AtLeastOnce, packet_id).await;
    }
    peer.expect_idle().await;
    probe.release_all();
    for packet_id in 1..=5 {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    fixture.stop().await;
}
