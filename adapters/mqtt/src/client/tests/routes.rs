//! Tests of message flow and acknowledgements in both directions.

use weida_engine::{DropCause, Outcome, Refusal};

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, PacketType, QoS, ReasonCode};

/// [MQTT5 4.6]
#[tokio::test(start_paused = true)]
async fn acks_wait_for_the_route_and_are_sent_in_arrival_order() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "a/#", 1));
    probe.hold();
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    assert_eq!(fixture.route_table.state_of("in"), CONNECTED);
    for (payload, packet_id) in [("1", 7), ("2", 8)] {
        peer.publish("a/b.c", payload, QoS::AtLeastOnce, packet_id)
            .await;
    }
    let first = probe.next().await;
    assert_eq!(first.topic.as_str(), "a/b.c");
    assert_eq!(probe.next().await.payload, "2");
    peer.expect_idle().await;
    probe.release(2);
    for packet_id in [7, 8] {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn qos_2_is_routed_once() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "#", 2));
    let mut peer = fixture.accept_connection(false).await;
    let pubrec = Packet::PubRec(Ack::new(id(5), ReasonCode::Success));
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    assert_eq!(peer.next().await.as_ref(), Some(&pubrec));
    drop(peer);

    let mut peer = fixture.accept_connection(true).await;
    let mut redelivery = peer::publish("a", "x", QoS::ExactlyOnce, 5);
    redelivery.dup = true;
    peer.write(&Packet::Publish(redelivery)).await;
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
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn qos_2_redelivery_waits_for_the_result_of_the_first_copy() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "#", 2));
    probe.hold();
    let mut peer = fixture.accept_connection(false).await;
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    probe.next().await;
    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    peer.publish("a", "x", QoS::ExactlyOnce, 5).await;
    peer.expect_idle().await;
    probe.release_all();
    let pubrec = Packet::PubRec(Ack::new(id(5), ReasonCode::Success));
    assert_eq!(peer.next().await, Some(pubrec));
    assert_eq!(probe.seen(), 1);
    fixture.stop().await;
}

/// CONNECT announces no limit, because the broker would discard larger messages silently. A message
/// that exceeds its route's memory is dead-lettered without its payload.
#[tokio::test(start_paused = true)]
async fn oversized_message_is_dead_lettered_and_the_next_is_delivered() {
    for (version, qos, share_mib, mebibytes, kept_mib) in [
        (VersionChoice::V311, QoS::AtLeastOnce, 1, 9, 0),
        (VersionChoice::V311, QoS::ExactlyOnce, 1, 2, 2),
        (VersionChoice::V5, QoS::AtLeastOnce, 1, 2, 2),
        (VersionChoice::V5, QoS::AtLeastOnce, 16, 9, 9),
        (VersionChoice::V5, QoS::ExactlyOnce, 1, 9, 0),
    ] {
        let route_table = MemoryRouteTable::new();
        route_table.set_max_read_bytes(share_mib << 20);
        route_table.store_dead_letters();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let mut broker = broker();
        broker.options.mqtt.version = version;
        let mut fixture =
            Fixture::start(broker, route_table, vec![source("in", "#", 2)], Vec::new());
        let mut peer = fixture.accept_connection(false).await;
        let announced = &peer.connect.as_ref().unwrap().properties;
        assert_eq!(announced.maximum_packet_bytes, None);
        peer.publish("a", &"x".repeat(mebibytes << 20), qos, 1)
            .await;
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
        let (dead_letter, cause) = fixture.route_table.dead_letters().remove(0);
        assert_eq!(
            (dead_letter.payload.len(), cause),
            (kept_mib << 20, DropCause::TooLarge)
        );
        assert_eq!(fixture.metrics.status.snapshot().connects, 1);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_read_behind_a_large_message_that_is_not_dead_lettered_yet() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "#", 1));
    let mut peer = fixture.accept_connection(false).await;
    probe.pause(true);
    let large = "x".repeat(5 << 20);
    peer.publish("a", &large, QoS::AtLeastOnce, 1).await;
    peer.publish("a", "small", QoS::AtLeastOnce, 2).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.metrics.packets_in(PacketType::Publish).get(), 1);
    probe.pause(false);
    for _ in 0..2 {
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn source_is_settled_by_the_broker_acknowledgement() {
    let route_table = MemoryRouteTable::new();
    let one = route_table.add_egress("one", 8);
    let two = route_table.add_egress("two", 8);
    let sinks = vec![sink("one", 1), sink("two", 2)];
    let mut fixture = Fixture::start(broker(), route_table, Vec::new(), sinks);
    let mut peer = fixture.accept_connection(false).await;

    let mut outcome = one.push(envelope("a.b", "1"));
    let publish = peer.expect_publish().await;
    assert_eq!((publish.topic.as_str(), publish.dup), ("a/b", false));
    let early = timeout(Duration::from_secs(5), &mut outcome).await;
    assert!(early.is_err(), "settled before PUBACK");
    let packet_id = publish.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert_eq!(
        outcome.await,
        Outcome::Receipt,
        "reason code 0x10 counts as delivered"
    );

    let outcome = one.push(envelope("a", "2"));
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::TopicNameInvalid).await;
    assert_eq!(outcome.await, Outcome::Refused(Refusal::Rejected));

    let outcome = two.push(envelope("a", "3"));
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    let ack = Ack::new(packet_id, ReasonCode::Success);
    for _ in 0..2 {
        peer.write(&Packet::PubRec(ack.clone())).await;
        assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
    }
    peer.write(&Packet::PubComp(ack)).await;
    assert_eq!(outcome.await, Outcome::Receipt);
    fixture.stop().await;
}

