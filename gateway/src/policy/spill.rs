//! Between filter and dead letters: `overflow = "spill"`. What the destination does not take at once goes to the disk, and its
//! source is settled when it is there.
//!
//! | Message finds | Goes | Its source hears |
//! | --- | --- | --- |
//! | the route open, nothing waiting | on at once | what became of it |
//! | the same, and has not arrived after `PATIENCE`, or the destination leaves | on as before, and to the disk | `Stored` |
//! | something waiting, the route full, or the destination away | to the disk; read when its turn has come | `Stored` |
//! | a store that takes nothing more | on from memory when its turn has come | what became of it: the route blocks |
//!
//! So a client whose window is full of messages for a destination that just died is not held up by them. With `ack_on = "stored"`
//! every message is written, and its source settled by that alone.
//!
//! A row is removed after its message has ended: a crash in between sends it again. Of a message that must not come twice the row
//! is removed before it goes on.
//!
//! With `ordering = "per-key"` a message that its destination refuses for long holds up those of its own key: two of them stay in memory,
//! the others on the disk, and whoever comes behind passes them by.
//!
//! A route that spills no more still sends what waits there. What comes meanwhile waits behind it, at its source, and is not written.

use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::Either;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::store::Batch;
use weida_bridge::{
    BoxFuture, DropCause, Envelope, FabricError, FabricErrorKind, Ledger, Life, Outcome, Refusal,
    StoreError,
};

use super::admission::{AdmissionLayer, Door, Room};
use super::crew::Crew;
use super::detach::Begun;
use super::message::{Attempt, Mark, Message};
use super::observe::ObserveLayer;
use super::presence::Presence;
use crate::config::valid::Overflow;
use crate::kept::{Held, MessageRow, Spool, Turn, Way};

/// How long a message may be on its way before it is written down.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a drain looks whether an attempt that was running has ended.
const LOOK: Duration = Duration::from_millis(20);

type Answer = Result<Outcome, FabricError>;

/// The part of a route's stack that a message enters again which was in it before: everything below the filter.
pub type Below = BoxCloneSyncService<Attempt, Outcome, FabricError>;

/// What one route's spill shares with the reader of its spool.
#[derive(Debug)]
pub struct Spill {
    spool: Arc<Spool>,
    /// Room for messages on their way to the disk.
    desk: AdmissionLayer,
    /// Rows in memory at once. One that finds the destination full keeps its place until it may be read again, so that a full
    /// destination is not asked with the whole spool.
    read: Arc<Semaphore>,
    /// The route spills no more: nothing new is written.
    ends: bool,
    /// The source asks for more than the destination can say.
    always: bool,
    at_most_once: bool,
    /// Messages wait for those of their key alone.
    keyed: bool,
    observe: ObserveLayer,
    presence: Arc<Presence>,
    crew: Arc<Crew>,
}

/// What a [`Spill`] is told.
#[derive(Debug)]
pub(super) struct SpillTerms {
    pub(super) spool: Arc<Spool>,
    pub(super) max_bytes: usize,
    pub(super) max_read: usize,
    pub(super) ends: bool,
    pub(super) always: bool,
    pub(super) at_most_once: bool,
    pub(super) keyed: bool,
    pub(super) observe: ObserveLayer,
    pub(super) presence: Arc<Presence>,
    pub(super) crew: Arc<Crew>,
}

/// Messages on their way to the disk at once; the bytes are bounded by `buffer.bytes`.
const DESK_MESSAGES: usize = 1024;

impl Spill {
    pub(super) fn new(terms: SpillTerms) -> Arc<Self> {
        let stats = Arc::clone(&terms.observe.stats);
        Arc::new(Self {
            spool: terms.spool,
            desk: AdmissionLayer {
                room: Room::new(DESK_MESSAGES, terms.max_bytes),
                overflow: Overflow::Block,
                stats,
                way: Arc::default(),
            },
            read: Arc::new(Semaphore::new(terms.max_read)),
            ends: terms.ends,
            always: terms.always,
            at_most_once: terms.at_most_once,
            keyed: terms.keyed,
            observe: terms.observe,
            presence: terms.presence,
            crew: terms.crew,
        })
    }

