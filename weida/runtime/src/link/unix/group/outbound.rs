//! Opens streams on a socket group (the Unix sockets that form one connection).
//!
//! The client keeps the socket of a finished one-way stream, called *unconfirmed*, until the server
//! closes its end. Until then, the socket counts against the stream limit.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use weida_protocol::local::ConnectionPreface;

use super::recv::UnixRecv;
use super::send::UnixSend;
use super::stream_socket::StreamSocket;
use super::{GroupRole, SocketGroup};
use crate::exec::Exec;
use crate::link::unix::connect;
use crate::link::unix::socket::LazyUnixSocket;
use crate::link::{CloseCause, OpenError};

impl SocketGroup {
    pub(crate) async fn open_uni(&self) -> Result<UnixSend, OpenError> {
        match &self.0.role {
            GroupRole::Client { .. } => {
                let stream = self.open_socket().await?;
                Ok(UnixSend::with_preface(
                    stream,
                    &ConnectionPreface::Transfer(self.0.token),
                    true,
                ))
            }
            GroupRole::Server { .. } => match self.take_parked() {
                Some(send) => Ok(send),
                None => Err(self
                    .close_cause()
                    .map_or(OpenError::NoParkedConnection, OpenError::Closed)),
            },
        }
    }

    pub(crate) async fn open_bi(&self) -> Result<(UnixSend, UnixRecv), OpenError> {
        if self.is_server() {
            // The server cannot open exchanges.
            return Err(OpenError::NoParkedConnection);
        }
        let stream = self.open_socket().await?;
        let recv = UnixRecv::reply(Arc::clone(&stream));
        let send =
            UnixSend::with_preface(stream, &ConnectionPreface::Transfer(self.0.token), false);
        Ok((send, recv))
    }

    /// Acquires a stream permit and connects a socket.
    async fn open_socket(&self) -> Result<Arc<StreamSocket>, OpenError> {
        let permit = tokio::select! {
            biased;
            permit = self.acquire_permit() => permit?,
            cause = self.closed() => return Err(OpenError::Closed(cause)),
        };
        let GroupRole::Client { path, .. } = &self.0.role else {
            return Err(OpenError::NoParkedConnection);
        };
        let connected = tokio::select! {
            biased;
            connected = self.connect_to_peer(path) => connected,
            cause = self.closed() => return Err(OpenError::Closed(cause)),
        };
        match connected {
            Ok(socket) => {
                self.0.activity.fetch_add(1, Ordering::Relaxed);
                Ok(StreamSocket::new(socket, self, Some(permit)))
            }
            Err(error) => {
                // The server has stopped listening, even if the control socket has not shown it
                // yet.
                tracing::debug!(%error, "local connect failed");
                self.close(CloseCause::Peer(None));
                Err(OpenError::Closed(
                    self.close_cause().unwrap_or(CloseCause::Peer(None)),
                ))
            }
        }
    }

    /// Connects another socket and checks that it reaches the same process as the control socket. A
    /// different process at that path would discard the data, and must not be able to read it.
    ///
    /// # Errors
    ///
    /// Returns the I/O error from connecting, or one of kind `ConnectionRefused` if another process
    /// accepts.
    pub(super) async fn connect_to_peer(&self, path: &Path) -> io::Result<LazyUnixSocket> {
        let socket = connect::connect(&self.0.shared.exec, path).await?;
        if socket.principal()? != self.peer() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(socket)
    }

    /// Waits for a permit to open a stream.
    async fn acquire_permit(&self) -> Result<OwnedSemaphorePermit, OpenError> {
        loop {
            self.reap(REAP_PER_OPEN);
            if let Ok(permit) = Arc::clone(&self.0.outbound_permits).try_acquire_owned() {
                return Ok(permit);
            }
            self.reap(usize::MAX);
            let oldest = self
                .unconfirmed()
                .and_then(|unconfirmed| unconfirmed.lock().front().cloned());
            let permit = Arc::clone(&self.0.outbound_permits).acquire_owned();
            let closed = |_| OpenError::Closed(CloseCause::Local);
            match oldest {
                None => return permit.await.map_err(closed),
                Some(oldest) => tokio::select! {
                    biased;
                    permit = permit => return permit.map_err(closed),
                    () = oldest.socket.wait_for_read_closed() => {}
                },
            }
        }
    }

    fn unconfirmed(&self) -> Option<&Mutex<VecDeque<Arc<StreamSocket>>>> {
        match &self.0.role {
            GroupRole::Client { unconfirmed, .. } => Some(unconfirmed),
            GroupRole::Server { .. } => None,
        }
    }

    /// Keeps the socket of a finished one-way stream until the server closes
    /// its end.
    pub(in crate::link::unix) fn keep_until_server_closes(&self, stream: Arc<StreamSocket>) {
        let GroupRole::Client {
            unconfirmed,
            reaping,
            ..
        } = &self.0.role
        else {
            return;
        };
        if self.is_closed() {
            return;
        }
        unconfirmed.lock().push_back(stream);
        if !reaping.swap(true, Ordering::AcqRel) {
            let group = self.clone();
            let task = async move {
                let exec = group.0.shared.exec.clone();
                tokio::select! {
                    biased;
                    _ = group.closed() => {}
                    () = group.reap_periodically(&exec) => {}
                }
            };
            self.0.shared.tasks.spawn(task);
        }
    }

    /// Periodically releases sockets that the server has closed, until none remain. Opening a
    /// stream does the same, so this matters only when the client is idle.
    async fn reap_periodically(&self, exec: &Exec) {
        let GroupRole::Client {
            unconfirmed,
            reaping,
            ..
        } = &self.0.role
        else {
            return;
        };
        loop {
            exec.delay(REAP_INTERVAL).await;
            self.reap(usize::MAX);
            let unconfirmed = unconfirmed.lock();
            if unconfirmed.is_empty() {
                // Cleared under the lock, so that the next `keep_until_server_closes` starts a new
                // task.
                reaping.store(false, Ordering::Release);
                return;
            }
        }
    }

    /// Releases up to `limit` of the oldest sockets that the server has closed. Any data that the
    /// server sent on them is ignored.
    fn reap(&self, limit: usize) {
        let Some(unconfirmed) = self.unconfirmed() else {
            return;
        };
        let mut unconfirmed = unconfirmed.lock();
        for _ in 0..limit {
            match unconfirmed.front() {
                Some(oldest) if oldest.socket.is_read_closed() => drop(unconfirmed.pop_front()),
                Some(_) | None => return,
            }
        }
    }
}

/// Interval between checks of unconfirmed sockets while the client is idle.
const REAP_INTERVAL: Duration = Duration::from_millis(100);
/// Number of unconfirmed sockets checked per opened stream. More than one, so that the list shrinks
/// when the server keeps up.
const REAP_PER_OPEN: usize = 2;
