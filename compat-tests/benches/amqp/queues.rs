//! Messages of queues, each acknowledged.

use futures_util::StreamExt;
use lapin::BasicProperties;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;
use weida_testkit::load::Length;

use super::client::Arrived;
use super::ends::{self, Broker, WINDOW};
use super::gateway::Gateway;
use super::peers::{self, Receiver};

/// More than anybody takes out of a queue in a second.
const A_SECOND: f64 = 90_000.0;

/// A queue with more in it than the run can empty.
async fn full(broker: &Broker, queue: &str, length: Length) -> u64 {
    let count = match length {
        Length::Time(time) => (time.as_secs_f64() * A_SECOND) as u64 + 2000,
        Length::Operations(all) => all + 2000,
    };
    let client = broker.rabbit.client().await;
    client.queue(queue).await;
    client.delete(queue).await;
    client.queue(queue).await;
    client.put_numbers(queue, count as usize).await;
    count
}

/// A figure of a queue that ran dry is none.
fn unless_dry(rate: Result<f64, String>, arrived: &Arrived, count: u64) -> Result<f64, String> {
    if arrived.get() >= count {
        return Err("the queue was empty before the end".to_owned());
    }
    rate
}

/// From a queue through the gateway to a weida puller, acknowledged after its receipt.
pub(crate) async fn into_weida(broker: &Broker, length: Length) -> Result<f64, String> {
    let count = full(broker, "ours", length).await;
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let receiver = Receiver::pulls(listener.puller("/bench").unwrap());
    let route = format!(
        r#"
from = {{ broker = "r", queue = "ours", prefetch = {WINDOW} }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt""#
    );
    let gateway = Gateway::start(&broker.joined(&route)).await;
    let rate = ends::growth(&receiver.arrived, length).await;
    let rate = unless_dry(rate, &receiver.arrived, count);
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// A client that acknowledges each message and does nothing with it.
pub(crate) async fn consumed(broker: &Broker, length: Length) -> Result<f64, String> {
    let count = full(broker, "theirs", length).await;
    let client = broker.reader().await;
    let (options, table) = (BasicConsumeOptions::default(), FieldTable::default());
    let consumer = client
        .channel
        .basic_consume("theirs".into(), "".into(), options, table);
    let mut consumer = consumer.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        while let Some(Ok(delivery)) = consumer.next().await {
            let settled = delivery.acker.ack(BasicAckOptions::default()).await;
            settled.unwrap();
            arrived.add(1);
        }
    });
    let rate = ends::growth(&receiver.arrived, length).await;
    unless_dry(rate, &receiver.arrived, count)
}

/// From a queue through the gateway into an exchange, acknowledged when that is confirmed. [amqp 21 A-18]
pub(crate) async fn into_exchange(broker: &Broker, length: Length) -> Result<f64, String> {
    let count = full(broker, "ours", length).await;
    let counted = broker.counted("moved").await;
    let route = format!(
        r#"
from = {{ broker = "r", queue = "ours", prefetch = {WINDOW} }}
to = {{ broker = "r", exchange = "amq.topic", routing_key = "moved" }}
ack_on = "accepted""#
    );
    let _gateway = Gateway::start(&broker.joined(&route)).await;
    let arrived = &counted.receiver.arrived;
    unless_dry(ends::growth(arrived, length).await, arrived, count)
}

/// A client that does the same.
pub(crate) async fn moved(broker: &Broker, length: Length) -> Result<f64, String> {
    let count = full(broker, "theirs", length).await;
    let counted = broker.counted("moved").await;
    let (reader, writer) = (broker.reader().await, broker.rabbit.client().await);
    let (options, table) = (BasicConsumeOptions::default(), FieldTable::default());
    let consumer = reader
        .channel
        .basic_consume("theirs".into(), "".into(), options, table);
    let consumer = consumer.await.unwrap();
    let moving = consumer.for_each_concurrent(usize::from(WINDOW), async |delivery| {
        let delivery = delivery.unwrap();
        let options = BasicPublishOptions {
            mandatory: true,
            ..BasicPublishOptions::default()
        };
        let properties = BasicProperties::default().with_delivery_mode(2);
        let (exchange, key) = ("amq.topic".into(), "moved".into());
        let sent = writer
            .channel
            .basic_publish(exchange, key, options, &delivery.data, properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
        delivery
            .acker
            .ack(BasicAckOptions::default())
            .await
            .unwrap();
    });
    let arrived = &counted.receiver.arrived;
    tokio::select! {
        rate = ends::growth(arrived, length) => unless_dry(rate, arrived, count),
        () = moving => Err("the consumer ended".to_owned()),
    }
}
