//! Messages both ways, and who is told when. [mqtt 13: inbound, outbound, unknown acks, oversize]

use weida_bridge::{DropCause, Outcome, Refusal};

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};

/// PUBACKs leave in the order of the messages, each only after its route said so. [MQTT5 4.6]
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_acks_wait_for_the_route_and_leave_in_receipt_order() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut world = World::start(broker(), fabric, vec![source("in", "a/#", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    peer.settle().await;
    assert_eq!(world.fabric.state_of("in"), CONNECTED);
    for (payload, packet_id) in [("1", 7), ("2", 8)] {
        peer.publish("a/b.c", payload, QoS::AtLeastOnce, packet_id)
            .await;
    }
    let first = probe.next().await;
    assert_eq!(first.topic.as_str(), "a/b.c");
    assert_eq!(probe.next().await.payload, "2");
    peer.settle().await;
    probe.release(2);
    for packet_id in [7, 8] {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    world.stop().await;
}

/// QoS 2: one delivery, however often the broker sends it before the release.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_qos_2_is_routed_once() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "#", 2)], Vec::new());
    let mut peer = world.connected(false).await;
    let pubrec = Packet::PubRec(Ack::new(id(5), ReasonCode::Success));
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    assert_eq!(peer.next().await.as_ref(), Some(&pubrec));
    drop(peer);

    let mut peer = world.connected(true).await;
    let mut again = peer::publish("a", "x", QoS::ExactlyOnce, 5);
    again.dup = true;
    peer.write(&Packet::Publish(again)).await;
    assert_eq!(peer.next().await, Some(pubrec));
    peer.write(&Packet::PubRel(Ack::new(id(5), ReasonCode::Success)))
        .await;
    let pubcomp = |reason| Some(Packet::PubComp(Ack::new(id(5), reason)));
    assert_eq!(peer.next().await, pubcomp(ReasonCode::Success));
    peer.write(&Packet::PubRel(Ack::new(id(5), ReasonCode::Success)))
        .await;
    let unknown = ReasonCode::PacketIdentifierNotFound;
    assert_eq!(peer.next().await, pubcomp(unknown));
    assert_eq!(probe.seen(), 1);
    world.stop().await;
}

/// The connection breaks while the route decides: the broker sends the message again, and hears the answer that the route gives
/// to the first one.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_a_message_that_is_being_decided_is_not_routed_again() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut world = World::start(broker(), fabric, vec![source("in", "#", 2)], Vec::new());
    let mut peer = world.connected(false).await;
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    probe.next().await;
    drop(peer);
    let mut peer = world.connected(true).await;
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    peer.settle().await;
    probe.release_all();
    let pubrec = Packet::PubRec(Ack::new(id(5), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(pubrec));
    assert_eq!(probe.seen(), 1);
    world.stop().await;
}

/// The broker is not told a limit, because it would discard larger messages silently. Such a
/// message is dead-lettered, without its payload if it is very large, and the next one is delivered.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_a_message_above_our_limit_wedges_nobody() {
    for (version, qos, bytes, kept_bytes) in [
        (VersionChoice::V311, QoS::AtLeastOnce, 9 << 20, 0),
        (VersionChoice::V311, QoS::ExactlyOnce, 2 << 20, 2 << 20),
        (VersionChoice::V5, QoS::AtLeastOnce, 2 << 20, 2 << 20),
        (VersionChoice::V5, QoS::ExactlyOnce, 9 << 20, 0),
    ] {
        let fabric = MemoryFabric::new();
        fabric.keep_letters();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let mut broker = broker();
        broker.options.mqtt.version = version;
        let mut world = World::start(broker, fabric, vec![source("in", "#", 2)], Vec::new());
        let mut peer = world.connected(false).await;
        let announced = &peer.connect.as_ref().unwrap().properties;
        assert_eq!(announced.maximum_packet_bytes, None);
        peer.publish("a", &"x".repeat(bytes), qos, 1).await;
        peer.publish("a", "y", QoS::AtLeastOnce, 2).await;
        let ack = Ack::new(id(1), ReasonCode::Success);
        let ack = match qos {
            QoS::ExactlyOnce => Packet::PubRec(ack),
            _ => Packet::PubAck(ack),
        };
        assert_eq!(peer.next().await, Some(ack));
        let next = Packet::PubAck(Ack::new(id(2), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(next));
        assert_eq!(probe.next().await.payload, "y");
        let (letter, cause) = world.fabric.buried().remove(0);
        assert_eq!(
            (letter.payload.len(), cause),
            (kept_bytes, DropCause::TooLarge)
        );
        assert_eq!(world.metrics.status.snapshot().connects, 1);
        world.stop().await;
    }
}

/// The source is settled by PUBACK, PUBCOMP or a refusal, and by nothing before.
#[tokio::test(start_paused = true)]
async fn mqtt_13_6_the_source_is_settled_by_the_brokers_answer() {
    let fabric = MemoryFabric::new();
    let one = fabric.add_egress("one", 8);
    let two = fabric.add_egress("two", 8);
    let sinks = vec![sink("one", 1), sink("two", 2)];
    let mut world = World::start(broker(), fabric, Vec::new(), sinks);
    let mut peer = world.connected(false).await;

    let mut settled = one.push(envelope("a.b", "1"));
    let publish = peer.expect_publish().await;
    assert_eq!((publish.topic.as_str(), publish.dup), ("a/b", false));
    let early = timeout(Duration::from_secs(5), &mut settled).await;
    assert!(early.is_err(), "settled before PUBACK");
    let packet_id = publish.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert_eq!(settled.await, Outcome::Receipt, "0x10 is delivered");

    let settled = one.push(envelope("a", "2"));
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::TopicNameInvalid).await;
    assert_eq!(settled.await, Outcome::Refused(Refusal::Rejected));

    let settled = two.push(envelope("a", "3"));
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    let ack = Ack::new(packet_id, ReasonCode::Success);
    for _ in 0..2 {
        peer.write(&Packet::PubRec(ack.clone())).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
    }
    peer.write(&Packet::PubComp(ack)).await;
    assert_eq!(settled.await, Outcome::Receipt);
    world.stop().await;
}

/// An acknowledgement of nothing never ends the connection: after a lost store it would come again at every connect.
#[tokio::test(start_paused = true)]
async fn mqtt_18_39_mqtt_13_8_an_unknown_pubrec_is_released_and_the_connection_lives() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 2)]);
    let mut peer = world.connected(false).await;
    let ack = |reason| Ack::new(id(77), reason);
    peer.write(&Packet::PubRec(ack(ReasonCode::Success))).await;
    let unknown = Packet::PubRel(ack(ReasonCode::PacketIdentifierNotFound));
    assert_eq!(peer.next().await, Some(unknown));
    peer.write(&Packet::PubAck(ack(ReasonCode::Success))).await;
    peer.write(&Packet::PubComp(ack(ReasonCode::Success))).await;
    peer.settle().await;
    let _settled = out.push(envelope("a", "1"));
    peer.expect_publish().await;
    assert_eq!(world.dialled.load(Ordering::Relaxed), 1);
    assert_eq!(world.metrics.unmatched_acks.get(), 3);
    world.stop().await;
}

