//! Measures the memory of idle connections. Both ends run in a separate process, so that other
//! cases do not affect the result.

use std::process::Command;
use std::time::Duration;

use super::harness::Contender;
use super::{limit, ours, published};

/// The first argument that runs this program as the measuring process.
pub(crate) const FLAG: &str = "--idle";
/// Connections made before the baseline reading, so that one-time allocations are excluded.
const WARM_UP: usize = 8;
/// Time to wait before each reading.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Returns the KiB per idle connection, measured in a child process.
pub(crate) fn measure_in_child(contender: Contender, connections: usize) -> Result<f64, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command.args([FLAG, contender.as_str()]);
    if connections < 256 {
        command.arg("--smoke");
    }
    let output = command.output().map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim()
        .parse()
        .map_err(|error| format!("{text:?}: {error}"))
}

/// Returns the KiB per idle connection, measured in this process.
pub(crate) async fn measure(contender: Contender, connections: usize) -> Result<f64, String> {
    match contender {
        Contender::Ours => memory_per_connection(connections, ours::cases::idle).await,
        Contender::Peer => memory_per_connection(connections, published::cases::idle).await,
        Contender::Third => memory_per_connection(connections, limit::idle).await,
    }
}

/// Opens connections in two batches, and returns the memory per connection that the second one
/// added.
async fn memory_per_connection<H>(
    connections: usize,
    mut add_connections: impl AsyncFnMut(Option<H>, usize) -> H,
) -> Result<f64, String> {
    let open = add_connections(None, WARM_UP).await;
    tokio::time::sleep(SETTLE_TIME).await;
    let before = resident_kib()?;
    let open = add_connections(Some(open), connections).await;
    tokio::time::sleep(SETTLE_TIME).await;
    let after = resident_kib()?;
    drop(open);
    Ok((after - before) / connections as f64)
}

fn resident_kib() -> Result<f64, String> {
    let status = std::fs::read_to_string("/proc/self/status").map_err(|error| error.to_string())?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB"))
        .and_then(|kib| kib.trim().parse().ok())
        .ok_or_else(|| "VmRSS is missing from /proc/self/status".to_owned())
}
