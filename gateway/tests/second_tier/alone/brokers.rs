//! Tests of slow brokers, and of the deadlines of a start and a shutdown.

use std::io::Read as _;
use std::net::TcpListener;

use weida_testkit::relay::Direction;
use weida_testkit::{TcpRelay, free_address};
use weida_zmq::{Context, PullSocket, PushSocket};

use crate::common::brokers::{
    accept_mqtt, configure_with_broker, publish, start_with_broker, start_with_destination,
};
use crate::common::running::{BlockingGateway, MQTT, TIMEOUT, wait_until};

#[test]
fn strict_start_fails_if_a_broker_is_unreachable() {
    let (mut gateway, socket) = start_with_broker("strict_start = true", "");
    drop(socket);
    assert_eq!(gateway.exit_code(), Some(1));
    assert_eq!(gateway.wait_for_log("LIF013")["broker"], "b");
}

#[test]
fn shutdown_disconnects_a_broker_with_unacknowledged_messages() {
    let (mut gateway, socket) = configure_with_broker("drain_timeout = '2s'", "");
    gateway.edit("name = 'out'", "name = 'out'\noverflow = 'block'");
    gateway.start();
    let mut broker = accept_mqtt(&socket);
    let mut client = gateway.client("a");
    client.publish();
    broker.receive(0x32);
    gateway.terminate();
    broker.receive(0xE0);
    drop((broker, client));
    assert_eq!(gateway.exit_code(), Some(0));
    assert_eq!(gateway.wait_for_log("LIF004")["requeued"], 1);
}

#[test]
fn shutdown_that_loses_a_message_exits_with_status_4() {
    let (mut gateway, socket) = configure_with_broker("drain_timeout = '2s'", "");
    gateway.edit("name = 'out'", "name = 'out'\ndelivery = 'at-most-once'");
    gateway.start();
    drop(socket);
    let mut client = gateway.client("a");
    client.send(0x30, b"\0\x01t\0x");
    wait_until(|| gateway.get("routes/out")["received"] == 1);
    drop(client);
    gateway.terminate();
    assert_eq!(gateway.exit_code(), Some(4));
    assert_eq!(gateway.wait_for_log("LIF004")["dropped"], 1);
    assert_eq!(gateway.wait_for_log("LIF016")["messages"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn route_is_not_idle_while_a_zeromq_message_arrives_on_a_slow_line() {
    let producer = PushSocket::new(&Context::new()).unwrap();
    let address = free_address();
    producer.bind(format!("tcp://{address}")).unwrap();
    let relay = TcpRelay::start(address, 0).await.unwrap();
    relay.faults(|faults| faults.line_rate = Some(16_000));
    let gateway = BlockingGateway::run(&format!(
        "drain_timeout = '1s'{MQTT}
        [[broker]]
        name = 'in'
        protocol = 'zmq'
        pattern = 'pull'
        url = 'tcp://{}'
        [[route]]
        name = 'r'
        from = {{ socket = 'in' }}
        to = {{ listener = 'mqtt', topic = 't' }}",
        relay.addr()
    ));
    producer.send(vec![0_u8; 1_000_000]).await.unwrap();
    wait_until(|| gateway.get("routes/r")["state"] == "flowing");
    assert_eq!(gateway.get("routes/r")["received"], 0);
}

#[test]
fn route_is_flowing_while_the_broker_reads_a_large_message() {
    let (gateway, socket) = start_with_broker("drain_timeout = '1s'", "stall_timeout = '5m'");
    let mut broker = accept_mqtt(&socket);
    wait_until(|| gateway.get("brokers/b")["state"] == "running");
    let mut client = gateway.client("device");
    let head = b"\0\x01t\0\x01\0";
    client.send(0x32, &[&head[..], &vec![0; 1_000_000]].concat());
    let reason = "the destination has not acknowledged the messages in flight";
    let is_blocked = |route: String| route.contains("blocked") && route.contains(reason);
    wait_until(|| is_blocked(gateway.get("routes/out").to_string()));
    broker.receive(0x32);
    wait_until(|| gateway.get("routes/out")["state"] == "flowing");
    assert_eq!(gateway.get("routes/out")["delivered"], 0);
}

#[test]
fn route_is_flowing_while_an_http_server_reads_a_large_request() {
    let socket = TcpListener::bind(free_address()).unwrap();
    let url = format!("url = 'http://{}'", socket.local_addr().unwrap());
    let gateway = start_with_destination(&url, "{ broker = 'b' }");
    // The first connection only checks that the server can be reached.
    drop(socket.accept().unwrap());
    let mut client = gateway.client("device");
    publish(&mut client, 1, &vec![0; 1_000_000]);
    let (mut server, _) = socket.accept().unwrap();
    wait_until(|| gateway.get("routes/out")["state"] == "blocked");
    server.read_exact(&mut vec![0; 500_000]).unwrap();
    wait_until(|| gateway.get("routes/out")["state"] == "flowing");
    assert_eq!(gateway.get("routes/out")["delivered"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn route_is_not_idle_while_a_zeromq_message_leaves_on_a_slow_line() {
    let worker = PullSocket::new(&Context::new()).unwrap();
    let address = free_address();
    worker.bind(format!("tcp://{address}")).unwrap();
    let relay = TcpRelay::start(address, 0).await.unwrap();
    relay.faults(|faults| faults.line_rate = Some(16_000));
    let keys = format!(
        "protocol = 'zmq'\npattern = 'push'\nurl = 'tcp://{}'",
        relay.addr()
    );
    let gateway = start_with_destination(&keys, "{ socket = 'b' }");
    let mut client = gateway.client("device");
    publish(&mut client, 1, &vec![0; 1_000_000]);
    // The delivery alone keeps the route flowing for 10 s.
    wait_until(|| relay.forwarded(Direction::Up) > 12 * 16_000);
    assert_eq!(gateway.get("routes/out")["state"], "flowing");
}

#[tokio::test(flavor = "multi_thread")]
async fn push_socket_sends_its_queue_after_a_reload_has_replaced_it() {
    let worker = PullSocket::new(&Context::new()).unwrap();
    let address = free_address();
    worker.bind(format!("tcp://{address}")).unwrap();
    let relay = TcpRelay::start(address, 0).await.unwrap();
    relay.faults(|faults| faults.line_rate = Some(100_000_000));
    let keys = format!(
        "protocol = 'zmq'
        pattern = 'push'
        url = 'tcp://{}'
        zmq.queue_bytes = '20MiB'",
        relay.addr()
    );
    let gateway = start_with_destination(&keys, "{ socket = 'b' }");
    wait_until(|| gateway.get("brokers/b")["state"] == "running");
    relay.freeze();
    let mut client = gateway.client("device");
    // This is more than the kernel's buffers hold.
    for number in 1..=10 {
        publish(&mut client, number, &vec![number; 1_000_000]);
    }
    wait_until(|| gateway.get("routes/out")["delivered"] == 10);
    gateway.reload_with("20MiB", "21MiB");
    wait_until(|| relay.accepted() == 2);
    relay.thaw();
    for number in 1..=10 {
        let message = tokio::time::timeout(TIMEOUT, worker.recv()).await.unwrap();
        assert_eq!(message.unwrap().first()[0], number);
    }
}
