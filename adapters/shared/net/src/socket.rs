//! A TCP socket that records its progress, so that a client can tell a slow line from a dead one.

mod user_timeout;

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tracing::debug;

use self::user_timeout::UserTimeout;
use crate::Progress;
use crate::accept::BoundedSocket;

/// The unsent bytes at which a write waits. With the kernel's default of megabytes, a client could
/// not see for minutes whether a slow line still moves.
pub(crate) const MAX_UNSENT: usize = 16 << 10;

/// The TCP socket below a [`Stream`](crate::Stream).
///
/// After an orderly close, the kernel retransmits for minutes, so old messages could arrive after
/// those of the next connection. A reset discards them. The first row that applies decides what
/// dropping the socket does:
///
/// | State | End |
/// | --- | --- |
/// | The peer has closed the connection. | orderly |
/// | The client has called [`Progress::give_up`]. | reset |
/// | The client has shut the socket down, or called [`Progress::finish`]. | orderly |
/// | Nothing has arrived since the last write. | reset |
/// | Any other | orderly |
///
/// The end of the process resets a socket that was not dropped.
#[derive(Debug)]
pub struct Socket {
    stream: BoundedSocket,
    is_write_blocked: bool,
    /// Whether nothing has arrived since the last write.
    is_unanswered: bool,
    is_closed_by_peer: bool,
    progress: Progress,
    user_timeout: UserTimeout,
    /// The bytes written since the last flush, if a flush waits for them to leave.
    unflushed: Option<usize>,
}

impl From<TcpStream> for Socket {
    fn from(socket: TcpStream) -> Self {
        BoundedSocket::without_limits(socket).into()
    }
}

impl From<BoundedSocket> for Socket {
    fn from(socket: BoundedSocket) -> Self {
        if let Err(error) = limit_unsent(&socket) {
            debug!(%error, "failed to limit the send buffer");
        }
        set_linger(&socket, Some(Duration::ZERO));
        Self {
            stream: socket,
            is_write_blocked: false,
            is_unanswered: false,
            is_closed_by_peer: false,
            progress: Progress::default(),
            user_timeout: UserTimeout::new(),
            unflushed: None,
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.ends_in_order() {
            set_linger(&self.stream, None);
        }
    }
}

/// With a time of zero, closing the socket resets the connection.
fn set_linger(socket: &TcpStream, time: Option<Duration>) {
    if let Err(error) = SockRef::from(socket).set_linger(time) {
        debug!(%error, "failed to set SO_LINGER");
    }
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn limit_unsent(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT as u32)
}

/// This buffer also holds the bytes in flight, so it has to be larger.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn limit_unsent(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_send_buffer_size(MAX_UNSENT * 8)
}

fn is_writable(socket: BorrowedFd<'_>) -> io::Result<bool> {
    let mut sockets = [PollFd::new(&socket, PollFlags::OUT)];
    Ok(poll(&mut sockets, Some(&Timespec::default()))? > 0)
}

/// Waits until the kernel has few unsent bytes.
fn poll_sent(socket: &TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    // tokio takes a socket for writable until an operation says otherwise.
    let check = || {
        if is_writable(socket.as_fd())? {
            Ok(())
        } else {
            Err(io::ErrorKind::WouldBlock.into())
        }
    };
    loop {
        ready!(socket.poll_write_ready(cx))?;
        match socket.try_io(Interest::WRITABLE, check) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            result => return Poll::Ready(result),
        }
    }
}

impl Socket {
    /// Makes the socket end in order, because its peer ignores data that arrives late.
    #[must_use]
    pub fn without_reset(self) -> Self {
        set_linger(&self.stream, None);
        self
    }

    pub(crate) const fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(crate) fn peer_ip(&self) -> Option<IpAddr> {
        Some(self.stream.peer_addr().ok()?.ip())
    }

    /// Makes a flush after a large write wait until the bytes have left.
    pub(crate) const fn wait_in_flush(&mut self) {
        self.unflushed = Some(0);
    }

    fn check_aborted(&self) -> io::Result<()> {
        if self.progress.is_aborted() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    fn ends_in_order(&self) -> bool {
        if self.is_closed_by_peer {
            return true;
        }
        if self.progress.is_given_up() {
            return false;
        }
        self.progress.is_finished() || !self.is_unanswered
    }

    /// Records whether a write or a flush has to wait.
    fn set_write_blocked(&mut self, is_blocked: bool) {
        if self.is_write_blocked && !is_blocked {
            self.progress.record_sent();
        }
        self.is_write_blocked = is_blocked;
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.check_aborted()?;
        self.user_timeout.poll(self.stream.as_fd(), cx);
        self.is_unanswered = true;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.set_write_blocked(written.is_pending());
        if let (Poll::Ready(Ok(bytes)), Some(unflushed)) = (&written, &mut self.unflushed) {
            *unflushed += bytes;
        }
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.user_timeout.poll(this.stream.as_fd(), cx);
        let room = buf.remaining();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let received = room - buf.remaining();
        this.is_unanswered = false;
        this.is_closed_by_peer |= received == 0 && room > 0;
        this.progress.record_received(received);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_aborted()?;
        if let Some(MAX_UNSENT..) = this.unflushed {
            let sent = poll_sent(&this.stream, cx);
            this.set_write_blocked(sent.is_pending());
            ready!(sent)?;
            this.progress.record_flushed();
        }
        if let Some(unflushed) = &mut this.unflushed {
            *unflushed = 0;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.progress.finish();
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use weida_testkit::{TIMEOUT, eventually};

    use super::*;

    /// Returns a socket that has written a request, and its peer, which has read it.
    async fn after_request() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let mut socket = Socket::from(stream.unwrap());
        let (mut peer, _) = listener.accept().await.unwrap();
        socket.write_u8(1).await.unwrap();
        peer.read_u8().await.unwrap();
        (socket, peer)
    }

    async fn is_reset(socket: Socket, mut peer: TcpStream) -> bool {
        drop(socket);
        peer.read(&mut [0]).await.is_err()
    }

    #[tokio::test]
    async fn unanswered_socket_is_reset() {
        let (socket, peer) = after_request().await;
        assert!(is_reset(socket, peer).await);
    }

    #[tokio::test]
    async fn aborted_socket_writes_nothing_more() {
        let (mut socket, peer) = after_request().await;
        socket.progress().abort();
        assert!(socket.write_u8(2).await.is_err() && socket.flush().await.is_err());
        assert!(is_reset(socket, peer).await);
    }

    #[tokio::test]
    async fn answered_or_finished_socket_ends_in_order() {
        let (mut socket, mut peer) = after_request().await;
        peer.write_u8(2).await.unwrap();
        socket.read_u8().await.unwrap();
        assert!(!is_reset(socket, peer).await);

        let (socket, peer) = after_request().await;
        socket.progress().finish();
        assert!(!is_reset(socket, peer).await);
    }

    #[tokio::test]
    async fn socket_that_is_given_up_is_reset_after_a_shutdown() {
        let (mut socket, peer) = after_request().await;
        socket.progress().give_up();
        socket.shutdown().await.unwrap();
        drop(socket);
        assert!(eventually(|| peer.take_error().unwrap().is_some(), TIMEOUT).await);
    }

    #[tokio::test]
    async fn socket_that_the_peer_has_closed_ends_in_order() {
        let (mut socket, mut peer) = after_request().await;
        socket.progress().give_up();
        peer.shutdown().await.unwrap();
        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0);
        assert!(!is_reset(socket, peer).await);
    }
}
