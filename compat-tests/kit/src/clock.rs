//! Virtual time for tests that use real sockets.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

const STEP: Duration = Duration::from_millis(1);

/// A Tokio clock that advances only while all tasks wait, by one millisecond at a time.
///
/// Time in which the thread computes or is not scheduled does not count, so a busy machine cannot
/// make a short timer overtake a packet. A clock that is merely paused would jump to the next timer
/// while that packet is in a socket. Use `tokio::time::advance` to skip a long wait.
///
/// All peers must run on the test's thread.
#[derive(Debug)]
#[must_use = "the clock stops stepping when this is dropped"]
pub struct SteppedClock {
    _task: JoinSet<()>,
}

impl SteppedClock {
    /// Takes over the clock. Call this first, and keep the result until the test ends.
    ///
    /// # Panics
    /// If the runtime has worker threads, or its clock is already paused.
    pub fn start() -> Self {
        tokio::time::pause();
        let mut task = JoinSet::new();
        task.spawn(async {
            let mut steps = tokio::time::interval(STEP);
            steps.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                steps.tick().await;
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the kernel delivers packets in real time"
                )]
                std::thread::sleep(STEP);
            }
        });
        Self { _task: task }
    }
}

/// Moves the Tokio clock forward by `duration`, and lets it run on in real time.
///
/// # Panics
/// If the runtime has worker threads, or its clock is paused, as it is by a [`SteppedClock`].
pub async fn skip_time(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}
