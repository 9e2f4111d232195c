//! What the broker grants is obeyed. [mqtt 13: limits]

use std::num::NonZeroU16;

use weida_bridge::Outcome;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};
use crate::config::QosCap;

/// A broker with a Receive Maximum of 10 never sees an eleventh message.
#[tokio::test(start_paused = true)]
async fn mqtt_18_38_the_brokers_receive_maximum_is_obeyed() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 64);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 1)]);
    let (_, mut peer) = world.dialled().await;
    peer.accept_with(|connack| connack.properties.receive_maximum = NonZeroU16::new(10))
        .await;
    let mut settled = Vec::new();
    for n in 0..30 {
        let message = envelope("a", &n.to_string());
        settled.push(out.push(message));
    }
    let mut open = std::collections::VecDeque::new();
    for _ in 0..10 {
        open.push_back(peer.expect_publish().await.packet_id.unwrap());
    }
    for _ in 0..20 {
        peer.settle().await;
        peer.puback(open.pop_front().unwrap(), ReasonCode::Success)
            .await;
        open.push_back(peer.expect_publish().await.packet_id.unwrap());
    }
    for packet_id in open {
        peer.puback(packet_id, ReasonCode::Success).await;
    }
    for settled in settled {
        assert_eq!(settled.await, Outcome::Receipt);
    }
    world.stop().await;
}

/// A route above the broker's Maximum QoS does not run, unless its lowering is configured.
#[tokio::test(start_paused = true)]
async fn mqtt_13_4_a_route_above_the_maximum_qos_is_broken_or_lowered() {
    for (cap, reach) in [
        (
            QosCap::Refuse,
            ConnectionState::Failed("the broker does not support the route's QoS; lower to.qos or set mqtt.qos_cap = \"lower\"".into()),
        ),
        (QosCap::Lower, ConnectionState::Connected),
    ] {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 8);
        let mut broker = broker();
        broker.options.mqtt.qos_cap = cap;
        let mut world = World::start(broker, fabric, Vec::new(), vec![sink("out", 2)]);
        let (_, mut peer) = world.dialled().await;
        peer.accept_with(|connack| connack.properties.maximum_qos = Some(QoS::AtLeastOnce))
            .await;
        peer.settle().await;
        assert_eq!(world.fabric.state_of("out"), Some(reach));
        let _settled = out.push(envelope("a", "1"));
        if cap == QosCap::Lower {
            assert_eq!(peer.expect_publish().await.qos, QoS::AtLeastOnce);
        } else {
            peer.settle().await;
        }
        world.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_4_retained_messages_go_where_they_are_kept() {
    for available in [true, false] {
        let fabric = MemoryFabric::new();
        let out = fabric.add_egress("out", 8);
        let mut retaining = sink("out", 1);
        retaining.to.retain = true;
        let mut world = World::start(broker(), fabric, Vec::new(), vec![retaining]);
        let (_, mut peer) = world.dialled().await;
        peer.accept_with(|connack| connack.properties.retain_available = Some(available))
            .await;
        let _settled = out.push(envelope("a", "1"));
        if available {
            assert!(peer.expect_publish().await.retain);
        } else {
            peer.settle().await;
            let why = "the broker does not support retained messages; remove to.retain";
            assert_eq!(
                world.fabric.state_of("out"),
                Some(ConnectionState::Failed(why.into()))
            );
        }
        world.stop().await;
    }
}

/// Server Keep Alive is the one that counts, and aliases are used where the broker has room for them.
#[tokio::test(start_paused = true)]
async fn mqtt_13_4_keep_alive_and_aliases_are_the_brokers() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 0)]);
    let (_, mut peer) = world.dialled().await;
    peer.accept_with(|connack| {
        connack.properties.server_keep_alive_secs = Some(12);
        connack.properties.topic_alias_maximum = Some(1);
    })
    .await;
    for known in [false, true] {
        drop(out.push(envelope("a", "1")).await);
        let publish = peer.expect_publish().await;
        assert!(publish.properties.topic_alias.is_some());
        assert_eq!(publish.topic.is_empty(), known);
    }
    let begun = Instant::now();
    // Nothing is answered from here on: a ping after 12 s, patience for 6 s.
    world.dialled().await;
    let waited = begun.elapsed().as_secs();
    assert!((17..=18).contains(&waited), "{waited}");
    world.stop().await;
}

/// Mosquitto 2.0.11 does so under load. Ending the connection would make it send everything again, and again too much.
#[tokio::test(start_paused = true)]
async fn mqtt_13_a_broker_that_sends_more_than_asked_is_read_on() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut broker = broker();
    broker.options.mqtt.receive_maximum = Count::new(2);
    let mut world = World::start(broker, fabric, vec![source("in", "#", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    for packet_id in 1..=5 {
        peer.publish("a", "x", QoS::AtLeastOnce, packet_id).await;
    }
    peer.settle().await;
    probe.release_all();
    for packet_id in 1..=5 {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    world.stop().await;
}
