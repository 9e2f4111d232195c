//! Runs the system's Mosquitto as a child process.

use std::net::SocketAddr;

use weida_testkit::{Process, Ready, free_address};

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
    let config = dir.path().join("m.conf");
    let port = address.port();
    let text = format!(
        "listener {port} 127.0.0.1\nallow_anonymous true\nuser root\n\
         max_queued_messages 0\nmax_inflight_messages 100\nlog_dest none\n{extra_config}"
    );
    std::fs::write(&config, text).unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let process = Process::builder("mosquitto")
        .args(["-c", config.to_str().unwrap()])
        .env("PATH", format!("{path}:/usr/sbin"))
        .ready(Ready::Port(address))
        .spawn()
        .await
        .unwrap();
    Mosquitto {
        address,
        process,
        dir,
    }
}
