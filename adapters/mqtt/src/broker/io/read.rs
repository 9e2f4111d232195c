//! Adaptive read buffer that holds no memory while the connection is idle.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::codec::pending_packet_bytes;

/// The size of a connection's first read.
pub(crate) const MIN_READ_BYTES: usize = 2 << 10;
const MAX_READ_BYTES: usize = 64 << 10;
/// An allocation that has held more than this is freed once its packets are decoded.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// Bytes that have been read but not decoded.
#[derive(Debug)]
pub(crate) struct ReadBuffer {
    pub(crate) bytes: BytesMut,
    /// Size of the next read: grows when a read fills it, shrinks when reads are small.
    next_bytes: usize,
    /// The most bytes that were buffered at once since the last [`shrink`](Self::shrink).
    peak_bytes: usize,
}

impl ReadBuffer {
    pub(crate) fn new() -> Self {
        Self {
            bytes: BytesMut::new(),
            next_bytes: MIN_READ_BYTES,
            peak_bytes: 0,
        }
    }

    /// Frees the allocation of a large packet that has been decoded. Otherwise a single byte of the
    /// next packet would keep all of it alive.
    pub(crate) fn shrink(&mut self) {
        if self.peak_bytes > MAX_KEPT_BYTES && self.bytes.len() <= self.peak_bytes / 2 {
            self.move_to(self.bytes.len());
        }
    }

    /// Frees the memory that the buffered bytes do not need, for a connection that is about to wait.
    pub(crate) fn shrink_to_fit(&mut self) {
        let allocated = self.peak_bytes.max(self.bytes.capacity());
        if allocated > 2 * self.bytes.len() + MIN_READ_BYTES {
            self.move_to(self.bytes.len());
        }
    }

    fn move_to(&mut self, capacity: usize) {
        let mut moved = BytesMut::with_capacity(capacity);
        moved.extend_from_slice(&self.bytes);
        self.bytes = moved;
        self.peak_bytes = self.bytes.len();
    }

    /// Reads once, at most 64 KiB. `Ok(0)` is the end of the stream.
    pub(crate) fn poll_fill<R: AsyncRead + Unpin>(
        &mut self,
        stream: &mut R,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.is_small() {
            return self.poll_small(stream, cx);
        }
        if self.bytes.is_empty() && self.bytes.capacity() > self.next_bytes * 4 {
            self.bytes = BytesMut::new();
        }
        if self.bytes.capacity() - self.bytes.len() < self.next_bytes / 2 {
            self.bytes
                .reserve(self.next_bytes + self.rest_of_large_packet());
        }
        self.poll_spare(stream, cx, MAX_READ_BYTES)
    }

    /// Like [`poll_fill`](Self::poll_fill), but reads only the rest of the incomplete packet, if that
    /// has at most `max_packet_bytes`. Otherwise it reads little.
    pub(crate) fn poll_fill_packet<R: AsyncRead + Unpin>(
        &mut self,
        stream: &mut R,
        cx: &mut Context<'_>,
        max_packet_bytes: usize,
    ) -> Poll<io::Result<usize>> {
        if self.bytes.is_empty() {
            return self.poll_small(stream, cx);
        }
        let total = pending_packet_bytes(&self.bytes).filter(|total| *total <= max_packet_bytes);
        let missing = match total {
            Some(total) if total > self.bytes.len() => total - self.bytes.len(),
            Some(_) | None => MIN_READ_BYTES,
        };
        if self.bytes.capacity() < self.bytes.len() + missing {
            self.move_to(self.bytes.len() + missing);
        }
        self.poll_spare(stream, cx, missing.min(MAX_READ_BYTES))
    }

    /// Returns whether the next read of [`poll_fill`](Self::poll_fill) is one of the least size.
    pub(crate) fn is_small(&self) -> bool {
        self.bytes.is_empty() && self.next_bytes == MIN_READ_BYTES
    }

    /// Reads up to `max_bytes` into the spare capacity.
    fn poll_spare<R: AsyncRead + Unpin>(
        &mut self,
        stream: &mut R,
        cx: &mut Context<'_>,
        max_bytes: usize,
    ) -> Poll<io::Result<usize>> {
        let capacity = (self.bytes.capacity() - self.bytes.len()).min(max_bytes);
        let mut spare = (&mut self.bytes).limit(capacity);
        let read = std::task::ready!(poll_read_buf(Pin::new(stream), cx, &mut spare));
        if let Ok(count) = read {
            self.adjust_size(count, capacity);
            self.peak_bytes = self.peak_bytes.max(self.bytes.len());
        }
        Poll::Ready(read)
    }

