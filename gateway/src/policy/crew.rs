//! Who sees the messages of one route to their ends: one task for all of them, which lives while there are any.
//!
//! A task for each message had them wander between cores, with every counter and lock of their route, and let them overtake each other.
//! Here a message is polled first by whoever brings it, and from then on in the order in which messages are woken.
//! `docs/decisions/0012-route-stack.md` has the figures.
//!
//! # Limits
//! None of its own: a message is here while it holds room in its route.

use std::collections::VecDeque;
use std::fmt;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use weida_bridge::{BoxFuture, FabricError, FabricErrorKind};

/// So many panics within [`PANIC_WINDOW`] make a route `broken` (`gateway.md` 14).
const PANICS_BROKEN: usize = 5;
const PANIC_WINDOW: Duration = Duration::from_secs(60);
/// Messages that are polled before other tasks have their turn.
const ROUND: usize = 512;

/// Owner of the messages of one route.
pub struct Crew {
    board: Mutex<Board>,
    /// The last message has ended.
    emptied: Notify,
    tasks: TaskTracker,
    /// Ends every message at once: the drain deadline has passed.
    cut: CancellationToken,
    panics: Mutex<VecDeque<Instant>>,
}

impl Crew {
    /// Nobody at work yet; `cut` ends what is left when a drain's time is over.
    #[must_use]
    pub fn new(cut: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            board: Mutex::default(),
            emptied: Notify::new(),
            tasks: TaskTracker::new(),
            cut,
            panics: Mutex::new(VecDeque::with_capacity(PANICS_BROKEN)),
        })
    }

    /// Messages on their way, now.
    #[must_use]
    pub fn len(&self) -> usize {
        lock(&self.board).len()
    }

    /// Whether no message is on its way.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Waits until no message is on its way; new ones may follow.
    ///
    /// # Cancel safety
    /// Nothing is lost when dropped.
    pub async fn finished(&self) {
        let emptied = self.emptied.notified();
        if !self.is_empty() {
            emptied.await;
        }
    }

    /// Whether the route panics all the time.
    #[must_use]
    pub fn is_broken(&self, now: Instant) -> bool {
        let panics = lock(&self.panics);
        panics.len() == PANICS_BROKEN
            && panics
                .front()
                .is_some_and(|oldest| now.saturating_duration_since(*oldest) < PANIC_WINDOW)
    }

    /// How long the oldest message has been here.
    #[must_use]
    pub fn oldest_age(&self, now: Instant) -> Duration {
        let board = lock(&self.board);
        let oldest = board.jobs.iter().flatten().map(|(_, came)| *came).min();
        oldest.map_or(Duration::ZERO, |came| now.saturating_duration_since(came))
    }

    /// Runs the work of one message, as old as `received_at`, to its end. It is polled here first, so whoever comes next stands behind it.
    pub(super) fn follow<F>(self: &Arc<Self>, received_at: Instant, work: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let job = Arc::new(Job {
            crew: Arc::clone(self),
            state: AtomicU8::new(ABSENT),
            waits: Mutex::new(None),
        });
        let Some(work) = job.poll(Box::pin(work)) else {
            return;
        };
        let mut board = lock(&self.board);
        let is_first = board.len() == 0;
        let place = board.insert(Arc::clone(&job), received_at);
        *lock(&job.waits) = Some((work, place));
        let was_woken = job.state.fetch_and(!ABSENT, Ordering::AcqRel) & WOKEN != 0;
        let sleeper = was_woken.then(|| board.call(job)).flatten();
        drop(board);
        sleeper.into_iter().for_each(Waker::wake);
        if is_first {
            self.tasks.spawn(Shift(Some(Arc::clone(self))).run());
        }
    }

    /// Runs work that is about many messages in a task of its own, so that none of them waits for it.
    pub(super) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        let task = AbortOnDropHandle::new(self.tasks.spawn(work));
        self.follow(Instant::now(), async { drop(task.await) });
    }

    pub(super) fn panicked(&self) -> FabricError {
        let mut panics = lock(&self.panics);
        if panics.len() == PANICS_BROKEN {
            panics.pop_front();
        }
        panics.push_back(Instant::now());
        FabricErrorKind::Internal.into()
    }

    /// Polls who was woken. Ready when the last message has ended.
    fn poll_round(&self, cx: &Context<'_>) -> Poll<()> {
        let mut ended = None;
        for polled in 0..=ROUND {
            let Some(mut board) = self.strike(ended.take()) else {
                return Poll::Ready(());
            };
            if polled == ROUND {
                break;
            }
            let Some(job) = board.woken.pop_front() else {
                board.sleeper = Some(cx.waker().clone());
                return Poll::Pending;
            };
            drop(board);
            ended = job.resume();
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Drops every message unpolled: what one gives back must not start the next one.
    fn cut_all(&self) {
        loop {
            let jobs = lock(&self.board).jobs.clone();
            for (place, job) in jobs.into_iter().enumerate() {
                let Some((job, _)) = job else { continue };
                job.state.fetch_or(ABSENT, Ordering::AcqRel);
                let work = lock(&job.waits).take();
                drop(work);
                if self.strike(Some(place)).is_none() {
                    return;
                }
            }
        }
    }

    /// Frees the place of a message that has ended. `None`: it was the last one, and the next one brings a task of its own.
    fn strike(&self, ended: Option<usize>) -> Option<MutexGuard<'_, Board>> {
        let mut board = lock(&self.board);
        if let Some(place) = ended {
            board.jobs[place] = None;
            board.free.push(place);
        }
        if board.len() > 0 {
            return Some(board);
        }
        board.woken.clear();
        board.sleeper = None;
        // Under the lock: whoever finds a later message here must not hear this.
        self.emptied.notify_waiters();
        None
    }
}

