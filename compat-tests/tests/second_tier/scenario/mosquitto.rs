//! Starts Mosquitto brokers.

use std::path::Path;

use weida_testkit::{Process, Ready, TIMEOUT};

/// The settings of a broker that admits every client and logs nothing.
pub(crate) const ANONYMOUS: &str = "log_dest none\nallow_anonymous true\n";

/// Starts a broker on `port` with additional `settings`. Its configuration is written to `folder`.
pub(crate) async fn start(folder: &Path, port: u16, settings: &str) -> Process {
    let config = format!("user root\nlistener {port} 127.0.0.1\n{settings}");
    let file = folder.join(format!("mosquitto-{port}.conf"));
    std::fs::write(&file, config).unwrap();
    Process::builder("/usr/sbin/mosquitto")
        .arg("-c")
        .arg(&file)
        .ready(Ready::Port(([127, 0, 0, 1], port).into()))
        .ready_within(TIMEOUT)
        .spawn()
        .await
        .unwrap()
}
