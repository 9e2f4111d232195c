//! MQTT 3.1.1 clients with persistent sessions, spread evenly over the listeners.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::sleep;

use super::client;
use super::cluster::TIMEOUT;
use super::harness::BenchResult;

/// The number of clients that connect or subscribe at the same time.
const CONCURRENCY: usize = 32;
pub(crate) const PUBLISH: u8 = 3;
pub(crate) const PUBACK: u8 = 4;
pub(crate) const PAYLOAD: [u8; 64] = [b'x'; 64];

pub(crate) struct Device {
    pub(crate) number: usize,
    pub(crate) halves: (OwnedReadHalf, OwnedWriteHalf),
}

impl Device {
    /// Connects, and subscribes to `commands/NUMBER` if `subscribes` is set. Retries until it
    /// succeeds.
    async fn connect(listeners: &[SocketAddr], number: usize, subscribes: bool) -> Self {
        let listener = listeners[number % listeners.len()];
        let source = SocketAddr::from(([127, 0, 2, (number / 1000) as u8 + 1], 0));
        let attempt = || async move {
            let stream = client::connect_from(listener, source).await?;
            let halves = client::connect(stream, &format!("device-{number}"), false).await?;
            if subscribes {
                client::subscribe(halves, &format!("commands/{number}"), 1).await
            } else {
                Ok(halves)
            }
        };
        loop {
            match attempt().await {
                Ok(halves) => return Self { number, halves },
                Err(_) => sleep(Duration::from_millis(200)).await,
            }
        }
    }
}

/// Connects the devices with these numbers, or as many as possible within `limit`.
pub(crate) async fn connect_within(
    listeners: &[SocketAddr],
    numbers: Range<usize>,
    subscribes: bool,
    limit: Duration,
) -> Vec<Device> {
    stream::iter(numbers)
        .map(|number| Device::connect(listeners, number, subscribes))
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(limit))
        .collect()
        .await
}

/// Connects the devices with these numbers within [`TIMEOUT`], and returns them in order.
pub(crate) async fn connect_all(
    listeners: &[SocketAddr],
    numbers: Range<usize>,
    subscribes: bool,
) -> BenchResult<Vec<Device>> {
    let count = numbers.len();
    let mut devices = connect_within(listeners, numbers, subscribes, TIMEOUT).await;
    if devices.len() < count {
        return Err(format!("only {} of {count} devices connected", devices.len()).into());
    }
    devices.sort_by_key(|device| device.number);
    Ok(devices)
}

/// Appends a QoS 1 PUBLISH with a short topic.
pub(crate) fn put_publish(packets: &mut Vec<u8>, topic: &str, id: u16) {
    let length = 4 + topic.len() + PAYLOAD.len();
    packets.extend([0x32, length as u8, 0, topic.len() as u8]);
    packets.extend(topic.as_bytes());
    packets.extend(id.to_be_bytes());
    packets.extend(PAYLOAD);
}
