//! Tests of reloads that rename or edit routes, which keep their IDs.

use std::net::TcpListener;
use std::time::Duration;

use tokio::time::timeout;
use weida_testkit::free_address;
use weida_zmq::{Context, PairSocket, PubSocket, PullSocket, PushSocket};

use crate::common::brokers::accept_mqtt;
use crate::common::running::{BlockingGateway, MQTT, MqttStream, TIMEOUT, wait_until};
use crate::common::tables::{between_sockets, socket};

const TO_BROKER: &str = "to = { broker = 'down', qos = 1 }";
const TO_CLIENTS: &str = "to = { listener = 'mqtt', topic = 'copy' }";

/// Publishes to `t` with QoS 1. The payload is the packet ID.
fn publish(client: &mut MqttStream, id: u8) {
    client.send(0x32, &[0, 1, b't', 0, id, 0, id]);
}

/// Returns a gateway, a client that has four messages for the full route `a`, and a subscriber to
/// `copy`.
fn with_backlog() -> (BlockingGateway, MqttStream, MqttStream) {
    let address = free_address();
    let gateway = BlockingGateway::run(&format!(
        "drain_timeout = '1h'{MQTT}
        [[broker]]
        name = 'down'
        url = 'mqtt://{address}'
        [[route]]
        name = 'a'
        from = {{ listener = 'mqtt', topic = 't' }}
        {TO_BROKER}
        overflow = 'block'
        buffer = {{ messages = 1 }}
        max_in_flight = 1"
    ));
    let mut client = gateway.client("c");
    let mut subscriber = gateway.client("s");
    subscriber.send(0x82, b"\0\x01\0\0\x04copy\0");
    subscriber.receive(0x90);
    (1..=4).for_each(|id| publish(&mut client, id));
    client.ping();
    (gateway, client, subscriber)
}

