//! Runs the gateway as a child process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use weida_testkit::{Process, Ready};

const BASE_CONFIG: &str = include_str!("gateway.toml");

/// A running gateway, stopped on drop.
pub(crate) struct Gateway {
    pub(crate) mqtt: SocketAddr,
    /// The weida URL that routes use.
    pub(crate) weida: String,
    pub(crate) admin: SocketAddr,
    pub(crate) process: Process,
    pub(crate) dir: tempfile::TempDir,
}

impl Gateway {
    /// Starts a gateway with additional brokers and routes.
    pub(crate) async fn start(extra_config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("{BASE_CONFIG}\n{extra_config}\n");
        std::fs::write(dir.path().join("gateway.toml"), text).unwrap();
        let process = Process::builder(super::program::gateway())
            .args(["quickstart", "--json", "--log", "error", "--data-dir"])
            .args([dir.path()])
            .ready(Ready::Line("\"schema\"".to_owned()))
            .grace(Duration::from_secs(12))
            .spawn()
            .await
            .unwrap();
        let lines = process.stdout();
        let line = lines.iter().find(|line| line.starts_with('{')).unwrap();
        let ready: serde_json::Value = serde_json::from_str(line).unwrap();
        let text = |key: &str| ready[key].as_str().unwrap();
        let admin = text("admin").strip_prefix("http://").unwrap();
        Self {
            mqtt: text("mqtt").parse().unwrap(),
            weida: format!("{}/bench", text("weida")),
            admin: admin.parse().unwrap(),
            process,
            dir,
        }
    }

    pub(crate) fn config_path(&self) -> PathBuf {
        self.dir.path().join("gateway.toml")
    }
}
