//! The fixture for a gateway process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::{Process, Signal, TIMEOUT, free_port};

mod admin;
mod builder;
mod metrics;
mod subscriptions;

pub use admin::{http_get, http_request};
pub use builder::GatewayBuilder;
pub use metrics::{GENERATION, reloads_series};

const CONFIG_FILE: &str = "gateway.toml";

/// A gateway process and its addresses. Dropping it stops the process.
///
/// Listeners and the admin API can bind port 0. Methods panic if the gateway does not respond as
/// expected within [`TIMEOUT`], unless they return a `Result`.
#[derive(Debug)]
pub struct Gateway {
    /// The process, with its recorded output.
    pub process: Process,
    /// The port of the first MQTT listener, or 0 without one.
    pub mqtt_port: u16,
    /// `weida://sha256:...@HOST:PORT` of the first weida listener, or empty without one.
    pub weida: String,
    /// The fingerprint of the gateway's key.
    pub fingerprint: String,
    /// `http://HOST:PORT` of the admin API.
    pub admin: String,
    builder: GatewayBuilder,
}

impl Gateway {
    /// Returns a builder for a gateway in a new temporary folder.
    pub fn builder() -> GatewayBuilder {
        GatewayBuilder::in_temporary_folder()
    }

    /// Returns a builder for a gateway in an existing folder, which is not removed.
    pub fn builder_in(folder: impl Into<PathBuf>) -> GatewayBuilder {
        GatewayBuilder::new(folder.into())
    }

    /// Runs a gateway with this configuration in a temporary folder.
    pub async fn run(config: &str) -> Self {
        Self::builder().config(config).start().await
    }

    /// Like [`run`](Self::run), but in a folder that outlives the process.
    pub async fn run_in(folder: PathBuf, config: &str) -> Self {
        Self::builder_in(folder).config(config).start().await
    }

    /// Runs `quickstart` with `extra` arguments in a temporary folder, with ports chosen by the
    /// system.
    pub async fn quickstart(extra: &[&str]) -> Self {
        let mut arguments = vec!["quickstart", "--data-dir", "data", "--json"];
        for option in ["--mqtt", "--weida", "--admin"] {
            arguments.extend([option, "127.0.0.1:0"]);
        }
        arguments.extend(extra);
        Self::builder().arguments(arguments).start().await
    }

    /// Kills the process if it is running, starts it in the same folder, and updates the addresses.
    pub async fn restart(&mut self) {
        if self.process.is_running() {
            self.process.kill().expect("the gateway can be killed");
        }
        *self = self.builder.start().await;
    }

    /// Sends SIGTERM, and asserts that the gateway exits with code 0.
    pub async fn stop(&mut self) {
        self.signal(Signal::Term);
        assert_eq!(self.wait_for_exit(TIMEOUT).await, Some(0));
    }

    /// Sends a signal.
    pub fn signal(&mut self, signal: Signal) {
        self.process.signal(signal).expect("the gateway is running");
    }

    /// Waits for the gateway to exit. Returns its exit code, or `None` if a signal ended it.
    pub async fn wait_for_exit(&mut self, within: Duration) -> Option<i32> {
        let status = self.process.wait(within).await;
        let status = status.expect("the exit status is available");
        status.expect("the gateway exits in time").code()
    }

    /// Replaces the configuration file and sends SIGHUP. Does not wait for the reload.
    pub fn reload(&mut self, config: &str) {
        self.write(CONFIG_FILE, config);
        self.signal(Signal::Hup);
    }

    /// Edits the configuration file, reloads it through the admin API, and asserts that the gateway
    /// applied it.
    pub async fn reload_with(&self, from: &str, to: &str) {
        self.edit(from, to);
        let before = self.get("status").await;
        let response = self.request("POST", "reload").await;
        let after = self.get("status").await;
        assert_ne!(after["generation"], before["generation"], "{response}");
    }

