//! Streamed payloads, which are forwarded chunk by chunk and never held in memory as a whole. See
//! `docs/decisions/0045-streamed-bodies.md`.
//!
//! ```text
//! Streaming --try_acquire()--> StreamPermit --body(source)--> Body --take()--> Chunks
//! ```
//!
//! The [`Body`] travels in the envelope, and the sink reads the [`Chunks`]. Nothing is buffered:
//! the source is read only when the sink polls.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use crate::message::outcome::DropCause;

/// The total time that a sink waits for each [`PROGRESS_BYTES`] of a body. If the source is slower,
/// the body fails as `expired`.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The amount of data after which [`PROGRESS_TIMEOUT`] restarts. A per-chunk timeout would let a
/// source occupy a sink forever by sending one byte at a time.
pub const PROGRESS_BYTES: usize = 1 << 20;

type ChunkStream = Pin<Box<dyn Stream<Item = Result<Bytes, DropCause>> + Send>>;

/// Byte counters for a route's streamed bodies, whose size is unknown at admission.
#[derive(Debug, Default)]
pub(crate) struct StreamedBytes {
    pub(crate) received: AtomicU64,
    pub(crate) delivered: AtomicU64,
}

/// A route's limits for streamed bodies.
#[derive(Debug, Clone)]
pub struct Streaming {
    above_bytes: usize,
    permits: Arc<Semaphore>,
    max_streams: usize,
    bytes: Arc<StreamedBytes>,
}

impl Streaming {
    /// Allows `max_streams` concurrent bodies, and counts their bytes in `bytes`.
    pub(crate) fn new(above_bytes: usize, max_streams: usize, bytes: Arc<StreamedBytes>) -> Self {
        Self {
            above_bytes,
            permits: Arc::new(Semaphore::new(max_streams)),
            max_streams,
            bytes,
        }
    }

    /// Returns the size up to which messages are buffered instead of streamed.
    #[must_use]
    pub const fn above_bytes(&self) -> usize {
        self.above_bytes
    }

    /// Returns the number of bodies that are being streamed.
    #[must_use]
    pub fn active_streams(&self) -> usize {
        self.max_streams - self.permits.available_permits()
    }

    /// Acquires a permit for one body without waiting. If none is free, the caller buffers the
    /// message as usual.
    #[must_use]
    pub fn try_acquire(&self) -> Option<StreamPermit> {
        Some(StreamPermit {
            _permit: Arc::clone(&self.permits).try_acquire_owned().ok()?,
            bytes: Arc::clone(&self.bytes),
        })
    }
}

/// A permit to stream one body through a route.
#[derive(Debug)]
pub struct StreamPermit {
    _permit: OwnedSemaphorePermit,
    bytes: Arc<StreamedBytes>,
}

impl StreamPermit {
    /// Creates a body that yields the chunks of `source`. An error from `source` aborts the body
    /// with that cause.
    #[must_use]
    pub fn body(
        self,
        length: Length,
        source: impl Stream<Item = Result<Bytes, DropCause>> + Send + 'static,
    ) -> Body {
        Body(Arc::new(Shared {
            source: Mutex::new(Some(Box::pin(source))),
            length,
            bytes_read: AtomicUsize::new(0),
            permit: self,
        }))
    }
}

/// The declared size of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// The exact size in bytes. Any other size fails the body as `bad_payload`.
    Exactly(usize),
    /// The maximum size in bytes. A larger body fails as `too_large`.
    AtMost(usize),
}

/// A payload that is still arriving. Clones share one stream, which can be read once.
#[derive(Clone)]
pub struct Body(Arc<Shared>);

struct Shared {
    source: Mutex<Option<ChunkStream>>,
    length: Length,
    bytes_read: AtomicUsize,
    permit: StreamPermit,
}

impl Body {
    /// Returns the declared size.
    #[must_use]
    pub fn length(&self) -> Length {
        self.0.length
    }

    /// Returns the reader for the body, or `None` if it was already taken.
    #[must_use]
    pub fn take(&self) -> Option<Chunks> {
        Some(Chunks {
            source: self.0.source.lock().take()?,
            body: self.clone(),
            remaining: PROGRESS_TIMEOUT,
            timer: None,
        })
    }

    /// Returns whether the reader has been taken.
    #[must_use]
    pub fn is_taken(&self) -> bool {
        self.0.source.lock().is_none()
    }

    /// Returns the number of bytes read so far.
    #[must_use]
    pub fn bytes_read(&self) -> usize {
        self.0.bytes_read.load(Relaxed)
    }

    /// Counts the bytes read as delivered. The engine counts the message itself.
    pub(crate) fn count_delivered(&self) {
        let delivered = &self.0.permit.bytes.delivered;
        delivered.fetch_add(self.bytes_read() as u64, Relaxed);
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body")
            .field("length", &self.length())
            .field("bytes_read", &self.bytes_read())
            .finish()
    }
}

/// The reader of a streamed body. Dropping it before the end cancels the rest at the source.
pub struct Chunks {
    source: ChunkStream,
    body: Body,
    /// The remainder of [`PROGRESS_TIMEOUT`].
    remaining: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Chunks {
    /// Returns the next chunk, or `None` at the end of the body. Do not call it again after `None`
    /// or an error.
    ///
    /// # Errors
    /// Returns the cause if the body was aborted. The caller must discard the earlier chunks.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, DropCause> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for the next chunk. See [`next`](Self::next).
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, DropCause>> {
        let Poll::Ready(chunk) = self.source.as_mut().poll_next(cx) else {
            let remaining = self.remaining;
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(remaining)));
            ready!(timer.as_mut().poll(cx));
            return Poll::Ready(Err(DropCause::Expired));
        };
        if let Some(timer) = self.timer.take() {
            self.remaining = timer.deadline().saturating_duration_since(Instant::now());
        }
        let (chunk, shared) = (chunk.transpose()?, &self.body.0);
        let bytes = chunk.as_ref().map_or(0, Bytes::len);
        shared
            .permit
            .bytes
            .received
            .fetch_add(bytes as u64, Relaxed);
        let before = shared.bytes_read.fetch_add(bytes, Relaxed);
        let total = before + bytes;
        if total / PROGRESS_BYTES > before / PROGRESS_BYTES {
            self.remaining = PROGRESS_TIMEOUT;
        }
        Poll::Ready(match shared.length {
            Length::AtMost(max) if total > max => Err(DropCause::TooLarge),
            Length::Exactly(expected)
                if total > expected || (chunk.is_none() && total < expected) =>
            {
                Err(DropCause::BadPayload)
            }
            Length::AtMost(_) | Length::Exactly(_) => Ok(chunk),
        })
    }
}

impl fmt::Debug for Chunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Chunks").field(&self.body).finish()
    }
}

#[cfg(test)]
mod tests;
