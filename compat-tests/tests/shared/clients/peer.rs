//! What every client can be told to do.

use std::path::PathBuf;
use std::time::Duration;

/// Longest wait for anything.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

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

/// A listener as a client sees it.
#[derive(Debug, Clone)]
pub(crate) struct Door {
    pub(crate) port: u16,
    /// A Unix socket instead of the port.
    pub(crate) socket: Option<PathBuf>,
    /// The authority of its certificate; none for a plain one.
    pub(crate) ca: Option<PathBuf>,
    /// At the path `/mqtt`.
    pub(crate) websocket: bool,
}

/// How to connect.
#[derive(Debug, Clone)]
pub(crate) struct Connect {
    pub(crate) door: Door,
    pub(crate) version: Version,
    pub(crate) clean: bool,
    /// Session Expiry Interval of 5.0.
    pub(crate) expiry_secs: u32,
}

/// A message as it arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) payload: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
}

/// Clients of one library, each known by its ClientID. Every step panics with what went wrong.
pub(crate) trait Peer {
    /// Whether the library speaks MQTT over WebSocket.
    const WEBSOCKET: bool;

    /// Connects and is let in.
    async fn connect(&mut self, id: &str, how: &Connect);

    /// Subscribes and returns the granted QoS.
    async fn subscribe(&mut self, id: &str, filter: &str, qos: u8) -> u8;

    /// Publishes and waits until the library says that it is done.
    async fn publish(&mut self, id: &str, message: &Message);

    /// The next message.
    async fn receive(&mut self, id: &str) -> Message;

    /// Leaves with DISCONNECT.
    async fn disconnect(&mut self, id: &str);
}