    fn ledger(&self) -> &Arc<Ledger> {
        &self.observe.ledger
    }

    /// The message waits on the disk alone from now on.
    fn shelve(&self, attempt: &Attempt) {
        let bytes = attempt.envelope.payload.len();
        self.spool.shelve(bytes);
        self.ledger().shelve(bytes);
    }

    fn unshelve(&self, payload_bytes: usize) -> Life {
        let unread = self.spool.unshelve(payload_bytes);
        let life = self.ledger().unshelve(payload_bytes);
        if unread > 0 {
            // Bytes alone: their messages have ended.
            self.ledger().shelve(0);
            self.ledger().unshelve(unread).leave();
        }
        life
    }

    /// Whom a message waits for; `None`: for everybody, or for nobody.
    fn key(&self, envelope: &Envelope) -> Option<u64> {
        self.keyed.then(|| self.spool.key_of(envelope))
    }

    fn goes_once(&self, attempt: &Attempt) -> bool {
        self.at_most_once || attempt.envelope.at_most_once
    }

    /// Until a message on its way has to be written down.
    async fn patience(&self) {
        tokio::select! {
            () = sleep(PATIENCE) => {}
            () = self.presence.changed_from(true) => {}
        }
    }

    fn put(&self, number: u64, attempt: &Attempt) -> Batch {
        let row = MessageRow::new(&attempt.envelope, &self.spool.shelf.clock);
        self.spool.put(number, &row)
    }

    /// Writes until the store takes it.
    async fn write(&self, batch: Batch) -> Result<(), FabricError> {
        self.spool.shelf.insist(batch).await.map_err(closed)
    }

    /// Removes a row behind the back of whoever waits for the outcome.
    fn forget(self: &Arc<Self>, number: u64) {
        let spill = Arc::clone(self);
        let work = async move { spill.spool.forget(number).await };
        self.crew.follow(Instant::now(), work);
    }

    /// A message that went on at once. `written`: there may be a row of it. `place`: what it occupies until its source is settled,
    /// where that takes the disk: the destination's room is free before.
    async fn direct<F>(
        self: Arc<Self>,
        held: Held,
        mut passing: F,
        attempt: Attempt,
        written: bool,
        _place: Option<Place>,
    ) -> Answer
    where
        F: Future<Output = Answer> + Send + Unpin + 'static,
    {
        let number = held.number;
        let waits = async {
            if self.goes_once(&attempt) {
                pending::<()>().await;
            }
            if !self.always {
                self.patience().await;
            }
        };
        tokio::select! {
            biased;
            result = &mut passing => {
                if !self.always || self.goes_once(&attempt) || !is_success(&result) {
                    if written {
                        self.forget(number);
                    }
                    return result;
                }
                // The destination has it already; the source asked for the disk.
                self.write(self.put(number, &attempt)).await?;
                self.forget(number);
                return Ok(Outcome::Stored);
            }
            () = waits => {}
        }
        let mut writing = Box::pin(self.write(self.put(number, &attempt)));
        let result = tokio::select! {
            biased;
            written = &mut writing => match written {
                Ok(()) => {
                    drop(writing);
                    return Ok(self.settled(held, passing, &attempt));
                }
                // Nothing is kept any more: all there is to say is what becomes of it.
                Err(_ended) => return passing.await,
            },
            result = &mut passing => result,
        };
        let result = if self.always && is_success(&result) {
            writing.await.map(|()| Outcome::Stored)
        } else {
            drop(writing);
            result
        };
        self.forget(number);
        result
    }

    /// The source is told that its message is safe; the message goes on by itself.
    fn settled<F>(self: &Arc<Self>, held: Held, passing: F, attempt: &Attempt) -> Outcome
    where
        F: Future<Output = Answer> + Send + Unpin + 'static,
    {
        self.shelve(attempt);
        self.follow(held, passing, attempt, Follows::Kept(None));
        attempt.mark.leave();
        Outcome::Stored
    }

