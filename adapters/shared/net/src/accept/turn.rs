//! Watches a client's socket without reading it, while the client waits for the listener.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{AsyncWrite, Join, join};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use weida_engine::access::auth::Permit;

use super::BoundedSocket;

/// Calls [`Permit::wait_for_turn`] for a TCP connection on which the client sends first.
///
/// Also returns `false` if the client has closed without sending a byte, as a health check does.
pub(super) async fn wait_for_turn(socket: &TcpStream, permit: &Permit) -> bool {
    let mut has_sent = false;
    // A new socket can count as readable before it has any input.
    let first_bytes = async { has_sent = matches!(socket.peek(&mut [0]).await, Ok(1..)) };
    let has_turn = permit
        .wait_for_turn(first_bytes, input_closed(socket))
        .await;
    has_turn && has_sent
}

/// Returns whether the socket has unread input.
pub(super) fn has_input(socket: &impl AsFd) -> bool {
    let peeked = SockRef::from(socket).peek(&mut [MaybeUninit::uninit()]);
    matches!(peeked, Ok(1..))
}

/// Waits until the peer has closed its half of the connection, even behind unread input.
#[cfg(target_os = "linux")]
async fn input_closed(socket: &TcpStream) {
    // The socket is not registered for priority data, but this interest includes the end of input.
    drop(socket.ready(tokio::io::Interest::PRIORITY).await);
}

#[cfg(not(target_os = "linux"))]
async fn input_closed(socket: &TcpStream) {
    const INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);
    while let Ok(ready) = socket.ready(tokio::io::Interest::READABLE).await
        && !ready.is_read_closed()
    {
        tokio::time::sleep(INTERVAL).await;
    }
}

/// A handle to a socket that a library reads and writes. It keeps the socket open.
#[derive(Debug, Clone)]
pub struct SocketWatch(Arc<BoundedSocket<OwnedWriteHalf>>);

impl SocketWatch {
    /// Returns the stream to use in place of `socket`. Its [writer](Join::writer) is the handle.
    #[must_use]
    pub fn wrap(socket: BoundedSocket) -> Join<BoundedSocket<OwnedReadHalf>, Self> {
        let (read, write) = socket.into_split();
        join(read, Self(Arc::new(write)))
    }

    /// Waits until the peer has closed its half of the connection. This method is cancel safe.
    pub async fn input_closed(&self) {
        input_closed(&self.0).await;
    }
}

impl AsyncWrite for SocketWatch {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_send(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.shut_down())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::time::timeout;
    use weida_testkit::TIMEOUT;

    use super::*;

    #[tokio::test]
    async fn close_is_seen_behind_unread_input() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let socket = BoundedSocket::without_limits(listener.accept().await.unwrap().0);
        let mut stream = SocketWatch::wrap(socket);
        let watch = stream.writer().clone();
        client.write_all(&[1, 2]).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 1);
        assert!(watch.input_closed().now_or_never().is_none());
        drop(client);
        timeout(TIMEOUT, watch.input_closed()).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 2);
    }
}
