//! Runs Mosquitto with the settings of the benchmarks.

use std::net::SocketAddr;

use weida_testkit::{Process, free_address, mosquitto};

/// A running broker, stopped on drop.
pub(crate) struct Mosquitto {
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
    pub(crate) dir: tempfile::TempDir,
}

/// Starts Mosquitto with additional configuration lines.
pub(crate) async fn start(extra_config: &str) -> Mosquitto {
    let address = free_address();
    let dir = tempfile::tempdir().unwrap();
    let limits = "max_queued_messages 0\nmax_inflight_messages 100\n";
    let settings = [mosquitto::ANONYMOUS, limits, extra_config].concat();
    let process = mosquitto::start(dir.path(), address.port(), &settings).await;
    Mosquitto {
        address,
        process,
        dir,
    }
}
