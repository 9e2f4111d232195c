//! What is not to run in circles, and what is not to come twice. [mqtt 13: loops, retained]

use weida_bridge::Outcome;

use super::*;
use crate::codec::{Packet, QoS, UserProperties, Utf8Bytes};

/// The mark of the gateways a message went through crosses both ways; names that only gateways write do not.
#[tokio::test(start_paused = true)]
async fn mqtt_13_11_the_mark_crosses_both_ways() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(
        broker(),
        fabric,
        vec![source("in", "a", 1)],
        vec![sink("out", 1)],
    );
    let mut peer = world.connected(false).await;
    let mut marked = envelope("a", "1");
    marked.via.push([7; 8]).unwrap();
    let _settled = out.push(marked);
    let publish = peer.expect_publish().await;
    let properties = &publish.properties.message.user_properties;
    let seen: Vec<_> = properties.iter().collect();
    assert_eq!(seen, [("weida-via", "0707070707070707")]);

    let mut back = peer::publish("a", "1", QoS::AtLeastOnce, 1);
    let mut properties = UserProperties::default();
    for (name, value) in [("weida-via", "0707070707070707"), ("weida-peer", "forged")] {
        properties.push(
            &Utf8Bytes::from_static(name),
            &Utf8Bytes::from_static(value),
        );
    }
    back.properties.message.user_properties = properties;
    peer.write(&Packet::Publish(back)).await;
    let envelope = probe.next().await;
    assert!(envelope.via.contains([7; 8]));
    assert!(envelope.meta.get("weida-peer").is_none());
    assert_eq!(world.metrics.reserved_meta_removed.get(), 1);
    world.stop().await;
}

/// 3.1.1 carries no marks, so our own message is recognized by its content, once.
#[tokio::test(start_paused = true)]
async fn mqtt_13_11_an_unmarked_echo_gets_its_marks_back_once() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let out = fabric.add_egress("out", 8);
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let mut world = World::start(
        broker,
        fabric,
        vec![source("in", "a", 1)],
        vec![sink("out", 1)],
    );
    let mut peer = world.connected(false).await;
    let mut marked = envelope("a", "1");
    marked.via.push([7; 8]).unwrap();
    let _settled = out.push(marked);
    peer.expect_publish().await;
    for (packet_id, marks) in [(1, 1), (2, 0)] {
        peer.publish("a", "1", QoS::AtLeastOnce, packet_id).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        assert_eq!(probe.next().await.via.len(), marks);
    }
    assert_eq!(world.metrics.echoes.get(), 1);
    world.stop().await;
}

/// After an outage unchanged retained values do not cross again, and one that is gone is cleared.
#[tokio::test(start_paused = true)]
async fn mqtt_13_12_a_retained_set_is_compared_after_an_outage() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut broker = broker();
    broker.options.mqtt.retain_sync = true;
    let mut world = World::start(broker, fabric, vec![source("in", "#", 1)], Vec::new());
    let sets: [&[(&str, &str)]; 2] = [
        &[("a", "1"), ("b", "1"), ("c", "1")],
        &[("a", "1"), ("b", "2")],
    ];
    let mut crossed = Vec::new();
    for set in sets {
        let mut peer = world.connected(true).await;
        peer.settle().await;
        for (at, (topic, payload)) in set.iter().enumerate() {
            let packet_id = u16::try_from(at + 1).unwrap();
            let mut publish = peer::publish(topic, payload, QoS::AtLeastOnce, packet_id);
            publish.retain = true;
            peer.write(&Packet::Publish(publish)).await;
            assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        }
        let quiet = timeout(Duration::from_secs(5), peer.next()).await;
        assert!(quiet.is_err());
        while let Some(envelope) = probe.try_next() {
            assert_eq!(envelope.meta.get("mqtt.retain"), Some("1"));
            let payload = String::from_utf8(envelope.payload.to_vec()).unwrap();
            crossed.push(format!("{}={payload}", envelope.topic.as_str()));
        }
    }
    assert_eq!(crossed, ["a=1", "b=1", "c=1", "b=2", "c="]);
    world.stop().await;
}

/// Two routes with filters that overlap both get the broker's retained values, which come once for each subscription.
#[tokio::test(start_paused = true)]
async fn mqtt_13_12_overlapping_routes_both_get_the_retained_set() {
    let fabric = MemoryFabric::new();
    let wide = fabric.add_ingress("wide", Outcome::Receipt);
    let narrow = fabric.add_ingress("narrow", Outcome::Receipt);
    let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
    let mut world = World::start(broker(), fabric, sources, Vec::new());
    let mut peer = world.connected(false).await;
    peer.settle().await;
    for (packet_id, subscribe) in (1..).zip(peer.subscribes.clone()) {
        let mut publish = peer::publish("a/b", "1", QoS::AtLeastOnce, packet_id);
        publish.retain = true;
        let subscription = subscribe.properties.subscription_id;
        publish.properties.subscription_ids = subscription.into_iter().collect();
        peer.write(&Packet::Publish(publish)).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    assert_eq!((wide.seen(), narrow.seen()), (1, 1));
    world.stop().await;
}
