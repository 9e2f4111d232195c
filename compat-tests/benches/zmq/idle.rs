//! Measures the publisher's memory per idle subscriber.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::programs::{Programs, SampleParams};
use super::role::Role;
use crate::harness::BenchResult;

/// Connections made before the baseline reading, so that one-time allocations are excluded.
const WARM_UP: usize = 200;
/// Time to wait before each reading.
const SETTLE_TIME: Duration = Duration::from_secs(2);

const SUB_READY: &[u8] = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB";
const SUBSCRIBE_ALL: &[u8] = b"\x04\x0a\x09SUBSCRIBE";
/// Size of a PUB socket's greeting and READY. Its READY is as long as a SUB's.
const HANDSHAKE_BYTES: usize = 64 + SUB_READY.len();

/// Returns the additional resident memory per subscriber in KiB.
pub(crate) async fn memory(
    programs: &Programs,
    params: SampleParams,
    count: usize,
) -> BenchResult<f64> {
    let (publisher, endpoint) = programs.start_bound(params, Role::Idle).await?;
    let address = endpoint.trim_start_matches("tcp://").parse();
    let address: SocketAddr = address.map_err(|error| format!("{endpoint}: {error}"))?;
    let mut subscribers = Vec::with_capacity(WARM_UP + count);
    let mut add_subscribers = async |count: usize| {
        for _ in 0..count {
            let subscriber = subscribe(address, subscribers.len()).await;
            subscribers.push(subscriber?);
        }
        sleep(SETTLE_TIME).await;
        BenchResult::Ok(publisher.resident_bytes()?)
    };
    let before = add_subscribers(WARM_UP).await?;
    let after = add_subscribers(count).await?;
    Ok(after.saturating_sub(before) as f64 / 1024.0 / count as f64)
}

/// Connects a raw subscriber, so that every publisher receives the same bytes. A thousand
/// subscribers share a source address.
async fn subscribe(publisher: SocketAddr, number: usize) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((
        [127, 0, 2, (number / 1000) as u8 + 1],
        0,
    )))?;
    let mut stream = socket.connect(publisher).await?;
    let mut greeting = [0; 64];
    greeting[0] = 0xff;
    greeting[9..16].copy_from_slice(b"\x7f\x03\x01NULL");
    stream.write_all(&greeting).await?;
    stream.write_all(SUB_READY).await?;
    // libzmq closes the connection if a subscription arrives together with READY.
    stream.read_exact(&mut [0; HANDSHAKE_BYTES]).await?;
    stream.write_all(SUBSCRIBE_ALL).await?;
    Ok(stream)
}
