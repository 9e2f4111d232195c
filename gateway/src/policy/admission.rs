//! Between deadline and concurrency: who gets in when the route is full, and the room behind the door.
//!
//! tower's `buffer` is a channel into a worker task: one hop and one wake-up per message, and a worker that can be lost.
//! What a route needs of it is its bound and its first-come order, and tokio's fair semaphores give both without a hop:
//! one counts messages, one counts KiB, because a count bounds no memory. See `docs/decisions`.
//!
//! A source waits at the `Door` until the [`Room`] has a slot. In the room a message waits for its lane and its pace, which are the route's
//! [`Way`], and for one of `in_flight`. One that has to wait for none of these is handed on in the call itself.
//!
//! | `overflow` | a source finds the route full |
//! | --- | --- |
//! | `block` | `poll_ready` is pending: the source is not read |
//! | `spill` | as `block`; what has to wait went to the disk before (`spill.rs`) |
//! | `reject` | `Refused(QueueFull)` |
//! | `drop-newest` | `Dropped(QueueFull)` |
//! | `drop-oldest` | the message that waits longest is dropped, this one takes its room |

use std::collections::BTreeMap;
use std::future::{Future, ready as done};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use futures_util::FutureExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::PollSemaphore;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{DropCause, Envelope, FabricError, FabricErrorKind, Outcome, Refusal};

use super::lanes::{Acquiring, Turn, Way, in_line};
use super::message::Attempt;
use super::stats::RouteStats;
use crate::config::valid::Overflow;

/// The room of one route.
#[derive(Debug)]
pub struct Room {
    slots: Arc<Semaphore>,
    kib: Arc<Semaphore>,
    max_messages: usize,
    max_kib: u32,
    /// Messages that `drop-oldest` may push out; empty under every other policy.
    line: Mutex<Line>,
    next: AtomicU64,
}

/// Who waits, oldest first.
#[derive(Debug, Default)]
struct Line {
    waiting: BTreeMap<u64, Waiting>,
    kib: usize,
}

impl Line {
    fn insert(&mut self, id: u64, waiting: Waiting) {
        self.kib += waiting.room.kib();
        self.waiting.insert(id, waiting);
    }

    fn remove(&mut self, id: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        self.kib -= waiting.room.kib();
        Some(waiting)
    }

    fn pop_oldest(&mut self) -> Option<Waiting> {
        let oldest = *self.waiting.first_key_value()?.0;
        self.remove(oldest)
    }
}

/// A message that has room and not yet an attempt.
#[derive(Debug)]
struct Waiting {
    room: Permits,
    /// Dropped to tell the message that it was pushed out.
    _evict: oneshot::Sender<()>,
}

/// What one message occupies.
#[derive(Debug)]
pub(super) struct Permits {
    _slot: OwnedSemaphorePermit,
    kib: OwnedSemaphorePermit,
}

impl Permits {
    fn kib(&self) -> usize {
        self.kib.num_permits()
    }
}

impl Room {
    /// Room for that many messages and bytes: `buffer.messages` beside the `in_flight` that are being sent.
    ///
    /// # Limits
    /// At least one message and one KiB; bytes are counted in KiB, rounded up, one at least for each message.
    #[must_use]
    pub fn new(max_messages: usize, max_bytes: usize) -> Arc<Self> {
        let max_messages = max_messages.clamp(1, Semaphore::MAX_PERMITS);
        let max_kib = u32::try_from(max_bytes.div_ceil(1024))
            .unwrap_or(u32::MAX)
            .max(1);
        Arc::new(Self {
            slots: Arc::new(Semaphore::new(max_messages)),
            kib: Arc::new(Semaphore::new(
                usize::try_from(max_kib).unwrap_or(usize::MAX),
            )),
            max_messages,
            max_kib,
            line: Mutex::default(),
            next: AtomicU64::new(0),
        })
    }

    /// Messages inside.
    #[must_use]
    pub fn messages(&self) -> usize {
        self.max_messages - self.slots.available_permits()
    }

    /// KiB inside.
    #[must_use]
    pub fn kib(&self) -> usize {
        (self.max_kib as usize).saturating_sub(self.kib.available_permits())
    }

