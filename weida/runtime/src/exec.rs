//! Access to the Tokio runtime: spawning, timers and blocking work.
//!
//! The rest of the crate goes through an [`Exec`]. All background work therefore runs on the one
//! Tokio runtime that the caller chose, regardless of which executor polls the returned futures.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::thread::AccessError;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use weida_core::{Error, Result};

mod drivers;
mod exit;
mod owned;

pub(crate) use drivers::count_written_message;
pub(crate) use exit::Ending;
use exit::{Exit, MovableTask};
pub(crate) use owned::OwnedRuntime;

/// The executor on which a runtime runs its background work.
///
/// Language bindings and custom resolvers can use it instead of starting a second Tokio runtime.
/// Applications do not need it: any executor can poll this crate's futures.
#[derive(Clone)]
pub struct Exec {
    handle: Handle,
    /// Set if the tasks outlive a shutdown of the Tokio runtime.
    exit: Option<Arc<Exit>>,
}

impl Exec {
    /// Creates an executor for the Tokio runtime of `handle`.
    pub fn from_handle(handle: Handle) -> Self {
        Self { handle, exit: None }
    }

    /// Makes the tasks that are spawned from now on outlive a shutdown of the Tokio runtime, until
    /// everything that was passed to [`end_at_exit`](Self::end_at_exit) has ended.
    pub(crate) fn lingering(mut self) -> Self {
        self.exit = Some(Exit::of(&self.handle));
        self
    }

    /// Ends `ending` when the Tokio runtime shuts down, if this executor is lingering.
    pub(crate) fn end_at_exit(&self, ending: Weak<dyn Ending>) {
        if let Some(exit) = &self.exit {
            exit.register(ending);
        }
    }

    fn successor(&self) -> Option<&Handle> {
        self.exit.as_ref()?.successor()
    }

    /// Returns whether the Tokio runtime has shut down, and the tasks continue on another one.
    pub(crate) fn has_moved(&self) -> bool {
        self.successor().is_some()
    }

    /// Completes if the calling task moves to another Tokio runtime while it waits.
    pub(crate) async fn moved(&self) {
        let had_moved = self.has_moved();
        // This needs no waker, because every task is polled once after it has moved.
        let poll = |_: &mut Context<'_>| {
            if self.has_moved() == had_moved {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        };
        std::future::poll_fn(poll).await;
    }

    /// Returns an executor for the current Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`] outside a Tokio runtime.
    pub(crate) fn current() -> Result<Self> {
        Handle::try_current()
            .map(Self::from_handle)
            .map_err(|_| Error::Runtime("no Tokio runtime on this thread".into()))
    }

    /// Returns the underlying Tokio handle.
    pub fn handle(&self) -> &Handle {
        self.successor().unwrap_or(&self.handle)
    }

    /// Waits for `duration` on this runtime's clock.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        // A timer registers with the runtime in which it is created, which may differ from the
        // executor that polls it.
        let _context = self.handle().enter();
        tokio::time::sleep(duration)
    }

    /// Waits until `deadline` on this runtime's clock.
    pub fn sleep_until(&self, deadline: Instant) -> Sleep {
        let _context = self.handle().enter();
        tokio::time::sleep_until(deadline)
    }

    /// Returns the current time on this runtime's clock.
    pub fn now(&self) -> Instant {
        let _context = self.handle().enter();
        Instant::now()
    }

    /// Runs `future` for at most `limit`. Returns `None` on timeout.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `future` is. A timeout drops `future`.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut sleep = pin!(self.sleep(limit));
        let mut had_moved = self.has_moved();
        std::future::poll_fn(|cx| {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            if !had_moved && self.has_moved() {
                had_moved = true;
                let deadline = sleep.deadline();
                sleep.set(self.sleep_until(deadline));
            }
            sleep.as_mut().poll(cx).map(|()| None)
        })
        .await
    }

    /// Like [`sleep`](Self::sleep), but also completes after the task has [moved](Self::moved).
    pub(crate) async fn delay(&self, duration: Duration) {
        self.timeout(duration, std::future::pending::<()>()).await;
    }

    /// Runs `work` on the blocking thread pool.
    ///
    /// The future returns `None` if `work` panicked or the runtime is shutting down.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future discards the result but does not stop `work`.
    pub fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Option<T>> + Send + 'static {
        let handle = self.handle().spawn_blocking(work);
        async move { handle.await.ok() }
    }

    /// Creates an empty task scope on this executor.
    pub(crate) fn scope(&self) -> TaskScope {
        TaskScope {
            exec: self.clone(),
            tasks: JoinSet::new(),
        }
    }

    /// Creates an empty task scope that can be shared between threads.
    pub(crate) fn tasks(&self) -> SharedTaskScope {
        SharedTaskScope {
            alive: Arc::new(()),
            exit: self.exit.clone(),
            scope: Mutex::new(self.scope()),
        }
    }

    /// Returns this executor as a `quinn::Runtime`.
    pub(crate) fn quinn(&self) -> Arc<dyn quinn::Runtime> {
        Arc::new(drivers::QuinnExec(self.clone()))
    }
}

impl fmt::Debug for Exec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exec")
            .field("runtime", &self.handle.id())
            .finish()
    }
}

/// A set of tasks that are aborted when the scope is dropped.
pub(crate) struct TaskScope {
    exec: Exec,
    tasks: JoinSet<()>,
}