    /// A message that has to wait for others.
    async fn behind<S>(
        self: Arc<Self>,
        turn: Turn,
        place: Place,
        attempt: Attempt,
        mut inner: S,
    ) -> Answer
    where
        S: Service<Attempt, Response = Outcome, Error = FabricError>,
        S::Future: Send + Unpin + 'static,
    {
        if self.ends {
            turn.comes().await;
            poll_fn(|cx| inner.poll_ready(cx)).await?;
            let _held = turn.goes_on();
            let passing = inner.call(attempt);
            turn.went_on();
            drop(place);
            return passing.await;
        }
        let batch = self.put(turn.number, &attempt);
        let mut pause = crate::kept::Pause::new();
        loop {
            match self.spool.shelf.write(batch.clone()).await {
                Ok(()) => {
                    self.shelve(&attempt);
                    attempt.mark.leave();
                    turn.written();
                    return Ok(Outcome::Stored);
                }
                Err(error @ StoreError::Closed) => return Err(closed(error)),
                Err(_refused) => {}
            }
            // The store takes nothing more. Once everything in front has gone on, the route is one that blocks.
            let room = async {
                turn.comes().await;
                poll_fn(|cx| inner.poll_ready(cx)).await
            };
            tokio::select! {
                biased;
                ready = room => {
                    ready?;
                    break;
                }
                () = pause.wait() => {}
            }
        }
        let held = turn.goes_on();
        let begun = Begun::poll(inner.call(attempt.clone()));
        turn.went_on();
        let place = self.always.then_some(place);
        // The write that was refused may have happened.
        match begun {
            Begun::Done(result) => {
                let passed = std::future::ready(result);
                self.direct(held, passed, attempt, true, place).await
            }
            Begun::Waits(passing) => self.direct(held, passing, attempt, true, place).await,
        }
    }

    /// Sees a message to its end whose source is settled.
    fn follow<F>(self: &Arc<Self>, held: Held, passing: F, attempt: &Attempt, how: Follows)
    where
        F: Future<Output = Answer> + Send + Unpin + 'static,
    {
        let number = held.number;
        let (kept, place) = match how {
            Follows::Kept(place) => (true, place),
            Follows::Once => (false, None),
        };
        if kept {
            attempt.mark.is_kept_at(self.spool.key(number));
        }
        let bytes = attempt.envelope.payload.len();
        let life = self.unshelve(bytes);
        let mark = attempt.mark.clone();
        let passing = guarded(passing, Arc::clone(&self.crew));
        let watched = Box::pin(async move {
            let result = passing.await;
            if kept && is_not_now(&result) {
                return Err(FabricErrorKind::Closed.into());
            }
            result
        });
        let followed = self
            .observe
            .follow(life, mark.clone(), kept.then_some(bytes), watched);
        let spill = Arc::clone(self);
        let came = attempt.envelope.received_at;
        let (mut row, once) = match kept {
            true => (
                Some(Row {
                    spool: Arc::clone(&self.spool),
                    held,
                    bytes,
                    came,
                    ended: false,
                    _place: place,
                }),
                None,
            ),
            false => (None, Some(held)),
        };
        self.crew.follow(came, async move {
            let _in_memory = once;
            let result = tokio::select! {
                biased;
                result = followed => result,
                () = spill.rests(&mark), if kept => return,
                () = spill.steps_aside(row.as_ref(), &mark) => return,
            };
            let goes_on = matches!(&result, Err(error) if error.kind() == FabricErrorKind::Closed);
            let Some(row) = &mut row else { return };
            if goes_on {
                // Whoever closed the route has a moment to stop its reader too, and a full destination one to make room.
                sleep(PATIENCE).await;
            } else {
                row.ended = true;
                spill.spool.forget(number).await;
            }
        });
    }

