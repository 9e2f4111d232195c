//! The AMQP benchmark cases that publish to an exchange with publisher confirms.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, FieldTable};
use tokio::task::JoinSet;
use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;

use super::broker::{self, Broker, PAYLOAD_BYTES, WINDOW};
use super::publisher::{self, publish};
use super::{client, harness, peers};
use crate::harness::BenchResult;

/// The topic of MQTT clients. RabbitMQ's MQTT plugin maps it to `ROUTING_KEY`.
const TOPIC: &str = "plant/7/temp";
const ROUTING_KEY: &str = "plant.7.temp";

fn payload() -> Bytes {
    Bytes::from(vec![0x77; PAYLOAD_BYTES])
}

/// Measures a route from a weida pusher to an exchange.
pub(crate) async fn from_weida(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let counted = broker.start_counting_consumer("bench.topic").await;
    let route = r#"
from = { weida = "/bench", pattern = "pull" }
to = { broker = "r", exchange = "amq.topic", topic = "bench.topic" }
ack_on = "accepted""#;
    let gateway = bench_gateway::start(&broker.gateway_config(route)).await;
    let runtime = peers::runtime();
    let pusher = runtime.pusher(weida::Trust::by_address());
    pusher
        .connect(&bench_gateway::weida_url(&gateway))
        .await
        .unwrap();
    let mut pushing = JoinSet::new();
    let body = payload();
    pushing.spawn(async move { while pusher.send(&body).await.is_ok() {} });
    let rate = broker::measure_rate(&counted.receiver.arrived, length).await;
    pushing.shutdown().await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// Measures a client that publishes persistent messages with up to `WINDOW` outstanding confirms.
pub(crate) async fn direct_publish(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let counted = broker.start_counting_consumer("bench.topic").await;
    let client = broker.rabbit.client().await;
    let mut publishing = JoinSet::new();
    publishing.spawn(async move {
        let body = payload();
        let mut confirms = FuturesUnordered::new();
        loop {
            if confirms.len() >= usize::from(WINDOW) {
                confirms.next().await;
            }
            let options = BasicPublishOptions {
                mandatory: true,
                ..BasicPublishOptions::default()
            };
            let properties = BasicProperties::default().with_delivery_mode(2);
            let exchange = "amq.topic".into();
            let key = "bench.topic".into();
            let sent = client
                .channel
                .basic_publish(exchange, key, options, &body, properties);
            let confirm = sent.await.unwrap();
            confirms.push(async move { assert!(confirm.await.unwrap().is_ack()) });
        }
    });
    broker::measure_rate(&counted.receiver.arrived, length).await
}

/// Measures a client that publishes like the gateway does for an MQTT client: with a message ID, a
/// via header and the same window.
pub(crate) async fn direct_publish_like_gateway(
    broker: &Broker,
    length: RunLength,
) -> BenchResult<f64> {
    let counted = broker.start_counting_consumer(ROUTING_KEY).await;
    let client = broker.rabbit.client().await;
    let body = payload();
    let options = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let mut headers = FieldTable::default();
    headers.insert(
        "x-weida-via".into(),
        AMQPValue::LongString("0123456789abcdef".into()),
    );
    let publishes = stream::iter(0_u64..).map(|number| {
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_message_id(format!("{number:032x}").into())
            .with_headers(headers.clone());
        let exchange = "amq.topic".into();
        let key = ROUTING_KEY.into();
        let sent = client
            .channel
            .basic_publish(exchange, key, options, &body, properties);
        async { sent.await.unwrap().await.unwrap().is_ack() }
    });
    let confirms = publishes.buffer_unordered(publisher::WINDOW as usize);
    tokio::select! {
        rate = broker::measure_rate(&counted.receiver.arrived, length) => rate,
        _ = confirms.all(std::future::ready) => Err("a message was refused".into()),
    }
}

/// Measures a route from the gateway's MQTT listener to a queue. PUBACK follows the broker's
/// confirm.
pub(crate) async fn from_gateway_mqtt(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let route = r#"
from = { listener = "mqtt", topic = "plant/#", qos = 1 }
to = { broker = "r", exchange = "amq.topic", topic = "plant.7.temp" }
ack_on = "accepted""#;
    let gateway = bench_gateway::start(&broker.gateway_config(route)).await;
    from_mqtt(broker, gateway.mqtt_address(), length).await
}

/// Measures RabbitMQ's own MQTT plugin.
pub(crate) async fn from_broker_mqtt(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    from_mqtt(broker, broker.mqtt, length).await
}

async fn from_mqtt(broker: &Broker, mqtt: SocketAddr, length: RunLength) -> BenchResult<f64> {
    let counted = broker.start_counting_consumer(ROUTING_KEY).await;
    let arrived = &counted.receiver.arrived;
    // Wait until the route is connected.
    let (probe, _acks) = client::publisher(mqtt, TOPIC).await.unwrap();
    let probe = tokio::sync::Mutex::new(probe);
    let publish_one = async || {
        let mut probe = probe.lock().await;
        probe.queue(b"probe", false);
        probe.flush(true).await.unwrap();
    };
    peers::wait_until_flowing(arrived, publish_one).await?;
    let run = publish(length, mqtt, TOPIC, 1, Some((arrived.clone(), 1))).await;
    harness::rate(&run)
}
