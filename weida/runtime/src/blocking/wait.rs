//! How a thread waits: it parks until the future it drives wakes it, at most
//! for its limit, and never on a reactor's own thread.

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

/// Longest a call of this module waits unless told otherwise: 30 s.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(30);

/// A limit, and the runtime that must outlive what is waited for.
#[derive(Clone)]
pub(super) struct Wait {
    limit: Duration,
    /// Keeps an owned reactor alive while a transfer is: without it the thread
    /// would wait for a driver that is gone.
    runtime: crate::Runtime,
}

impl Wait {
    pub(super) fn new(runtime: crate::Runtime) -> Self {
        Self {
            limit: DEFAULT_WAIT,
            runtime,
        }
    }

    pub(super) fn runtime(&self) -> &crate::Runtime {
        &self.runtime
    }

    pub(super) fn into_runtime(self) -> crate::Runtime {
        self.runtime
    }

    pub(super) fn with_limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Drives `operation` to its end.
    pub(super) fn on<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.future(operation)?
    }

    /// Drives `future`, whatever it yields.
    pub(super) fn future<F: Future>(&self, future: F) -> Result<F::Output> {
        let mut future = pin!(future);
        self.poll(|cx| future.as_mut().poll(cx))
    }

    /// Calls `poll` until it is ready.
    pub(super) fn poll<T>(&self, poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Result<T> {
        park_until(self.limit, poll)
    }
}

impl fmt::Debug for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Wait").field(&self.limit).finish()
    }
}

/// Refuses on a thread whose waiting would stop a reactor.
pub(super) fn outside_a_reactor() -> Result<()> {
    if Handle::try_current().is_err() {
        return Ok(());
    }
    Err(Error::Runtime(
        "cannot make a blocking call on a Tokio runtime thread; use the async endpoints instead"
            .into(),
    ))
}

/// Calls `poll` whenever it asked to be woken, for at most `limit`.
pub(super) fn park_until<T>(
    limit: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Result<T> {
    outside_a_reactor()?;
    let waker = own_waker();
    let mut cx = Context::from_waker(&waker);
    let begun = Instant::now();
    loop {
        if let Poll::Ready(output) = poll(&mut cx) {
            return Ok(output);
        }
        let left = limit.saturating_sub(begun.elapsed());
        if left.is_zero() {
            return Err(timed_out(limit));
        }
        // Also returns for a stale wake, and then polls once in vain.
        thread::park_timeout(left);
    }
}

fn timed_out(limit: Duration) -> Error {
    let text = format!("timed out after {limit:?}");
    Error::Io(io::Error::new(io::ErrorKind::TimedOut, text))
}

/// The calling thread's waker, made once per thread.
fn own_waker() -> Waker {
    thread_local! {
        static WAKER: Waker = new_waker();
    }
    // Gone only while the thread ends.
    WAKER.try_with(Waker::clone).unwrap_or_else(|_| new_waker())
}

fn new_waker() -> Waker {
    Waker::from(Arc::new(Unpark(thread::current())))
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}