    /// Returns the missing bytes of a large packet once an eighth of it has arrived, and 0 before.
    ///
    /// A buffer that only doubles leaves the packet's size to the allocator again. But a header
    /// alone must not cause a large allocation.
    fn rest_of_large_packet(&self) -> usize {
        let buffered = self.bytes.len();
        let total = pending_packet_bytes(&self.bytes).unwrap_or(0);
        if total > MAX_KEPT_BYTES && buffered >= total / 8 {
            total.saturating_sub(buffered)
        } else {
            0
        }
    }

    /// Reads into a stack buffer, so that an idle connection holds no heap memory.
    fn poll_small<R: AsyncRead + Unpin>(
        &mut self,
        stream: &mut R,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut buffer = [MaybeUninit::uninit(); MIN_READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        match Pin::new(stream).poll_read(cx, &mut buffer) {
            Poll::Pending => {
                self.bytes = BytesMut::new();
                return Poll::Pending;
            }
            Poll::Ready(read) => read?,
        }
        let filled = buffer.filled();
        // The buffer is empty, and a new one is cheaper than growing it.
        self.bytes = BytesMut::from(filled);
        self.adjust_size(filled.len(), MIN_READ_BYTES);
        Poll::Ready(Ok(filled.len()))
    }

    /// Adjusts the next read size to how much of the capacity the last read used.
    fn adjust_size(&mut self, count: usize, capacity: usize) {
        if count >= capacity {
            self.next_bytes = (self.next_bytes * 4).min(MAX_READ_BYTES);
        } else if count < self.next_bytes / 8 {
            self.next_bytes = (self.next_bytes / 2).max(MIN_READ_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test]
    async fn start_of_the_next_packet_does_not_keep_a_large_one_alive() {
        let input = vec![7u8; (1 << 20) + 1];
        let mut stream = &input[..];
        let mut buffer = ReadBuffer::new();
        while buffer.bytes.len() < input.len() {
            let read = poll_fn(|cx| buffer.poll_fill(&mut stream, cx)).await;
            read.unwrap();
        }
        let packet = buffer.bytes.split_to(1 << 20).freeze();
        assert!(!packet.is_unique());
        buffer.shrink();
        assert!(packet.is_unique());
        assert_eq!(buffer.bytes[..], [7]);
    }

    #[tokio::test]
    async fn buffer_of_a_large_packet_has_about_its_size() {
        let mut input = vec![0x30, 0x80, 0x80, 0xc0, 0x02];
        input.resize(input.len() + (5 << 20), 7);
        let mut stream = &input[..];
        let mut buffer = ReadBuffer::new();
        while buffer.bytes.len() < input.len() {
            let read = poll_fn(|cx| buffer.poll_fill(&mut stream, cx)).await;
            assert!(read.unwrap() <= MAX_READ_BYTES);
        }
        assert!(buffer.bytes.capacity() <= input.len() + MAX_READ_BYTES);
    }

    #[tokio::test]
    async fn the_buffer_grows_with_the_stream_and_shrinks_again() {
        let burst = vec![7u8; 1 << 20];
        let mut stream = tokio_test::io::Builder::new()
            .read(&burst)
            .read(b"x")
            .read(b"x")
            .read(b"x")
            .read(b"x")
            .read(b"x")
            .read(b"x")
            .read(b"x")
            .build();
        let mut buffer = ReadBuffer::new();
        let mut total = 0;
        while total < burst.len() {
            total += poll_fn(|cx| buffer.poll_fill(&mut stream, cx))
                .await
                .unwrap();
            assert!(buffer.bytes.capacity() <= 2 * MAX_READ_BYTES);
            buffer.bytes.clear();
        }
        assert_eq!(buffer.next_bytes, MAX_READ_BYTES);
        for _ in 0..7 {
            poll_fn(|cx| buffer.poll_fill(&mut stream, cx))
                .await
                .unwrap();
            buffer.bytes.clear();
        }
        assert_eq!(buffer.next_bytes, MIN_READ_BYTES);
        assert!(buffer.bytes.capacity() <= 4 * MIN_READ_BYTES);
        let (mut quiet, _other) = tokio::io::duplex(1);
        let is_pending = poll_fn(|cx| Poll::Ready(buffer.poll_fill(&mut quiet, cx).is_pending()));
        assert!(is_pending.await);
        assert_eq!(buffer.bytes.capacity(), 0);
    }
}
