//! Tests of reloads while a ZeroMQ socket has a large backlog.

use tokio::time::timeout;
use weida_testkit::free_address;
use weida_zmq::{Context, PullSocket, PushSocket};

use crate::common::running::{BlockingGateway, MQTT, TIMEOUT, wait_until};
use crate::common::tables::{between_sockets, socket};

/// The socket holds messages that it has taken from the route and cannot send.
#[tokio::test(flavor = "multi_thread")]
async fn route_leaves_a_stalled_zeromq_socket() {
    const COUNT: u8 = 40;
    let context = Context::new();
    let producer = PushSocket::new(&context).unwrap();
    let options = weida_zmq::SocketOptions::new().recv_hwm(1);
    let stalled = PullSocket::with_options(&context, options).unwrap();
    let worker = PullSocket::new(&context).unwrap();
    let stalled_url = format!("tcp://{}", free_address());
    let route = |to| between_sockets("a", "in", to) + "buffer.bytes = '64MiB'\n";
    let gateway = BlockingGateway::run(&format!(
        "{}{}{}zmq.sndhwm = 1\n{}",
        socket("in", "pull", producer.bind("tcp://127.0.0.1:*").unwrap()),
        socket("out", "push", worker.bind("tcp://127.0.0.1:*").unwrap()),
        socket("stalled", "push", &stalled_url),
        route("stalled"),
    ));
    for number in (0..COUNT).rev() {
        producer.send(vec![number; 1 << 20]).await.unwrap();
    }
    wait_until(|| gateway.get("routes/a")["received"] == COUNT);
    stalled.bind(&stalled_url).unwrap();
    wait_until(|| gateway.get("routes/a")["delivered"] != 0);
    gateway.reload_with(&route("stalled"), &route("out"));
    let last = async { while worker.recv().await.unwrap().first()[0] != 0 {} };
    timeout(TIMEOUT, last).await.unwrap();
}

/// Most of the messages are still in the queue of the PULL socket.
#[tokio::test(flavor = "multi_thread")]
async fn route_that_is_removed_with_its_zeromq_sockets_keeps_its_backlog() {
    const COUNT: u32 = 600;
    let context = Context::new();
    let producer = PushSocket::new(&context).unwrap();
    let out = format!("tcp://{}", free_address());
    let tables = socket("in", "pull", producer.bind("tcp://127.0.0.1:*").unwrap())
        + &socket("out", "push", &out)
        + &between_sockets("a", "in", "out")
        + "buffer.messages = 1\nmax_in_flight = 1\n";
    let gateway = BlockingGateway::run(&format!("drain_timeout = '20s'{MQTT}\n{tables}"));
    for number in 0..COUNT {
        producer.send(number.to_string()).await.unwrap();
    }
    wait_until(|| gateway.get("routes/a")["received"] == 2);
    gateway.reload_with(&tables, "# removed\n");
    wait_until(|| {
        gateway.get("status")["alarms"]
            .to_string()
            .contains("stored messages")
    });

    let worker = PullSocket::new(&context).unwrap();
    worker.bind(&out).unwrap();
    gateway.reload_with("# removed\n", &tables);
    for number in 0..COUNT {
        let message = timeout(TIMEOUT, worker.recv()).await.unwrap().unwrap();
        assert_eq!(message.first(), &number.to_string());
    }
}
