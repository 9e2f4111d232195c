//! Publishers that send QoS 1 messages, and the counters of their deliveries.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::AsyncWriteExt as _;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::task::JoinSet;

use super::client::{ArrivalCounter, count_packets};
use super::devices::{self, PUBACK, PUBLISH};
use super::harness::BenchResult;

/// The most messages of one publisher that are unacknowledged or undelivered. This is the default
/// of Mosquitto and Paho.
const WINDOW: u64 = 20;

/// Running publishers and subscribers, stopped on drop.
pub(crate) struct Traffic {
    tasks: JoinSet<()>,
    arrivals: Vec<Arc<ArrivalCounter>>,
}

impl Traffic {
    /// Starts `pairs` publishers that each send to one subscriber as fast as they can. They use
    /// the device numbers from `first` on.
    pub(crate) async fn start(
        listeners: &[SocketAddr],
        first: usize,
        pairs: usize,
    ) -> BenchResult<Self> {
        let middle = first + pairs;
        let subscribers = devices::connect_all(listeners, first..middle, true).await?;
        let publishers = devices::connect_all(listeners, middle..middle + pairs, false).await?;
        let mut tasks = JoinSet::new();
        let mut arrivals = Vec::new();
        for (publisher, subscriber) in publishers.into_iter().zip(subscribers) {
            let arrived = Arc::new(ArrivalCounter::default());
            arrivals.push(arrived.clone());
            let (reading, writing) = subscriber.halves;
            tasks.spawn(count_packets(
                reading,
                Some(writing),
                PUBLISH,
                arrived.clone(),
            ));

            let acks = Arc::new(ArrivalCounter::default());
            let topic = format!("commands/{}", subscriber.number);
            let (reading, writing) = publisher.halves;
            tasks.spawn(count_packets(reading, None, PUBACK, acks.clone()));
            tasks.spawn(publish(writing, topic, [acks, arrived]));
        }
        Ok(Self { tasks, arrivals })
    }

    /// Returns the number of messages that have arrived, or an error if a connection has ended.
    pub(crate) fn arrived(&mut self) -> BenchResult<f64> {
        if self.tasks.try_join_next().is_some() {
            return Err("a client was disconnected".into());
        }
        let counts = self.arrivals.iter().map(|counter| counter.get());
        Ok(counts.sum::<u64>() as f64)
    }
}

/// Publishes until the connection ends, at most [`WINDOW`] messages ahead of each of `limits`.
async fn publish(mut writing: OwnedWriteHalf, topic: String, limits: [Arc<ArrivalCounter>; 2]) {
    let mut sent = 0_u64;
    let mut packets = Vec::new();
    loop {
        let mut end = u64::MAX;
        for limit in &limits {
            limit.wait_for((sent + 1).saturating_sub(WINDOW)).await;
            end = end.min(limit.get() + WINDOW);
        }
        for number in sent..end {
            let id = (number % u64::from(u16::MAX)) as u16 + 1;
            devices::put_publish(&mut packets, &topic, id);
        }
        sent = end;
        if writing.write_all(&packets).await.is_err() {
            return;
        }
        packets.clear();
    }
}
