//! A read buffer that adapts its size to the traffic, and holds no memory while the peer is silent.
//! It stays small for a quiet peer, because received messages keep their whole buffer alive.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MIN_READ_BYTES: usize = 2 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// The bytes that were received but not yet parsed.
#[derive(Debug)]
pub(crate) struct ReadBuffer {
    pub(crate) bytes: BytesMut,
    /// The capacity to reserve for the next read.
    read_size: usize,
}

impl ReadBuffer {
    pub(crate) fn new() -> Self {
        Self {
            bytes: BytesMut::new(),
            read_size: MIN_READ_BYTES,
        }
    }

    /// Reads once. `Ok(0)` is the end of the stream.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn fill<R: AsyncRead + Unpin>(&mut self, read: &mut R) -> io::Result<usize> {
        poll_fn(|cx| {
            self.bytes.reserve(self.read_size);
            let spare = self.bytes.capacity() - self.bytes.len();
            let result = pin!(read.read_buf(&mut self.bytes)).poll(cx);
            match result {
                Poll::Ready(Ok(count)) => self.adjust_size(count, spare),
                Poll::Pending if self.bytes.is_empty() => self.bytes = BytesMut::new(),
                Poll::Pending | Poll::Ready(Err(_)) => {}
            }
            result
        })
        .await
    }

    /// Adjusts the next read size after a read of `count` bytes into `spare` bytes.
    fn adjust_size(&mut self, count: usize, spare: usize) {
        if count >= spare {
            self.read_size = (self.read_size * 4).min(MAX_READ_BYTES);
        } else if count < self.read_size / 8 {
            self.read_size = (self.read_size / 2).max(MIN_READ_BYTES);
        }
    }
}

/// Writes part of `out`, or flushes if `out` is empty.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(crate) async fn write_or_flush<W: AsyncWrite + Unpin>(
    write: &mut W,
    out: &mut BytesMut,
) -> io::Result<usize> {
    if out.is_empty() {
        write.flush().await.map(|()| 0)
    } else {
        write.write_buf(out).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn buffer_follows_the_traffic_and_is_freed_while_the_peer_is_silent() {
        let mut input = ReadBuffer::new();
        let mut read = async |bytes: &[u8]| {
            for _ in 0..10 {
                input.fill(&mut &bytes[..]).await.unwrap();
                input.bytes.clear();
            }
            input.read_size
        };
        assert_eq!(read(&vec![7; 1 << 20]).await, MAX_READ_BYTES);
        assert_eq!(read(&[7]).await, MIN_READ_BYTES);
        let (mut silent, _peer) = tokio::io::duplex(1);
        assert!(input.fill(&mut silent).now_or_never().is_none());
        assert!(!input.bytes.try_reclaim(1));
    }
}
