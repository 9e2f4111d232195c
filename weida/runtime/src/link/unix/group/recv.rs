//! The receive half of a Unix socket stream, which decodes the chunk framing.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::ReadBuf;
use weida_core::codes;
use weida_protocol::local::{ChunkDecoder, ChunkEvent};

use super::stream_socket::StreamSocket;
use crate::link::error::RecvError;

/// The receive half of a stream on a Unix socket.
pub(crate) struct UnixRecv {
    /// `None` once the socket is no longer needed.
    stream: Option<Arc<StreamSocket>>,
    decoder: ChunkDecoder,
    /// Bytes read but not yet decoded.
    input: Bytes,
    /// Payload decoded but not yet returned.
    ready: Bytes,
    end: Option<Result<(), RecvError>>,
    /// Size of the next read. Grows while reads fill the buffer.
    read_size: usize,
    /// Whether this is the reply half of an exchange, which need not be drained when stopped.
    is_reply: bool,
}

/// Minimum and maximum read size. A stream buffers at most one read.
const MIN_READ_BYTES: usize = 4 << 10;
const MAX_READ_BYTES: usize = 64 << 10;

/// Idle timeout while draining a rejected payload.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

impl UnixRecv {
    /// Wraps a stream that the peer opened, with the bytes that were read after its connection
    /// preface.
    pub(in crate::link::unix) fn accepted(stream: Arc<StreamSocket>, read_ahead: Bytes) -> Self {
        Self {
            stream: Some(stream),
            decoder: ChunkDecoder::new(),
            input: read_ahead,
            ready: Bytes::new(),
            end: None,
            read_size: MIN_READ_BYTES,
            is_reply: false,
        }
    }

    /// Wraps the reply half of an exchange that this side opened.
    pub(in crate::link::unix) fn reply(stream: Arc<StreamSocket>) -> Self {
        Self {
            is_reply: true,
            ..Self::accepted(stream, Bytes::new())
        }
    }

    pub(crate) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, RecvError>> {
        match ready!(self.poll_ready(cx)) {
            Ok(true) => {
                let len = self.ready.len().min(max);
                Poll::Ready(Ok(Some(self.ready.split_to(len))))
            }
            Ok(false) => Poll::Ready(Ok(None)),
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), RecvError>> {
        if ready!(self.poll_ready(cx))? {
            let len = self.ready.len().min(buf.remaining());
            buf.put_slice(&self.ready.split_to(len));
        }
        Poll::Ready(Ok(()))
    }

    /// Polls until `ready` contains payload. Returns `false` at the FIN.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, RecvError>> {
        loop {
            if !self.ready.is_empty() {
                return Poll::Ready(Ok(true));
            }
            if let Some(end) = &self.end {
                return Poll::Ready(end.clone().map(|()| false));
            }
            match self.decoder.next(&mut self.input) {
                Ok(Some(ChunkEvent::Payload(bytes))) => self.ready = bytes,
                Ok(Some(ChunkEvent::Fin)) => self.set_end(Ok(())),
                Ok(Some(ChunkEvent::Reset(code))) => self.set_end(Err(RecvError::Reset(code))),
                Ok(None) => ready!(self.poll_read(cx)),
                // Invalid framing is a failure, not the end of the payload.
                Ok(Some(_)) | Err(_) => self.end_with_connection_error(),
            }
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(stream) = self.stream.clone() else {
            self.set_end(Err(RecvError::Closed));
            return Poll::Ready(());
        };
        let mut buf = Vec::with_capacity(self.read_size);
        loop {
            match stream.socket.try_read(&mut buf) {
                Ok(0) => self.end_with_connection_error(),
                Ok(read) => {
                    if read == self.read_size {
                        self.read_size = (self.read_size * 4).min(MAX_READ_BYTES);
                    }
                    self.input = buf.into();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if ready!(stream.socket.poll_read_ready(cx)).is_ok() {
                        continue;
                    }
                    self.end_with_connection_error();
                }
                Err(_) => self.end_with_connection_error(),
            }
            return Poll::Ready(());
        }
    }

    /// Ends the stream with a connection error after invalid framing, a failed read, or EOF without
    /// FIN.
    fn end_with_connection_error(&mut self) {
        let cause = self.stream.as_ref().map(|stream| stream.read_close_cause());
        self.set_end(Err(cause.map_or(RecvError::Closed, RecvError::Lost)));
    }

    /// Records the end of the stream. The socket keeps counting against the stream limit until this
    /// half is dropped, because this half may still buffer data.
    fn set_end(&mut self, end: Result<(), RecvError>) {
        self.input = Bytes::new();
        self.end = Some(end);
    }

    /// Stops the stream. Sockets have no STOP_SENDING, so a cancelled stream is closed and a
    /// rejected one is drained.
    pub(crate) fn stop(&mut self, code: u64) {
        self.ready = Bytes::new();
        if self.end.is_some() || self.is_reply || code == codes::CANCELED {
            self.set_end(Err(RecvError::Closed));
            self.stream = None;
            return;
        }
        let mut cx = Context::from_waker(Waker::noop());
        if self.discard(&mut cx).is_ready() {
            self.stream = None;
            return;
        }
        let Some(stream) = self.stream.take() else {
            return;
        };
        let mut rest = Self {
            decoder: std::mem::take(&mut self.decoder),
            read_size: MAX_READ_BYTES,
            // Continue with the undecoded bytes, or the task would start in the middle of a chunk.
            ..Self::accepted(Arc::clone(&stream), std::mem::take(&mut self.input))
        };
        self.set_end(Err(RecvError::Closed));
        let group = stream.group().clone();
        let shared = Arc::clone(group.shared());
        shared.tasks.spawn(async move {
            let exec = &group.shared().exec;
            // Discard data until the stream ends or stays idle for too long.
            loop {
                let ready = poll_fn(|cx| rest.poll_ready(cx));
                match exec.timeout(DRAIN_IDLE_TIMEOUT, ready).await {
                    Some(Ok(true)) => rest.ready = Bytes::new(),
                    Some(Ok(false) | Err(_)) | None => return,
                }
            }
        });
    }

    /// Discards available data. Returns `Ready` at the end of the stream.
    fn discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..MAX_INLINE_DISCARDS {
            match ready!(self.poll_ready(cx)) {
                Ok(true) => self.ready = Bytes::new(),
                Ok(false) | Err(_) => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }
}

/// Number of reads discarded inline before a task takes over.
const MAX_INLINE_DISCARDS: usize = 4;
