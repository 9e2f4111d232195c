//! Virtual time for tests in which the server and its clients share a thread and use real sockets.
//!
//! The real clock runs on while a busy machine does not schedule the test, so that timers overtake
//! packets. tokio's paused clock has the same effect: it jumps to the next timer whenever the test
//! waits for a socket. This clock instead advances in small steps, and the runtime polls its
//! sockets and tasks after each one. It is never faster than the real clock, and it stops while the
//! thread does not run. Unlike `weida_testkit::SteppedClock`, it also advances while a blocking task
//! runs.

use std::cell::RefCell;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

const STEP: Duration = Duration::from_millis(2);

thread_local! {
    /// The task that advances the clock. It ends with the test's runtime.
    static TASK: RefCell<JoinSet<()>> = RefCell::default();
}

/// Switches the test to virtual time, unless that is already done or its runtime has workers.
pub(super) fn start() {
    if Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread {
        return;
    }
    TASK.with_borrow_mut(|task| {
        // The thread may have run another test before.
        task.try_join_next();
        if !task.is_empty() {
            return;
        }
        tokio::time::pause();
        let (sender, mut steps) = mpsc::channel(1);
        // tokio does not advance a paused clock by itself while a blocking task runs.
        spawn_blocking(move || {
            while sender.blocking_send(()).is_ok() {
                #[expect(clippy::disallowed_methods, reason = "this thread is not a worker")]
                std::thread::sleep(STEP);
            }
        });
        task.spawn(async move {
            while steps.recv().await.is_some() {
                tokio::time::advance(STEP).await;
            }
        });
    });
}
