//! A read buffer that adapts its size to the traffic. It stays small for a quiet peer, because
//! received messages keep their whole buffer alive.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncWrite, AsyncWriteExt};

const MIN_READ_BYTES: usize = 2 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// The bytes that were received but not yet parsed.
#[derive(Debug)]
pub(crate) struct ReadBuffer {
    pub(crate) bytes: BytesMut,
    /// The capacity to reserve for the next read.
    read_size: usize,
    /// The spare capacity before the last read.
    spare: usize,
}

impl ReadBuffer {
    pub(crate) fn new() -> Self {
        Self {
            bytes: BytesMut::new(),
            read_size: MIN_READ_BYTES,
            spare: 0,
        }
    }

    /// Reserves capacity. Call this before each read.
    pub(crate) fn reserve(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > 4 * self.read_size {
            self.bytes = BytesMut::new();
        }
        self.bytes.reserve(self.read_size);
        self.spare = self.bytes.capacity() - self.bytes.len();
    }

    /// Adjusts the next read size after a read of `count` bytes.
    pub(crate) fn record_read(&mut self, count: usize) {
        if count >= self.spare {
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
    use super::*;

    /// An idle client's buffer shrinks, regardless of its earlier traffic.
    #[test]
    fn buffer_size_follows_traffic() {
        let mut input = ReadBuffer::new();
        let mut read = |count: usize| {
            input.reserve();
            let count = count.min(input.spare);
            input.bytes.resize(input.bytes.len() + count, 7);
            input.record_read(count);
            input.bytes.clear();
            input.read_size
        };
        let largest = (0..10).map(|_| read(1 << 20)).max();
        assert_eq!(largest, Some(MAX_READ_BYTES));
        let smallest = (0..10).map(|_| read(1)).min();
        assert_eq!(smallest, Some(MIN_READ_BYTES));
        input.reserve();
        assert!(input.spare <= 8 * MIN_READ_BYTES);
    }
}