    /// KiB that this message is charged with: payload, headers, and one for the rest of it. A message larger than the
    /// whole room takes all of it.
    fn charge(&self, envelope: &Envelope) -> u32 {
        let bytes = envelope.payload.len() + envelope.meta.bytes();
        u32::try_from(bytes / 1024 + 1)
            .unwrap_or(u32::MAX)
            .min(self.max_kib)
    }

    /// As much room for its bytes as there is, at once; for a message that is here already.
    pub(super) fn take_some(&self, envelope: &Envelope) -> Option<OwnedSemaphorePermit> {
        let free = u32::try_from(self.kib.available_permits()).unwrap_or(u32::MAX);
        let kib = self.charge(envelope).min(free);
        Arc::clone(&self.kib).try_acquire_many_owned(kib).ok()
    }

    /// Room for a message, if there is some now.
    pub(super) fn hold(&self, envelope: &Envelope) -> Option<Permits> {
        self.try_enter(self.charge(envelope))
    }

    fn try_enter(&self, kib: u32) -> Option<Permits> {
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        let kib = Arc::clone(&self.kib).try_acquire_many_owned(kib).ok()?;
        Some(Permits { _slot: slot, kib })
    }

    /// Pushes out as many of the oldest waiting messages as this one needs, and none when all of them are not enough: what is
    /// being sent keeps its room.
    fn enter_over_the_oldest(&self, kib: u32) -> Option<Permits> {
        loop {
            if let Some(room) = self.try_enter(kib) {
                return Some(room);
            }
            let mut line = self.lock();
            if line.kib + self.kib.available_permits() < kib as usize {
                return None;
            }
            // Its room is free when the entry is dropped, before its own task has heard of it.
            let _oldest = line.pop_oldest()?;
        }
    }

    /// Takes so many of its places away as soon as they are free, for as long as the result lives. Whoever comes later waits
    /// behind that, or is told that the route is full.
    #[must_use = "dropped, it gives the places back"]
    pub(crate) fn squeeze(&self, places: usize) -> Squeezed {
        let places = u32::try_from(places.min(self.max_messages)).unwrap_or(u32::MAX);
        let slots = Arc::clone(&self.slots);
        // In line it collects what becomes free without being polled.
        Squeezed(in_line(slots.acquire_many_owned(places)))
    }

    /// How many messages fit in.
    pub(crate) const fn max_messages(&self) -> usize {
        self.max_messages
    }

