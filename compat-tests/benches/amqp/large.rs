//! One message that is larger than the gateway.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::flood::listening;
use super::peers;

/// How long the message may take.
const PATIENCE: Duration = Duration::from_secs(300);

/// The most that the gateway had resident, in MiB, when one message of `mib` went from proton to a weida puller.
pub(crate) async fn peak(mib: usize) -> Result<f64, String> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let puller = listener.puller("/bench").unwrap();
    let (gateway, at) = listening(&url, "1GiB").await;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/amqp_large.py");
    let proton = Command::new("/usr/bin/python3")
        .arg(script)
        .args(["send", &at.port().to_string(), "bench", &mib.to_string()])
        .kill_on_drop(true)
        .output();
    let pulled = async {
        let (mut transfer, mut bytes) = (puller.recv().await.unwrap(), 0);
        while let Some(piece) = transfer.read_chunk(usize::MAX).await.unwrap() {
            bytes += piece.len();
        }
        bytes
    };
    let both = timeout(PATIENCE, async { tokio::join!(proton, pulled) }).await;
    let (said, bytes) = both.map_err(|_| "the transfer timed out".to_owned())?;
    let said = said.map_err(|error| error.to_string())?;
    if said.stdout != b"accepted\n" || bytes != mib << 20 {
        return Err(format!("{bytes} bytes arrived: {said:?}"));
    }
    let peak = gateway.process.peak_resident_bytes().unwrap();
    drop(gateway);
    runtime.shutdown().await;
    Ok(peak as f64 / f64::from(1 << 20))
}
