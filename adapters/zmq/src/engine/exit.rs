//! Lets sockets linger when their runtime shuts down, as `zmq_ctx_term` does.
//!
//! A runtime that shuts down drops its tasks, for example when `#[tokio::main]` returns. A
//! connection task would take its socket's queue with it. [`LingeringTask`] saves the task's future
//! instead. When the last such task of the runtime is dropped, a temporary thread closes their
//! sockets and polls the saved futures to their end, while the runtime's shutdown waits.
//!
//! The futures continue where they stopped, even within a handshake or a write, but the old runtime
//! no longer delivers their I/O events and timers. `Stream` therefore registers itself again, and a
//! wait that must not get stuck also waits for [`moved`].

use std::cell::Cell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll, ready};
use std::{io, thread};

use parking_lot::Mutex;
use tokio::runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{CLOSE_GRACE, SharedSocket, deadline_after};

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The exit queue of each runtime that has connection tasks.
static QUEUES: LazyLock<Mutex<HashMap<runtime::Id, Weak<ExitQueue>>>> =
    LazyLock::new(Mutex::default);

thread_local! {
    static IS_EXIT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the caller runs on the thread that finishes the tasks of another runtime.
#[inline]
pub(super) fn is_exit_thread() -> bool {
    IS_EXIT_THREAD.get()
}

/// Resolves if the calling task moves to the exit thread while it waits.
pub(super) async fn moved() {
    let had_moved = is_exit_thread();
    // This needs no waker, because every task is polled once after it has moved.
    poll_fn(|_| {
        if is_exit_thread() && !had_moved {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// The tasks that one runtime has dropped. Dropping the queue blocks until they have finished, so
/// all sockets of the runtime linger at the same time.
#[derive(Default)]
pub(super) struct ExitQueue(Mutex<Vec<(Arc<SharedSocket>, Task)>>);

impl ExitQueue {
    /// Returns the queue of `runtime`.
    pub(super) fn of(runtime: &runtime::Handle) -> Arc<Self> {
        let mut queues = QUEUES.lock();
        if let Some(queue) = queues.get(&runtime.id()).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::default();
        queues.insert(runtime.id(), Arc::downgrade(&queue));
        queue
    }
}

impl Drop for ExitQueue {
    fn drop(&mut self) {
        let tasks = std::mem::take(self.0.get_mut());
        if tasks.is_empty() {
            return;
        }
        // This thread belongs to the old runtime, so it cannot run a new one.
        let spawned = thread::Builder::new()
            .name("zmq-linger".to_owned())
            .spawn(|| finish(tasks));
        match spawned.and_then(|thread| thread.join().unwrap_or(Ok(0))) {
            Ok(0) => {}
            Ok(discarded) => tracing::warn!(discarded, "linger expired with unsent messages"),
            Err(error) => tracing::warn!(%error, "failed to send queued messages at shutdown"),
        }
    }
}

/// Closes the sockets and runs their tasks on a new runtime. Returns the number of unsent messages.
fn finish(tasks: Vec<(Arc<SharedSocket>, Task)>) -> io::Result<u64> {
    IS_EXIT_THREAD.set(true);
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut sockets: Vec<_> = tasks.iter().map(|(socket, _)| Arc::clone(socket)).collect();
    sockets.sort_unstable_by_key(Arc::as_ptr);
    sockets.dedup_by_key(|socket| Arc::as_ptr(socket));
    let count_lost = || -> u64 {
        let counters = sockets.iter().map(|socket| socket.core.lock().counters);
        counters
            .map(|counters| counters.lost_on_disconnect + counters.lost_in_flight)
            .sum()
    };
    let lost_before = count_lost();
    runtime.block_on(async {
        for socket in &sockets {
            socket.begin_close(deadline_after(socket.linger()));
        }
        let mut running = JoinSet::new();
        for (socket, task) in tasks {
            // The tasks stop at their deadline, unless they wait for a timer of the old runtime.
            let limit = socket.linger().saturating_add(CLOSE_GRACE * 2);
            running.spawn(timeout(limit, task));
        }
        while running.join_next().await.is_some() {}
    });
    // Do not wait for a DNS lookup.
    runtime.shutdown_background();
    Ok(count_lost() - lost_before)
}

/// A connection task that continues on the exit thread if its runtime drops it.
pub(super) struct LingeringTask {
    /// `None` once the task has finished.
    task: Option<Task>,
    socket: Arc<SharedSocket>,
    queue: Arc<ExitQueue>,
}

impl LingeringTask {
    pub(super) fn new(task: Task, socket: &Arc<SharedSocket>, queue: &Arc<ExitQueue>) -> Self {
        Self {
            task: Some(task),
            socket: Arc::clone(socket),
            queue: Arc::clone(queue),
        }
    }
}

impl Future for LingeringTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(task) = &mut self.task {
            ready!(task.as_mut().poll(cx));
        }
        self.task = None;
        Poll::Ready(())
    }
}

impl Drop for LingeringTask {
    fn drop(&mut self) {
        if let Some(task) = self.task.take()
            && self.socket.context.lingers_on_exit()
            && !thread::panicking()
            && !is_exit_thread()
        {
            self.queue.0.lock().push((Arc::clone(&self.socket), task));
        }
    }
}
