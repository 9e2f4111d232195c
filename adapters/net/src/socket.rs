//! A TCP socket that records its progress, so that a client can tell a slow line from a dead one.

mod user_timeout;

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tracing::debug;

use self::user_timeout::UserTimeout;
use crate::Progress;

/// The unsent bytes at which a write waits. With the kernel's default of megabytes, a client could
/// not see for minutes whether a slow line still moves.
pub(crate) const MAX_UNSENT: usize = 16 << 10;

/// The TCP socket below a [`Stream`](crate::Stream).
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    is_write_blocked: bool,
    progress: Progress,
    user_timeout: UserTimeout,
    /// The bytes written since the last flush, if a flush waits for them to leave.
    unflushed: Option<usize>,
}

impl From<TcpStream> for Socket {
    fn from(socket: TcpStream) -> Self {
        if let Err(error) = limit_unsent(&socket) {
            debug!(%error, "failed to limit the send buffer");
        }
        Self {
            stream: socket,
            is_write_blocked: false,
            progress: Progress::default(),
            user_timeout: UserTimeout::new(),
            unflushed: None,
        }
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
    pub(crate) const fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Makes a flush after a large write wait until the bytes have left.
    pub(crate) const fn wait_in_flush(&mut self) {
        self.unflushed = Some(0);
    }

    /// Records whether a write or a flush has to wait.
    fn set_write_blocked(&mut self, is_blocked: bool) {
        if self.is_write_blocked && !is_blocked {
            self.progress.record_sent();
        }
        self.is_write_blocked = is_blocked;
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.user_timeout.poll(self.stream.as_fd(), cx);
        let stream = Pin::new(&mut self.stream);
        let written = match data {
            [bytes] => stream.poll_write(cx, bytes),
            _ => stream.poll_write_vectored(cx, data),
        };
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
        this.progress.record_received(room - buf.remaining());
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
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
