//! The send half of a Unix socket stream, which adds the chunk framing. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use weida_protocol::local::{CHUNK_HEAD_LEN, ConnectionPreface, FIN, chunk_head, reset};

use super::stream_socket::StreamSocket;
use crate::link::error::SendError;

/// The send half of a stream on a Unix socket. It releases the socket as soon as the stream ends,
/// so a retained receipt holds no resources.
pub(crate) struct UnixSend {
    stream: Option<Arc<StreamSocket>>,
    /// Bytes accepted but not yet written: the connection preface, a chunk header, or the rest of a
    /// chunk. At most [`COPY_BYTES`].
    pending: Vec<u8>,
    /// Payload bytes of the current chunk that are not written yet.
    chunk_remaining: usize,
    /// Whether this is a client's one-way stream, whose socket stays open until the server closes
    /// it.
    awaits_server_close: bool,
    outcome: Option<Result<(), SendError>>,
    /// The socket, while a background task writes the last bytes.
    flushing: Option<Arc<StreamSocket>>,
    /// The socket of a finished one-way stream, until the server closes it.
    unconfirmed: Weak<StreamSocket>,
}

/// Maximum size of a copying write. Linux accepts up to about 36 KiB atomically
/// (`unix_stream_sendmsg`), so a partial write rarely leaves bytes in `pending`.
const COPY_BYTES: usize = 32 << 10;
/// Maximum payload size of one chunk.
const MAX_CHUNK_BYTES: usize = 1 << 30;
/// Maximum number of payload buffers per vectored write.
const MAX_SLICES: usize = 4;

impl UnixSend {
    /// Creates a stream that this side opens. The connection preface is sent with the first write.
    pub(in crate::link::unix) fn with_preface(
        stream: Arc<StreamSocket>,
        preface: &ConnectionPreface,
        awaits_server_close: bool,
    ) -> Self {
        let mut pending = Vec::with_capacity(32);
        preface.encode(&mut pending);
        Self {
            pending,
            awaits_server_close,
            ..Self::accepted(stream)
        }
    }

    /// Creates a stream on a socket that the peer opened.
    pub(in crate::link::unix) fn accepted(stream: Arc<StreamSocket>) -> Self {
        Self {
            stream: Some(stream),
            pending: Vec::new(),
            chunk_remaining: 0,
            awaits_server_close: false,
            outcome: None,
            flushing: None,
            unconfirmed: Weak::new(),
        }
    }

    fn closed_error(&self) -> SendError {
        match &self.outcome {
            Some(Err(error)) => error.clone(),
            Some(Ok(())) | None => SendError::Closed,
        }
    }

    /// Ends the stream and stores `outcome` for later calls.
    fn end(&mut self, outcome: Result<(), SendError>) {
        if let Some(stream) = self.stream.take() {
            stream.end(&outcome);
            if self.awaits_server_close && outcome.is_ok() {
                self.unconfirmed = Arc::downgrade(&stream);
                let group = stream.group().clone();
                group.keep_until_server_closes(stream);
            }
        }
        self.pending = Vec::new();
        self.outcome = Some(outcome);
    }

    fn end_with_error(&mut self, stream: &StreamSocket) -> SendError {
        let error = stream.write_error();
        self.end(Err(error.clone()));
        error
    }

