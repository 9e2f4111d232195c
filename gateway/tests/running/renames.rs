//! Tests of reloads that pass the name of a route to another route.

use std::net::TcpListener;
use std::time::Duration;

use weida_testkit::free_address;
use weida_zmq::{Context, PubSocket};

use crate::brokers::accept_mqtt;
use crate::harness::{Gateway, MQTT, MqttStream, TIMEOUT, wait_until};

const TO_BROKER: &str = "to = { broker = 'down', qos = 1 }";
const TO_CLIENTS: &str = "to = { listener = 'mqtt', topic = 'copy' }";

/// Publishes to `t` with QoS 1. The payload is the packet ID.
fn publish(client: &mut MqttStream, id: u8) {
    client.send(0x32, &[0, 1, b't', 0, id, 0, id]);
}

/// Returns a gateway, a client that has four messages for the full route `a`, and a subscriber to
/// `copy`.
fn with_backlog() -> (Gateway, MqttStream, MqttStream) {
    let address = free_address();
    let gateway = Gateway::run(&format!(
        "drain_timeout = '1m'{MQTT}
        [[broker]]
        name = 'down'
        url = 'mqtt://{address}'
        [[route]]
        name = 'a'
        from = {{ listener = 'mqtt', filter = 't' }}
        {TO_BROKER}
        buffer = {{ messages = 1 }}
        max_in_flight = 1"
    ));
    let (mut client, mut subscriber) = (gateway.client("c"), gateway.client("s"));
    subscriber.send(0x82, b"\0\x01\0\0\x04copy\0");
    subscriber.receive(0x90);
    (1..=4).for_each(|id| publish(&mut client, id));
    client.ping();
    (gateway, client, subscriber)
}

#[test]
fn backlog_does_not_capture_the_route_that_takes_its_name() {
    let (gateway, mut client, mut subscriber) = with_backlog();
    let from = "from = { listener = 'mqtt', filter = 't' }";
    let routes = format!("name = 'a'\n{from}\n{TO_CLIENTS}\n[[route]]\nname = 'b'");
    gateway.reload_with("name = 'a'", &routes);
    publish(&mut client, 5);
    assert_eq!(subscriber.receive(0x30).last(), Some(&5));
}

#[test]
fn backlog_keeps_its_order_when_the_destination_is_edited() {
    let (gateway, mut client, mut subscriber) = with_backlog();
    gateway.reload_with(TO_BROKER, TO_CLIENTS);
    publish(&mut client, 5);
    for id in 1..=5 {
        assert_eq!(subscriber.receive(0x30).last(), Some(&id));
    }
}

#[test]
fn route_that_takes_a_name_gets_the_retained_messages() {
    let (down, socket) = (free_address(), TcpListener::bind(free_address()).unwrap());
    let route = |name: &str, broker: &str| {
        let from = "from = { listener = 'mqtt', filter = 't' }";
        format!("[[route]]\nname = '{name}'\n{from}\nto = {{ broker = '{broker}', qos = 1 }}\n")
    };
    let broker = |name: &str, address| {
        format!("[[broker]]\nname = '{name}'\nurl = 'mqtt://{address}'\nmqtt.version = '5'\n")
    };
    let before = route("a", "down");
    let gateway = Gateway::run(&format!("{MQTT}{}{before}", broker("down", down)));
    let mut client = gateway.client("c");
    client.send(0x33, b"\0\x01t\0\x01\0x");
    client.ping();
    let up = broker("up", socket.local_addr().unwrap());
    gateway.reload_with(&before, &(route("a", "up") + &route("b", "down") + &up));
    let mut broker = accept_mqtt(&socket);
    wait_until(|| gateway.get("routes/a")["received"] != 0);
    assert!(broker.receive(0x33).ends_with(b"x"));
}

#[tokio::test(flavor = "multi_thread")]
async fn zeromq_subscriber_feeds_routes_that_swap_names() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let address = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let route = |name: &str, topic: &str| {
        let to = format!("to = {{ broker = '{topic}', topic = 't' }}");
        format!("[[route]]\nname = '{name}'\nfrom = {{ socket = 'feed' }}\n{to}\n")
    };
    let (before, [x, y]) = (
        route("a", "x") + &route("b", "y"),
        [(); 2].map(|()| free_address()),
    );
    let gateway = Gateway::run(&format!(
        "drain_timeout = '100ms'
        [[broker]]
        name = 'feed'
        protocol = 'zmq'
        pattern = 'sub'
        url = '{address}'
        [[broker]]
        name = 'x'
        url = 'mqtt://{x}'
        [[broker]]
        name = 'y'
        url = 'mqtt://{y}'
        {before}"
    ));
    gateway.reload_with(&before, &(route("a", "y") + &route("b", "x")));
    let has_received = |route: &str| gateway.get(route)["received"] != 0;
    let received = async {
        while !(has_received("routes/a") && has_received("routes/b")) {
            publisher.send("tick").await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, received).await.unwrap();
}
