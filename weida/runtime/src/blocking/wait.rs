//! A minimal executor that polls one future on the calling thread, with a timeout.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;
use weida_core::{Error, Result};

/// Default timeout of blocking calls: 30 s.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(30);

/// Runs futures on the calling thread, with a timeout.
#[derive(Clone)]
pub(super) struct BlockingExecutor {
    timeout: Duration,
    /// Keeps an owned tokio runtime, which drives the connections, alive for as long as any handle.
    runtime: crate::Runtime,
}

impl BlockingExecutor {
    pub(super) fn new(runtime: crate::Runtime) -> Self {
        Self {
            timeout: DEFAULT_WAIT,
            runtime,
        }
    }

    pub(super) fn runtime(&self) -> &crate::Runtime {
        &self.runtime
    }

    pub(super) fn into_runtime(self) -> crate::Runtime {
        self.runtime
    }

    pub(super) fn with_limit(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs a fallible `operation` to completion.
    pub(super) fn run<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.block_on(operation)?
    }

    /// Runs `future` to completion.
    pub(super) fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        let mut future = pin!(future);
        self.poll(|cx| future.as_mut().poll(cx))
    }

    /// Calls `poll` until it is ready.
    pub(super) fn poll<T>(&self, poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Result<T> {
        park_until(self.timeout, poll)
    }
}

impl fmt::Debug for BlockingExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockingExecutor")
            .field(&self.timeout)
            .finish()
    }
}

/// Fails if the current thread belongs to a tokio runtime.
pub(super) fn ensure_blocking_allowed() -> Result<()> {
    if Handle::try_current().is_err() {
        return Ok(());
    }
    Err(Error::Runtime(
        "cannot make a blocking call on a Tokio runtime thread; use the async endpoints instead"
            .into(),
    ))
}

/// Calls `poll` after every wakeup until it is ready or `limit` has elapsed.
pub(super) fn park_until<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Result<T> {
    ensure_blocking_allowed()?;
    let waker = thread_waker();
    let mut cx = Context::from_waker(&waker);
    let started = Instant::now();
    loop {
        if let Poll::Ready(output) = poll(&mut cx) {
            return Ok(output);
        }
        let remaining = timeout.saturating_sub(started.elapsed());
        if remaining.is_zero() {
            return Err(timed_out(timeout));
        }
        // A spurious wakeup only causes an extra poll.
        thread::park_timeout(remaining);
    }
}

fn timed_out(timeout: Duration) -> Error {
    let text = format!("timed out after {timeout:?}");
    Error::Io(io::Error::new(io::ErrorKind::TimedOut, text))
}

/// Returns the calling thread's cached waker.
fn thread_waker() -> Waker {
    thread_local! {
        static WAKER: Waker = new_waker();
    }
    // The thread-local is unavailable while the thread exits.
    WAKER.try_with(Waker::clone).unwrap_or_else(|_| new_waker())
}

fn new_waker() -> Waker {
    Waker::from(Arc::new(ThreadWaker(thread::current())))
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}
