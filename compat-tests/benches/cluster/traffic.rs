//! Publishers that send QoS 1 messages, and the counters of their deliveries.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::client::{ArrivalCounter, count_packets};
use super::cluster::Cluster;
use super::devices::{self, Device};
use super::harness::BenchResult;
use super::nats::NatsClient;

/// The most messages of one publisher that are unacknowledged or undelivered. This is the default
/// of Mosquitto and Paho.
const WINDOW: u64 = 20;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;

/// Where the messages go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// To one persistent subscriber per publisher.
    Client,
    /// To the queue of one disconnected subscriber per publisher.
    Queue,
    /// Through a route, to the NATS server with this port.
    Route(u16),
    /// To one retained topic per publisher, without a subscriber.
    Retained,
}

/// Running publishers and subscribers, stopped on drop.
pub(crate) struct Traffic {
    tasks: JoinSet<()>,
    arrivals: Vec<Arc<ArrivalCounter>>,
}

impl Traffic {
    /// Starts `publishers` that together send `rate` messages per second, or as many as they can.
    /// They use twice as many device numbers, from `first` on.
    pub(crate) async fn start(
        cluster: &Cluster,
        destination: Destination,
        (first, publishers): (usize, usize),
        rate: Option<u32>,
    ) -> BenchResult<Self> {
        let (mut tasks, mut arrivals) = (JoinSet::new(), Vec::new());
        let numbers = (first..).step_by(2).take(publishers);
        let connect = |number, subscribes| async move {
            Ok(Device::connect(cluster, number, subscribes).await)
        };
        match destination {
            Destination::Client | Destination::Queue => {
                let subscribers = numbers.clone().map(|number| connect(number + 1, true));
                let mut subscribers = devices::for_each(subscribers, |step| step).await?;
                subscribers.retain(|_| destination == Destination::Client);
                subscribers.sort_by_key(|device| device.number);
                for (reading, writing) in subscribers.into_iter().map(|device| device.halves) {
                    let arrived = Arc::new(ArrivalCounter::default());
                    arrivals.push(arrived.clone());
                    tasks.spawn(count_packets(reading, Some(writing), PUBLISH, arrived));
                }
            }
            Destination::Route(port) => {
                let mut subscriber = NatsClient::connect(port).await?;
                subscriber.subscribe("plant.>").await?;
                let arrived = Arc::new(ArrivalCounter::default());
                arrivals.push(arrived.clone());
                tasks.spawn(async { drop(subscriber.count(arrived).await) });
            }
            Destination::Retained => {}
        }
        let connected = devices::for_each(numbers, |number| connect(number, false)).await?;
        let start = Instant::now();
        for Device { number, halves } in connected {
            let (index, acks) = ((number - first) / 2, Arc::new(ArrivalCounter::default()));
            tasks.spawn(count_packets(halves.0, None, PUBACK, acks.clone()));
            let (topic, limits) = match destination {
                Destination::Client => {
                    let limits = vec![acks, arrivals[index].clone()];
                    (format!("cmd/{}", number + 1), limits)
                }
                Destination::Route(_) => (format!("plant/{number}"), vec![acks]),
                Destination::Queue => {
                    arrivals.push(acks.clone());
                    (format!("cmd/{}", number + 1), vec![acks])
                }
                Destination::Retained => {
                    arrivals.push(acks.clone());
                    (format!("state/{number}"), vec![acks])
                }
            };
            // The publishers take turns, so that the messages are evenly spaced.
            let ticks = rate.map(|rate| {
                let gap = Duration::from_secs(1) / rate;
                let mut ticks = interval_at(start + gap * index as u32, gap * publishers as u32);
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                ticks
            });
            let retain = destination == Destination::Retained;
            tasks.spawn(publish(halves.1, topic, retain, limits, ticks));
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
async fn publish(
    mut writing: OwnedWriteHalf,
    topic: String,
    retain: bool,
    limits: Vec<Arc<ArrivalCounter>>,
    mut ticks: Option<Interval>,
) {
    let (mut sent, mut packets) = (0_u64, Vec::new());
    loop {
        let mut end = u64::MAX;
        if let Some(ticks) = &mut ticks {
            ticks.tick().await;
            end = sent + 1;
        }
        for limit in &limits {
            limit.wait_for((sent + 1).saturating_sub(WINDOW)).await;
            end = end.min(limit.get() + WINDOW);
        }
        for number in sent..end {
            let id = (number % u64::from(u16::MAX)) as u16 + 1;
            devices::put_publish(&mut packets, &topic, id, retain);
        }
        sent = end;
        if writing.write_all(&packets).await.is_err() {
            return;
        }
        packets.clear();
    }
}
