//! Memory of connections that do nothing: both ends live in a process of their own, so that nothing else is in the difference.

use std::process::Command;
use std::time::Duration;

use super::harness::Contender;
use super::{limit, ours, published};

/// Makes this program measure instead of compare; stands first.
pub(crate) const FLAG: &str = "--idle";
/// Connections made before the first look: code pages, pools and tables that the first ones bring are not theirs.
const WARM_UP: usize = 8;
/// How long connections settle before they are looked at.
const SETTLE: Duration = Duration::from_secs(1);

/// KiB that one idle connection holds, measured in a new process of this program.
pub(crate) fn in_a_process(contender: Contender, connections: usize) -> Result<f64, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command.args([FLAG, contender.word()]);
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

/// The same, in this process.
pub(crate) async fn measure(contender: Contender, connections: usize) -> Result<f64, String> {
    match contender {
        Contender::Ours => grown(connections, ours::cases::idle).await,
        Contender::Peer => grown(connections, published::cases::idle).await,
        Contender::Third => grown(connections, limit::idle).await,
    }
}

/// Makes connections in two groups and looks how much the second one added.
async fn grown<H>(
    connections: usize,
    mut more: impl AsyncFnMut(Option<H>, usize) -> H,
) -> Result<f64, String> {
    let held = more(None, WARM_UP).await;
    tokio::time::sleep(SETTLE).await;
    let before = resident_kib()?;
    let held = more(Some(held), connections).await;
    tokio::time::sleep(SETTLE).await;
    let after = resident_kib()?;
    drop(held);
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
