//! A client's socket, on which neither side's TCP holds anything back.
//!
//! A client without `TCP_NODELAY` sends one message and keeps the next ones until that is acknowledged. Our kernel would let the
//! acknowledgement wait for our answer, and the answer waits for the destination: 25 ms for a single push.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, Join, ReadBuf, join};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

pub(super) type Socket = Join<QuickAck, OwnedWriteHalf>;

/// Where an option cannot be had the socket works all the same.
pub(super) fn without_delays(stream: TcpStream) -> Socket {
    let _: io::Result<()> = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    join(QuickAck(read), write)
}

/// Acknowledges what it has read.
#[derive(Debug)]
pub(super) struct QuickAck(OwnedReadHalf);

impl AsyncRead for QuickAck {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.0).poll_read(cx, out))?;
        // Each time: the kernel forgets it when we answer.
        #[cfg(target_os = "linux")]
        let _: io::Result<()> = self.0.as_ref().set_quickack(true);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_read_ends_the_delay_of_acknowledgements() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(at).await.unwrap();
        let mut socket = without_delays(listener.accept().await.unwrap().0);
        client.write_u16(7).await.unwrap();
        for _ in 0..2 {
            socket.reader().0.as_ref().set_quickack(false).unwrap();
            socket.read_u8().await.unwrap();
            assert!(socket.reader().0.as_ref().quickack().unwrap());
        }
    }
}
