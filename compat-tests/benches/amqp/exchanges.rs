//! Messages into the broker, each confirmed.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};
use tokio::task::JoinSet;
use weida_testkit::load::Length;

use super::ends::{self, Broker, PAYLOAD_BYTES, WINDOW};
use super::gateway::Gateway;
use super::publisher::{self, publish};
use super::{client, harness, peers};

/// For MQTT clients; the broker's own listener makes it `plant.7.temp`.
const TOPIC: &str = "plant/7/temp";
const ITS_KEY: &str = "plant.7.temp";

fn payload() -> Bytes {
    Bytes::from(vec![0x77; PAYLOAD_BYTES])
}

/// From a weida pusher through the gateway into an exchange.
pub(crate) async fn out_of_weida(broker: &Broker, length: Length) -> Result<f64, String> {
    let counted = broker.counted("bench.topic").await;
    let route = r#"
from = { weida = "/bench", pattern = "pull" }
to = { broker = "r", exchange = "amq.topic", routing_key = "bench.topic" }
ack_on = "accepted""#;
    let gateway = Gateway::start(&broker.joined(route)).await;
    let runtime = peers::runtime();
    let pusher = runtime.pusher(weida::Trust::by_address());
    pusher.connect(&gateway.weida).await.unwrap();
    let mut pushing = JoinSet::new();
    let body = payload();
    pushing.spawn(async move { while pusher.send(&body).await.is_ok() {} });
    let rate = ends::growth(&counted.receiver.arrived, length).await;
    pushing.shutdown().await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// A client that publishes persistent messages and waits for their confirms, a window of them at once.
pub(crate) async fn published(broker: &Broker, length: Length) -> Result<f64, String> {
    let counted = broker.counted("bench.topic").await;
    let client = broker.rabbit.client().await;
    let mut publishing = JoinSet::new();
    publishing.spawn(async move {
        let (body, mut confirms) = (payload(), FuturesUnordered::new());
        loop {
            if confirms.len() >= usize::from(WINDOW) {
                confirms.next().await;
            }
            let options = BasicPublishOptions {
                mandatory: true,
                ..BasicPublishOptions::default()
            };
            let properties = BasicProperties::default().with_delivery_mode(2);
            let (exchange, key) = ("amq.topic".into(), "bench.topic".into());
            let sent = client
                .channel
                .basic_publish(exchange, key, options, &body, properties);
            let confirm = sent.await.unwrap();
            confirms.push(async move { assert!(confirm.await.unwrap().is_ack()) });
        }
    });
    ends::growth(&counted.receiver.arrived, length).await
}

/// What the gateway publishes for an MQTT client, with its id, its mark and that client's window, but without MQTT and without a route.
pub(crate) async fn as_a_gateway(broker: &Broker, length: Length) -> Result<f64, String> {
    let counted = broker.counted(ITS_KEY).await;
    let (client, body) = (broker.rabbit.client().await, payload());
    let options = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let mut mark = FieldTable::default();
    mark.insert(
        "x-weida-via".into(),
        AMQPValue::LongString("0123456789abcdef".into()),
    );
    let publishes = stream::iter(0_u64..).map(|number| {
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_message_id(format!("{number:032x}").into())
            .with_headers(mark.clone());
        let (exchange, key) = ("amq.topic".into(), ITS_KEY.into());
        let sent = client
            .channel
            .basic_publish(exchange, key, options, &body, properties);
        async { sent.await.unwrap().await.unwrap().is_ack() }
    });
    let confirms = publishes.buffer_unordered(publisher::WINDOW as usize);
    tokio::select! {
        rate = ends::growth(&counted.receiver.arrived, length) => rate,
        _ = confirms.all(std::future::ready) => Err("a message was refused".to_owned()),
    }
}

/// From an MQTT client of the gateway into a queue, acknowledged when the broker has confirmed it.
pub(crate) async fn from_gateways_mqtt(broker: &Broker, length: Length) -> Result<f64, String> {
    let route = r#"
from = { listen = "mqtt", filter = "plant/#", qos = 1 }
to = { broker = "r", exchange = "amq.topic", routing_key = "plant.7.temp" }
ack_on = "accepted""#;
    let gateway = Gateway::start(&broker.joined(route)).await;
    from_mqtt(broker, gateway.mqtt, length).await
}

/// From an MQTT client of the broker into a queue.
pub(crate) async fn from_brokers_mqtt(broker: &Broker, length: Length) -> Result<f64, String> {
    from_mqtt(broker, broker.mqtt, length).await
}

async fn from_mqtt(broker: &Broker, mqtt: SocketAddr, length: Length) -> Result<f64, String> {
    let counted = broker.counted(ITS_KEY).await;
    let arrived = &counted.receiver.arrived;
    // Until the route has its connection.
    let (probe, _answers) = client::publisher(mqtt, TOPIC).await.unwrap();
    let probe = tokio::sync::Mutex::new(probe);
    let publish_one = async || {
        let mut probe = probe.lock().await;
        probe.queue(b"probe", false);
        probe.flush(true).await.unwrap();
    };
    peers::stands(arrived, publish_one).await?;
    let run = publish(length, mqtt, TOPIC, 1, Some((arrived.clone(), 1))).await;
    harness::rate(&run)
}