    fn lock(&self) -> MutexGuard<'_, Line> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Places of a [`Room`] that nobody gets meanwhile.
pub(crate) struct Squeezed(#[expect(dead_code, reason = "held, not awaited")] Acquiring);

/// Builds [`Admission`] services.
#[derive(Clone, Debug)]
pub struct AdmissionLayer {
    /// The room behind the door.
    pub room: Arc<Room>,
    /// What happens at the door when it is full.
    pub overflow: Overflow,
    /// Where sources that wait are counted.
    pub stats: Arc<RouteStats>,
    /// What is between the room and the destination.
    pub way: Arc<Way>,
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = Admission<S>;

    fn layer(&self, inner: S) -> Admission<S> {
        Admission {
            door: Door::new(self),
            terms: self.clone(),
            inner,
        }
    }
}

/// Lets messages in by the route's `overflow`, and holds their room until they end.
///
/// A ready service under `block` holds a place: poll it with a message in hand, and drop it when there is none.
#[derive(Debug)]
pub struct Admission<S> {
    terms: AdmissionLayer,
    door: Door,
    inner: S,
}

impl<S: Clone> Clone for Admission<S> {
    fn clone(&self) -> Self {
        // A place at the door belongs to whoever waited for it.
        Self {
            door: Door::new(&self.terms),
            terms: self.terms.clone(),
            inner: self.inner.clone(),
        }
    }
}

impl<S> Service<Attempt> for Admission<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Pin<Box<dyn Future<Output = Result<Outcome, FabricError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        match self.terms.overflow {
            // What spills does so in front of this layer.
            Overflow::Block | Overflow::Spill => self.door.poll(cx, &self.terms.stats),
            Overflow::Reject | Overflow::DropNewest | Overflow::DropOldest => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, message: Attempt) -> Self::Future {
        let room = &self.terms.room;
        let kib = room.charge(&message.envelope);
        let full = || Outcome::Dropped(DropCause::QueueFull);
        let is_free = self.terms.way.is_free();
        let permits = match self.terms.overflow {
            Overflow::Block | Overflow::Spill => {
                let slot = self.door.enter();
                let bytes = (is_free && slot.is_some()).then(|| Arc::clone(&room.kib));
                match (slot, bytes.map(|it| it.try_acquire_many_owned(kib))) {
                    (Some(_slot), Some(Ok(kib))) => Ok(Permits { _slot, kib }),
                    (slot, _) => {
                        let entering = Entering {
                            room: Arc::clone(room),
                            slot,
                            kib,
                            way: Arc::clone(&self.terms.way),
                        };
                        return entering.call(self.inner.clone(), message);
                    }
                }
            }
            Overflow::Reject => room
                .try_enter(kib)
                .ok_or(Outcome::Refused(Refusal::QueueFull)),
            Overflow::DropNewest => room.try_enter(kib).ok_or_else(full),
            Overflow::DropOldest => room.enter_over_the_oldest(kib).ok_or_else(full),
        };
        let permits = match permits {
            Ok(permits) => permits,
            Err(outcome) => return Box::pin(done(Ok(outcome))),
        };
        // With nothing in its way a message needs no service of its own to wait with.
        let mut nobody = Context::from_waker(Waker::noop());
        if is_free
            && !self.terms.way.is_too_late(&message.envelope)
            && matches!(self.inner.poll_ready(&mut nobody), Poll::Ready(Ok(())))
        {
            return Box::pin(self.inner.call(message).inspect(move |_| drop(permits)));
        }
        // The one that was asked may have a place in line.
        let clone = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, clone);
        let way = Arc::clone(&self.terms.way);
        let turn = way.queue(&message.envelope);
        if self.terms.overflow == Overflow::DropOldest {
            Box::pin(Evictable::enter(Arc::clone(room), permits, message).run(inner, way, turn))
        } else if is_free {
            // Without the room for a lane and a pace that the one below carries: a busy route has thousands.
            let mut inner = inner;
            Box::pin(async move {
                let _held = &permits;
                std::future::poll_fn(|cx| inner.poll_ready(cx)).await?;
                if way.is_too_late(&message.envelope) {
                    return Ok(Outcome::Dropped(DropCause::Expired));
                }
                inner.call(message).await
            })
        } else {
            Box::pin(async move {
                let _permits = permits;
                let _lane = way.come(turn).await;
                pass(&way, inner, message).await
            })
        }
    }
}

/// Calls a service once it is ready and the pace allows it.
async fn pass<S>(way: &Way, mut inner: S, attempt: Attempt) -> Result<Outcome, FabricError>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError>,
{
    std::future::poll_fn(|cx| inner.poll_ready(cx)).await?;
    let going = way.go().await;
    if way.is_too_late(&attempt.envelope) {
        return Ok(Outcome::Dropped(DropCause::Expired));
    }
    let mark = attempt.mark.clone();
    going.follow(mark, inner.call(attempt)).await
}

/// A message that waits for room and for its turn.
struct Entering {
    room: Arc<Room>,
    slot: Option<OwnedSemaphorePermit>,
    kib: u32,
    way: Arc<Way>,
}

impl Entering {
    fn call<S>(
        self,
        inner: S,
        message: Attempt,
    ) -> Pin<Box<dyn Future<Output = Result<Outcome, FabricError>> + Send>>
    where
        S: Service<Attempt, Response = Outcome, Error = FabricError> + Send + 'static,
        S::Future: Send,
    {
        let Self {
            room,
            slot,
            kib,
            way,
        } = self;
        let closed = |_| FabricError::from(FabricErrorKind::Closed);
        let Some(slot) = slot else {
            // Called without being polled ready; waiting here keeps the bound, and its turn is that of its room.
            return Box::pin(async move {
                let slot = Arc::clone(&room.slots).acquire_owned().await;
                let entering = Self {
                    slot: Some(slot.map_err(closed)?),
                    room,
                    kib,
                    way,
                };
                entering.call(inner, message).await
            });
        };
        let lined_up = way.line_up().map(|_one_order_in_both| {
            let bytes = in_line(Arc::clone(&room.kib).acquire_many_owned(kib));
            (bytes, way.queue(&message.envelope))
        });
        Box::pin(async move {
            let (kib, turn) = match lined_up {
                Some((bytes, turn)) => (bytes.await, turn),
                None => {
                    let bytes = Arc::clone(&room.kib).acquire_many_owned(kib);
                    (bytes.await, way.queue(&message.envelope))
                }
            };
            let kib = kib.map_err(closed)?;
            let _permits = Permits { _slot: slot, kib };
            let _lane = way.come(turn).await;
            pass(&way, inner, message).await
        })
    }
}

