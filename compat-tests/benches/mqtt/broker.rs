//! Starts the brokers that the MQTT benchmark compares (the gateway, Mosquitto and rumqttd) as
//! child processes.

use std::net::SocketAddr;
use std::time::Duration;

use weida_testkit::{Process, Ready, free_address};

use super::harness::Contender;
use super::{mosquitto, rumqttd};

const CONFIG: &str = include_str!("gateway.toml");
const KEYS: &str = include_str!("../../../gateway/login/tests/logins/fixtures/keys.pem");
const TOKENS: &str = include_str!("../../../gateway/login/tests/logins/fixtures/tokens.txt");

/// A running broker, stopped on drop.
pub(crate) struct Broker {
    pub(crate) address: SocketAddr,
    /// The gateway's URL for weida subscribers. Empty for other brokers.
    pub(crate) weida: String,
    /// The token that clients must send, if any.
    pub(crate) token: Option<&'static str>,
    pub(crate) process: Process,
    _dir: tempfile::TempDir,
}

pub(crate) async fn start(contender: Contender) -> Broker {
    match contender {
        Contender::Ours => gateway(CONFIG).await,
        Contender::Reference => mosquitto().await,
        Contender::Third => start_self(rumqttd::FLAG).await,
    }
}

/// Starts the gateway with a listener that requires an RS256 token.
pub(crate) async fn gateway_with_tokens() -> Broker {
    let config = CONFIG
        .replace(
            "auth = [\"anonymous\"]\nanonymous_sessions = true",
            "auth = [\"jwt\"]",
        )
        .replace("principals = [\"anonymous\"]", "principals = [\"user:*\"]");
    Broker {
        token: TOKENS.lines().next(),
        ..gateway(&format!(
            "{config}[[credential]]\njwt.key_file = \"keys.pem\""
        ))
        .await
    }
}

async fn gateway(config: &str) -> Broker {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("gateway.toml"), config).unwrap();
    std::fs::write(dir.path().join("keys.pem"), KEYS).unwrap();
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
    Broker {
        address: text("mqtt").parse().unwrap(),
        weida: text("subscribe").to_owned(),
        token: None,
        process,
        _dir: dir,
    }
}

async fn mosquitto() -> Broker {
    let mosquitto = mosquitto::start("").await;
    Broker {
        address: mosquitto.address,
        weida: String::new(),
        token: None,
        process: mosquitto.process,
        _dir: mosquitto.dir,
    }
}

/// Runs this program again as the server that `flag` selects.
pub(crate) async fn start_self(flag: &str) -> Broker {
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
        token: None,
        process,
        _dir: tempfile::tempdir().unwrap(),
    }
}
