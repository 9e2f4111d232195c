//! The AMQP benchmark cases that consume and acknowledge messages from a queue.

use futures_util::StreamExt;
use lapin::BasicProperties;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;
use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;

use super::broker::{self, Broker, WINDOW};
use super::client::ArrivalCounter;
use super::peers::{self, Receiver};
use crate::harness::BenchResult;

/// An upper bound on any consumer's messages per second.
const MAX_RATE: f64 = 90_000.0;

/// Fills a queue with more messages than the run can consume, and returns their number.
async fn fill_queue(broker: &Broker, queue: &str, length: RunLength) -> u64 {
    let count = match length {
        RunLength::Time(time) => (time.as_secs_f64() * MAX_RATE) as u64 + 2000,
        RunLength::Operations(total) => total + 2000,
    };
    let client = broker.rabbit.client().await;
    client.queue(queue).await;
    client.delete(queue).await;
    client.queue(queue).await;
    client.put_numbers(queue, count as usize).await;
    count
}

/// Rejects a measurement if the queue ran empty during it.
fn check_not_drained(
    rate: BenchResult<f64>,
    arrived: &ArrivalCounter,
    count: u64,
) -> BenchResult<f64> {
    if arrived.get() >= count {
        return Err("the queue was empty before the end".into());
    }
    rate
}

/// Measures a route from a queue to a weida puller, acknowledged after the puller's receipt.
pub(crate) async fn into_weida(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let count = fill_queue(broker, "ours", length).await;
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let receiver = Receiver::from_puller(listener.puller("/bench").unwrap());
    let route = format!(
        r#"
from = {{ broker = "r", queue = "ours", prefetch = {WINDOW} }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt""#
    );
    let gateway = bench_gateway::start(&broker.gateway_config(&route)).await;
    let rate = broker::measure_rate(&receiver.arrived, length).await;
    let rate = check_not_drained(rate, &receiver.arrived, count);
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// Measures a client that acknowledges and discards each message.
pub(crate) async fn direct_consume(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let count = fill_queue(broker, "theirs", length).await;
    let client = broker.prefetch_client().await;
    let options = BasicConsumeOptions::default();
    let table = FieldTable::default();
    let consumer = client
        .channel
        .basic_consume("theirs".into(), "".into(), options, table);
    let mut consumer = consumer.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        while let Some(Ok(delivery)) = consumer.next().await {
            let acked = delivery.acker.ack(BasicAckOptions::default()).await;
            acked.unwrap();
            arrived.add(1);
        }
    });
    let rate = broker::measure_rate(&receiver.arrived, length).await;
    check_not_drained(rate, &receiver.arrived, count)
}

/// Measures a route from a queue into an exchange, acknowledged after the confirm.
pub(crate) async fn into_exchange(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let count = fill_queue(broker, "ours", length).await;
    let counted = broker.start_counting_consumer("moved").await;
    let route = format!(
        r#"
from = {{ broker = "r", queue = "ours", prefetch = {WINDOW} }}
to = {{ broker = "r", exchange = "amq.topic", topic = "moved" }}
ack_on = "accepted""#
    );
    let _gateway = bench_gateway::start(&broker.gateway_config(&route)).await;
    let arrived = &counted.receiver.arrived;
    check_not_drained(broker::measure_rate(arrived, length).await, arrived, count)
}

/// Measures a client that does the same work as `into_exchange`.
pub(crate) async fn direct_forward(broker: &Broker, length: RunLength) -> BenchResult<f64> {
    let count = fill_queue(broker, "theirs", length).await;
    let counted = broker.start_counting_consumer("moved").await;
    let reader = broker.prefetch_client().await;
    let writer = broker.rabbit.client().await;
    let options = BasicConsumeOptions::default();
    let table = FieldTable::default();
    let consumer = reader
        .channel
        .basic_consume("theirs".into(), "".into(), options, table);
    let consumer = consumer.await.unwrap();
    let forwarding = consumer.for_each_concurrent(usize::from(WINDOW), async |delivery| {
        let delivery = delivery.unwrap();
        let options = BasicPublishOptions {
            mandatory: true,
            ..BasicPublishOptions::default()
        };
        let properties = BasicProperties::default().with_delivery_mode(2);
        let exchange = "amq.topic".into();
        let key = "moved".into();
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
        rate = broker::measure_rate(arrived, length) => check_not_drained(rate, arrived, count),
        () = forwarding => Err("the consumer ended".into()),
    }
}
