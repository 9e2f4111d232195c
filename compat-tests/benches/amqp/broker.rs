//! Starts RabbitMQ for the AMQP benchmark, and provides a consumer that counts the messages in a
//! queue.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicQosOptions, QueueBindOptions};
use lapin::types::FieldTable;
use tokio::time::{Instant, sleep, timeout};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_testkit::load::RunLength;
use weida_testkit::{free_address, free_port};

use super::client::ArrivalCounter;
use super::peers::{Receiver, TIMEOUT};
use crate::harness::BenchResult;

/// Payload size of every message.
pub(crate) const PAYLOAD_BYTES: usize = 64;
/// Maximum number of unacknowledged messages on each hop.
pub(crate) const WINDOW: u16 = 256;
/// The queue whose messages are counted. All samples reuse it, so that old queues receive no
/// copies.
pub(crate) const COUNTED_QUEUE: &str = "counted";
/// Number of messages to skip before measuring.
const WARM_UP: u64 = 500;

/// RabbitMQ with its plugins for MQTT and AMQP 1.0.
pub(crate) struct Broker {
    pub(crate) rabbit: Rabbit,
    /// The address of the MQTT plugin.
    pub(crate) mqtt: SocketAddr,
}

impl Broker {
    pub(crate) async fn start() -> Self {
        let mqtt = free_address();
        let port = free_port();
        let plugins = format!("amqp1_0.default_user = guest\nmqtt.listeners.tcp.1 = {mqtt}");
        let rabbit = Rabbit::start_with(port, &plugins).await;
        Self { rabbit, mqtt }
    }

    /// Returns a gateway configuration with this broker, named `r`, and one route.
    pub(crate) fn gateway_config(&self, route: &str) -> String {
        let url = self.rabbit.url();
        format!(
            "[[broker]]\nname = \"r\"\nprotocol = \"amqp091\"\nurl = \"{url}\"\n\n\
         [[route]]\nname = \"bench\"\n{route}"
        )
    }

    /// Creates an empty durable queue that is bound to `amq.topic` with `key`, and counts its
    /// messages.
    pub(crate) async fn start_counting_consumer(&self, key: &str) -> CountingConsumer {
        let client = self.rabbit.client().await;
        let queue = COUNTED_QUEUE;
        client.delete(queue).await;
        client.queue(queue).await;
        let options = QueueBindOptions::default();
        let table = FieldTable::default();
        let bound =
            client
                .channel
                .queue_bind(queue.into(), "amq.topic".into(), key.into(), options, table);
        bound.await.unwrap();
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let consumer =
            client
                .channel
                .basic_consume(queue.into(), "".into(), options, FieldTable::default());
        let mut consumer = consumer.await.unwrap();
        let receiver = Receiver::new(async move |arrived| {
            while let Some(Ok(_)) = consumer.next().await {
                arrived.add(1);
            }
        });
        CountingConsumer {
            receiver,
            _client: client,
        }
    }

    /// Returns a client with a prefetch count of `WINDOW`.
    pub(crate) async fn prefetch_client(&self) -> Client {
        let client = self.rabbit.client().await;
        let window = client
            .channel
            .basic_qos(WINDOW, BasicQosOptions::default())
            .await;
        window.unwrap();
        client
    }
}

/// A consumer that counts the messages in a queue.
pub(crate) struct CountingConsumer {
    pub(crate) receiver: Receiver,
    _client: Client,
}

/// Measures the counter's rate per second after a warm-up.
pub(crate) async fn measure_rate(arrived: &ArrivalCounter, length: RunLength) -> BenchResult<f64> {
    let warm = timeout(TIMEOUT, arrived.wait_for(WARM_UP)).await;
    warm.map_err(|_| "timed out during the warm-up")?;
    let started = Instant::now();
    let first = arrived.get();
    match length {
        RunLength::Time(time) => sleep(time).await,
        RunLength::Operations(total) => {
            while arrived.get() < first + total {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
    let messages = arrived.get() - first;
    Ok(messages as f64 / started.elapsed().as_secs_f64())
}
