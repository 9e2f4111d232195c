//! RabbitMQ in the scenarios that it shares with other brokers, and its window. [gateway 17]

use std::time::Duration;

use lapin::types::AMQPValue;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::sleep;
use weida_testkit::eventually;

use super::{Client, World, beside};
use crate::beside::Keeper;
use crate::counting_peer::Peer;
use crate::links::proved_push;
use crate::world::{Gateway, PATIENCE};

/// The port of a broker, and a client there.
pub(super) struct Queues<'a>(pub(super) u16, pub(super) &'a Client);

impl Keeper for Queues<'_> {
    const PROTOCOL: &'static str = "amqp091";
    const SCHEME: &'static str = "amqp";

    fn port(&self) -> u16 {
        self.0
    }

    fn source(place: &str) -> String {
        format!(r#"{{ broker = "b", queue = "{place}" }}"#)
    }

    fn sink(place: &str) -> String {
        format!(r#"{{ broker = "b", exchange = "", routing_key = "{place}" }}"#)
    }

    async fn make(&self, place: &str) {
        self.1.queue(place).await;
    }

    async fn put(&self, place: &str, payload: &str) {
        self.1.put(place, payload).await;
    }

    async fn payloads(&self, place: &str) -> Vec<String> {
        let all = self
            .1
            .take_many(place, self.1.ready(place).await as usize)
            .await;
        all.iter()
            .map(|it| String::from_utf8_lossy(&it.data).into())
            .collect()
    }
}

/// With a prefetch of one the broker has all others until the first has arrived, and they come in their order.
pub(super) async fn scenario_16_a_prefetch_of_one_is_never_exceeded(
    world: &World,
    client: &Client,
) {
    client.queue("narrow").await;
    client.put_numbers("narrow", 20).await;
    let mut peer = Peer::start().await;
    peer.leave().await;
    let route = format!(
        r#"
[[route]]
name = "narrow"
from = {{ broker = "rabbit", queue = "narrow", prefetch = 1 }}
to = {{ weida = "weida://{}@{}/readings", pattern = "push", topic = "plant.7.count" }}"#,
        peer.fingerprint, peer.address
    );
    let gateway = beside(world, &route).await;
    let received = r#"weida_gateway_route_received_total{route="narrow"}"#;
    gateway.metric_reaches(received, 1.0).await;
    // Time for a second one to come.
    sleep(Duration::from_millis(200)).await;
    assert_eq!(client.ready("narrow").await, 19);
    peer.come_back().await;
    assert!(eventually(|| peer.distinct() == 20, PATIENCE).await);
    assert_eq!(peer.order(), (0..20).collect::<Vec<_>>());
}

/// In a header, and not as `user-id`, which the broker compares with our login. [weida S8-32]
pub(super) async fn s8_32_the_proved_peer_is_named_to_the_broker(
    gateway: &Gateway,
    client: &Client,
) {
    let proved = AMQPValue::LongString(proved_push(gateway).await.into());
    let properties = client.take("down").await.properties;
    let headers = properties.headers().clone().unwrap();
    assert_eq!(headers.inner().get("x-weida-peer"), Some(&proved));
    assert_eq!(*properties.user_id(), None);
}

/// Nobody may make a queue below `amq.`: a 403 that needs no second login. Operators read it in the broker's words.
pub(super) async fn scenario_20_what_the_broker_denies_concerns_one_route(
    world: &World,
    client: &Client,
) {
    client.queue("allowed").await;
    client.queue("passed").await;
    let routes = r#"
[[route]]
name = "denied"
from = { broker = "rabbit", queue = "amq.gen-denied" }
to = { broker = "rabbit", exchange = "", routing_key = "passed" }
[[route]]
name = "allowed"
from = { broker = "rabbit", queue = "allowed" }
to = { broker = "rabbit", exchange = "", routing_key = "passed" }"#;
    let gateway = beside(world, routes).await;
    let broken = r#"weida_gateway_route_state{route="denied",state="broken"}"#;
    gateway.metric_reaches(broken, 1.0).await;
    assert!(
        gateway
            .process
            .line("403: ACCESS_REFUSED", PATIENCE)
            .await
            .is_some()
    );
    client.put("allowed", "1").await;
    assert_eq!(client.take("passed").await.data, b"1");
}

/// Both connections are new ones, and both are used.
pub(super) async fn gateway_4_an_operator_has_the_broker_dialled_anew(
    world: &World,
    gateway: &Gateway,
    client: &Client,
) {
    let connects = r#"weida_gateway_broker_connects_total{broker="rabbit"}"#;
    let before = gateway.metric(connects).await.unwrap();
    let mut admin = UnixStream::connect(world.folder.join("data/admin.sock"))
        .await
        .unwrap();
    let request = b"POST /api/v1/brokers/rabbit:reconnect HTTP/1.0\r\nhost: x\r\n\r\n";
    admin.write_all(request).await.unwrap();
    let mut answer = String::new();
    admin.read_to_string(&mut answer).await.unwrap();
    assert_eq!(answer.split(' ').nth(1), Some("200"), "{answer}");
    gateway.metric_reaches(connects, before + 2.0).await;
    client.put("in", "6").await;
    assert!(eventually(|| world.peer.seen().contains_key(&6), PATIENCE).await);
    proved_push(gateway).await;
    client.take("down").await;
}
