//! Measures the memory and CPU time of idle clients with one subscription each.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::sleep;

use super::broker::{self, Broker};
use super::client;
use super::harness::Contender;
use crate::harness::BenchResult;

/// Connections made before the baseline reading, so that one-time allocations are excluded.
const WARM_UP: usize = 200;
/// Time to wait before each reading.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);

type Clients = Vec<(OwnedReadHalf, OwnedWriteHalf)>;

async fn add_clients(broker: &Broker, clients: &mut Clients, count: usize) {
    for _ in 0..count {
        let number = clients.len();
        // Each client has its own filter, like a real device.
        let name = format!("device-{number}");
        let client = client::device(broker.address, source_address(number), &name).await;
        clients.push(client.unwrap());
    }
}

/// Returns the source address of a client. A thousand clients share one.
pub(crate) fn source_address(number: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 2, (number / 1000) as u8 + 1], 0))
}

/// Returns the additional resident memory per client in KiB.
pub(crate) async fn memory(contender: Contender, count: usize) -> BenchResult<f64> {
    let broker = broker::start(contender).await;
    let resident = || broker.process.resident_bytes();
    let mut clients = Clients::new();
    add_clients(&broker, &mut clients, WARM_UP).await;
    sleep(SETTLE_TIME).await;
    let before = resident()?;
    add_clients(&broker, &mut clients, count).await;
    sleep(SETTLE_TIME).await;
    let grown = resident()?.saturating_sub(before);
    Ok(grown as f64 / 1024.0 / count as f64)
}

/// Returns the additional CPU use of all clients, in percent of a core.
pub(crate) async fn cpu_percent(
    contender: Contender,
    window: Duration,
    count: usize,
) -> BenchResult<f64> {
    let broker = broker::start(contender).await;
    sleep(SETTLE_TIME).await;
    let empty = measure_cpu(&broker, window).await?;
    let mut clients = Clients::new();
    add_clients(&broker, &mut clients, count).await;
    sleep(SETTLE_TIME).await;
    let full = measure_cpu(&broker, window).await?;
    // Noise can make the difference negative.
    Ok((full - empty).max(0.0))
}

async fn measure_cpu(broker: &Broker, window: Duration) -> BenchResult<f64> {
    let used = || broker.process.cpu_time();
    let before = used()?;
    sleep(window).await;
    let used = used()?.saturating_sub(before);
    Ok(100.0 * used.as_secs_f64() / window.as_secs_f64())
}
