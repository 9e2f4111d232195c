//! Helpers for building packets and established connections.

use std::time::Instant;

use bytes::{Bytes, BytesMut};
use weida_mqtt::codec::{
    ClientId, Connect, Decoded, Decoder, Encoder, Limits, Packet, PacketId, Publish, QoS,
    TopicName, Version,
};
use weida_mqtt::state::{AcceptParams, Connection, Event, ServerLimits};

/// Returns an arbitrary start time.
pub(crate) fn start_time() -> Instant {
    tokio::time::Instant::now().into_std()
}

pub(crate) fn connect(version: Version) -> Connect {
    Connect {
        keep_alive_secs: 60,
        ..Connect::new(version, ClientId::parse("c").unwrap())
    }
}

pub(crate) fn connected_with(limits: ServerLimits, connect: Connect, now: Instant) -> Connection {
    let mut connection = Connection::new(limits, now);
    let mut wire = BytesMut::new();
    Encoder::new(connect.version)
        .encode(&Packet::Connect(Box::new(connect)), &mut wire)
        .unwrap();
    let event = connection.receive(&mut wire, now);
    assert!(matches!(event, Ok(Some(Event::Connect(_)))), "{event:?}");
    connection.accept(AcceptParams::default(), now);
    assert_eq!(connection.state(), "connected");
    connection
}

pub(crate) fn connected(version: Version) -> Connection {
    connected_with(ServerLimits::default(), connect(version), start_time())
}

pub(crate) fn id(id: u16) -> PacketId {
    PacketId::new(id).unwrap()
}

pub(crate) fn publish(topic: &str, qos: QoS, packet_id: Option<u16>) -> Publish {
    Publish {
        qos,
        topic: TopicName::parse(topic).unwrap(),
        packet_id: packet_id.map(id),
        payload: Bytes::from_static(b"x"),
        ..Publish::default()
    }
}

/// Decodes the server's output as a client.
pub(crate) fn read_as_client(version: Version, wire: &mut BytesMut) -> Packet {
    match Decoder::client(version, Limits::default()).decode(wire) {
        Ok(Decoded::Packet(packet)) => packet,
        other => panic!("{other:?}"),
    }
}
