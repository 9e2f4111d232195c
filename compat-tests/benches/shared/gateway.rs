//! The gateway as a process of its own, between whoever a case needs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use weida_testkit::{Process, Ready};

const CONFIGURATION: &str = include_str!("gateway.toml");

/// A running gateway; it ends when this is dropped.
pub(crate) struct Gateway {
    pub(crate) mqtt: SocketAddr,
    /// The path that routes from and to weida use.
    pub(crate) weida: String,
    pub(crate) admin: SocketAddr,
    pub(crate) process: Process,
    pub(crate) folder: tempfile::TempDir,
}

impl Gateway {
    /// With more in its configuration: brokers and routes.
    pub(crate) async fn start(more: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let text = format!("{CONFIGURATION}\n{more}\n");
        std::fs::write(folder.path().join("gateway.toml"), text).unwrap();
        let process = Process::builder(super::program::gateway())
            .args(["quickstart", "--json", "--log", "error", "--data-dir"])
            .args([folder.path()])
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
            folder,
        }
    }

    pub(crate) fn configuration(&self) -> PathBuf {
        self.folder.path().join("gateway.toml")
    }
}
