//! The one place that spawns, sleeps and blocks.
//!
//! Everything else in this crate asks an [`Exec`], so that the library runs on
//! exactly one Tokio runtime, named by the caller, whatever executor drives
//! the futures handed back. `[weida RT-1, RT-4]`

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::thread::AccessError;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use weida_core::{Error, Result};

mod drivers;

pub(crate) use drivers::note_message;

/// The executor a runtime drives its work on.
///
/// A binding of another language, or a custom resolver, spawns here so that one
/// process never holds two Tokio runtimes for one library. Applications have no
/// use for it: every future of this crate may be driven by any executor.
#[derive(Clone)]
pub struct Exec {
    handle: Handle,
}

impl Exec {
    /// An executor on the Tokio runtime `handle` names.
    pub fn from_handle(handle: Handle) -> Self {
        Self { handle }
    }

    /// The Tokio runtime the calling thread is inside of.
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`] when there is none.
    pub(crate) fn ambient() -> Result<Self> {
        Handle::try_current()
            .map(Self::from_handle)
            .map_err(|_| Error::Runtime("no Tokio runtime on this thread".into()))
    }

    /// The Tokio handle behind this executor.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Waits for `duration` on this runtime's clock.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        // A timer registers with the runtime it is created in, which need not
        // be the executor that will poll it.
        let _context = self.handle.enter();
        tokio::time::sleep(duration)
    }

    /// Waits until `deadline` on this runtime's clock.
    pub fn sleep_until(&self, deadline: Instant) -> Sleep {
        let _context = self.handle.enter();
        tokio::time::sleep_until(deadline)
    }

    /// Now, on this runtime's clock.
    pub fn now(&self) -> Instant {
        let _context = self.handle.enter();
        Instant::now()
    }

    /// Drives `future` for at most `limit`; `None` when time ran out.
    ///
    /// # Cancel safety
    ///
    /// As safe as `future`: it is dropped when time runs out.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut sleep = pin!(self.sleep(limit));
        std::future::poll_fn(|cx| {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            sleep.as_mut().poll(cx).map(|()| None)
        })
        .await
    }

    /// Runs `work` on the blocking pool.
    ///
    /// The future resolves to `None` if the work panicked or the runtime is
    /// stopping.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses the result and stops no work.
    pub fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Option<T>> + Send + 'static {
        let handle = self.handle.spawn_blocking(work);
        async move { handle.await.ok() }
    }

    /// An empty owner of tasks on this executor.
    pub(crate) fn scope(&self) -> Scope {
        Scope {
            exec: self.clone(),
            tasks: JoinSet::new(),
        }
    }

    /// An empty shared owner of tasks on this executor.
    pub(crate) fn tasks(&self) -> Tasks {
        Tasks {
            scope: Mutex::new(self.scope()),
        }
    }

    /// The same executor in the shape quinn asks for.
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

/// Tasks owned by one place; dropping it aborts them.
pub(crate) struct Scope {
    exec: Exec,
    tasks: JoinSet<()>,
}

impl Scope {
    /// Starts `future` as a task of this scope.
    pub(crate) fn spawn(&mut self, future: impl Future<Output = ()> + Send + 'static) {
        // Finished tasks are collected here, so an owner that never joins does
        // not grow.
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn_on(future, &self.exec.handle);
    }

    /// Collects finished tasks until none is left or the limit passes.
    pub(crate) async fn wait_within(&mut self, limit: Duration) {
        let exec = self.exec.clone();
        exec.timeout(limit, self.wait()).await;
    }

    /// Collects finished tasks until none is left.
    pub(crate) async fn wait(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }

    /// Like [`Scope::wait_within`], then aborts the rest and returns how many
    /// that were.
    pub(crate) async fn finish_within(&mut self, limit: Duration) -> usize {
        self.wait_within(limit).await;
        let cut = self.tasks.len();
        self.tasks.abort_all();
        cut
    }
}

/// A [`Scope`] several handles share.
pub(crate) struct Tasks {
    scope: Mutex<Scope>,
}

thread_local! {
    /// The owners this thread is starting a task of, by address.
    static STARTING: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

impl Tasks {
    /// Starts `future` as a task of this owner.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let Some(_starting) = Starting::of(self) else {
            // A reactor that is closing drops what it is given on the spot, and
            // something that went with it wants this one. It would not run either.
            return;
        };
        self.scope
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .spawn(future);
    }
}

/// The lock of an owner's scope is this thread's, or about to be.
struct Starting;

impl Starting {
    fn of(tasks: &Tasks) -> Option<Self> {
        let owner = std::ptr::from_ref(tasks).addr();
        let is_first = STARTING.try_with(|starting| {
            let mut starting = starting.borrow_mut();
            let is_first = !starting.contains(&owner);
            if is_first {
                starting.push(owner);
            }
            is_first
        });
        // A handle that goes with its thread may find the list gone before it.
        if !is_first.unwrap_or(true) {
            return None;
        }
        Some(Self)
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        let _: std::result::Result<Option<usize>, AccessError> =
            STARTING.try_with(|starting| starting.borrow_mut().pop()); // gone: nothing to take out
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").finish_non_exhaustive()
    }
}

/// A Tokio runtime this library created and stops with its last handle.
pub(crate) struct Reactor(Option<tokio::runtime::Runtime>);

impl Reactor {
    /// A multi-thread runtime with `workers` workers.
    pub(crate) fn new(workers: usize) -> Result<Self> {
        if workers == 0 {
            return Err(Error::Runtime("worker_threads must be at least 1".into()));
        }
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers)
            .thread_name("weida")
            .enable_all()
            .build()
            .map(|runtime| Self(Some(runtime)))
            .map_err(|error| Error::Runtime(format!("cannot start a runtime: {error}")))
    }

    pub(crate) fn exec(&self) -> Exec {
        let runtime = self.0.as_ref().expect("taken only by drop");
        Exec::from_handle(runtime.handle().clone())
    }
}

impl Drop for Reactor {
    fn drop(&mut self) {
        let Some(runtime) = self.0.take() else {
            return;
        };
        // Background, because the last handle may be dropped on one of this
        // reactor's own workers, where waiting panics. [weida RT-3]
        let left = Arc::new(Mutex::new(Some(runtime)));
        let take = |left: &Mutex<Option<tokio::runtime::Runtime>>| {
            left.lock().unwrap_or_else(PoisonError::into_inner).take()
        };
        let ending = Arc::clone(&left);
        let end = move || {
            if let Some(runtime) = take(&ending) {
                // What was closed a moment ago says so in packets that this reactor
                // has yet to send. Without them peers wait for their idle timeout.
                runtime.block_on(async { tokio::time::sleep(GOODBYE).await });
                runtime.shutdown_background();
            }
        };
        let thread = std::thread::Builder::new().name("weida-end".into());
        if thread.spawn(end).is_err()
            && let Some(runtime) = take(&left)
        {
            runtime.shutdown_background();
        }
    }
}

/// What the packets that end connections are given when nobody waits for them.
const GOODBYE: Duration = Duration::from_millis(100);

impl fmt::Debug for Reactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reactor").finish()
    }
}

/// Polls `future` once without arranging to be woken.
pub(crate) fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    let mut cx = Context::from_waker(std::task::Waker::noop());
    pin!(future).poll(&mut cx)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Starts a task as it goes.
    struct Last(Arc<Tasks>, mpsc::Sender<()>);

    impl Drop for Last {
        fn drop(&mut self) {
            self.0.spawn(std::future::ready(()));
            let _: std::result::Result<(), _> = self.1.send(()); // nobody waits any more
        }
    }

    /// A reactor that is gone refuses a task and drops it in the caller's hands.
    #[test]
    fn a_refused_task_may_start_another_as_it_is_dropped() {
        let reactor = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let tasks = Arc::new(Exec::from_handle(reactor.handle().clone()).tasks());
        drop(reactor);
        let (dropped, was_dropped) = mpsc::channel();
        let last = Last(Arc::clone(&tasks), dropped);
        std::thread::spawn(move || tasks.spawn(async move { drop(last) }));
        let waited = was_dropped.recv_timeout(Duration::from_secs(20));
        waited.expect("reentrant spawn deadlocked");
    }

    /// What a thread keeps to its end may start a task then.
    #[test]
    fn a_task_may_be_started_by_a_thread_that_ends() {
        thread_local! {
            static KEPT: RefCell<Option<Last>> = const { RefCell::new(None) };
        }
        let reactor = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let tasks = Arc::new(Exec::from_handle(reactor.handle().clone()).tasks());
        let (dropped, was_dropped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            // The first that is used is the last that goes.
            KEPT.set(None);
            tasks.spawn(std::future::ready(()));
            KEPT.set(Some(Last(tasks, dropped)));
        });
        thread.join().unwrap();
        was_dropped.try_recv().unwrap();
    }
}
