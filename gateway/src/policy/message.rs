//! What travels through the inner layers: the envelope and the mark that says where in the stack it is.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::Envelope;

use super::presence::Presence;
use super::stats::RetryCause;

/// A message between [`super::observe`] and the retries.
#[derive(Debug)]
pub struct Message {
    /// The message itself.
    pub envelope: Envelope,
    /// Where it is; shared with the observer.
    pub mark: Mark,
}

/// One message on its way through the attempts; a clone costs two reference counts.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The message, shared by all attempts.
    pub envelope: Arc<Envelope>,
    /// Number of this attempt, from 1; attempts that found the destination away are not counted.
    pub number: u32,
    /// Where the message is.
    pub mark: Mark,
}

impl Attempt {
    /// The first attempt of a message.
    #[must_use]
    pub fn first(message: Message) -> Self {
        Self {
            envelope: Arc::new(message.envelope),
            number: 1,
            mark: message.mark,
        }
    }

    /// The envelope by value: without a copy when no retry holds a second reference.
    #[must_use]
    pub fn into_envelope(self) -> Envelope {
        let attempt = self.number - 1;
        let mut envelope = Arc::unwrap_or_clone(self.envelope);
        envelope.attempt = attempt;
        envelope
    }
}

/// Turns a message into its first attempt: the layers below share it instead of owning it.
#[derive(Clone, Copy, Debug)]
pub struct ShareLayer;

/// The service of a [`ShareLayer`].
#[derive(Clone, Debug)]
pub struct Share<S>(S);

impl<S> Layer<S> for ShareLayer {
    type Service = Share<S>;

    fn layer(&self, inner: S) -> Share<S> {
        Share(inner)
    }
}

impl<S: Service<Attempt>> Service<Message> for Share<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, message: Message) -> S::Future {
        self.0.call(Attempt::first(message))
    }
}

/// Where a message stands: waiting for its turn, or in the hands of the destination.
///
/// Written by the layers, read by the observer after each of its polls; it spares the layers a lock around the life of
/// the message.
///
/// | After | counted as | `attempt_timeout` |
/// | --- | --- | --- |
/// | [`waiting`](Self::waiting) | queued | no attempt runs |
/// | [`attempting`](Self::attempting), [`sent`](Self::sent) | in flight | runs from then on |
/// | [`unsent`](Self::unsent) | queued | stands still |
#[derive(Clone, Debug)]
pub struct Mark(Option<Arc<MarkInner>>);

#[derive(Debug)]
struct MarkInner {
    state: AtomicU8,
    /// Set once an attempt has ended, or been cut, without the destination's answer.
    unknown: AtomicBool,
    /// Set when the message goes on without whoever waits for its outcome.
    left: AtomicBool,
    /// Set when there is nothing left to try, and a dead letter is made of it.
    ended: AtomicBool,
    attempts: AtomicU32,
    /// A [`RetryCause`] as its index.
    cause: AtomicU8,
    /// Milliseconds after `born` since when the destination's answer is awaited; [`UNSENT`] before.
    awaited_since: AtomicU64,
    /// The destination, once it was tried.
    destination: OnceLock<Arc<Presence>>,
    /// It waits at the destination's door.
    at_door: AtomicBool,
    /// Key of its row on the disk, once there is one that stays until its end.
    row: OnceLock<Bytes>,
    born: Instant,
}

impl Drop for MarkInner {
    fn drop(&mut self) {
        self.leave_door(None);
    }
}

impl MarkInner {
    /// The destination took it, or it waits there no longer.
    fn leave_door(&self, taken_at: Option<Instant>) {
        if self.at_door.load(Ordering::Relaxed)
            && self.at_door.swap(false, Ordering::Relaxed)
            && let Some(destination) = self.destination.get()
        {
            match taken_at {
                Some(now) => destination.took(now),
                None => destination.turned_away(),
            }
        }
    }
}

const NO_CAUSE: u8 = u8::MAX;
const UNSENT: u64 = u64::MAX;
const WAITING: u8 = 0;
const ATTEMPTING: u8 = 1;

impl Mark {
    /// A message that entered the stack at `born`.
    #[must_use]
    pub fn new(born: Instant) -> Self {
        Self(Some(Arc::new(MarkInner {
            state: AtomicU8::new(WAITING),
            unknown: AtomicBool::new(false),
            left: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            attempts: AtomicU32::new(0),
            cause: AtomicU8::new(NO_CAUSE),
            awaited_since: AtomicU64::new(0),
            destination: OnceLock::new(),
            at_door: AtomicBool::new(false),
            row: OnceLock::new(),
            born,
        })))
    }

    /// The mark of a stack that never waits: it says nothing and costs nothing.
    #[must_use]
    pub const fn none() -> Self {
        Self(None)
    }

    /// When the message entered the stack.
    #[must_use]
    pub fn born(&self) -> Option<Instant> {
        self.0.as_ref().map(|mark| mark.born)
    }

