//! A client socket with Nagle's algorithm and delayed TCP acknowledgements disabled.
//!
//! A client without `TCP_NODELAY` holds back further segments until the first is acknowledged. The
//! kernel would delay that acknowledgement to combine it with our response, which itself waits for
//! the destination. That adds 25 ms to a single message.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, Join, ReadBuf, join};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_util::either::Either;
use weida_net::ServerStream;
use weida_net::accept::BoundedSocket;

pub(super) type Socket = Join<QuickAck, BoundedSocket<OwnedWriteHalf>>;
/// The socket, or TLS on top of it.
pub(super) type Stream = Either<Socket, Box<ServerStream<Socket>>>;

/// Disables both delays. The socket still works if an option cannot be set.
pub(super) fn without_delays(stream: BoundedSocket) -> Socket {
    let _: io::Result<()> = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    join(QuickAck(read), write)
}

/// A read half that sets `TCP_QUICKACK` after every read.
#[derive(Debug)]
pub(super) struct QuickAck(BoundedSocket<OwnedReadHalf>);

impl AsyncRead for QuickAck {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.0).poll_read(cx, out))?;
        // Set it every time, because the kernel resets it.
        #[cfg(target_os = "linux")]
        let _: io::Result<()> = self.0.set_quickack(true);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn read_enables_quick_ack() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let socket = BoundedSocket::without_limits(listener.accept().await.unwrap().0);
        let mut socket = without_delays(socket);
        client.write_u16(7).await.unwrap();
        for _ in 0..2 {
            socket.reader().0.set_quickack(false).unwrap();
            socket.read_u8().await.unwrap();
            assert!(socket.reader().0.quickack().unwrap());
        }
    }
}