/// A session that began with an earlier process: what that one left half done does not swallow a new message.
#[tokio::test(start_paused = true)]
async fn mqtt_13_7_an_inherited_identifier_is_released_before_it_is_used() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let out_one = fabric.add_egress("one", 8);
    let sinks = vec![sink("out", 2), sink("one", 1)];
    let mut world = World::start(broker(), fabric, Vec::new(), sinks);
    let mut peer = world.connected(true).await;
    let settled = out.push(envelope("a", "new"));
    let Some(Packet::PubRel(stale)) = peer.next().await else {
        panic!("no release");
    };
    assert_eq!(peer.expect_publish().await.packet_id, Some(stale.packet_id));
    let ack = Ack::new(stale.packet_id, ReasonCode::Success);
    peer.write(&Packet::PubComp(ack.clone())).await;
    peer.write(&Packet::PubRec(ack.clone())).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
    peer.write(&Packet::PubComp(ack)).await;
    assert_eq!(settled.await, Outcome::Receipt);

    let one = out_one.push(envelope("a", "1"));
    let in_use = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(in_use, ReasonCode::PacketIdentifierInUse).await;
    let release = Packet::PubRel(Ack::new(in_use, ReasonCode::Success));
    assert_eq!(peer.next().await, Some(release));
    let later = Outcome::Unavailable;
    assert_eq!(one.await, later, "the route tries it again");
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_19_what_is_larger_than_the_broker_takes_is_never_sent() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 1)]);
    let (_, mut peer) = world.dialled().await;
    peer.accept_with(|connack| {
        connack.properties.maximum_packet_bytes = std::num::NonZeroU32::new(64);
    })
    .await;
    let large = out.push(envelope("a", &"x".repeat(64)));
    let small = out.push(envelope("a", "x"));
    assert_eq!(large.await, Outcome::Refused(Refusal::TooLarge));
    let publish = peer.expect_publish().await;
    assert_eq!(publish.payload, "x");
    peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
        .await;
    assert_eq!(small.await, Outcome::Receipt);
    assert_eq!(world.metrics.too_large_for_peer.get(), 1);
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_expired_during_an_outage_is_not_sent() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![sink("out", 1)]);
    let mut short = envelope("a", "short");
    short.expires_at = Some(Instant::now() + Duration::from_secs(1));
    let short = out.push(short);
    let (_, mut peer) = world.dialled().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    peer.accept(false).await;
    let _new = out.push(envelope("a", "new"));
    assert_eq!(peer.expect_publish().await.payload, "new");
    assert_eq!(short.await, Outcome::Expired);
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_topic_and_many_properties_reach_the_route() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "#", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    let long = "x".repeat(60_000);
    let mut publish = peer::publish(&long, "", QoS::AtMostOnce, 0);
    let text = crate::codec::Utf8Bytes::from_static("k");
    for _ in 0..500 {
        publish
            .properties
            .message
            .user_properties
            .push(&text, &text);
    }
    peer.write(&Packet::Publish(publish)).await;
    let envelope = probe.next().await;
    assert_eq!(
        (envelope.topic.as_str(), envelope.meta.len()),
        (&*long, 500)
    );
    world.stop().await;
}

