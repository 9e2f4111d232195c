//! RabbitMQ's part of the shared broker scenarios, and scenarios for prefetch, permissions and
//! reconnects.

use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::AMQPValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::sleep;
use weida_compat_tests::counting_peer::Peer;
use weida_testkit::{Gateway, TIMEOUT, eventually, free_port};

use super::{Client, Harness, broker_gateway};
use crate::scenario::broker_scenarios::StoringBroker;
use crate::scenario::durable_links::authenticated_push;

/// The port of a broker, and a client that is connected to it.
pub(super) struct Queues<'a>(pub(super) u16, pub(super) &'a Client);

impl StoringBroker for Queues<'_> {
    const PROTOCOL: &'static str = "amqp091";
    const SCHEME: &'static str = "amqp";

    fn port(&self) -> u16 {
        self.0
    }

    fn source(name: &str) -> String {
        format!(r#"{{ broker = "b", queue = "{name}" }}"#)
    }

    fn sink(name: &str) -> String {
        format!(r#"{{ broker = "b", exchange = "", topic = "{name}" }}"#)
    }

    async fn create(&self, name: &str) {
        self.1.queue(name).await;
    }

    async fn put(&self, name: &str, payload: &str) {
        self.1.put(name, payload).await;
    }

    async fn payloads(&self, name: &str) -> Vec<String> {
        let messages = self
            .1
            .take_many(name, self.1.ready(name).await as usize)
            .await;
        messages
            .iter()
            .map(|message| String::from_utf8_lossy(&message.data).into())
            .collect()
    }
}

/// With a prefetch of one, the other messages stay at the broker until the first is delivered, and
/// all arrive in order.
pub(super) async fn prefetch_of_one_is_never_exceeded(harness: &Harness, client: &Client) {
    client.queue("narrow").await;
    client.put_numbers("narrow", 20).await;
    let mut peer = Peer::start().await;
    peer.stop().await;
    let route = format!(
        r#"
[[route]]
name = "narrow"
from = {{ broker = "rabbit", queue = "narrow", prefetch = 1 }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push", topic = "plant.7.count" }}"#,
        peer.fingerprint, peer.address
    );
    let gateway = broker_gateway(harness, &route).await;
    let received = r#"weida_gateway_route_received_total{route="narrow"}"#;
    gateway.wait_for_metric(received, 1.0).await;
    // Allow time for a second delivery, which must not happen.
    sleep(Duration::from_millis(200)).await;
    assert_eq!(client.ready("narrow").await, 19);
    peer.restart().await;
    assert!(eventually(|| peer.distinct() == 20, TIMEOUT).await);
    assert_eq!(peer.order(), (0..20).collect::<Vec<_>>());
}

/// The peer's fingerprint is sent as a header. It cannot be the `user-id` property, because the
/// broker compares that with the gateway's login.
pub(super) async fn authenticated_peer_is_reported_to_the_broker(
    gateway: &Gateway,
    client: &Client,
) {
    let fingerprint = AMQPValue::LongString(authenticated_push(gateway).await.into());
    let properties = client.take("down").await.properties;
    let headers = properties.headers().clone().unwrap();
    assert_eq!(headers.inner().get("x-weida-peer"), Some(&fingerprint));
    assert_eq!(*properties.user_id(), None);
}

/// Declaring a queue whose name starts with `amq.` yields a 403, so the test needs no restricted
/// user. The log quotes the broker's error.
pub(super) async fn denied_queue_affects_only_its_route(harness: &Harness, client: &Client) {
    client.queue("allowed").await;
    client.queue("passed").await;
    let routes = r#"
[[route]]
name = "denied"
from = { broker = "rabbit", queue = "amq.gen-denied" }
to = { broker = "rabbit", exchange = "", topic = "passed" }
[[route]]
name = "allowed"
from = { broker = "rabbit", queue = "allowed" }
to = { broker = "rabbit", exchange = "", topic = "passed" }"#;
    let gateway = broker_gateway(harness, routes).await;
    let broken = r#"weida_gateway_route_state{route="denied",state="broken"}"#;
    gateway.wait_for_metric(broken, 1.0).await;
    assert!(
        gateway
            .process
            .wait_for_line("403: ACCESS_REFUSED", TIMEOUT)
            .await
            .is_some()
    );
    client.put("allowed", "1").await;
    assert_eq!(client.take("passed").await.data, b"1");
}

/// The gateway replaces its connections to the broker, and messages flow in both directions
/// afterwards.
pub(super) async fn operator_can_force_a_reconnect(
    harness: &Harness,
    gateway: &Gateway,
    client: &Client,
) {
    let connects = r#"weida_gateway_broker_connects_total{broker="rabbit"}"#;
    let before = gateway.metric(connects).await.unwrap();
    let mut admin = UnixStream::connect(harness.folder.join("data/admin.sock"))
        .await
        .unwrap();
    let request = b"POST /api/v1/brokers/rabbit:reconnect HTTP/1.0\r\nhost: x\r\n\r\n";
    admin.write_all(request).await.unwrap();
    let mut response = String::new();
    admin.read_to_string(&mut response).await.unwrap();
    assert_eq!(response.split(' ').nth(1), Some("200"), "{response}");
    gateway.wait_for_metric(connects, before + 2.0).await;
    client.put("in", "6").await;
    assert!(eventually(|| harness.peer.seen().contains_key(&6), TIMEOUT).await);
    authenticated_push(gateway).await;
    client.take("down").await;
}

/// Each route keeps the default queue of its ID, and so its backlog and its bindings. The loss of
/// that queue is reported.
pub(super) async fn default_queues_follow_routes_that_swap_names(
    harness: &Harness,
    client: &Client,
) {
    let folder = tempfile::tempdir().unwrap();
    let start = async |names: [&str; 2]| {
        let mut text = format!(
            "[gateway]\ndata_dir = 'data'\n[store]\nmin_free_disk = '0B'\n\
             [admin]\nbind = \"127.0.0.1:{}\"\n[[broker]]\nname = 'rabbit'\nurl = '{}'\n",
            free_port(),
            harness.rabbit.url(),
        );
        for (name, key) in names.iter().zip(["swap-x", "swap-y"]) {
            text += &format!(
                "[[route]]\nname = '{name}'\nid = '{key}'\n\
                 from = {{ broker = 'rabbit', exchange = 'amq.topic', topic = '{key}' }}\n\
                 to = {{ broker = 'rabbit', queue = '{key}' }}\n"
            );
        }
        Gateway::run_in(folder.path().to_owned(), &text).await
    };
    let publish = async |key: &str| {
        let options = BasicPublishOptions::default();
        let properties = BasicProperties::default();
        let channel = &client.channel;
        let exchange = "amq.topic".into();
        let sent = channel.basic_publish(exchange, key.into(), options, key.as_bytes(), properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    };
    for queue in ["swap-x", "swap-y"] {
        client.queue(queue).await;
    }
    let mut gateway = start(["a", "b"]).await;
    for route in ["a", "b"] {
        let idle = format!(r#"weida_gateway_route_state{{route="{route}",state="idle"}}"#);
        gateway.wait_for_metric(&idle, 1.0).await;
    }
    assert!(gateway.process.stop(TIMEOUT).await.unwrap().success());
    publish("swap-x").await;
    publish("swap-y").await;
    let mut gateway = start(["b", "a"]).await;
    for queue in ["swap-x", "swap-y"] {
        assert_eq!(client.take(queue).await.data, queue.as_bytes());
    }
    assert_eq!(gateway.sum("route_missed_total").await, 0.0);
    assert!(gateway.process.stop(TIMEOUT).await.unwrap().success());

    let queues = harness.rabbit.ctl(&["list_queues", "name"]).await;
    let is_default = |name: &&str| name.starts_with("weida-") && name.ends_with("swap-x");
    let queue = queues.split_whitespace().find(is_default).unwrap();
    client.delete(queue).await;
    let gateway = start(["b", "a"]).await;
    let missed = r#"weida_gateway_route_missed_total{route="b"}"#;
    gateway.wait_for_metric(missed, 1.0).await;
}