#[test]
fn backlog_does_not_capture_the_route_that_takes_its_name() {
    let (gateway, mut client, mut subscriber) = with_backlog();
    let from = "from = { listener = 'mqtt', topic = 't' }";
    let routes =
        format!("name = 'a'\nid = 'c'\n{from}\n{TO_CLIENTS}\n[[route]]\nname = 'b'\nid = 'a'");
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
fn pause_belongs_to_the_id() {
    let (gateway, _client, _subscriber) = with_backlog();
    gateway.request("POST", "routes/a:pause");
    gateway.reload_with("name = 'a'", "name = 'b'\nid = 'a'");
    assert_eq!(gateway.get("routes/b")["state"], "paused");
    gateway.reload_with("id = 'a'", "id = 'other'");
    assert_ne!(gateway.get("routes/b")["state"], "paused");
}

#[test]
fn pause_holds_the_spool_across_restarts_until_the_route_is_resumed_or_removed() {
    let mut gateway = BlockingGateway::run(&format!(
        "{MQTT}[[route]]\nname = 'a'\nfrom = {{ listener = 'mqtt', topic = 't' }}
        {TO_CLIENTS}\noverflow = 'spill'"
    ));
    let restart = |gateway: &mut BlockingGateway, from: &str, to: &str| {
        gateway.stop();
        gateway.edit(from, to);
        gateway.start();
    };
    gateway.request("POST", "routes/a:pause");
    gateway.client("c").send(0x30, b"\0\x01t\0x");
    wait_until(|| gateway.get("routes/a")["queued"] == 1);
    restart(&mut gateway, "name = 'a'", "name = 'b'\nid = 'a'");
    let mut subscriber = gateway.client("s");
    subscriber.send(0x82, b"\0\x01\0\0\x04copy\0");
    subscriber.receive(0x90);
    subscriber.ping();
    assert_eq!(gateway.get("routes/b")["state"], "paused");
    gateway.request("POST", "routes/b:resume");
    assert!(subscriber.receive(0x30).ends_with(b"x"));
    drop(subscriber);
    restart(&mut gateway, "name = 'b'", "name = 'c'");
    assert_ne!(gateway.get("routes/c")["state"], "paused");

    gateway.request("POST", "routes/c:pause");
    restart(&mut gateway, "id = 'a'", "id = 'other'");
    restart(&mut gateway, "id = 'other'", "id = 'a'");
    assert_ne!(gateway.get("routes/c")["state"], "paused");
}

#[test]
fn route_that_takes_a_name_gets_the_retained_messages() {
    let down = free_address();
    let socket = TcpListener::bind(free_address()).unwrap();
    let route = |name: &str, broker: &str| {
        let from = "from = { listener = 'mqtt', topic = 't' }";
        let to = format!("to = {{ broker = '{broker}', qos = 1 }}");
        format!("[[route]]\nname = '{name}'\nid = '{broker}'\n{from}\n{to}\n")
    };
    let broker = |name: &str, address| {
        format!("[[broker]]\nname = '{name}'\nurl = 'mqtt://{address}'\nmqtt.version = '5'\n")
    };
    let before = route("a", "down");
    let gateway = BlockingGateway::run(&format!("{MQTT}{}{before}", broker("down", down)));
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
        format!("[[route]]\nname = '{name}'\nid = '{topic}'\nfrom = {{ socket = 'feed' }}\n{to}\n")
    };
    let before = route("a", "x") + &route("b", "y");
    let [x, y] = [(); 2].map(|()| free_address());
    let gateway = BlockingGateway::run(&format!(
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
    timeout(TIMEOUT, received).await.unwrap();
}

/// Without `keys`, the PUSH socket has the same configuration before and after the swap.
#[tokio::test(flavor = "multi_thread")]
async fn zeromq_push_socket_drains_routes_that_swap_names() {
    for keys in ["", "max_message_bytes = '1KiB'\n"] {
        let context = Context::new();
        let producers = [(); 2].map(|()| PushSocket::new(&context).unwrap());
        let bind = |socket: &PushSocket| socket.bind("tcp://127.0.0.1:*").unwrap();
        let [x, y] = producers.each_ref().map(bind);
        let out = free_address();
        let out = format!("tcp://{out}");
        let routes = |x, y| between_sockets(x, "x", "out") + keys + &between_sockets(y, "y", "out");
        let swapped = between_sockets("a", "y", "out") + &between_sockets("b", "x", "out") + keys;
        let sockets =
            socket("x", "pull", x) + &socket("y", "pull", y) + &socket("out", "push", &out);
        let gateway = BlockingGateway::run(&format!(
            "drain_timeout = '5m'\n{sockets}{}",
            routes("a", "b")
        ));
        let send = async |number: u8| {
            for (producer, name) in producers.iter().zip(["x", "y"]) {
                producer.send(format!("{name}{number}")).await.unwrap();
            }
        };
        send(1).await;
        wait_until(|| gateway.metric("route_received_total") >= 2.0);
        gateway.reload_with(&routes("a", "b"), &swapped);
        send(2).await;

        let worker = PullSocket::new(&context).unwrap();
        let mut received = Vec::new();
        worker.bind(&out).unwrap();
        for _ in 0..4 {
            let message = timeout(TIMEOUT, worker.recv()).await.unwrap().unwrap();
            received.push(message.first().clone());
        }
        received.sort_by_key(|payload| payload[0]);
        assert_eq!(received, ["x1", "x2", "y1", "y2"], "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zeromq_pairs_keep_their_messages_when_the_directions_swap_names() {
    let context = Context::new();
    let [near, far] = [(); 2].map(|()| PairSocket::new(&context).unwrap());
    let far_url = format!("tcp://{}", free_address());
    let near_url = near.bind("tcp://127.0.0.1:*").unwrap();
    let routes =
        |out, back| between_sockets(out, "near", "far") + &between_sockets(back, "far", "near");
    let sockets = socket("near", "pair", near_url) + &socket("far", "pair", &far_url);
    let gateway = BlockingGateway::run(&format!(
        "drain_timeout = '5m'\n{sockets}{}",
        routes("a", "b")
    ));
    near.send("1").await.unwrap();
    wait_until(|| gateway.get("routes/a")["received"] == 1);
    gateway.reload_with(&routes("a", "b"), &routes("b", "a"));
    near.send("2").await.unwrap();

    far.bind(&far_url).unwrap();
    for expected in ["1", "2"] {
        let message = timeout(TIMEOUT, far.recv()).await.unwrap().unwrap();
        assert_eq!(message.first(), expected);
    }
    far.send("3").await.unwrap();
    let message = timeout(TIMEOUT, near.recv()).await.unwrap().unwrap();
    assert_eq!(message.first(), "3");
    assert_eq!(gateway.get("brokers/near")["connects"], 1);
}

/// The edit gives `a` the ID of a removed route, and with them its dead letter and another engine.
#[tokio::test(flavor = "multi_thread")]
async fn zeromq_pair_feeds_a_route_that_gets_another_engine() {
    let peer = PairSocket::new(&Context::new()).unwrap();
    let link = socket("link", "pair", peer.bind("tcp://127.0.0.1:*").unwrap());
    let route = |name: &str, listener: &str| {
        format!(
            "[[route]]
            name = '{name}'
            id = '{listener}'
            from = {{ socket = 'link' }}
            to = {{ listener = '{listener}', topic = 'copy' }}
            max_message_bytes = '8B'
            dead_letter.to = 'store'"
        )
    };
    let other = MQTT.replace("listener = \"mqtt", "listener = \"other");
    let other = other.replace("name = \"mqtt", "name = \"other");
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}{other}mqtt.group = 'other'
        {link}
        [[route]]
        name = 'back'
        from = {{ listener = 'mqtt', topic = 't' }}
        to = {{ socket = 'link' }}
        {}",
        route("b", "mqtt")
    ));
    peer.send("more than 8 bytes").await.unwrap();
    wait_until(|| gateway.get("routes/b")["dead_letters"] == 1);
    gateway.reload_with(&route("b", "mqtt"), &route("a", "other"));
    gateway.reload_with(&route("a", "other"), &route("a", "mqtt"));
    wait_until(|| gateway.get("routes/a")["dead_letters"] == 1);

    let mut subscriber = gateway.client("s");
    subscriber.send(0x82, b"\0\x01\0\0\x04copy\0");
    subscriber.receive(0x90);
    peer.send("x").await.unwrap();
    assert_eq!(subscriber.receive(0x30).last(), Some(&b'x'));
}