impl TaskScope {
    /// Spawns `future` in this scope.
    pub(crate) fn spawn(&mut self, future: impl Future<Output = ()> + Send + 'static) {
        // Reap finished tasks, so that the set stays bounded even if it is never joined.
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn_on(future, self.exec.handle());
    }

    /// Waits for all tasks to finish, for at most `limit`.
    pub(crate) async fn wait_within(&mut self, limit: Duration) {
        let exec = self.exec.clone();
        exec.timeout(limit, self.wait()).await;
    }

    /// Waits for all tasks to finish.
    pub(crate) async fn wait(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }

    /// Like [`TaskScope::wait_within`], then aborts the remaining tasks and returns their number.
    pub(crate) async fn finish_within(&mut self, limit: Duration) -> usize {
        self.wait_within(limit).await;
        let aborted = self.tasks.len();
        self.tasks.abort_all();
        aborted
    }
}

/// A [`TaskScope`] that can spawn through a shared reference. On a lingering executor, its tasks
/// outlive the Tokio runtime.
pub(crate) struct SharedTaskScope {
    /// Dropped before `scope` aborts the tasks.
    alive: Arc<()>,
    exit: Option<Arc<Exit>>,
    scope: Mutex<TaskScope>,
}

thread_local! {
    /// Addresses of the scopes on which this thread is currently spawning.
    static SPAWNING: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

impl SharedTaskScope {
    /// Spawns `future` in this scope.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let Some(_guard) = SpawnGuard::enter(self) else {
            // Reentrant call: a runtime that is shutting down dropped a spawned future immediately,
            // and a destructor is spawning again. Locking would deadlock, and the task would never
            // run anyway.
            return;
        };
        let Some(exit) = &self.exit else {
            return self.scope.lock().spawn(future);
        };
        // A runtime that is shutting down drops the task at once. The saved tasks must not start
        // to run while the scope is locked.
        let _exit_guard = exit.guard();
        let owner = Arc::downgrade(&self.alive);
        let task = MovableTask::new(Box::pin(future), Some(owner), exit);
        self.scope.lock().spawn(task);
    }
}

/// Guard that detects reentrant spawns on the same scope.
struct SpawnGuard;

impl SpawnGuard {
    fn enter(tasks: &SharedTaskScope) -> Option<Self> {
        let owner = std::ptr::from_ref(tasks).addr();
        let is_first = SPAWNING.try_with(|spawning| {
            let mut spawning = spawning.borrow_mut();
            let is_first = !spawning.contains(&owner);
            if is_first {
                spawning.push(owner);
            }
            is_first
        });
        // During thread exit, the thread-local may already have been destroyed.
        if !is_first.unwrap_or(true) {
            return None;
        }
        Some(Self)
    }
}

impl Drop for SpawnGuard {
    fn drop(&mut self) {
        let _: Result<Option<usize>, AccessError> =
            // already destroyed during thread exit
            SPAWNING.try_with(|spawning| spawning.borrow_mut().pop());
    }
}

/// Makes a loop that may never wait yield to other tasks periodically.
pub(crate) struct YieldEvery {
    interval: u32,
    count: u32,
}

impl YieldEvery {
    pub(crate) fn new(interval: u32) -> Self {
        Self { interval, count: 0 }
    }

    /// Returns whether the next `tick` yields.
    pub(crate) fn is_last(&self) -> bool {
        self.count + 1 == self.interval
    }

    /// Counts one iteration, and yields if it completes a batch.
    pub(crate) async fn tick(&mut self) {
        self.count += 1;
        if self.count == self.interval {
            self.count = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Releases `guard`, then wakes the waker that `select` finds in it, if any.
pub(crate) fn unlock_and_wake<T>(
    mut guard: MutexGuard<'_, T>,
    select: impl FnOnce(&mut T) -> &mut Option<Waker>,
) {
    let waker = select(&mut guard).take();
    drop(guard);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Polls `future` once with a no-op waker.
pub(crate) fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    let mut cx = Context::from_waker(Waker::noop());
    pin!(future).poll(&mut cx)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Spawns a task when dropped.
    struct SpawnOnDrop(Arc<SharedTaskScope>, mpsc::Sender<()>);

    impl Drop for SpawnOnDrop {
        fn drop(&mut self) {
            self.0.spawn(std::future::ready(()));
            let _: Result<(), _> = self.1.send(()); // the test may have timed out
        }
    }

    /// A runtime that has shut down drops a spawned future on the calling thread.
    #[test]
    fn spawn_from_a_rejected_tasks_destructor_does_not_deadlock() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let tasks = Arc::new(Exec::from_handle(runtime.handle().clone()).tasks());
        drop(runtime);
        let (dropped, was_dropped) = mpsc::channel();
        let guard = SpawnOnDrop(Arc::clone(&tasks), dropped);
        std::thread::spawn(move || tasks.spawn(async move { drop(guard) }));
        let waited = was_dropped.recv_timeout(weida_testkit::TIMEOUT);
        waited.expect("reentrant spawn deadlocked");
    }

    #[test]
    fn spawn_works_from_a_thread_local_destructor() {
        thread_local! {
            static SLOT: RefCell<Option<SpawnOnDrop>> = const { RefCell::new(None) };
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let tasks = Arc::new(Exec::from_handle(runtime.handle().clone()).tasks());
        let (dropped, was_dropped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            // Thread-locals are destroyed in reverse order of first use.
            SLOT.set(None);
            tasks.spawn(std::future::ready(()));
            SLOT.set(Some(SpawnOnDrop(tasks, dropped)));
        });
        thread.join().unwrap();
        was_dropped.try_recv().unwrap();
    }
}