    /// Writes a prefix of `buf` as a new chunk, or continues a chunk that a cancelled write left
    /// incomplete. Consumes nothing when it returns `Pending`.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<Result<usize, SendError>> {
        let Some(stream) = self.stream.clone() else {
            return Poll::Ready(Err(self.closed_error()));
        };
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let in_chunk = self.chunk_remaining > 0;
        if !in_chunk && self.pending.len() > COPY_BYTES / 2 {
            ready!(self.poll_flush(&stream, cx))?;
        }
        let capacity = if in_chunk {
            self.chunk_remaining
        } else {
            COPY_BYTES - self.pending.len() - CHUNK_HEAD_LEN
        };
        let len = buf.len().min(capacity);
        let buf = &buf[..len];
        let before = self.pending.len();
        if !in_chunk {
            self.pending.extend_from_slice(&chunk_head(len as u32));
        }
        loop {
            let slices = [IoSlice::new(&self.pending), IoSlice::new(buf)];
            match stream.socket.try_write_vectored(&slices) {
                Ok(written) => {
                    let from_buf = written.saturating_sub(self.pending.len());
                    self.pending.drain(..written.min(self.pending.len()));
                    if !in_chunk {
                        // The chunk header is committed, so buffer the rest of the chunk.
                        self.pending.extend_from_slice(&buf[from_buf..]);
                        return Poll::Ready(Ok(len));
                    }
                    if from_buf > 0 {
                        self.chunk_remaining -= from_buf;
                        return Poll::Ready(Ok(from_buf));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    match stream.socket.poll_write_ready(cx) {
                        Poll::Ready(Ok(())) => {}
                        Poll::Ready(Err(_)) => {
                            return Poll::Ready(Err(self.end_with_error(&stream)));
                        }
                        Poll::Pending => {
                            if !in_chunk {
                                // Undo the chunk header, because the next call may pass a different
                                // buffer.
                                self.pending.truncate(before);
                            }
                            return Poll::Pending;
                        }
                    }
                }
                Err(_) => return Poll::Ready(Err(self.end_with_error(&stream))),
            }
        }
    }

