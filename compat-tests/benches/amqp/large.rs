//! Measures the gateway's memory while it streams one very large message.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::flood::start_gateway;
use super::peers;
use crate::harness::BenchResult;

/// Timeout for the transfer.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the gateway's peak resident memory in MiB while it forwards a message of `mib` MiB from
/// Proton to a weida puller.
pub(crate) async fn peak_memory(mib: usize) -> BenchResult<f64> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let puller = listener.puller("/bench").unwrap();
    let (gateway, address) = start_gateway(&url, "1GiB").await;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_large.py");
    let proton = Command::new("/usr/bin/python3")
        .arg(script)
        .args([
            "send",
            &address.port().to_string(),
            "bench",
            &mib.to_string(),
        ])
        .kill_on_drop(true)
        .output();
    let pulled = async {
        let (mut transfer, mut bytes) = (puller.recv().await.unwrap(), 0);
        while let Some(chunk) = transfer.read_chunk(usize::MAX).await.unwrap() {
            bytes += chunk.len();
        }
        bytes
    };
    let both = timeout(TIMEOUT, async { tokio::join!(proton, pulled) }).await;
    let (output, bytes) = both.map_err(|_| "the transfer timed out")?;
    let output = output?;
    if output.stdout != b"accepted\n" || bytes != mib << 20 {
        return Err(format!("{bytes} bytes arrived: {output:?}").into());
    }
    let peak = gateway.process.peak_resident_bytes().unwrap();
    drop(gateway);
    runtime.shutdown().await;
    Ok(peak as f64 / f64::from(1 << 20))
}
