//! MQTT 3.1.1 clients with persistent sessions, spread evenly over the listeners.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{sleep, timeout};

use super::client;
use super::cluster::{Cluster, TIMEOUT};

/// The number of clients that connect or subscribe at the same time.
const CONCURRENCY: usize = 32;
const PAYLOAD: [u8; 64] = [b'x'; 64];

pub(crate) struct Device {
    pub(crate) number: usize,
    pub(crate) halves: (OwnedReadHalf, OwnedWriteHalf),
}

impl Device {
    /// Connects, and subscribes to `cmd/NUMBER` if `subscribes` is set. Retries until it succeeds.
    pub(crate) async fn connect(cluster: &Cluster, number: usize, subscribes: bool) -> Self {
        let listener = cluster.listeners[number % cluster.listeners.len()];
        let source = SocketAddr::from(([127, 0, 2, (number / 1000) as u8 + 1], 0));
        let attempt = || async move {
            let stream = client::connect_from(listener, source).await?;
            let halves = client::connect(stream, &format!("device-{number}"), false).await?;
            match subscribes {
                true => client::subscribe(halves, &format!("cmd/{number}"), 1).await,
                false => Ok(halves),
            }
        };
        loop {
            match attempt().await {
                Ok(halves) => return Self { number, halves },
                Err(_) => sleep(Duration::from_millis(200)).await,
            }
        }
    }

    /// Subscribes to `LEVEL/NUMBER`.
    pub(crate) async fn subscribe(self, level: &str) -> io::Result<Self> {
        let Self { number, halves } = self;
        let halves = client::subscribe(halves, &format!("{level}/{number}"), 1).await?;
        Ok(Self { number, halves })
    }

    /// Publishes a retained message to `state/NUMBER`, and waits for the PUBACK.
    pub(crate) async fn retain(mut self) -> io::Result<Self> {
        let mut packet = Vec::new();
        put_publish(&mut packet, &format!("state/{}", self.number), 1, true);
        self.halves.1.write_all(&packet).await?;
        self.halves.0.read_u32().await?;
        Ok(self)
    }

    /// Closes the connection, and resumes the session on a new one.
    pub(crate) async fn reconnect(self, cluster: &Cluster) -> io::Result<Self> {
        drop(self.halves);
        Ok(Self::connect(cluster, self.number, false).await)
    }
}

/// Connects the devices with these numbers, or as many as possible within `limit`.
pub(crate) async fn connect_within(
    cluster: &Cluster,
    numbers: std::ops::Range<usize>,
    subscribes: bool,
    limit: Duration,
) -> Vec<Device> {
    stream::iter(numbers)
        .map(|number| Device::connect(cluster, number, subscribes))
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(limit))
        .collect()
        .await
}

/// Runs `step` for every item, and fails if that takes longer than [`TIMEOUT`].
pub(crate) async fn for_each<T, F: Future<Output = io::Result<Device>>>(
    items: impl IntoIterator<Item = T>,
    step: impl FnMut(T) -> F,
) -> io::Result<Vec<Device>> {
    let steps = stream::iter(items).map(step).buffer_unordered(CONCURRENCY);
    timeout(TIMEOUT, steps.try_collect()).await?
}

/// Appends a QoS 1 PUBLISH with a short topic.
pub(crate) fn put_publish(packets: &mut Vec<u8>, topic: &str, id: u16, retain: bool) {
    let length = 4 + topic.len() + PAYLOAD.len();
    packets.extend([0x32 | u8::from(retain), length as u8, 0, topic.len() as u8]);
    packets.extend(topic.as_bytes());
    packets.extend(id.to_be_bytes());
    packets.extend(PAYLOAD);
}
