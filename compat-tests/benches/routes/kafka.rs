//! The route benchmark cases from and to Kafka.

use std::time::Duration;

use serde_json::json;
use tokio::sync::OnceCell;
use tokio::time::sleep;
use weida_compat_tests::peers::kafka::{Client, Kafka};

use super::peers::Receiver;

const PARTITIONS: u32 = 3;

/// One broker for all samples, because it takes long to start and to warm up.
#[derive(Default)]
pub(crate) struct SharedKafka(OnceCell<Kafka>);

/// A topic for one sample.
pub(crate) struct Topic {
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) client: Client,
}

impl SharedKafka {
    pub(crate) async fn new_topic(&self) -> Topic {
        let kafka = self.0.get_or_init(|| Box::pin(Kafka::start(1))).await;
        let name = format!("bench-{:x}", rand::random::<u64>());
        // A client of its own, because a sample ends in the middle of a call.
        let client = Client::new(&kafka.direct);
        client.create(&name, PARTITIONS).await;
        let address = kafka.direct[0].to_string();
        Topic {
            address,
            name,
            client,
        }
    }
}

impl Topic {
    /// Counts the records that Kafka has replicated.
    pub(crate) fn count(&self) -> Receiver {
        let client = self.client.clone();
        let call = json!(["ends", self.name, PARTITIONS]);
        Receiver::new(async move |arrived| {
            let mut counted = 0;
            while let Ok(ends) = client.try_call(&call).await {
                let ends = ends.as_array().unwrap().iter();
                let total: u64 = ends.map(|end| end.as_u64().unwrap()).sum();
                arrived.add(total - std::mem::replace(&mut counted, total));
                sleep(Duration::from_millis(5)).await;
            }
        })
    }
}