    /// Until a message that nobody has tried yet has to make room for those of other keys.
    async fn steps_aside(&self, row: Option<&Row>, mark: &Mark) {
        let Some(row) = row.filter(|it| it.held.key.is_some()) else {
            return pending().await;
        };
        loop {
            self.presence.arrived().await;
            sleep(PATIENCE).await;
            // While nobody is there no key is slower than another one.
            if self.presence.is_here() {
                break;
            }
        }
        row.held.steps_aside().await;
        if mark.attempts() > 0 || mark.has_ended() {
            pending::<()>().await;
        }
    }

    /// Until a drain need not wait for a message that is on the disk.
    async fn rests(&self, mark: &Mark) {
        self.spool.rest.cancelled().await;
        while mark.is_attempting() {
            sleep(LOOK).await;
        }
    }

    /// Reads the spool and hands its messages on in their order, until this configuration is `gone` or the process is to `stop`.
    pub(super) async fn read(
        self: Arc<Self>,
        below: Below,
        gone: CancellationToken,
        stop: CancellationToken,
    ) {
        let either = stop.child_token();
        let reads = async {
            let _only = self.spool.reading.lock().await;
            self.spool.begin_anew(self.keyed && !self.ends);
            let _ended: Option<Infallible> = self.hand_on(&below, &either).await;
        };
        let mut reads = std::pin::pin!(reads);
        tokio::select! {
            () = &mut reads => {}
            () = gone.cancelled() => {
                either.cancel();
                reads.await;
            }
        }
        if stop.is_cancelled() {
            self.spool.rest.cancel();
        }
    }

    /// `None` once it is told to stop. What may not be cut in the middle is not.
    async fn hand_on(
        self: &Arc<Self>,
        below: &Below,
        stop: &CancellationToken,
    ) -> Option<Infallible> {
        let shelf = &self.spool.shelf;
        loop {
            let due = async {
                self.spool.has_next().await;
                // Nothing is read before somebody takes it.
                self.presence.arrived().await;
                self.spool.next().await
            };
            let rows = stop.run_until_cancelled(due).await??;
            for next in rows {
                let envelope = next
                    .row
                    .and_then(|row| row.envelope(shelf.route.clone(), &shelf.clock));
                let Some(envelope) = envelope else {
                    self.unshelve(0).dropped(DropCause::Internal);
                    self.spool.handed_on(next.number, None);
                    continue;
                };
                let (key, came) = (self.key(&envelope), envelope.received_at);
                if self.spool.passes_by(next.number, key, came) {
                    continue;
                }
                let place = Arc::clone(&self.read).acquire_owned();
                let place = stop.run_until_cancelled(place).await?.ok()?;
                let mut inner = below.clone();
                let ready = async {
                    self.presence.arrived().await;
                    poll_fn(|cx| inner.poll_ready(cx)).await
                };
                stop.run_until_cancelled(ready).await?.ok()?;
                // Those of its key may have stepped aside meanwhile.
                let Some(held) = self.spool.admit(next.number, key, came) else {
                    continue;
                };
                let mark = Mark::new(Instant::now());
                let attempt = Attempt::first(Message { envelope, mark });
                let how = if self.goes_once(&attempt) {
                    // Until it is handed on nobody else of its key is called.
                    self.spool.forget(next.number).await;
                    Follows::Once
                } else {
                    Follows::Kept(Some(place))
                };
                let passing = inner.call(attempt.clone());
                self.follow(held, passing, &attempt, how);
                self.spool.handed_on(next.number, Some(came));
            }
        }
    }
}

fn closed(source: StoreError) -> FabricError {
    FabricError::with_source(FabricErrorKind::Closed, source)
}

fn is_success(result: &Answer) -> bool {
    matches!(result, Ok(outcome) if outcome.reached().is_some())
}

/// The message is not to blame, and whoever brought it was told that it is safe: it has to be tried again.
const fn is_not_now(result: &Answer) -> bool {
    matches!(
        result,
        Ok(Outcome::Refused(Refusal::QueueFull | Refusal::RateLimited)
            | Outcome::Dropped(DropCause::Shutdown))
    )
}

