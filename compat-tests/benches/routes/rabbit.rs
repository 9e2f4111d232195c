//! The route benchmark case to RabbitMQ.

use futures_util::StreamExt as _;
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use tokio::sync::OnceCell;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};

use super::peers::Receiver;

/// One broker for all samples.
#[derive(Default)]
pub(crate) struct SharedRabbit(OnceCell<Rabbit>);

/// A durable queue for one sample.
pub(crate) struct Queue {
    pub(crate) url: String,
    pub(crate) name: String,
    client: Client,
}

impl SharedRabbit {
    pub(crate) async fn new_queue(&self) -> Queue {
        let rabbit = self.0.get_or_init(|| Box::pin(Rabbit::start())).await;
        let name = format!("bench-{:x}", rand::random::<u64>());
        let client = rabbit.client().await;
        client.queue(&name).await;
        let url = rabbit.url();
        Queue { url, name, client }
    }
}

impl Queue {
    /// Consumes the queue, and counts its messages.
    pub(crate) async fn count(&self) -> Receiver {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..BasicConsumeOptions::default()
        };
        let channel = &self.client.channel;
        let name = self.name.as_str().into();
        let consumer = channel.basic_consume(name, "".into(), options, FieldTable::default());
        let mut consumer = consumer.await.unwrap();
        Receiver::new(async move |arrived| {
            while let Some(Ok(_)) = consumer.next().await {
                arrived.add(1);
            }
        })
    }
}
