//! The interface through which the scenarios drive an MQTT client library.

use std::path::PathBuf;
use std::time::Duration;

/// The time limit for one step.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V311,
    V5,
}

impl Version {
    pub(crate) const fn level(self) -> u8 {
        match self {
            Self::V311 => 4,
            Self::V5 => 5,
        }
    }
}

/// The address and transport of a listener.
#[derive(Debug, Clone)]
pub(crate) struct ListenerAddress {
    pub(crate) port: u16,
    /// A Unix socket instead of the port.
    pub(crate) socket: Option<PathBuf>,
    /// The CA of the listener's certificate, if it uses TLS.
    pub(crate) ca: Option<PathBuf>,
    /// Whether to use WebSocket, at the path `/mqtt`.
    pub(crate) websocket: bool,
}

/// The options for a connection.
#[derive(Debug, Clone)]
pub(crate) struct Connect {
    pub(crate) listener: ListenerAddress,
    pub(crate) version: Version,
    pub(crate) clean: bool,
    /// The Session Expiry Interval, for MQTT 5.0.
    pub(crate) expiry_secs: u32,
}

/// A published or received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) payload: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
}

/// A set of clients of one library, identified by client ID. Every method panics on failure.
pub(crate) trait ClientDriver {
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