/// A panic below ends this message and nothing else.
pub(super) async fn guarded(
    passing: impl Future<Output = Answer> + Send,
    crew: Arc<Crew>,
) -> Answer {
    let ended = AssertUnwindSafe(passing).catch_unwind().await;
    ended.unwrap_or_else(|_panic| Err(crew.panicked()))
}

/// How a message goes on whose source is settled.
enum Follows {
    /// Its row stays until it has ended; with its place among those that were read.
    Kept(Option<OwnedSemaphorePermit>),
    /// Its row is gone: it must not come twice.
    Once,
}

/// The row of a message that goes on in memory. Dropped before the message has ended, it is read again.
struct Row {
    spool: Arc<Spool>,
    held: Held,
    bytes: usize,
    came: Instant,
    ended: bool,
    /// Free once the row can be read again.
    _place: Option<OwnedSemaphorePermit>,
}

impl Drop for Row {
    fn drop(&mut self) {
        if !self.ended {
            self.spool.returns(&self.held, self.bytes, self.came);
        }
    }
}

/// What a message on its way to the disk occupies.
#[derive(Debug)]
struct Place {
    _slot: Option<OwnedSemaphorePermit>,
    _bytes: Option<OwnedSemaphorePermit>,
}

/// Builds [`Spilling`] services; without a [`Spill`] they change nothing.
#[derive(Clone, Debug)]
pub struct SpillLayer(pub Option<Arc<Spill>>);

impl<S> Layer<S> for SpillLayer {
    type Service = Spilling<S>;

    fn layer(&self, inner: S) -> Spilling<S> {
        Spilling {
            spill: self.0.clone().map(|spill| {
                let door = Door::new(&spill.desk);
                (spill, door)
            }),
            passes: false,
            inner,
        }
    }
}

/// Sends what the route does not take at once to the disk.
#[derive(Debug)]
pub struct Spilling<S> {
    spill: Option<(Arc<Spill>, Door)>,
    /// Where nothing is written any more and nothing waits, readiness is that of the route.
    passes: bool,
    inner: S,
}

impl<S: Clone> Clone for Spilling<S> {
    fn clone(&self) -> Self {
        let spill = self.spill.as_ref().map(|(spill, _)| Arc::clone(spill));
        SpillLayer(spill).layer(self.inner.clone())
    }
}

impl<S> Service<Attempt> for Spilling<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + Unpin + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Either<S::Future, BoxFuture<'static, Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        match &mut self.spill {
            Some((spill, _)) if spill.ends && (self.passes || spill.spool.is_idle()) => {
                self.passes = true;
                self.inner.poll_ready(cx)
            }
            Some((spill, door)) => door.poll(cx, &spill.desk.stats),
            None => self.inner.poll_ready(cx),
        }
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let Some((spill, door)) = &mut self.spill else {
            return Either::Left(self.inner.call(attempt));
        };
        if spill.ends {
            self.passes = false;
            if spill.spool.is_idle() {
                return Either::Left(self.inner.call(attempt));
            }
            // The room that it may have got is for what waits in front of it.
            self.inner = self.inner.clone();
        }
        let place = Place {
            _slot: door.enter(),
            _bytes: spill.desk.room.take_some(&attempt.envelope),
        };
        let key = spill.key(&attempt.envelope);
        // A clone: a place that it gets and does not need is free again when it is dropped.
        let mut inner = self.inner.clone();
        let mut nobody = Context::from_waker(Waker::noop());
        let is_open = !spill.ends
            && spill.presence.is_here()
            && spill.spool.lets_pass(key)
            && matches!(inner.poll_ready(&mut nobody), Poll::Ready(Ok(())));
        let came = attempt.envelope.received_at;
        let this = Arc::clone(spill);
        Either::Right(match spill.spool.enter(is_open, key, came) {
            Way::Direct(held) => {
                let passing = inner.call(attempt.clone());
                let place = this.always.then_some(place);
                Box::pin(this.direct(held, passing, attempt, false, place))
            }
            Way::Behind(turn) => {
                let inner = self.inner.clone();
                Box::pin(this.behind(turn, place, attempt, inner))
            }
        })
    }
}
