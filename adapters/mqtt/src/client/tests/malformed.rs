//! Tests of packets from the broker that break the protocol's rules.

use weida_engine::DropCause;

use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};

/// Encodes a QoS 1 PUBLISH with the payload `x`. `properties` starts with its length.
fn packet(topic: &[u8], packet_id: u8, properties: &[u8]) -> Vec<u8> {
    let topic_bytes = u8::try_from(topic.len()).unwrap();
    let body = [&[0, topic_bytes], topic, &[0, packet_id], properties, b"x"].concat();
    [&[0x32, u8::try_from(body.len()).unwrap()], &body[..]].concat()
}

fn puback(packet_id: u16) -> Option<Packet> {
    Some(Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success)))
}

async fn start(version: VersionChoice) -> (Fixture, IngressProbe, ScriptedBroker) {
    let mut broker = broker();
    broker.options.mqtt.version = version;
    let (mut fixture, probe) = Fixture::with_source(broker, source("in", "a/#", 2));
    fixture.route_table.store_dead_letters();
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    (fixture, probe, peer)
}

#[tokio::test(start_paused = true)]
async fn invalid_publish_is_dead_lettered_and_acknowledged_in_order() {
    use DropCause::{BadName, BadPayload};
    use VersionChoice::{V5, V311};
    let rows: [(_, &[u8], &[u8], _, _); 14] = [
        (V5, b"a/5+", b"\0", "a/5%2B", BadName),
        (V311, b"a/#", b"", "a/%23", BadName),
        (V311, b"+/b", b"", "%2B/b", BadName),
        (V311, b"", b"", "unknown-topic", BadName),
        (V311, b"a/\0", b"", "a/%00", BadPayload),
        (V5, b"a/\xff\xc3\xa4", b"\0", "a/%FFä", BadPayload),
        (V5, b"", b"\0", "unknown-topic", BadName),
        // Topic Aliases: without a topic, and 0.
        (V5, b"", b"\x03\x23\0\x01", "unknown-topic", BadName),
        (V5, b"a", b"\x03\x23\0\0", "a", BadName),
        // Properties: repeated, invalid, unknown, and cut off.
        (V5, b"a", b"\x04\x01\0\x01\0", "a", BadPayload),
        (V5, b"a", b"\x02\x01\x02", "a", BadPayload),
        (V5, b"a", b"\x04\x08\0\x01#", "a", BadPayload),
        (V5, b"a", b"\x02\x7f\0", "a", BadPayload),
        (V5, b"a", b"\x03\x03\0\x09", "a", BadPayload),
    ];
    for (version, topic, properties, dead_topic, cause) in rows {
        let (fixture, probe, mut peer) = start(version).await;
        probe.hold();
        peer.publish("a", "before", QoS::AtLeastOnce, 1).await;
        peer.write_raw(&packet(topic, 2, properties)).await;
        peer.publish("a", "after", QoS::AtLeastOnce, 3).await;
        peer.expect_idle().await;
        probe.release_all();
        for packet_id in 1..=3 {
            assert_eq!(
                peer.next().await,
                puback(packet_id),
                "{topic:?} {properties:?}"
            );
        }
        assert_eq!(probe.seen(), 2);
        let [(letter, actual)] = &fixture.route_table.dead_letters()[..] else {
            panic!("expected one dead letter for {topic:?} {properties:?}");
        };
        assert_eq!((letter.topic.as_str(), *actual), (dead_topic, cause));
        assert_eq!(letter.payload, "x");
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_publish_is_dropped_at_qos_0_and_keeps_its_valid_properties_at_qos_2() {
    let (fixture, probe, mut peer) = start(VersionChoice::V5).await;
    // An empty Response Topic, followed by a Content Type.
    peer.write_raw(b"\x30\x0c\0\x01a\x07\x08\0\0\x03\0\x01tx")
        .await;
    peer.write_raw(b"\x34\x0e\0\x01a\0\x05\x07\x08\0\0\x03\0\x01tx")
        .await;
    let ack = Ack::new(id(5), ReasonCode::Success);
    assert_eq!(peer.next().await, Some(Packet::PubRec(ack.clone())));
    peer.write(&Packet::PubRel(ack.clone())).await;
    assert_eq!(peer.next().await, Some(Packet::PubComp(ack)));
    let letters = fixture.route_table.dead_letters();
    assert_eq!((letters.len(), probe.seen()), (1, 0));
    assert!(letters[0].0.content_type.is_some());
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn topic_alias_beside_a_topic_is_ignored() {
    let (fixture, probe, mut peer) = start(VersionChoice::V5).await;
    peer.write_raw(&packet(b"a/1", 1, b"\x03\x23\0\x01")).await;
    assert_eq!(peer.next().await, puback(1));
    assert_eq!(probe.next().await.topic.as_str(), "a/1");
    fixture.stop().await;
}
