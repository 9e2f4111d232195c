//! The interface through which the scenarios drive an MQTT client library.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

use std::path::PathBuf;
use std::time::Duration;

mod listeners;
mod scenarios;

pub use scenarios::run_all;

/// The time limit for one step.
pub const STEP_TIMEOUT: Duration = weida_testkit::TIMEOUT;

/// An MQTT version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// MQTT 3.1.1.
    V311,
    /// MQTT 5.0.
    V5,
}

impl Version {
    /// Returns the protocol level in CONNECT.
    pub const fn level(self) -> u8 {
        match self {
            Self::V311 => 4,
            Self::V5 => 5,
        }
    }
}

/// The address and transport of a listener.
#[derive(Debug, Clone)]
pub struct ListenerAddress {
    /// The TCP port on loopback.
    pub port: u16,
    /// A Unix socket instead of the port.
    pub socket: Option<PathBuf>,
    /// The CA of the listener's certificate, if it uses TLS.
    pub ca: Option<PathBuf>,
    /// Whether to use WebSocket, at the path `/mqtt`.
    pub websocket: bool,
}

/// The options for a connection.
#[derive(Debug, Clone)]
pub struct Connect {
    /// The listener to connect to.
    pub listener: ListenerAddress,
    /// The MQTT version.
    pub version: Version,
    /// Whether to discard an existing session.
    pub clean: bool,
    /// The Session Expiry Interval, for MQTT 5.0.
    pub expiry_secs: u32,
}

/// A published or received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The topic name.
    pub topic: String,
    /// The payload.
    pub payload: String,
    /// The QoS, from 0 to 2.
    pub qos: u8,
    /// The RETAIN flag.
    pub retain: bool,
}

/// A set of clients of one library, identified by client ID. Every method panics on failure.
#[expect(async_fn_in_trait, reason = "the scenarios run on one task")]
pub trait ClientDriver {
    /// Whether the library supports MQTT over WebSocket.
    const WEBSOCKET: bool;

    /// Connects a client and waits for a successful CONNACK.
    async fn connect(&mut self, id: &str, options: &Connect);

    /// Subscribes and returns the granted QoS.
    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8;

    /// Publishes and waits until the library reports completion.
    async fn publish(&mut self, id: &str, message: &Message);

    /// Receives the next message.
    async fn receive(&mut self, id: &str) -> Message;

    /// Disconnects with DISCONNECT.
    async fn disconnect(&mut self, id: &str);
}
