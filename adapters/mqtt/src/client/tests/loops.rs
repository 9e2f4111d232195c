//! Tests of loop prevention and retained message deduplication.

use weida_engine::{GatewayId, Outcome, Via};

use super::*;
use crate::codec::{Packet, QoS, UserProperties, Utf8Bytes};

/// Other reserved `weida-*` properties are removed from incoming messages.
#[tokio::test(start_paused = true)]
async fn via_marker_is_forwarded_in_both_directions() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let out = route_table.add_egress("out", 8);
    let mut fixture = Fixture::start(
        broker(),
        route_table,
        vec![source("in", "a", 1)],
        vec![sink("out", 1)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let mut marked = envelope("a", "1");
    marked.via.push([7; 8]).unwrap();
    let _outcome = out.push(marked);
    let publish = peer.expect_publish().await;
    let properties = &publish.properties.message.user_properties;
    let seen: Vec<_> = properties.iter().collect();
    assert_eq!(seen, [("weida-via", "0707070707070707")]);

    let mut incoming = peer::publish("a", "1", QoS::AtLeastOnce, 1);
    let mut properties = UserProperties::default();
    for (name, value) in [("weida-via", "0707070707070707"), ("weida-peer", "forged")] {
        properties.push(
            &Utf8Bytes::from_static(name),
            &Utf8Bytes::from_static(value),
        );
    }
    incoming.properties.message.user_properties = properties;
    peer.write(&Packet::Publish(incoming)).await;
    let envelope = probe.next().await;
    assert!(envelope.via.contains([7; 8]));
    assert!(envelope.headers.get("weida-peer").is_none());
    assert_eq!(fixture.metrics.reserved_meta_removed.get(), 1);
    fixture.stop().await;
}

/// MQTT 3.1.1 carries no markers, so our own message is recognized by its content.
#[tokio::test(start_paused = true)]
async fn v311_echo_has_its_loop_markers_restored_once() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let out = route_table.add_egress("out", 8);
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let mut fixture = Fixture::start(
        broker,
        route_table,
        vec![source("in", "a", 1)],
        vec![sink("out", 1)],
    );
    let mut peer = fixture.accept_connection(false).await;
    let mut marked = envelope("a", "1");
    marked.via.push([7; 8]).unwrap();
    let _outcome = out.push(marked);
    peer.expect_publish().await;
    for (packet_id, markers) in [(1, 1), (2, 0)] {
        peer.publish("a", "1", QoS::AtLeastOnce, packet_id).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        assert_eq!(probe.next().await.via.len(), markers);
    }
    assert_eq!(fixture.metrics.echoes.get(), 1);
    fixture.stop().await;
}

/// What a broker that has accepted the bridge bit does with the messages of the echo test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BridgedBroker {
    Echoes,
    HonoursTheBit,
    DeniesTheTopic,
}

#[tokio::test(start_paused = true)]
async fn identical_message_is_an_echo_at_a_bridge_only_if_the_probe_returns() {
    use BridgedBroker::{DeniesTheTopic, Echoes, HonoursTheBit};
    for (kind, markers) in [(Echoes, 3), (HonoursTheBit, 0), (DeniesTheTopic, 2)] {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let out = route_table.add_egress("out", 8);
        let mut broker = broker();
        broker.options.mqtt.version = VersionChoice::V311;
        broker.options.mqtt.bridge = Some(true);
        broker.options.mqtt.notifications = Some(false);
        let sources = vec![source("in", "#", 1)];
        let mut fixture = Fixture::start(broker, route_table, sources, vec![sink("out", 1)]);
        let mut peer = fixture.accept_connection(false).await;
        for round in 0..5 {
            let mut marked = envelope("a", "on");
            marked.via = Via::from_received([7, 8, 9].map(|byte| GatewayId([byte; 8])));
            let _outcome = out.push(marked);
            let publish = peer.expect_publish().await;
            peer.acknowledge(&publish).await;
            peer.publish("a", "on", QoS::AtMostOnce, 0).await;
            if round == 0 {
                let retained = peer.expect_publish().await;
                assert!(peer.expect_publish().await.payload.is_empty());
                let live = peer.expect_publish().await;
                assert_eq!(probe.seen(), 0);
                if kind != DeniesTheTopic {
                    peer.write(&Packet::Publish(retained)).await;
                }
                if kind == Echoes {
                    peer.write(&Packet::Publish(live)).await;
                }
                assert!(matches!(peer.next().await, Some(Packet::Unsubscribe(_))));
            }
            let received = probe.next().await;
            assert_eq!(received.payload, "on");
            assert_eq!(received.via.len(), markers, "{kind:?}");
            assert_eq!(received.via.contains([7; 8]), kind == Echoes);
        }
        fixture.stop().await;
    }
}

/// Unchanged values are not forwarded again, and a deleted one is cleared.
#[tokio::test(start_paused = true)]
async fn retained_set_is_synchronized_after_an_outage() {
    let mut broker = broker();
    broker.options.mqtt.retain_sync = true;
    let (mut fixture, probe) = Fixture::with_source(broker, source("in", "#", 1));
    let sets: [&[(&str, &str)]; 2] = [
        &[("a", "1"), ("b", "1"), ("c", "1")],
        &[("a", "1"), ("b", "2")],
    ];
    let mut forwarded = Vec::new();
    for set in sets {
        let mut peer = fixture.accept_connection(true).await;
        peer.expect_idle().await;
        for (index, (topic, payload)) in set.iter().enumerate() {
            let packet_id = u16::try_from(index + 1).unwrap();
            let mut publish = peer::publish(topic, payload, QoS::AtLeastOnce, packet_id);
            publish.retain = true;
            peer.write(&Packet::Publish(publish)).await;
            assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        }
        let quiet = timeout(Duration::from_secs(5), peer.next()).await;
        assert!(quiet.is_err());
        while let Some(envelope) = probe.try_next() {
            assert_eq!(envelope.headers.get("mqtt.retain"), Some("1"));
            let payload = String::from_utf8(envelope.payload.to_vec()).unwrap();
            forwarded.push(format!("{}={payload}", envelope.topic.as_str()));
        }
    }
    assert_eq!(forwarded, ["a=1", "b=1", "c=1", "b=2", "c="]);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_routes_both_get_the_retained_set() {
    let route_table = MemoryRouteTable::new();
    let wide = route_table.add_ingress("wide", Outcome::Receipt);
    let narrow = route_table.add_ingress("narrow", Outcome::Receipt);
    let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    for (packet_id, subscribe) in (1..).zip(peer.subscribes.clone()) {
        let mut publish = peer::publish("a/b", "1", QoS::AtLeastOnce, packet_id);
        publish.retain = true;
        let subscription = subscribe.properties.subscription_id;
        publish.properties.subscription_ids = subscription.into_iter().collect();
        peer.write(&Packet::Publish(publish)).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    assert_eq!((wide.seen(), narrow.seen()), (1, 1));
    fixture.stop().await;
}