    /// It waits: for room, for a permit, for the destination, for a retry.
    pub fn waiting(&self) {
        if let Some(mark) = &self.0 {
            mark.leave_door(None);
            mark.state.store(WAITING, Ordering::Relaxed);
        }
    }

    /// Names the destination that is about to be tried, which hears whether it takes the message.
    pub(super) fn goes_to(&self, destination: &Arc<Presence>) {
        if let Some(mark) = &self.0 {
            // The same one at every attempt.
            let _: &Arc<Presence> = mark.destination.get_or_init(|| Arc::clone(destination));
        }
    }

    /// An attempt begins.
    pub fn attempting(&self) {
        if let Some(mark) = &self.0 {
            mark.attempts.fetch_add(1, Ordering::Relaxed);
        }
        self.sent();
    }

    /// The attempt waits until the destination takes what it is to act on.
    pub fn unsent(&self) {
        if let Some(mark) = &self.0 {
            mark.awaited_since.store(UNSENT, Ordering::Relaxed);
            mark.state.store(WAITING, Ordering::Relaxed);
            if let Some(destination) = mark.destination.get()
                && !mark.at_door.swap(true, Ordering::Relaxed)
            {
                destination.knock();
            }
        }
    }

    /// The destination has it, and its answer is awaited from now on.
    pub fn sent(&self) {
        if let Some(mark) = &self.0 {
            let now = Instant::now();
            let after = u64::try_from((now - mark.born).as_millis()).unwrap_or(UNSENT - 1);
            mark.awaited_since.store(after, Ordering::Relaxed);
            mark.state.store(ATTEMPTING, Ordering::Relaxed);
            mark.leave_door(Some(now));
        }
    }

    /// Since when the destination could have answered; `None` while it has nothing to answer.
    #[must_use]
    pub fn awaited_since(&self) -> Option<Instant> {
        let mark = self.0.as_ref()?;
        let after = mark.awaited_since.load(Ordering::Relaxed);
        (after != UNSENT).then(|| mark.born + Duration::from_millis(after))
    }

    /// An attempt ended without an answer: the destination may have the message.
    pub fn outcome_unknown(&self) {
        if let Some(mark) = &self.0 {
            mark.unknown.store(true, Ordering::Relaxed);
        }
    }

    /// It goes on without whoever waits for its outcome: its life is followed elsewhere.
    pub fn leave(&self) {
        if let Some(mark) = &self.0 {
            mark.left.store(true, Ordering::Relaxed);
        }
    }

    /// It is a dead letter from now on, whose row may take the place of its own at any moment.
    pub(super) fn ends(&self) {
        self.waiting();
        if let Some(mark) = &self.0 {
            mark.ended.store(true, Ordering::Relaxed);
        }
    }

    /// Whether it is one.
    pub(super) fn has_ended(&self) -> bool {
        let mark = self.0.as_ref();
        mark.is_some_and(|mark| mark.ended.load(Ordering::Relaxed))
    }

    /// It has a row on the disk that stays until its end.
    pub(super) fn is_kept_at(&self, row: Bytes) {
        if let Some(mark) = &self.0 {
            // Written once.
            let _: Result<(), Bytes> = mark.row.set(row);
        }
    }

    /// Whether it has such a row.
    pub(super) fn is_kept(&self) -> bool {
        self.0.as_ref().is_some_and(|mark| mark.row.get().is_some())
    }

    /// Key of its row on the disk.
    pub(super) fn row(&self) -> Option<Bytes> {
        self.0.as_ref()?.row.get().cloned()
    }

    /// Whether it [left](Mark::leave).
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|mark| mark.left.load(Ordering::Relaxed))
    }

    /// Remembers why the attempt that just ended is worth another one, where the result alone does not tell.
    pub fn last_cause(&self, cause: RetryCause) {
        if let Some(mark) = &self.0 {
            mark.cause.store(cause as u8, Ordering::Relaxed);
        }
    }

    /// Takes what [`Mark::last_cause`] left.
    #[must_use]
    pub fn take_cause(&self) -> Option<RetryCause> {
        let index = self.0.as_ref()?.cause.swap(NO_CAUSE, Ordering::Relaxed);
        RetryCause::ALL.get(usize::from(index)).copied()
    }

    /// Whether an attempt is running.
    #[must_use]
    pub fn is_attempting(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|mark| mark.state.load(Ordering::Relaxed) == ATTEMPTING)
    }

    /// Whether an earlier attempt ended without an answer.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|mark| mark.unknown.load(Ordering::Relaxed))
    }

    /// Whether the destination may have the message although nobody said so.
    #[must_use]
    pub fn may_have_arrived(&self) -> bool {
        self.is_attempting() || self.is_unknown()
    }

    /// How many attempts were begun.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.0
            .as_ref()
            .map_or(0, |mark| mark.attempts.load(Ordering::Relaxed))
    }
}
