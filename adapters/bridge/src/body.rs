//! Payloads that pass piece by piece and are never here as a whole (`docs/decisions/0045-streamed-bodies.md`).
//!
//! ```text
//!  Streaming ──place()──> Place ──body(source)──> Body, in the envelope ──take()──> Pieces, at the destination
//! ```
//!
//! Nothing is buffered here: the destination asks, and only then is the source read.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use crate::envelope::Envelope;
use crate::outcome::DropCause;

/// How long a source may keep its destination waiting over each [`PACE_BYTES`]; then its body ends as `expired`.
pub const PACE_TIME: Duration = Duration::from_secs(30);
/// See [`PACE_TIME`]. A bound on each single wait would let a byte now and then hold a destination for ever.
pub const PACE_BYTES: usize = 1 << 20;

type Source = Pin<Box<dyn Stream<Item = Result<Bytes, DropCause>> + Send>>;

/// The bytes of a route's streamed bodies, which are not known when a message is admitted.
#[derive(Debug, Default)]
pub(crate) struct StreamedBytes {
    pub(crate) received: AtomicU64,
    pub(crate) delivered: AtomicU64,
}

/// That a route takes bodies piece by piece, and how many at once.
#[derive(Debug, Clone)]
pub struct Streaming {
    above_bytes: usize,
    places: Arc<Semaphore>,
    max_places: usize,
    bytes: Arc<StreamedBytes>,
}

impl Streaming {
    /// Allows `places` bodies at once, and counts their bytes in `bytes` as they pass.
    pub(crate) fn new(above_bytes: usize, places: usize, bytes: Arc<StreamedBytes>) -> Self {
        Self {
            above_bytes,
            places: Arc::new(Semaphore::new(places)),
            max_places: places,
            bytes,
        }
    }

    /// Messages up to this size are held whole.
    #[must_use]
    pub const fn above_bytes(&self) -> usize {
        self.above_bytes
    }

    /// How many bodies are on their way.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.max_places - self.places.available_permits()
    }

    /// A place for one body. Nobody waits for one: without it the message is held whole, like any other.
    #[must_use]
    pub fn place(&self) -> Option<Place> {
        Some(Place {
            _permit: Arc::clone(&self.places).try_acquire_owned().ok()?,
            bytes: Arc::clone(&self.bytes),
        })
    }
}

/// Leave to stream one body through a route.
#[derive(Debug)]
pub struct Place {
    _permit: OwnedSemaphorePermit,
    bytes: Arc<StreamedBytes>,
}

impl Place {
    /// The body that `source` yields; an error of it says why it broke off.
    #[must_use]
    pub fn body(
        self,
        length: Length,
        source: impl Stream<Item = Result<Bytes, DropCause>> + Send + 'static,
    ) -> Body {
        Body(Arc::new(Shared {
            source: Mutex::new(Some(Box::pin(source))),
            length,
            passed: AtomicUsize::new(0),
            place: self,
        }))
    }
}

/// What is known of the bytes of a body before they come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// Its source says so; any other number ends it as `bad_payload`.
    Exactly(usize),
    /// More ends it as `too_large`.
    AtMost(usize),
}

/// A payload that is still coming. Clones are the same one, and it can be read once.
#[derive(Clone)]
pub struct Body(Arc<Shared>);

struct Shared {
    source: Mutex<Option<Source>>,
    length: Length,
    passed: AtomicUsize,
    place: Place,
}

impl Body {
    /// Becomes the payload of this message. No route can try such a one again or keep it: that is left to its source.
    pub fn into_envelope(self, envelope: &mut Envelope) {
        envelope.payload = Bytes::new();
        envelope.at_most_once = true;
        envelope.body = Some(self);
    }

    /// What is known of its size.
    #[must_use]
    pub fn length(&self) -> Length {
        self.0.length
    }

    /// Its pieces, for the first who asks.
    #[must_use]
    pub fn take(&self) -> Option<Pieces> {
        Some(Pieces {
            source: self.source().take()?,
            body: self.clone(),
            patience: PACE_TIME,
            waits: None,
        })
    }

    /// Whether somebody began with it, so that nobody else can.
    #[must_use]
    pub fn is_taken(&self) -> bool {
        self.source().is_none()
    }

    /// How much of it was handed on.
    #[must_use]
    pub fn passed_bytes(&self) -> usize {
        self.0.passed.load(Relaxed)
    }

    /// Counts its bytes as delivered. The message itself is counted where every other one is.
    pub(crate) fn count_delivered(&self) {
        let delivered = &self.0.place.bytes.delivered;
        delivered.fetch_add(self.passed_bytes() as u64, Relaxed);
    }

    fn source(&self) -> MutexGuard<'_, Option<Source>> {
        self.0.source.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body")
            .field("length", &self.length())
            .field("bytes_read", &self.passed_bytes())
            .finish()
    }
}

/// The pieces of one body. Dropping it before the end tells the source that the rest is not wanted.
pub struct Pieces {
    source: Source,
    body: Body,
    /// What is left of [`PACE_TIME`].
    patience: Duration,
    waits: Option<Pin<Box<Sleep>>>,
}

impl Pieces {
    /// The next piece; `None` when the body is whole. Not to be asked again after that, or after an error.
    ///
    /// # Errors
    /// Why it broke off. What came before is no message then.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, DropCause> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Polls for [`next`](Self::next).
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, DropCause>> {
        let Poll::Ready(piece) = self.source.as_mut().poll_next(cx) else {
            let patience = self.patience;
            let waits = self.waits.get_or_insert_with(|| Box::pin(sleep(patience)));
            ready!(waits.as_mut().poll(cx));
            return Poll::Ready(Err(DropCause::Expired));
        };
        if let Some(waited) = self.waits.take() {
            self.patience = waited.deadline().saturating_duration_since(Instant::now());
        }
        let (piece, shared) = (piece.transpose()?, &self.body.0);
        let bytes = piece.as_ref().map_or(0, Bytes::len);
        shared.place.bytes.received.fetch_add(bytes as u64, Relaxed);
        let before = shared.passed.fetch_add(bytes, Relaxed);
        let passed = before + bytes;
        if passed / PACE_BYTES > before / PACE_BYTES {
            self.patience = PACE_TIME;
        }
        Poll::Ready(match shared.length {
            Length::AtMost(most) if passed > most => Err(DropCause::TooLarge),
            Length::Exactly(all) if passed > all || (piece.is_none() && passed < all) => {
                Err(DropCause::BadPayload)
            }
            Length::AtMost(_) | Length::Exactly(_) => Ok(piece),
        })
    }
}

impl fmt::Debug for Pieces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Chunks").field(&self.body).finish()
    }
}

#[cfg(test)]
mod tests;