/// The place of one clone of the service in front of a blocking route.
#[derive(Debug)]
pub(super) struct Door {
    slots: PollSemaphore,
    kib: PollSemaphore,
    slot: Option<OwnedSemaphorePermit>,
    /// One KiB was free: the source is not read while the bytes are used up or somebody waits for some. It is not kept, because
    /// a source may have nothing to bring for long, and a message may need all of the room.
    has_bytes: bool,
    blocked: Option<Blocked>,
}

impl Door {
    pub(super) fn new(terms: &AdmissionLayer) -> Self {
        Self {
            slots: PollSemaphore::new(Arc::clone(&terms.room.slots)),
            kib: PollSemaphore::new(Arc::clone(&terms.room.kib)),
            slot: None,
            has_bytes: false,
            blocked: None,
        }
    }

    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        stats: &Arc<RouteStats>,
    ) -> Poll<Result<(), FabricError>> {
        let polled = self.poll_places(cx);
        if polled.is_pending() {
            self.blocked.get_or_insert_with(|| Blocked::new(stats));
        } else {
            self.blocked = None;
        }
        polled
    }

    fn poll_places(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        let closed = || FabricError::from(FabricErrorKind::Closed);
        if self.slot.is_none() {
            let slot = ready!(self.slots.poll_acquire(cx));
            self.slot = Some(slot.ok_or_else(closed)?);
        }
        if !self.has_bytes {
            drop(ready!(self.kib.poll_acquire(cx)).ok_or_else(closed)?);
            self.has_bytes = true;
        }
        Poll::Ready(Ok(()))
    }

    /// Gives the slot away: the message takes the bytes it needs, first come first served.
    pub(super) fn enter(&mut self) -> Option<OwnedSemaphorePermit> {
        self.has_bytes = false;
        self.slot.take()
    }
}

/// Counts a source as blocked while it lives.
#[derive(Debug)]
struct Blocked(Arc<RouteStats>);

impl Blocked {
    fn new(stats: &Arc<RouteStats>) -> Self {
        stats.source_blocked();
        Self(Arc::clone(stats))
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.0.source_released();
    }
}

/// A message that may be pushed out while it waits.
#[derive(Debug)]
struct Evictable {
    place: Place,
    evicted: oneshot::Receiver<()>,
    message: Attempt,
}

/// Its entry among the waiting; leaving it gives the room back.
#[derive(Debug)]
struct Place {
    room: Arc<Room>,
    id: u64,
}

impl Drop for Place {
    fn drop(&mut self) {
        let gone = self.room.lock().remove(self.id);
        drop(gone);
    }
}

impl Evictable {
    fn enter(room: Arc<Room>, permits: Permits, message: Attempt) -> Self {
        let (evict, evicted) = oneshot::channel();
        let id = room.next.fetch_add(1, Ordering::Relaxed);
        room.lock().insert(
            id,
            Waiting {
                room: permits,
                _evict: evict,
            },
        );
        Self {
            place: Place { room, id },
            evicted,
            message,
        }
    }

    async fn run<S>(self, mut inner: S, way: Arc<Way>, turn: Turn) -> Result<Outcome, FabricError>
    where
        S: Service<Attempt, Response = Outcome, Error = FabricError>,
    {
        let Self {
            place,
            mut evicted,
            message,
        } = self;
        let pushed_out = Ok(Outcome::Dropped(DropCause::QueueFull));
        let ready = async {
            let lane = way.come(turn).await;
            std::future::poll_fn(|cx| inner.poll_ready(cx)).await?;
            Ok::<_, FabricError>((lane, way.go().await))
        };
        let (_lane, going) = tokio::select! {
            biased;
            _ = &mut evicted => return pushed_out,
            ready = ready => ready?,
        };
        // From here on it is being sent and can't be pushed out: its room moves out of the list.
        let Some(waiting) = place.room.lock().remove(place.id) else {
            return pushed_out;
        };
        let _permits = waiting.room;
        if way.is_too_late(&message.envelope) {
            return Ok(Outcome::Dropped(DropCause::Expired));
        }
        let mark = message.mark.clone();
        going.follow(mark, inner.call(message)).await
    }
}