    fn poll_flush(
        &mut self,
        stream: &StreamSocket,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), SendError>> {
        while !self.pending.is_empty() {
            match stream.socket.try_write(&self.pending) {
                Ok(written) => drop(self.pending.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if ready!(stream.socket.poll_write_ready(cx)).is_err() {
                        return Poll::Ready(Err(self.end_with_error(stream)));
                    }
                }
                Err(_) => return Poll::Ready(Err(self.end_with_error(stream))),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes all of `chunks` without copying them.
    pub(crate) async fn write_chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), SendError> {
        poll_fn(|cx| self.poll_chunks(cx, chunks, false)).await
    }

    /// Like [`UnixSend::write_chunks`], but also writes the FIN, in a single write if possible.
    pub(crate) async fn write_last(&mut self, chunks: &mut [Bytes]) -> Result<(), SendError> {
        poll_fn(|cx| self.poll_chunks(cx, chunks, true)).await?;
        self.end(Ok(()));
        Ok(())
    }

    fn poll_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut [Bytes],
        last: bool,
    ) -> Poll<Result<(), SendError>> {
        let Some(stream) = self.stream.clone() else {
            return Poll::Ready(Err(self.closed_error()));
        };
        let mut fin = &FIN[usize::from(!last)..];
        loop {
            let remaining: usize = chunks.iter().map(Bytes::len).sum();
            if self.chunk_remaining == 0 && remaining > 0 {
                self.chunk_remaining = remaining.min(MAX_CHUNK_BYTES);
                self.pending
                    .extend_from_slice(&chunk_head(self.chunk_remaining as u32));
            }
            let written = {
                let mut slices = [IoSlice::new(&[]); MAX_SLICES + 2];
                let mut used = 1;
                slices[0] = IoSlice::new(&self.pending);
                let mut chunk_remaining = self.chunk_remaining;
                for chunk in chunks.iter().filter(|chunk| !chunk.is_empty()) {
                    if chunk_remaining == 0 || used > MAX_SLICES {
                        break;
                    }
                    let part = &chunk[..chunk.len().min(chunk_remaining)];
                    slices[used] = IoSlice::new(part);
                    chunk_remaining -= part.len();
                    used += 1;
                }
                // Append the FIN only after the last payload byte.
                if chunk_remaining == 0 && self.chunk_remaining == remaining {
                    slices[used] = IoSlice::new(fin);
                    used += 1;
                }
                if slices[..used].iter().all(|slice| slice.is_empty()) {
                    return Poll::Ready(Ok(()));
                }
                stream.socket.try_write_vectored(&slices[..used])
            };
            match written {
                Ok(mut written) => {
                    let from_pending = written.min(self.pending.len());
                    self.pending.drain(..from_pending);
                    written -= from_pending;
                    for chunk in chunks.iter_mut() {
                        let part = written.min(chunk.len()).min(self.chunk_remaining);
                        chunk.advance(part);
                        self.chunk_remaining -= part;
                        written -= part;
                    }
                    fin = &fin[written..];
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if ready!(stream.socket.poll_write_ready(cx)).is_err() {
                        return Poll::Ready(Err(self.end_with_error(&stream)));
                    }
                }
                Err(_) => return Poll::Ready(Err(self.end_with_error(&stream))),
            }
        }
    }

    /// Queues the FIN. If the socket buffer is full, a background task writes the rest.
    pub(crate) fn finish(&mut self) -> Result<(), SendError> {
        let Some(stream) = self.stream.clone() else {
            return match &self.outcome {
                // `write_last` has already written the FIN.
                Some(Ok(())) => Ok(()),
                _ => Err(self.closed_error()),
            };
        };
        if self.chunk_remaining > 0 {
            // A write was cancelled in the middle of a chunk, so the stream cannot be finished.
            self.end(Err(SendError::Closed));
            return Err(SendError::Closed);
        }
        self.pending.extend_from_slice(&FIN);
        match stream.socket.try_write(&self.pending) {
            Ok(written) if written == self.pending.len() => {
                self.end(Ok(()));
                Ok(())
            }
            Ok(written) => {
                self.pending.drain(..written);
                self.finish_in_background(stream);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.finish_in_background(stream);
                Ok(())
            }
            Err(_) => Err(self.end_with_error(&stream)),
        }
    }

    fn finish_in_background(&mut self, stream: Arc<StreamSocket>) {
        let mut rest = Self {
            pending: std::mem::take(&mut self.pending),
            awaits_server_close: self.awaits_server_close,
            ..Self::accepted(Arc::clone(&stream))
        };
        self.stream = None;
        self.flushing = Some(Arc::clone(&stream));
        let group = stream.group().clone();
        group.shared().tasks.spawn(async move {
            if poll_fn(|cx| rest.poll_flush(&stream, cx)).await.is_ok() {
                rest.end(Ok(()));
            }
        });
    }

    /// Resets the stream. Writes RESET if no chunk is incomplete and the socket has capacity, and
    /// always closes the socket, which the reader also treats as a failure.
    pub(crate) fn reset(&mut self, code: u64) {
        if let Some(stream) = self.stream.clone() {
            // Skip the RESET if the connection preface (first byte 2) has not been sent yet.
            let unsent = self.awaits_server_close && self.pending.first() == Some(&2);
            if self.chunk_remaining == 0 && !unsent {
                self.pending.extend_from_slice(&reset(code));
                drop(stream.socket.try_write(&self.pending));
            }
            self.end(Err(SendError::Closed));
        }
    }

    /// Waits until the server has responded on a finished one-way stream or closed it, which means
    /// that it has read the frame.
    pub(crate) fn read_by_server(&self) -> impl Future<Output = ()> + Send + use<> {
        let unconfirmed = self.unconfirmed.upgrade();
        async move {
            if let Some(stream) = unconfirmed {
                // An error also means that the server closed the socket.
                drop(stream.socket.readable().await);
            }
        }
    }

    /// Returns a future for the receipt. On a socket, this completes when the kernel has accepted
    /// all data, and fails if the peer disconnects first.
    pub(crate) fn acknowledged(
        &self,
    ) -> impl Future<Output = Result<(), SendError>> + Send + use<> {
        let outcome = self.outcome.clone();
        let stream = self.stream.clone().or_else(|| self.flushing.clone());
        async move {
            match (outcome, stream) {
                (Some(outcome), _) => outcome,
                (None, Some(stream)) => stream.acknowledged().await,
                (None, None) => Err(SendError::Closed),
            }
        }
    }
}