/// Disconnecting would not help: after the loss of our store, the broker would resend it on every
/// connect.
#[tokio::test(start_paused = true)]
async fn unknown_pubrec_is_released_without_disconnecting() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 2));
    let mut peer = fixture.accept_connection(false).await;
    let ack = |reason| Ack::new(id(77), reason);
    peer.write(&Packet::PubRec(ack(ReasonCode::Success))).await;
    let unknown = Packet::PubRel(ack(ReasonCode::PacketIdentifierNotFound));
    assert_eq!(peer.next().await, Some(unknown));
    peer.write(&Packet::PubAck(ack(ReasonCode::Success))).await;
    peer.write(&Packet::PubComp(ack(ReasonCode::Success))).await;
    peer.expect_idle().await;
    let _outcome = out.push(envelope("a", "1"));
    peer.expect_publish().await;
    assert_eq!(fixture.dials.load(Ordering::Relaxed), 1);
    assert_eq!(fixture.metrics.unmatched_acks.get(), 3);
    fixture.stop().await;
}

/// Without this PUBREL, a QoS 2 exchange that an earlier process left unfinished would make the
/// broker discard the new message.
#[tokio::test(start_paused = true)]
async fn an_inherited_identifier_is_released_before_it_is_used() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let out_one = route_table.add_egress("one", 8);
    let sinks = vec![sink("out", 2), sink("one", 1)];
    let mut fixture = Fixture::start(broker(), route_table, Vec::new(), sinks);
    let mut peer = fixture.accept_connection(true).await;
    let outcome = out.push(envelope("a", "new"));
    let Some(Packet::PubRel(stale)) = peer.next().await else {
        panic!("expected PUBREL");
    };
    assert_eq!(peer.expect_publish().await.packet_id, Some(stale.packet_id));
    let ack = Ack::new(stale.packet_id, ReasonCode::Success);
    peer.write(&Packet::PubComp(ack.clone())).await;
    peer.write(&Packet::PubRec(ack.clone())).await;
    assert_eq!(peer.next().await, Some(Packet::PubRel(ack.clone())));
    peer.write(&Packet::PubComp(ack)).await;
    assert_eq!(outcome.await, Outcome::Receipt);

    let one = out_one.push(envelope("a", "1"));
    let in_use = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(in_use, ReasonCode::PacketIdentifierInUse).await;
    let release = Packet::PubRel(Ack::new(in_use, ReasonCode::Success));
    assert_eq!(peer.next().await, Some(release));
    let unavailable = Outcome::Unavailable;
    assert_eq!(one.await, unavailable, "the route tries it again");
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn message_above_the_broker_maximum_packet_size_is_not_sent() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let (_, mut peer) = fixture.next_dial().await;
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
    assert_eq!(fixture.metrics.too_large_for_peer.get(), 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_expired_during_an_outage_is_not_sent() {
    let (mut fixture, out) = Fixture::with_sink(broker(), sink("out", 1));
    let mut short = envelope("a", "short");
    short.expires_at = Some(Instant::now() + Duration::from_secs(1));
    let short = out.push(short);
    let (_, mut peer) = fixture.next_dial().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    peer.accept(false).await;
    let _new = out.push(envelope("a", "new"));
    assert_eq!(peer.expect_publish().await.payload, "new");
    assert_eq!(short.await, Outcome::Expired);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_topic_and_many_properties_reach_the_route() {
    let (mut fixture, probe) = Fixture::with_source(broker(), source("in", "#", 1));
    let mut peer = fixture.accept_connection(false).await;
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
        (envelope.topic.as_str(), envelope.headers.len()),
        (&*long, 500)
    );
    fixture.stop().await;
}

/// Messages that did not fit the route's queue are redelivered, once, when it has capacity again.
#[tokio::test(start_paused = true)]
async fn blocked_route_with_large_messages_does_not_block_others() {
    let route_table = MemoryRouteTable::new();
    let full = route_table.add_ingress("full", Outcome::Receipt);
    let free = route_table.add_ingress("free", Outcome::Receipt);
    full.stall();
    let out = route_table.add_egress("out", 8);
    let sources = vec![source("full", "full", 1), source("free", "free", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, vec![sink("out", 1)]);
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let large = "x".repeat(1 << 20);
    for n in 1..=20 {
        peer.publish("full", &large, QoS::AtLeastOnce, n).await;
    }
    peer.publish("free", "y", QoS::AtLeastOnce, 21).await;
    assert_eq!(free.next().await.payload, "y");
    let outcome = out.push(envelope("a", "1"));
    let publish = peer.expect_publish().await;
    peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
        .await;
    assert_eq!(outcome.await, Outcome::Receipt);

    // The client reconnects once the route has capacity for the messages left at the broker.
    full.resume();
    let mut acknowledged = Vec::new();
    while let Some(Packet::PubAck(ack)) = peer.next().await {
        acknowledged.push(ack.packet_id.get());
    }
    assert_eq!(acknowledged, (1..=16).chain([21]).collect::<Vec<_>>());
    drop(peer);
    let mut peer = fixture.accept_connection(true).await;
    for n in 17..=20 {
        peer.publish("full", &large, QoS::AtLeastOnce, n).await;
        let ack = Packet::PubAck(Ack::new(id(n), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(ack));
    }
    assert_eq!(full.seen(), 20);
    fixture.stop().await;
}
