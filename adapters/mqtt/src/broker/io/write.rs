//! Write buffer that coalesces packets into few writes and prioritizes control packets.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncWrite;

use crate::broker::session::PayloadReservation;

/// An empty buffer with more capacity than this is freed.
const MAX_IDLE_CAPACITY: usize = 2 << 10;
/// Control packets join the batch only while it is smaller than this. Otherwise they accumulate,
/// which lets the driver detect a client that does not read.
const MAX_COALESCE_BYTES: usize = 64 << 10;

/// Encoded packets that are waiting for the socket.
///
/// Control packets are written before every publish that is not in the batch yet.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    control: BytesMut,
    batch: BytesMut,
    /// The rest of a large payload whose header ends the batch, and its memory reservation.
    payload: Option<Box<(Bytes, PayloadReservation)>>,
    /// The bytes that were written from `batch` since it was empty. Its allocation still has them.
    written_bytes: usize,
    /// The size of the last write, until the stream is flushed. TLS and WebSocket may hold it.
    unflushed_bytes: usize,
}

impl WriteBuffer {
    /// Returns the buffer to append a control packet to.
    pub(crate) fn control(&mut self) -> &mut BytesMut {
        &mut self.control
    }

    /// Returns the buffer to append a publish to, after the pending control packets.
    pub(crate) fn publishes(&mut self) -> &mut BytesMut {
        if let Some(payload) = self.payload.take() {
            self.batch.extend_from_slice(&payload.0);
        }
        self.merge_control();
        &mut self.batch
    }

    /// Appends the payload of the last publish without copying it, so that all its subscribers
    /// share one buffer.
    pub(crate) fn share_payload(&mut self, payload: Bytes, reservation: PayloadReservation) {
        self.payload = Some(Box::new((payload, reservation)));
    }

    /// Returns whether the last publish has a shared payload, which a further one would copy.
    pub(crate) fn ends_with_shared_payload(&self) -> bool {
        self.payload.is_some()
    }

    /// Returns the total number of unwritten bytes.
    pub(crate) fn pending_bytes(&self) -> usize {
        let shared = self.payload.as_ref().map_or(0, |payload| payload.0.len());
        self.control.len() + self.batch.len() + shared
    }

    /// Returns the memory of the copies that wait for the socket, here and in the stream.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.control.len() + self.batch.len() + self.written_bytes + self.unflushed_bytes
    }

    /// Returns the size of the control packets that have not joined the batch. It grows only while
    /// the client does not read.
    pub(crate) fn control_bytes(&self) -> usize {
        self.control.len()
    }

    /// Writes everything, including the bytes that TLS or WebSocket have buffered.
    pub(crate) fn poll_flush<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_flush_in_parts(stream, cx, None)
    }

    /// Like [`poll_flush`](Self::poll_flush). With `part_bytes`, a stream that makes a copy of its
    /// own gets only that much at a time.
    pub(crate) fn poll_flush_in_parts<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        cx: &mut Context<'_>,
        part_bytes: Option<usize>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.unflushed_bytes > 0 || self.pending_bytes() == 0 {
                ready!(Pin::new(&mut *stream).poll_flush(cx))?;
                self.unflushed_bytes = 0;
            }
            if self.pending_bytes() == 0 {
                return Poll::Ready(Ok(()));
            }
            let written = ready!(self.poll_part(stream, cx, part_bytes.unwrap_or(usize::MAX)))?;
            if part_bytes.is_some() {
                self.unflushed_bytes = written;
            }
        }
    }

    /// Writes once. Returns `Ready(Ok(0))` if the buffer is empty.
    pub(crate) fn poll_write<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        self.poll_part(stream, cx, usize::MAX)
    }

    fn poll_part<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        cx: &mut Context<'_>,
        max_bytes: usize,
    ) -> Poll<io::Result<usize>> {
        if self.payload.is_none() && self.batch.len() < MAX_COALESCE_BYTES {
            self.merge_control();
        }
        let bytes = match &self.payload {
            _ if !self.batch.is_empty() => &self.batch[..],
            Some(payload) => &payload.0[..],
            None => return Poll::Ready(Ok(0)),
        };
        let part = &bytes[..bytes.len().min(max_bytes)];
        let written = ready!(Pin::new(stream).poll_write(cx, part))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        match &mut self.payload {
            Some(payload) if self.batch.is_empty() => payload.0.advance(written),
            Some(_) | None => self.advance_batch(written),
        }
        self.payload.take_if(|payload| payload.0.is_empty());
        Poll::Ready(Ok(written))
    }

    fn advance_batch(&mut self, bytes: usize) {
        self.written_bytes += bytes;
        self.batch.advance(bytes);
        if self.batch.is_empty() {
            // `capacity` no longer counts the bytes before the cursor.
            if self.written_bytes + self.batch.capacity() > MAX_IDLE_CAPACITY {
                self.batch = BytesMut::new();
            }
            self.written_bytes = 0;
        }
    }

    fn merge_control(&mut self) {
        if self.control.is_empty() {
            return;
        }
        if self.batch.is_empty() {
            std::mem::swap(&mut self.control, &mut self.batch);
        } else {
            self.batch.extend_from_slice(&self.control);
        }
        self.control.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn nothing_is_written_inside_a_shared_payload() {
        let mut buffer = WriteBuffer::default();
        buffer.publishes().extend_from_slice(b"header");
        buffer.share_payload(
            Bytes::from_static(b"payload"),
            PayloadReservation::default(),
        );
        buffer.control().extend_from_slice(b"c1");
        assert_eq!((buffer.pending_bytes(), buffer.copied_bytes()), (15, 8));
        let (mut socket, mut peer) = tokio::io::duplex(9);
        let mut received = [0; 9];
        for expected in [6, 3] {
            let written = poll_fn(|cx| buffer.poll_write(&mut socket, cx)).await;
            assert_eq!(written.unwrap(), expected);
        }
        peer.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"headerpay");
        buffer.publishes().extend_from_slice(b"p2");
        let written = poll_fn(|cx| buffer.poll_write(&mut socket, cx)).await;
        peer.read_exact(&mut received[..written.unwrap()])
            .await
            .unwrap();
        assert_eq!(&received[..8], b"loadc1p2");
    }

    #[tokio::test]
    async fn packets_keep_their_order_over_short_writes() {
        let mut buffer = WriteBuffer::default();
        buffer.publishes().extend_from_slice(b"p1");
        buffer.control().extend_from_slice(b"c1");
        buffer.control().extend_from_slice(b"c2");
        buffer.publishes().extend_from_slice(b"p2");
        assert_eq!(buffer.pending_bytes(), 8);
        let mut socket = tokio_test::io::Builder::new()
            .write(b"p1c")
            .write(b"1c2p2")
            .build();
        let mut total = 0;
        loop {
            match poll_fn(|cx| buffer.poll_write(&mut socket, cx))
                .await
                .unwrap()
            {
                0 => break,
                written => total += written,
            }
        }
        assert_eq!((total, buffer.pending_bytes()), (8, 0));
    }
}
