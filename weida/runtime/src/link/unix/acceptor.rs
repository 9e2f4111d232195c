//! A listening socket whose accepted sockets are not registered with Tokio.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixListener;

use tokio::io::Interest;
use tokio::net::UnixStream;

use super::platform;
use super::socket::LazyUnixSocket;
use crate::exec::Exec;

/// Accepts connections on a socket file.
#[derive(Debug)]
pub(crate) struct UnixAcceptor {
    /// The listening socket, wrapped as a stream only for readiness events. Tokio's listener would
    /// register every accepted socket.
    listener: UnixStream,
    exec: Exec,
}

impl UnixAcceptor {
    /// Wraps a non-blocking listening socket.
    pub(crate) fn new(exec: &Exec, listener: UnixListener) -> io::Result<Self> {
        let _context = exec.handle().enter();
        Ok(Self {
            listener: UnixStream::from_std(OwnedFd::from(listener).into())?,
            exec: exec.clone(),
        })
    }

    /// Accepts the next connection.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn accept(&self) -> io::Result<LazyUnixSocket> {
        let next = || self.try_accept();
        self.listener.async_io(Interest::READABLE, next).await
    }

    /// Accepts the next connection without waiting.
    pub(crate) fn try_accept(&self) -> io::Result<LazyUnixSocket> {
        let accepted = platform::accept(self.listener.as_fd())?;
        Ok(LazyUnixSocket::new(&self.exec, accepted))
    }
}
