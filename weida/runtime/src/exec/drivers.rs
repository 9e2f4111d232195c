//! Runs quinn's driver tasks with adaptive write batching.
//!
//! A driver that runs as soon as one writer wakes it sends one packet per message, which dominates
//! CPU time when many requests are in flight. A driver therefore yields to other ready tasks before
//! each poll, for as long as that lets them write more messages.
//!
//! ```text
//!            probe every 256 polls: 2+ messages        16 yields in a row with fewer
//! immediate ───────────────────────────────────▶ batching ───────────────────────────▶ immediate
//! ```

use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio::time::Sleep;

use super::Exec;
use super::exit::MovableTask;

/// A `quinn::Runtime` that spawns drivers on our Tokio handle, even when called from another
/// executor.
#[derive(Debug)]
pub(super) struct QuinnExec(pub(super) Exec);

impl quinn::Runtime for QuinnExec {
    fn new_timer(&self, deadline: std::time::Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        Box::pin(MovableTimer {
            had_moved: self.0.has_moved(),
            sleep: Box::pin(self.0.sleep_until(deadline.into())),
            exec: self.0.clone(),
        })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        // quinn's drivers end with their endpoint or connection.
        let driver = BatchingDriver::new(future);
        let handle = self.0.handle();
        drop(match &self.0.exit {
            Some(exit) => handle.spawn(MovableTask::new(Box::pin(driver), None, exit)),
            None => handle.spawn(driver),
        });
    }

    fn wrap_udp_socket(
        &self,
        socket: std::net::UdpSocket,
    ) -> std::io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        let _context = self.0.handle().enter();
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> std::time::Instant {
        self.0.now().into_std()
    }
}

/// A timer that registers again after its task has moved to another Tokio runtime.
#[derive(Debug)]
struct MovableTimer {
    exec: Exec,
    sleep: Pin<Box<Sleep>>,
    had_moved: bool,
}

impl quinn::AsyncTimer for MovableTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: std::time::Instant) {
        self.sleep.as_mut().reset(deadline.into());
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.had_moved && self.exec.has_moved() {
            self.had_moved = true;
            self.sleep = Box::pin(self.exec.sleep_until(self.sleep.deadline()));
        }
        Future::poll(self.sleep.as_mut(), cx)
    }
}

thread_local! {
    static MESSAGES: Cell<u32> = const { Cell::new(0) };
}

/// Counts a message written on this thread. Drivers use the count to decide whether yielding helps.
pub(crate) fn count_written_message() {
    MESSAGES.set(MESSAGES.get().wrapping_add(1));
}

/// Number of polls between probing yields in immediate mode.
const PROBE_INTERVAL: u32 = 256;
/// Number of messages that make a yield worthwhile. A single message is usually the reply to data
/// that the driver just delivered, and gains nothing from batching.
const MIN_BATCH: u32 = 2;
/// Number of consecutive unproductive yields after which a driver returns to immediate mode.
const YIELD_BUDGET: u32 = 16;

/// Wrapper around one of quinn's driver tasks.
struct BatchingDriver {
    work: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// The waker passed to quinn. Created on the first poll.
    gate: Option<Arc<GatedWaker>>,
    /// While yielding: this thread's message count before the yield.
    count_before_yield: Option<u32>,
    /// Remaining unproductive yields. Zero means immediate mode.
    yield_budget: u32,
    /// Polls since the last yield in immediate mode.
    polls: u32,
}

/// A waker that ignores wakeups while the driver yields. The driver is rescheduled anyway, and a
/// wakeup would move it ahead of the other tasks.
struct GatedWaker {
    task: Waker,
    muted: AtomicBool,
}

impl Wake for GatedWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The caller publishes its work before waking, and the driver unmutes before looking for
        // work, so no wakeup is lost.
        if !self.muted.load(Ordering::SeqCst) {
            self.task.wake_by_ref();
        }
    }
}

impl BatchingDriver {
    fn new(work: Pin<Box<dyn Future<Output = ()> + Send>>) -> Self {
        Self {
            work,
            gate: None,
            count_before_yield: None,
            yield_budget: 0,
            polls: 0,
        }
    }

    /// Returns whether to yield before this poll.
    fn should_yield(&mut self) -> bool {
        if self.yield_budget > 0 {
            return true;
        }
        self.polls += 1;
        if self.polls < PROBE_INTERVAL {
            return false;
        }
        self.polls = 0;
        true
    }

    /// Updates the yield budget after a yield.
    fn record_yield(&mut self, others_sent: bool) {
        self.yield_budget = if others_sent {
            YIELD_BUDGET
        } else {
            self.yield_budget.saturating_sub(1)
        };
    }
}

impl Future for BatchingDriver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let gate = match &this.gate {
            Some(gate) if gate.task.will_wake(cx.waker()) => Arc::clone(gate),
            Some(_) | None => {
                let gate = Arc::new(GatedWaker {
                    task: cx.waker().clone(),
                    muted: AtomicBool::new(false),
                });
                this.gate = Some(Arc::clone(&gate));
                gate
            }
        };
        match this.count_before_yield.take() {
            None if this.should_yield() => {
                this.count_before_yield = Some(MESSAGES.get());
                gate.muted.store(true, Ordering::SeqCst);
                // Resume after all other ready tasks have run.
                let mut yielded = pin!(tokio::task::yield_now());
                return yielded.as_mut().poll(cx);
            }
            None => {}
            Some(before) => {
                gate.muted.store(false, Ordering::SeqCst);
                this.record_yield(MESSAGES.get().wrapping_sub(before) >= MIN_BATCH);
            }
        }
        let waker = Waker::from(gate);
        this.work.as_mut().poll(&mut Context::from_waker(&waker))
    }
}
