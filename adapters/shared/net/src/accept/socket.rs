//! An accepted TCP socket whose kernel buffers are bounded.

use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::ops::Deref;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use weida_engine::access::auth::InputMeter;
use weida_engine::access::sockets::{SocketBuffers, SocketLimits};

use super::Accept;

/// A TCP socket, or one half of it, that keeps to its listener's [`SocketLimits`].
///
/// It dereferences to the socket for options and readiness. Do not write to that.
#[derive(Debug)]
pub struct BoundedSocket<S = TcpStream> {
    stream: S,
    buffers: SocketBuffers,
    /// Set until the client has logged in.
    pub(super) input_meter: Option<InputMeter>,
}

impl Accept for TcpListener {
    type Connection = (BoundedSocket, SocketAddr);

    fn limit_backlog(&self, limits: &SocketLimits) {
        limits.limit_backlog(self.as_fd());
    }

    async fn accept(&self, limits: &SocketLimits) -> io::Result<Self::Connection> {
        let (stream, peer) = Self::accept(self).await?;
        let buffers = limits.apply(self.as_fd(), stream.as_fd());
        let socket = BoundedSocket {
            stream,
            buffers,
            input_meter: None,
        };
        Ok((socket, peer))
    }
}

impl BoundedSocket {
    /// Wraps a socket whose buffers are left to the kernel.
    #[must_use]
    pub fn without_limits(stream: TcpStream) -> Self {
        Self {
            stream,
            buffers: SocketBuffers::default(),
            input_meter: None,
        }
    }

    /// Like [`TcpStream::into_split`].
    #[must_use]
    pub fn into_split(self) -> (BoundedSocket<OwnedReadHalf>, BoundedSocket<OwnedWriteHalf>) {
        let (read, write) = self.stream.into_split();
        let read = BoundedSocket {
            stream: read,
            buffers: self.buffers.clone(),
            input_meter: self.input_meter,
        };
        let write = BoundedSocket {
            stream: write,
            buffers: self.buffers,
            input_meter: None,
        };
        (read, write)
    }
}

impl<S: AsRef<TcpStream>> BoundedSocket<S> {
    pub(super) fn poll_send(
        &self,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = || self.buffers.write(self.as_fd(), data);
        loop {
            ready!(self.poll_write_ready(cx))?;
            match self.try_io(Interest::WRITABLE, write) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    pub(super) fn shut_down(&self) -> io::Result<()> {
        match SockRef::from(&**self).shutdown(Shutdown::Write) {
            // The peer has reset the connection.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
            result => result,
        }
    }
}

impl<S: AsRef<TcpStream>> Deref for BoundedSocket<S> {
    type Target = TcpStream;

    fn deref(&self) -> &TcpStream {
        self.stream.as_ref()
    }
}

impl<S: AsRef<TcpStream> + AsyncRead + Unpin> AsyncRead for BoundedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let room = buf.remaining();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let received = room - buf.remaining();
        this.buffers.record_read(this.as_fd(), received);
        this.input_meter.take_if(|meter| !meter.record(received));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsRef<TcpStream>> AsyncWrite for BoundedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.shut_down())
    }
}
