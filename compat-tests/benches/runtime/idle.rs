//! Measures the memory of idle connections. Both ends run in a separate process, so that other
//! cases do not affect the result.

use std::process::Command;
use std::time::Duration;

use super::harness::Contender;
use super::{baseline, ours, released};
use crate::harness::BenchResult;

/// The first argument that runs this program as the measuring process.
pub(crate) const FLAG: &str = "--idle";
/// Connections made before the baseline reading, so that one-time allocations are excluded.
const WARM_UP: usize = 8;
/// Time to wait before each reading.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Returns the KiB per idle connection, measured in a child process.
pub(crate) fn measure_in_child(contender: Contender, connections: usize) -> BenchResult<f64> {
    let program = std::env::current_exe()?;
    let mut command = Command::new(program);
    command.args([FLAG, contender.as_str()]);
    if connections < 256 {
        command.arg("--smoke");
    }
    let output = command.output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim()
        .parse()
        .map_err(|error| format!("{text:?}: {error}").into())
}

/// Returns the KiB per idle connection, measured in this process.
pub(crate) async fn measure(contender: Contender, connections: usize) -> BenchResult<f64> {
    match contender {
        Contender::Ours => memory_per_connection(connections, ours::cases::idle).await,
        Contender::Reference => memory_per_connection(connections, released::cases::idle).await,
        Contender::Third => memory_per_connection(connections, baseline::idle).await,
    }
}

/// Opens connections in two batches, and returns the memory per connection that the second one
/// added.
async fn memory_per_connection<H>(
    connections: usize,
    mut add_connections: impl AsyncFnMut(Option<H>, usize) -> H,
) -> BenchResult<f64> {
    let open = add_connections(None, WARM_UP).await;
    tokio::time::sleep(SETTLE_TIME).await;
    let before = resident_kib()?;
    let open = add_connections(Some(open), connections).await;
    tokio::time::sleep(SETTLE_TIME).await;
    let after = resident_kib()?;
    drop(open);
    Ok((after - before) / connections as f64)
}

fn resident_kib() -> BenchResult<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB"))
        .and_then(|kib| kib.trim().parse().ok())
        .ok_or_else(|| "VmRSS is missing from /proc/self/status".into())
}
