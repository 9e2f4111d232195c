//! The load generator of the route benchmark. It publishes at one endpoint and counts the messages
//! at another.

use std::io;
use std::net::SocketAddr;

use serde_json::json;
use tokio::time::{Instant, timeout};
use weida_compat_tests::peers::kafka::Client;
use weida_testkit::Process;
use weida_testkit::load::RunLength;

use super::client;
use super::nats::NatsClient;
use super::peers::{self, Receiver, TIMEOUT};
use crate::harness::BenchResult;

/// 64 bytes of JSON, because a bridge may parse its payloads.
const PAYLOAD: &str = r#"{"id":"s7","temp":31.5,"pad":"xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx"}"#;
/// Maximum number of unacknowledged QoS 1 publishes. Every server is configured to accept this
/// many.
pub(crate) const MAX_UNACKED: u64 = 1000;
/// Maximum number of messages per write.
const BATCH: u64 = 800;
/// The topic that [`subscribe_mqtt`] receives.
pub(crate) const OUTPUT_TOPIC: &str = "cmd/out";
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;

/// The result of one run.
pub(crate) struct Sample {
    /// Messages per second.
    pub(crate) rate: f64,
    /// Microseconds of processor time per message.
    pub(crate) cpu_micros: f64,
}

/// A publisher and a subscriber.
pub(crate) struct Flow {
    pub(crate) publisher: Publisher,
    pub(crate) subscriber: Receiver,
    /// Maximum number of undelivered messages, so that no buffer overflows.
    pub(crate) window: u64,
}

impl Flow {
    /// Warms the path up, and then measures the processor time of `process`.
    pub(crate) async fn measure(
        mut self,
        process: &Process,
        length: RunLength,
    ) -> BenchResult<Sample> {
        let probe = async || self.publisher.publish(1, false).await.unwrap();
        peers::wait_until_flowing(&self.subscriber.arrived, probe).await?;
        let warm_up = match length {
            RunLength::Time(time) => RunLength::Time(time / 4),
            RunLength::Operations(_) => RunLength::Operations(self.window),
        };
        self.send(warm_up).await?;
        let start = Instant::now();
        let cpu_before = process.cpu_time()?;
        let messages = self.send(length).await? as f64;
        let cpu = process.cpu_time()?.saturating_sub(cpu_before);
        Ok(Sample {
            rate: messages / start.elapsed().as_secs_f64(),
            cpu_micros: cpu.as_secs_f64() * 1e6 / messages,
        })
    }

    /// Publishes as fast as the windows allow, and returns the number of messages once all of
    /// them have arrived.
    async fn send(&mut self, length: RunLength) -> BenchResult<u64> {
        let arrived = &*self.subscriber.arrived;
        let acks = self.publisher.acks().map(|acks| acks.arrived.clone());
        let start = Instant::now();
        let mut sent = 0;
        let mut counters = vec![(arrived, self.window)];
        counters.extend(acks.as_deref().map(|acks| (acks, MAX_UNACKED)));
        counters.iter().for_each(|(counter, _)| counter.reset());
        loop {
            let mut batch = match length {
                RunLength::Time(time) if sent > 0 && start.elapsed() >= time => 0,
                RunLength::Time(_) => BATCH,
                RunLength::Operations(total) => BATCH.min(total - sent),
            };
            for &(counter, window) in &counters {
                let needed = match batch {
                    0 => sent,
                    _ => (sent + 1).saturating_sub(window),
                };
                if timeout(TIMEOUT, counter.wait_for(needed)).await.is_err() {
                    let count = counter.get();
                    return Err(format!("{count} of {sent} messages were confirmed").into());
                }
                batch = batch.min((counter.get() + window).saturating_sub(sent));
            }
            if batch == 0 {
                return Ok(sent);
            }
            timeout(TIMEOUT, self.publisher.publish(batch, true)).await??;
            sent += batch;
        }
    }
}

pub(crate) enum Publisher {
    Mqtt {
        client: client::Publisher,
        qos: u8,
        acks: Receiver,
    },
    Nats {
        client: NatsClient,
        subject: &'static str,
    },
    Kafka(Client, String),
}

impl Publisher {
    pub(crate) async fn mqtt(address: SocketAddr, topic: &'static str, qos: u8) -> Self {
        let (client, reading) = client::publisher(address, topic).await.unwrap();
        let acks = Receiver::new(|acks| client::count_packets(reading, None, PUBACK, acks));
        Self::Mqtt { client, qos, acks }
    }

    pub(crate) async fn nats(port: u16, subject: &'static str) -> Self {
        let client = NatsClient::connect(port).await.unwrap();
        Self::Nats { client, subject }
    }

    /// Returns the counter of PUBACKs, if messages are acknowledged.
    fn acks(&self) -> Option<&Receiver> {
        match self {
            Self::Mqtt { qos, acks, .. } => (*qos > 0).then_some(acks),
            Self::Nats { .. } | Self::Kafka(..) => None,
        }
    }

    /// Writes `count` messages. Unless `is_counted`, they use QoS 0 and cause no PUBACK.
    async fn publish(&mut self, count: u64, is_counted: bool) -> io::Result<()> {
        match self {
            Self::Mqtt { client, qos, .. } => {
                (0..count).for_each(|_| client.queue(PAYLOAD.as_bytes(), is_counted && *qos > 0));
                client.flush(true).await
            }
            Self::Nats { client, subject } => {
                (0..count).for_each(|_| client.queue(subject, PAYLOAD));
                client.flush().await
            }
            Self::Kafka(client, topic) => {
                let records = json!([{ "key": "s7", "value": PAYLOAD, "copies": count }]);
                let call = json!(["produce", topic, records]);
                client
                    .try_call(&call)
                    .await
                    .map(drop)
                    .map_err(io::Error::other)
            }
        }
    }
}

pub(crate) async fn subscribe_mqtt(address: SocketAddr) -> Receiver {
    let local = SocketAddr::from(([127, 0, 0, 1], 0));
    let (reading, writing) = client::device(address, local, "out").await.unwrap();
    Receiver::new(|arrived| client::count_packets(reading, Some(writing), PUBLISH, arrived))
}

pub(crate) async fn subscribe_nats(port: u16, subject: &str) -> Receiver {
    let mut client = NatsClient::connect(port).await.unwrap();
    client.subscribe(subject).await.unwrap();
    // `Flow::send` reports a lost connection as messages that did not arrive.
    Receiver::new(async |arrived| drop(client.count(arrived).await))
}
