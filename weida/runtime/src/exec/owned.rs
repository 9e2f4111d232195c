//! A Tokio runtime that this library has created.

use std::cell::RefCell;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use weida_core::{Error, Result};

use super::Exec;

/// Time allowed for sending close packets before an owned runtime shuts down.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

thread_local! {
    static ENDING_THREADS: RefCell<EndingThreads> = const { RefCell::new(EndingThreads(Vec::new())) };
}

/// The threads that end the runtimes which this thread has dropped. It waits for them when it
/// exits, and not earlier, because it may be running an executor.
struct EndingThreads(Vec<JoinHandle<()>>);

impl Drop for EndingThreads {
    fn drop(&mut self) {
        for thread in self.0.drain(..) {
            drop(thread.join());
        }
    }
}

/// A Tokio runtime that this library created.
pub(crate) struct OwnedRuntime(Runtime);

impl OwnedRuntime {
    /// Starts a multi-threaded runtime with `workers` worker threads.
    pub(crate) fn new(workers: usize) -> Result<Self> {
        if workers == 0 {
            return Err(Error::Runtime("worker_threads must be at least 1".into()));
        }
        Builder::new_multi_thread()
            .worker_threads(workers)
            .thread_name("weida")
            .enable_all()
            .build()
            .map(Self)
            .map_err(Error::Io)
    }

    pub(crate) fn exec(&self) -> Exec {
        Exec::from_handle(self.0.handle().clone())
    }

    /// Shuts down in the background once `ending` has completed.
    pub(crate) fn shut_down_after(self, ending: impl Future<Output = ()> + Send + 'static) {
        // This needs another thread, because the caller may be one of the runtime's own workers,
        // where blocking panics.
        let slot = Arc::new(Mutex::new(Some(self.0)));
        let take = |slot: &Mutex<Option<Runtime>>| slot.lock().take();
        let thread_slot = Arc::clone(&slot);
        let shutdown = move || {
            if let Some(runtime) = take(&thread_slot) {
                runtime.block_on(async {
                    ending.await;
                    // Without the close packets, peers wait for their idle timeout.
                    tokio::time::sleep(CLOSE_FLUSH_TIMEOUT).await;
                });
                runtime.shutdown_background();
            }
        };
        let thread = thread::Builder::new().name("weida-end".into());
        match thread.spawn(shutdown) {
            Ok(thread) => join_at_exit(thread),
            Err(_) => take(&slot)
                .into_iter()
                .for_each(Runtime::shutdown_background),
        }
    }
}

/// Makes the current thread wait for `thread` before it exits.
fn join_at_exit(thread: JoinHandle<()>) {
    let mut pending = EndingThreads(vec![thread]);
    // musl does not destroy the thread-locals of the main thread, so that has to wait now.
    let is_main = || thread::current().name() == Some("main");
    if cfg!(target_env = "musl") && Handle::try_current().is_err() && is_main() {
        return;
    }
    // This fails if the thread is exiting already. Dropping `pending` then waits.
    let _: Result<(), _> = ENDING_THREADS.try_with(|threads| {
        let threads = &mut threads.borrow_mut().0;
        threads.retain(|thread| !thread.is_finished());
        threads.append(&mut pending.0);
    });
}
