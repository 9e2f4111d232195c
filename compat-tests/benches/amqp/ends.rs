//! The broker and whoever counts at it.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use lapin::options::{BasicConsumeOptions, BasicQosOptions, QueueBindOptions};
use lapin::types::FieldTable;
use tokio::time::{Instant, sleep, timeout};
use weida_testkit::load::Length;
use weida_testkit::{free_address, free_port};

use super::client::Arrived;
use super::peers::{PATIENCE, Receiver};
use super::rabbit::{Client, Rabbit};

/// Payload of every message.
pub(crate) const PAYLOAD_BYTES: usize = 64;
/// Messages without an answer at most, on every way.
pub(crate) const WINDOW: u16 = 256;
/// The queue that is counted. There is one, or those of earlier samples would get copies.
pub(crate) const COUNTED: &str = "counted";
/// Before anything is measured.
const WARM_UP: u64 = 500;

/// RabbitMQ with its plugins for MQTT and AMQP 1.0.
pub(crate) struct Broker {
    pub(crate) rabbit: Rabbit,
    /// Where it listens for MQTT clients.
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

    /// The `[[broker]]` of a gateway, called `r`, and one route.
    pub(crate) fn joined(&self, route: &str) -> String {
        let url = self.rabbit.url();
        format!(
            "[[broker]]\nname = \"r\"\nprotocol = \"amqp091\"\nurl = \"{url}\"\n\n[[route]]\nname = \"bench\"\n{route}"
        )
    }

    /// An empty durable queue that gets what an exchange has for `key`, and somebody who counts it.
    pub(crate) async fn counted(&self, key: &str) -> Counted {
        let client = self.rabbit.client().await;
        let queue = COUNTED;
        client.delete(queue).await;
        client.queue(queue).await;
        let (options, table) = (QueueBindOptions::default(), FieldTable::default());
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
        Counted {
            receiver,
            _client: client,
        }
    }

    /// A client that holds at most a window of unsettled deliveries.
    pub(crate) async fn reader(&self) -> Client {
        let client = self.rabbit.client().await;
        let window = client
            .channel
            .basic_qos(WINDOW, BasicQosOptions::default())
            .await;
        window.unwrap();
        client
    }
}

/// What arrives in a queue.
pub(crate) struct Counted {
    pub(crate) receiver: Receiver,
    _client: Client,
}

/// What a count grows by in a second, from when it is warm.
pub(crate) async fn growth(arrived: &Arrived, length: Length) -> Result<f64, String> {
    let warm = timeout(PATIENCE, arrived.reach(WARM_UP)).await;
    warm.map_err(|_| "timed out during the warm-up".to_owned())?;
    let (begun, first) = (Instant::now(), arrived.get());
    match length {
        Length::Time(time) => sleep(time).await,
        Length::Operations(all) => {
            while arrived.get() < first + all {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
    let grown = arrived.get() - first;
    Ok(grown as f64 / begun.elapsed().as_secs_f64())
}
