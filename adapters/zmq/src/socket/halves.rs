//! The halves of a split socket, and the connection events of a ROUTER socket.

use std::sync::Arc;

use bytes::Bytes;

use super::RouterSocket;
use super::handle::{SocketHandle, into_message};
use super::pubsub::forward;
use crate::error::{Error, TrySendError};
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorStream};

/// The sending half of a split socket.
#[derive(Debug)]
pub struct SendHalf(pub(crate) SocketHandle);

impl SendHalf {
    /// Queues a message, like the socket's `send`.
    ///
    /// # Errors
    ///
    /// See the socket's `send`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the message is not queued.
    pub async fn send(&self, message: impl Into<Message>) -> Result<(), Error> {
        forward(&self.0, message.into()).await
    }

    /// Queues a message without waiting.
    ///
    /// # Errors
    ///
    /// Returns the message and the reason if it cannot be queued.
    pub fn try_send(&self, message: impl Into<Message>) -> Result<(), TrySendError> {
        self.0.try_send(message.into())
    }
}

/// The receiving half of a split socket.
#[derive(Debug)]
pub struct RecvHalf(pub(crate) SocketHandle);

impl RecvHalf {
    /// Receives the next message, like the socket's `recv`.
    ///
    /// # Errors
    ///
    /// See the socket's `recv`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<Message, Error> {
        self.0.recv().await.map(into_message)
    }

    /// Receives the next message without waiting.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Again`] if no message is queued.
    pub fn try_recv(&self) -> Result<Message, Error> {
        self.0.try_recv().map(into_message)
    }
}

/// A connection event of a ROUTER socket.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum RouterEvent {
    /// A peer connected and can now be addressed.
    Connected {
        /// The peer's routing ID.
        routing_id: Bytes,
        /// The peer's properties.
        peer: Arc<PeerInfo>,
    },
    /// A peer disconnected.
    Disconnected {
        /// The peer's routing ID.
        routing_id: Bytes,
        /// The peer's properties.
        peer: Arc<PeerInfo>,
    },
}

/// A stream of a ROUTER's connection events. It buffers 1024 events, which are not ordered relative
/// to messages.
#[derive(Debug)]
pub struct RouterEvents(MonitorStream);

impl RouterSocket {
    /// Returns a stream of connection events. This replaces libzmq's `ZMQ_ROUTER_NOTIFY`.
    #[must_use]
    pub fn notifications(&self) -> RouterEvents {
        let mask = EventKind::HandshakeSucceeded as u32 | EventKind::Disconnected as u32;
        RouterEvents(self.monitor(mask))
    }
}

impl RouterEvents {
    /// Returns the next event, or `None` if the socket is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<RouterEvent> {
        loop {
            let event = self.0.next().await?;
            // Skip connections that never completed the handshake.
            let Some(peer) = event.peer else { continue };
            let routing_id = peer.routing_id.clone();
            match event.kind {
                EventKind::HandshakeSucceeded => {
                    return Some(RouterEvent::Connected { routing_id, peer });
                }
                EventKind::Disconnected => {
                    return Some(RouterEvent::Disconnected { routing_id, peer });
                }
                _ => {}
            }
        }
    }

    /// Returns the number of events that were dropped because the buffer was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.dropped()
    }
}
