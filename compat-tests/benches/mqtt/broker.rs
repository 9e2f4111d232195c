//! The three brokers as processes of their own.

use std::net::SocketAddr;
use std::time::Duration;

use weida_testkit::{Process, Ready, free_address};

use super::harness::Contender;
use super::{mosquitto, rumqttd};

const CONFIGURATION: &str = include_str!("gateway.toml");

/// A running broker; it ends when this is dropped.
pub(crate) struct Broker {
    pub(crate) address: SocketAddr,
    /// Where weida subscribers find what the route takes; empty for others than ours.
    pub(crate) weida: String,
    pub(crate) process: Process,
    _folder: tempfile::TempDir,
}

pub(crate) async fn start(contender: Contender) -> Broker {
    match contender {
        Contender::Ours => gateway().await,
        Contender::Peer => mosquitto().await,
        Contender::Third => of_our_own(rumqttd::FLAG).await,
    }
}

async fn gateway() -> Broker {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("gateway.toml"), CONFIGURATION).unwrap();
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
    Broker {
        address: text("mqtt").parse().unwrap(),
        weida: text("subscribe").to_owned(),
        process,
        _folder: folder,
    }
}

async fn mosquitto() -> Broker {
    let mosquitto = mosquitto::start("").await;
    Broker {
        address: mosquitto.address,
        weida: String::new(),
        process: mosquitto.process,
        _folder: mosquitto.folder,
    }
}

/// A second process of this program, which serves what `flag` says.
pub(crate) async fn of_our_own(flag: &str) -> Broker {
    let address = free_address();
    let process = Process::builder(std::env::current_exe().unwrap())
        .args([flag, &address.to_string()])
        .ready(Ready::Port(address))
        .spawn()
        .await
        .unwrap();
    Broker {
        address,
        weida: String::new(),
        process,
        _folder: tempfile::tempdir().unwrap(),
    }
}