    /// See [`GatewayBuilder::path`].
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.builder.path(file)
    }

    /// See [`GatewayBuilder::write`].
    pub fn write(&self, file: &str, text: &str) {
        self.builder.write(file, text);
    }

    /// See [`GatewayBuilder::edit`].
    pub fn edit(&self, from: &str, to: &str) {
        self.builder.edit(from, to);
    }

    /// See [`GatewayBuilder::command`].
    #[must_use]
    pub fn command(&self, arguments: &str) -> Command {
        self.builder.command(arguments)
    }

    /// See [`GatewayBuilder::stdout_of`].
    pub fn stdout_of(&self, arguments: &str) -> String {
        self.builder.stdout_of(arguments)
    }

    /// Returns the loopback address of the first MQTT listener.
    #[must_use]
    pub fn mqtt_address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.mqtt_port))
    }

    /// Returns the JSON log lines that this process has written so far.
    #[must_use]
    pub fn log(&self) -> Vec<Value> {
        let lines = self.process.stderr();
        lines
            .iter()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }

    /// Waits for the first JSON log line with this code.
    pub async fn wait_for_log(&self, code: &str) -> Value {
        let field = format!("\"code\":\"{code}\"");
        let line = self.process.wait_for_line(&field, TIMEOUT).await;
        let line = line.unwrap_or_else(|| panic!("the gateway did not log {code}"));
        serde_json::from_str(&line).expect("the log line is JSON")
    }

    /// Reads the addresses from the line with which the process announced its start.
    async fn attach(process: Process, builder: GatewayBuilder, line: &str) -> Self {
        let mut gateway = Self {
            process,
            mqtt_port: 0,
            weida: String::new(),
            fingerprint: field(line, "fingerprint"),
            admin: field(line, "admin"),
            builder,
        };
        if gateway.builder.is_quickstart() {
            gateway.mqtt_port = port_of(&field(line, "mqtt"));
            gateway.weida = field(line, "weida");
        } else {
            gateway.admin.insert_str(0, "http://");
            gateway.find_listeners().await;
        }
        if gateway.builder.awaits_subscriptions {
            gateway.wait_for_subscriptions().await;
        }
        gateway
    }

    async fn try_status(&self) -> Option<Value> {
        // A test may protect the admin API with TLS or a token that the fixture does not have.
        let Ok((200, status)) = self.try_request("GET", "/api/v1/status").await else {
            return None;
        };
        Some(serde_json::from_str(&status).expect("the status is JSON"))
    }

    async fn find_listeners(&mut self) {
        let Some(status) = self.try_status().await else {
            return;
        };
        if let Some(address) = listener_address(&status, "protocol", "mqtt") {
            self.mqtt_port = port_of(address);
        }
        if let Some(address) = listener_address(&status, "protocol", "weida") {
            self.weida = format!("weida://{}@{address}", self.fingerprint);
        }
    }
}

/// Returns a configuration with an MQTT listener that allows everything. `rest` continues its
/// `[admin]` table.
#[must_use]
pub fn base_config(rest: &str) -> String {
    format!(
        r##"
[gateway]
data_dir = "data"
[identity]
key_file = "data/identity.key"
[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:0"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
[admin]
bind = "127.0.0.1:{admin}"
{rest}
"##,
        admin = free_port()
    )
}

/// Returns the address of the first listener in `status` whose `key` is `value`.
fn listener_address<'a>(status: &'a Value, key: &str, value: &str) -> Option<&'a str> {
    let listeners = status["listeners"].as_array()?;
    let listener = listeners.iter().find(|listener| listener[key] == value)?;
    listener["address"].as_str()
}

/// Returns a field of a line in either log format: JSON, or text with `key=value`.
fn field(line: &str, key: &str) -> String {
    let value = match serde_json::from_str::<Value>(line) {
        Ok(object) => object[key].as_str().map(str::to_owned),
        Err(_) => line
            .split(' ')
            .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
            .map(|value| value.trim_matches('"').to_owned()),
    };
    value.unwrap_or_else(|| panic!("no {key} in {line}"))
}

/// Returns the port of an address, or 0 for a Unix socket.
fn port_of(address: &str) -> u16 {
    let port = address.rsplit(':').next();
    port.and_then(|port| port.parse().ok()).unwrap_or(0)
}
