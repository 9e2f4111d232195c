//! The halves of a split socket, and the connection events of a ROUTER socket.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;

use super::RouterSocket;
use super::handle::SocketHandle;
use super::macros::{impl_recv, impl_send};
use crate::message::PeerInfo;
use crate::monitor::{EventKind, MonitorStream};

/// The sending half of a split socket. Clone it to send from several tasks.
#[derive(Debug, Clone)]
pub struct SendHalf {
    pub(super) handle: SocketHandle,
}
impl_send!(SendHalf);

/// The receiving half of a split socket.
#[derive(Debug)]
pub struct RecvHalf {
    pub(super) handle: SocketHandle,
}
impl_recv!(RecvHalf);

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
        RouterEvents(self.monitor(EventKind::HANDSHAKE_SUCCEEDED | EventKind::DISCONNECTED))
    }
}

impl Stream for RouterEvents {
    type Item = RouterEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<RouterEvent>> {
        while let Some(event) = ready!(Pin::new(&mut self.0).poll_next(cx)) {
            // Skip connections that never completed the handshake.
            let Some(peer) = event.peer else { continue };
            let routing_id = peer.routing_id.clone();
            return Poll::Ready(Some(match event.kind {
                EventKind::HANDSHAKE_SUCCEEDED => RouterEvent::Connected { routing_id, peer },
                _ => RouterEvent::Disconnected { routing_id, peer },
            }));
        }
        Poll::Ready(None)
    }
}

impl RouterEvents {
    /// Returns the next event, or `None` if the socket is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<RouterEvent> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Returns the number of events that were dropped because the buffer was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.dropped()
    }
}
