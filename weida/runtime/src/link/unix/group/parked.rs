//! Spare connections that the client parks at the server, so that the server can open streams. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::sync::atomic::Ordering;

use tokio::sync::OnceCell;
use weida_protocol::local::ConnectionPreface;

use super::send::UnixSend;
use super::stream_socket::StreamSocket;
use super::{GroupRole, SocketGroup};
use crate::link::unix::connect;
use crate::link::unix::socket::LazyUnixSocket;

impl SocketGroup {
    /// Takes the oldest connection that the peer has parked.
    pub(crate) fn take_parked(&self) -> Option<UnixSend> {
        let GroupRole::Server { parked, .. } = &self.0.role else {
            return None;
        };
        loop {
            let socket = parked.lock().pop_front()?;
            // Skip sockets that the peer has closed.
            if !socket.is_hung_up() {
                self.0.activity.fetch_add(1, Ordering::Relaxed);
                return Some(UnixSend::accepted(StreamSocket::new(socket, self, None)));
            }
        }
    }

    /// Waits until the peer has parked a connection or the group is closed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait_for_parked(&self) {
        let GroupRole::Server { parked, .. } = &self.0.role else {
            return;
        };
        loop {
            let mut notified = std::pin::pin!(self.0.parked_notify.notified());
            // Register before checking, to avoid a lost wakeup.
            notified.as_mut().enable();
            if !parked.lock().is_empty() || self.is_closed() {
                return;
            }
            tokio::select! {
                () = notified => {}
                _ = self.closed() => return,
            }
        }
    }

    /// Stores a connection that the peer parked, or closes it if the limit is reached.
    pub(crate) fn park(&self, socket: LazyUnixSocket) {
        if let GroupRole::Server { parked, .. } = &self.0.role {
            let mut parked = parked.lock();
            if parked.len() < self.0.max_streams as usize && self.close_cause().is_none() {
                parked.push_back(socket);
                drop(parked);
                self.0.parked_notify.notify_waiters();
            }
        }
    }

    /// Returns the cell that is set once connections are parked, or `None` on the server.
    pub(crate) fn parking(&self) -> Option<&OnceCell<()>> {
        match &self.0.role {
            GroupRole::Client { parking, .. } => Some(parking),
            GroupRole::Server { .. } => None,
        }
    }

    /// Opens a connection and parks it at the server.
    pub(crate) async fn park_one(&self) -> std::io::Result<LazyUnixSocket> {
        let GroupRole::Client { path, .. } = &self.0.role else {
            return Err(std::io::ErrorKind::Unsupported.into());
        };
        let socket = self.connect_to_peer(path).await?;
        let mut preface = Vec::new();
        ConnectionPreface::Reverse(self.0.token).encode(&mut preface);
        connect::write_all(&socket, &preface).await?;
        // The client sends nothing more on a parked connection.
        socket.shut_down_writing()?;
        Ok(socket)
    }
}
