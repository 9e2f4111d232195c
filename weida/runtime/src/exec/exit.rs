//! Moves the background tasks to another thread when their Tokio runtime shuts down, so that they
//! can still deliver what was sent.
//!
//! A Tokio runtime that shuts down drops its tasks, for example when `#[tokio::main]` returns. A
//! [`MovableTask`] saves its future instead. When the last one is dropped, a temporary thread polls
//! the saved futures until all weida runtimes have ended, while the Tokio runtime's shutdown waits.
//!
//! The futures continue where they stopped, but the old runtime no longer delivers their I/O events
//! and timers. Sockets, quinn's timers and `Exec::timeout` therefore register again.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, thread};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};

/// Time for the tasks to send the close packets of runtimes that had nothing to deliver.
const FLUSH_TIME: Duration = Duration::from_millis(5);

/// The exit state of each Tokio runtime that a weida runtime uses.
static EXITS: LazyLock<Mutex<HashMap<runtime::Id, Weak<Exit>>>> = LazyLock::new(Mutex::default);

/// A weida runtime, which ends with its Tokio runtime even if handles to it remain.
pub(crate) trait Ending: Send + Sync {
    /// Delivers what was sent, for a bounded time, and closes.
    fn end(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

/// The exit state of one Tokio runtime. All weida runtimes on it end together, because they may be
/// each other's peers.
#[derive(Default)]
pub(super) struct Exit {
    /// The runtime to which the tasks have moved.
    successor: OnceLock<Handle>,
    /// The number of [`ExitGuard`]s.
    guards: AtomicUsize,
    /// Whether a thread has started the move. Other workers may still be dropping tasks.
    is_moving: AtomicBool,
    /// Locked while `successor` is set, so that no task is saved after that.
    saved: Mutex<Vec<BoxFuture<'static, ()>>>,
    endings: Mutex<Vec<Weak<dyn Ending>>>,
}

impl Exit {
    /// Returns the exit state of `runtime`.
    pub(super) fn of(runtime: &Handle) -> Arc<Self> {
        let mut exits = EXITS.lock();
        if let Some(exit) = exits.get(&runtime.id()).and_then(Weak::upgrade) {
            return exit;
        }
        exits.retain(|_, exit| exit.strong_count() > 0);
        let exit = Arc::default();
        exits.insert(runtime.id(), Arc::downgrade(&exit));
        exit
    }

    pub(super) fn successor(&self) -> Option<&Handle> {
        self.successor.get()
    }

    pub(super) fn register(&self, ending: Weak<dyn Ending>) {
        let mut endings = self.endings.lock();
        endings.retain(|known| known.strong_count() > 0);
        endings.push(ending);
    }

    pub(super) fn guard(self: &Arc<Self>) -> ExitGuard {
        self.guards.fetch_add(1, Ordering::AcqRel);
        ExitGuard(Arc::clone(self))
    }

    /// Keeps a task that its Tokio runtime has dropped.
    fn save(&self, task: BoxFuture<'static, ()>) {
        let mut saved = self.saved.lock();
        let Some(successor) = self.successor() else {
            return saved.push(task);
        };
        drop(saved);
        // If it is the successor that has shut down, this drops the task.
        drop(successor.spawn(task));
    }

    /// Runs the saved tasks on a new Tokio runtime until all weida runtimes have ended.
    fn finish(&self) -> io::Result<()> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let tasks = {
            let mut saved = self.saved.lock();
            self.successor.get_or_init(|| runtime.handle().clone());
            std::mem::take(&mut *saved)
        };
        let endings = std::mem::take(&mut *self.endings.lock());
        runtime.block_on(async {
            for task in tasks {
                drop(runtime.spawn(task));
            }
            join_all(endings.iter().filter_map(Weak::upgrade).map(Ending::end)).await;
            tokio::time::sleep(FLUSH_TIME).await;
        });
        // Do not wait for a DNS lookup.
        runtime.shutdown_background();
        Ok(())
    }
}

/// Delays the move. If tasks were saved, dropping the last guard blocks until they have finished.
pub(super) struct ExitGuard(Arc<Exit>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if self.0.guards.fetch_sub(1, Ordering::AcqRel) > 1 {
            return;
        }
        if self.0.saved.lock().is_empty() || self.0.is_moving.swap(true, Ordering::AcqRel) {
            return;
        }
        // This thread belongs to the old runtime, so it cannot run a new one.
        let exit = Arc::clone(&self.0);
        let thread = thread::Builder::new().name("weida-linger".to_owned());
        let spawned = thread.spawn(move || exit.finish());
        if let Err(error) = spawned.and_then(|thread| thread.join().unwrap_or(Ok(()))) {
            tracing::warn!(%error, "failed to deliver messages at shutdown");
        }
    }
}

/// A task that continues on the exit thread if its Tokio runtime shuts down.
pub(super) struct MovableTask {
    /// `None` once the task has finished or panicked.
    future: Option<BoxFuture<'static, ()>>,
    /// Tells an abort from a shutdown: the owner of a task ends before it aborts the task.
    owner: Option<Weak<()>>,
    guard: ExitGuard,
}

impl MovableTask {
    pub(super) fn new(
        future: BoxFuture<'static, ()>,
        owner: Option<Weak<()>>,
        exit: &Arc<Exit>,
    ) -> Self {
        Self {
            future: Some(future),
            owner,
            guard: exit.guard(),
        }
    }
}

impl Future for MovableTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(mut future) = self.future.take()
            && future.as_mut().poll(cx).is_pending()
        {
            self.future = Some(future);
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl Drop for MovableTask {
    fn drop(&mut self) {
        let is_aborted = self.owner.as_ref().map(Weak::strong_count) == Some(0);
        if let Some(future) = self.future.take()
            && !is_aborted
            && !thread::panicking()
        {
            self.guard.0.save(future);
        }
    }
}
