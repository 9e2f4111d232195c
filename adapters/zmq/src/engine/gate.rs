//! The hooks through which the gateway admits, authenticates and ends the connections of a socket.
//!
//! Unlike a ZAP handler, a gate sees a connection from its first byte to its last. It replaces the
//! socket's own handshake limits and accept rate.

use std::any::Any;
use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::core::pipe::SendAccount;
use crate::zap::ZapHandler;

/// A step of a connection.
pub(crate) type GateFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The admission control of one socket.
pub(crate) trait Gate: Debug + Send + Sync {
    /// Returns how long to pause before the next accept.
    fn accept_delay(&self) -> Option<Duration>;

    /// Bounds the kernel's buffers of the connections that wait at a TCP `listener`.
    fn limit_backlog(&self, listener: BorrowedFd<'_>);

    /// Bounds the kernel's buffers of a TCP `socket` that `listener` has just accepted.
    fn limit_buffers(
        &self,
        listener: BorrowedFd<'_>,
        socket: BorrowedFd<'_>,
    ) -> Box<dyn GatedBuffers>;

    /// Admits a connection before its handshake. `None` closes it.
    fn admit(self: Arc<Self>, remote: Option<SocketAddr>) -> Option<Box<dyn GatedConnection>>;
}

/// The kernel's buffers of one TCP socket, whose sizes follow its reads and writes.
pub(crate) trait GatedBuffers: Debug + Send + Sync {
    /// Records that `bytes` were read.
    fn record_read(&self, socket: BorrowedFd<'_>, bytes: usize);

    /// Writes the start of `data` without waiting, and returns the number of bytes.
    fn write(&self, socket: BorrowedFd<'_>, data: &[IoSlice<'_>]) -> io::Result<usize>;
}

/// A gate's view of one connection. It is dropped when the connection closes.
pub(crate) trait GatedConnection: ZapHandler + Debug {
    /// Waits until the connection must end. With a reason, the peer receives it in an ERROR
    /// command. Without one, the connection closes at once. Cancel safe.
    fn ended(&self) -> GateFuture<'_, Option<&'static str>>;

    /// Waits for `first_bytes`, and then until the handshake may continue. Returns false if the
    /// connection must end, as it must if `closed` completes first.
    fn wait_for_turn<'a>(
        &'a self,
        first_bytes: GateFuture<'a, ()>,
        closed: GateFuture<'a, ()>,
    ) -> GateFuture<'a, bool>;

    /// Records that the handshake has read `bytes`.
    fn record_handshake_input(&self, bytes: usize);

    /// Waits until the connection may compute one step of a key exchange.
    fn pace_key_exchange(&self) -> GateFuture<'_, ()>;

    /// Records that the handshake has succeeded. The result stays attached to the peer's messages.
    fn established(&self, routing_id: &[u8]) -> Option<Arc<dyn Any + Send + Sync>>;

    /// Returns the size of the largest message that the peer may send, if it is below the socket's.
    fn max_message_bytes(&self) -> Option<u64>;

    /// Records that the connection holds the bytes of an `incomplete` message and of `queued` ones,
    /// and returns whether it may read more.
    fn charge_input(&self, incomplete: usize, queued: usize) -> bool;

    /// Returns whether the connection must read in small steps, because memory is scarce.
    fn is_short_of_memory(&self) -> bool;

    /// Returns the account for the messages that are queued for the peer.
    fn send_account(&self) -> Option<Arc<dyn SendAccount>>;
}

/// Like [`GatedConnection::ended`], but never completes without a gate.
pub(super) async fn ended(connection: Option<&dyn GatedConnection>) -> Option<&'static str> {
    match connection {
        Some(connection) => connection.ended().await,
        None => std::future::pending().await,
    }
}