impl fmt::Debug for Crew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Crew").field("len", &self.len()).finish()
    }
}

/// The messages that wait for something. While there is one, there is exactly one [`Shift`].
#[derive(Default)]
struct Board {
    /// By place, each with the time at which it was read from its source.
    jobs: Vec<Option<(Arc<Job>, Instant)>>,
    free: Vec<usize>,
    /// Each at most once.
    woken: VecDeque<Arc<Job>>,
    /// The task, while it has nothing to do.
    sleeper: Option<Waker>,
}

impl Board {
    fn len(&self) -> usize {
        self.jobs.len() - self.free.len()
    }

    fn insert(&mut self, job: Arc<Job>, received_at: Instant) -> usize {
        let place = self.free.pop().unwrap_or_else(|| {
            self.jobs.push(None);
            self.jobs.len() - 1
        });
        self.jobs[place] = Some((job, received_at));
        place
    }

    /// Puts a job behind those that were woken before, and says whom to wake for it.
    fn call(&mut self, job: Arc<Job>) -> Option<Waker> {
        // Else it has ended meanwhile.
        if self.len() > 0 {
            self.woken.push_back(job);
        }
        self.sleeper.take()
    }
}

/// The task of a crew, from a first message to a last one. Dropped before that, it takes them all along.
struct Shift(Option<Arc<Crew>>);

impl Shift {
    async fn run(mut self) {
        let Some(crew) = self.0.clone() else { return };
        let mut cut = pin!(crew.cut.cancelled());
        poll_fn(|cx| match cut.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => crew.poll_round(cx).map(|()| self.0 = None),
        })
        .await;
    }
}

impl Drop for Shift {
    fn drop(&mut self) {
        if let Some(crew) = &self.0 {
            crew.cut_all();
        }
    }
}

/// One message, and its waker.
struct Job {
    crew: Arc<Crew>,
    state: AtomicU8,
    /// Its work and its place, between two polls.
    waits: Mutex<Option<(BoxFuture<'static, ()>, usize)>>,
}

/// It was woken since its last poll began.
const WOKEN: u8 = 1;
/// It is not on the board yet, or no longer.
const ABSENT: u8 = 2;

impl Job {
    /// Polls it again; says which place is free when it has ended.
    fn resume(self: &Arc<Self>) -> Option<usize> {
        let (work, place) = lock(&self.waits).take()?;
        self.state.fetch_and(!WOKEN, Ordering::AcqRel);
        let Some(work) = self.poll(work) else {
            self.state.fetch_or(ABSENT, Ordering::AcqRel);
            return Some(place);
        };
        *lock(&self.waits) = Some((work, place));
        None
    }

    /// Gives the work back while it waits. One that panics is dropped by the panic, which is how its parts know.
    fn poll(self: &Arc<Self>, mut work: BoxFuture<'static, ()>) -> Option<BoxFuture<'static, ()>> {
        let waker = Waker::from(Arc::clone(self));
        let polled = catch_unwind(AssertUnwindSafe(move || {
            poll_in_turn(&mut work, &waker).is_pending().then_some(work)
        }));
        polled.map_err(|_panic| self.crew.panicked()).ok()?
    }
}

impl Wake for Job {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.fetch_or(WOKEN, Ordering::AcqRel) == 0 {
            let sleeper = lock(&self.crew.board).call(Arc::clone(self));
            sleeper.into_iter().for_each(Waker::wake);
        }
    }
}

/// Polls once, however much the task has done in its turn: one that has used up its budget is sent away from every line without a
/// place, and the next message would overtake this one.
pub(super) fn poll_in_turn<F: Future + Unpin>(future: &mut F, waker: &Waker) -> Poll<F::Output> {
    Pin::new(&mut unconstrained(future)).poll(&mut Context::from_waker(waker))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    /// Far more than one task may do in a turn, from several threads, with the crew's task ending and beginning all the time.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn gateway_9_messages_keep_their_places_in_a_line() {
        let crew = Crew::new(CancellationToken::new());
        let mut sources = JoinSet::new();
        for burst in [1, 3, 1000] {
            let crew = Arc::clone(&crew);
            sources.spawn(async move {
                let line = Arc::new((Semaphore::new(1), Mutex::new(Vec::new())));
                for number in 1..=6000 {
                    let line = Arc::clone(&line);
                    crew.follow(Instant::now(), async move {
                        let _turn = line.0.acquire().await;
                        yield_now().await;
                        lock(&line.1).push(number);
                    });
                    if number % burst == 0 {
                        crew.finished().await;
                    }
                }
                assert!(lock(&line.1).iter().copied().eq(1..=6000));
            });
        }
        sources.join_all().await;
        assert!(crew.is_empty());
    }

    /// A message holds its crew, and the crew holds the message.
    #[test]
    fn a_runtime_that_ends_takes_the_messages_along() {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let crew = Crew::new(CancellationToken::new());
        let begins = async { crew.follow(Instant::now(), std::future::pending()) };
        runtime.unwrap().block_on(begins);
        assert_eq!((crew.len(), Arc::strong_count(&crew)), (0, 1));
    }
}
