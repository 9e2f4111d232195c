//! Debian's Mosquitto as a process of its own.

use std::net::SocketAddr;

use weida_testkit::{Process, Ready, free_address};

/// A running broker; it ends when this is dropped.
pub(crate) struct Mosquitto {
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
    pub(crate) folder: tempfile::TempDir,
}

/// With more lines in its configuration.
pub(crate) async fn start(more: &str) -> Mosquitto {
    let address = free_address();
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("m.conf");
    let port = address.port();
    let text = format!(
        "listener {port} 127.0.0.1\nallow_anonymous true\nuser root\nmax_queued_messages 0\nmax_inflight_messages 100\nlog_dest none\n{more}"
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
        folder,
    }
}
