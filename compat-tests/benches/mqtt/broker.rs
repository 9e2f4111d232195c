//! Starts the brokers that the MQTT benchmark compares (the gateway, Mosquitto and rumqttd) as
//! child processes.

use std::net::SocketAddr;

use weida_compat_tests::bench_gateway;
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
    _dir: Option<tempfile::TempDir>,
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
    let builder = bench_gateway::builder(config);
    builder.write("keys.pem", KEYS);
    let gateway = builder.start().await;
    Broker {
        address: gateway.mqtt_address(),
        weida: format!("{}/mqtt", gateway.weida),
        token: None,
        process: gateway.process,
        _dir: None,
    }
}

async fn mosquitto() -> Broker {
    let mosquitto = mosquitto::start("").await;
    Broker {
        address: mosquitto.address,
        weida: String::new(),
        token: None,
        process: mosquitto.process,
        _dir: Some(mosquitto.dir),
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
        _dir: None,
    }
}
