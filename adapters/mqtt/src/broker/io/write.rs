//! Write buffer that coalesces packets into few writes and prioritizes control packets.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncWrite;
use tokio_util::io::poll_write_buf;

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

    /// Returns the total number of unwritten bytes.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.copied_bytes() + self.payload.as_ref().map_or(0, |payload| payload.0.len())
    }

    /// Returns the number of unwritten bytes without a shared payload.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.control.len() + self.batch.len()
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
        while self.pending_bytes() > 0 {
            std::task::ready!(self.poll_write(stream, cx))?;
        }
        Pin::new(stream).poll_flush(cx)
    }

    /// Writes once. Returns `Ready(Ok(0))` if the buffer is empty.
    pub(crate) fn poll_write<W: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.payload.is_none() && self.batch.len() < MAX_COALESCE_BYTES {
            self.merge_control();
        }
        let stream = Pin::new(stream);
        let written = std::task::ready!(match &mut self.payload {
            _ if !self.batch.is_empty() => poll_write_buf(stream, cx, &mut self.batch),
            Some(payload) => poll_write_buf(stream, cx, &mut payload.0),
            None => return Poll::Ready(Ok(0)),
        });
        self.payload.take_if(|payload| payload.0.is_empty());
        if self.batch.is_empty() && self.batch.capacity() > MAX_IDLE_CAPACITY {
            self.batch = BytesMut::new();
        }
        match written {
            Ok(0) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => Poll::Ready(written),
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