/// Mosquitto hands on what no client may send. Closing over it would bring the same message again: it crosses without that.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_properties_that_a_broker_should_refuse_wedge_nobody() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "#", 1)], Vec::new());
    let mut peer = world.connected(false).await;
    // Payload Format Indicator 2, Response Topic `#`, an empty one, and a Content Type that is fine.
    let properties = b"\x01\x02\x08\x00\x01#\x08\x00\x00\x03\x00\x01t";
    for (at, properties) in [&properties[..6], &properties[6..]].into_iter().enumerate() {
        let length = u8::try_from(properties.len()).unwrap();
        let packet_id = u8::try_from(at + 1).unwrap();
        let mut packet = vec![0x32, length + 7, 0, 1, b'a', 0, packet_id, length];
        packet.extend_from_slice(properties);
        packet.push(b'x');
        peer.raw(&packet).await;
        let ack = Packet::PubAck(Ack::new(id(packet_id.into()), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(ack));
        let envelope = probe.next().await;
        assert_eq!(envelope.payload, "x");
        assert_eq!(envelope.content_type.is_some(), at == 1);
    }
    assert_eq!(world.metrics.bad_properties.get(), 3);
    assert_eq!(world.metrics.status.snapshot().connects, 1);
    world.stop().await;
}

/// A route that takes nothing holds up neither the acknowledgements of what we send nor other routes, however much the broker
/// has for it; what found no place is fetched when there is some, and nothing waits there twice.
#[tokio::test(start_paused = true)]
async fn mqtt_13_5_a_blocked_route_with_large_messages_holds_up_no_other() {
    let fabric = MemoryFabric::new();
    let (full, free) = (
        fabric.add_ingress("full", Outcome::Receipt),
        fabric.add_ingress("free", Outcome::Receipt),
    );
    full.stall();
    let out = fabric.add_egress("out", 8);
    let sources = vec![source("full", "full", 1), source("free", "free", 1)];
    let mut world = World::start(broker(), fabric, sources, vec![sink("out", 1)]);
    let mut peer = world.connected(false).await;
    peer.settle().await;
    let large = "x".repeat(1 << 20);
    for n in 1..=20 {
        peer.publish("full", &large, QoS::AtLeastOnce, n).await;
    }
    peer.publish("free", "y", QoS::AtLeastOnce, 21).await;
    assert_eq!(free.next().await.payload, "y");
    let settled = out.push(envelope("a", "1"));
    let publish = peer.expect_publish().await;
    peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
        .await;
    assert_eq!(settled.await, Outcome::Receipt);

    // The connection is renewed once the route has room for what was left at the broker.
    full.resume();
    let mut acknowledged = Vec::new();
    while let Some(Packet::PubAck(ack)) = peer.next().await {
        acknowledged.push(ack.packet_id.get());
    }
    assert_eq!(acknowledged, (1..=16).chain([21]).collect::<Vec<_>>());
    drop(peer);
    let mut peer = world.connected(true).await;
    for n in 17..=20 {
        peer.publish("full", &large, QoS::AtLeastOnce, n).await;
        let ack = Packet::PubAck(Ack::new(id(n), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(ack));
    }
    assert_eq!(full.seen(), 20);
    world.stop().await;
}
