//! Tests of topic aliases in packets that the server sends.

use bytes::BytesMut;
use weida_mqtt::codec::{Packet, QoS, Version};
use weida_mqtt::state::{Connection, ServerLimits};

use crate::state::helpers::{
    connect, connected, connected_with, publish, read_as_client, start_time,
};

fn with_alias_maximum(aliases: u16) -> Connection {
    let mut request = connect(Version::V5);
    request.properties.topic_alias_maximum = Some(aliases);
    connected_with(ServerLimits::default(), request, start_time())
}

/// Publishes to `topic` and returns the topic and alias on the wire.
fn publish_and_decode(connection: &mut Connection, topic: &str) -> (String, Option<u16>) {
    let mut wire = BytesMut::new();
    connection
        .publish(&publish(topic, QoS::AtMostOnce, None), &mut wire)
        .unwrap();
    let Packet::Publish(read) = read_as_client(Version::V5, &mut wire) else {
        panic!()
    };
    (
        read.topic.to_string(),
        read.properties.topic_alias.map(|alias| alias.get()),
    )
}

#[test]
fn aliases_are_assigned_reused_and_evicted_lru() {
    let mut connection = with_alias_maximum(2);
    assert_eq!(
        publish_and_decode(&mut connection, "a"),
        ("a".into(), Some(1))
    );
    assert_eq!(
        publish_and_decode(&mut connection, "b"),
        ("b".into(), Some(2))
    );
    assert_eq!(
        publish_and_decode(&mut connection, "a"),
        (String::new(), Some(1))
    );
    assert_eq!(
        publish_and_decode(&mut connection, "c"),
        ("c".into(), Some(2)),
        "b was the oldest"
    );
    assert_eq!(
        publish_and_decode(&mut connection, "a"),
        (String::new(), Some(1))
    );
    assert_eq!(
        publish_and_decode(&mut connection, "b"),
        ("b".into(), Some(2))
    );
}

#[test]
fn no_aliases_unless_the_client_allows_them() {
    for mut connection in [with_alias_maximum(0), connected(Version::V5)] {
        for _ in 0..2 {
            assert_eq!(publish_and_decode(&mut connection, "a"), ("a".into(), None));
        }
    }
}

#[test]
fn a_retransmission_carries_its_full_topic() {
    let mut connection = with_alias_maximum(4);
    publish_and_decode(&mut connection, "a");
    let mut resent = publish("a", QoS::AtLeastOnce, Some(1));
    resent.dup = true;
    let mut wire = BytesMut::new();
    connection.publish(&resent, &mut wire).unwrap();
    let Packet::Publish(read) = read_as_client(Version::V5, &mut wire) else {
        panic!()
    };
    assert_eq!(
        (read.topic.as_str(), read.properties.topic_alias),
        ("a", None)
    );
}

#[test]
fn failed_write_assigns_no_alias() {
    let mut request = connect(Version::V5);
    request.properties.topic_alias_maximum = Some(4);
    request.properties.maximum_packet_bytes = std::num::NonZeroU32::new(12);
    let mut connection = connected_with(ServerLimits::default(), request, start_time());
    let mut large = publish("a", QoS::AtMostOnce, None);
    large.payload = vec![0; 50].into();
    assert!(connection.publish(&large, &mut BytesMut::new()).is_err());
    assert_eq!(
        publish_and_decode(&mut connection, "a"),
        ("a".into(), Some(1)),
        "the alias is assigned only now"
    );
    // 2 + 2 + 1 + 1 + 6 = 12 bytes: the message fits, but not with a three-byte alias.
    let mut exact = publish("b", QoS::AtMostOnce, None);
    exact.payload = vec![0; 6].into();
    let mut wire = BytesMut::new();
    assert_eq!(connection.publish(&exact, &mut wire).unwrap(), 12);
    assert_eq!(
        publish_and_decode(&mut connection, "b").0,
        "b",
        "no alias was assigned"
    );
}
