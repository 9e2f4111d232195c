//! A gateway with a route to a broker that the test plays.

use std::net::TcpListener;

use weida_testkit::free_address;

use crate::common::running::{BlockingGateway, MQTT, MqttStream};

/// Starts a gateway that forwards client messages to a broker. The arguments are extra keys for
/// `[gateway]` and for the broker.
pub(crate) fn start_with_broker(gateway: &str, broker: &str) -> (BlockingGateway, TcpListener) {
    let (mut gateway, socket) = configure_with_broker(gateway, broker);
    gateway.start();
    (gateway, socket)
}

/// Like [`start_with_broker`], but adds `keys` to the route and appends `more` to the broker's
/// table.
pub(crate) fn with_route_keys(keys: &str, more: &str) -> (BlockingGateway, TcpListener) {
    let (mut gateway, socket) = configure_with_broker("drain_timeout = '2m'", more);
    gateway.edit("name = 'out'", &format!("name = 'out'\n{keys}"));
    gateway.start();
    (gateway, socket)
}

pub(crate) fn configure_with_broker(gateway: &str, broker: &str) -> (BlockingGateway, TcpListener) {
    // Some tests close this socket and expect connections to be refused.
    let socket = TcpListener::bind(free_address()).unwrap();
    let address = socket.local_addr().unwrap();
    let text = format!(
        "{gateway}{MQTT}
        [[route]]
        name = 'out'
        from = {{ listener = 'mqtt', topic = 't' }}
        to = {{ broker = 'b', qos = 1 }}
        [[broker]]
        name = 'b'
        protocol = 'mqtt'
        url = 'mqtt://{address}'
        reconnect = {{ min = '10ms', max = '100ms' }}
        mqtt = {{ version = '5' }}
        {broker}"
    );
    (BlockingGateway::new(&text), socket)
}

pub(crate) fn accept_mqtt(socket: &TcpListener) -> MqttStream {
    let mut broker = MqttStream::new(socket.accept().unwrap().0);
    broker.receive(0x10);
    broker.send(0x20, &[0, 0, 0]);
    broker
}

/// Reads a QoS 1 PUBLISH to `topic`, acknowledges it with `reason` and returns its body.
#[track_caller]
pub(crate) fn ack_publish(broker: &mut MqttStream, topic: &str, reason: u8) -> Vec<u8> {
    let publish = broker.receive(0x32);
    let (name, rest) = publish[2..].split_at(publish[1].into());
    assert_eq!(name, topic.as_bytes());
    broker.send(0x40, &[rest[0], rest[1], reason]);
    publish
}

/// Starts a gateway that forwards client messages to the broker `b`, which has these `keys`.
pub(crate) fn start_with_destination(keys: &str, to: &str) -> BlockingGateway {
    BlockingGateway::run(&format!(
        "drain_timeout = '1s'{MQTT}
        [[broker]]
        name = 'b'
        {keys}
        [[route]]
        name = 'out'
        from = {{ listener = 'mqtt', topic = 't' }}
        to = {to}"
    ))
}

/// Publishes to the topic `t` at QoS 1.
pub(crate) fn publish(client: &mut MqttStream, packet_id: u8, payload: &[u8]) {
    client.send(
        0x32,
        &[&b"\0\x01t\0"[..], &[packet_id, 0], payload].concat(),
    );
}
