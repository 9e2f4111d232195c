//! Lets a busy sink collect messages for a moment, as `linger.ms` does in Kafka's own client.
//!
//! A fixed wait would slow down a source that allows only a few unacknowledged messages, because
//! it sends nothing more until they are confirmed. So the sink waits only while that brings more.
//!
//! The gateway's `batch_delay` does not replace this. It is off while clients are served, and a produce
//! request costs enough to be worth a longer wait.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How often a waiting sink looks for more messages.
const STEP: Duration = Duration::from_millis(1);
/// The longest wait. A sink that has had no message for twice as long is idle, and does not wait.
const MAX_WAIT: Duration = Duration::from_millis(5);
/// A wait that ends early with fewer messages was not worth it.
const MIN_MESSAGES: usize = 64;
/// This many messages are sent at once.
const MAX_MESSAGES: usize = 512;
/// How long the sink does not wait after a wait that was not worth it.
const PAUSE: Duration = Duration::from_millis(100);

/// Decides when a sink waits for more messages.
#[derive(Debug)]
pub(super) struct Linger {
    busy_until: Instant,
    paused_until: Instant,
}

impl Linger {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            busy_until: now,
            paused_until: now,
        }
    }

    /// Calls `receive` until it is time to send. `receive` takes the messages that are ready
    /// without waiting, and returns how many the sink now has.
    pub(super) async fn gather(&mut self, mut receive: impl FnMut() -> usize) {
        let start = Instant::now();
        let mut count = receive();
        if count == 0 {
            return;
        }
        let waits = (self.paused_until..self.busy_until).contains(&start);
        while waits && count < MAX_MESSAGES && start.elapsed() < MAX_WAIT {
            sleep(STEP).await;
            let before = std::mem::replace(&mut count, receive());
            if count == before {
                if count < MIN_MESSAGES {
                    self.paused_until = start + PAUSE;
                }
                break;
            }
        }
        self.busy_until = Instant::now() + 2 * MAX_WAIT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the wait for a source that sends `burst` messages at a time, up to `window`.
    async fn wait(linger: &mut Linger, burst: usize, window: usize) -> Duration {
        let start = Instant::now();
        let mut count = 0;
        let receive = || {
            count = window.min(count + burst);
            count
        };
        linger.gather(receive).await;
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_sink_with_a_small_batch_waits() {
        let mut linger = Linger::new();
        assert_eq!(wait(&mut linger, 10, 1000).await, Duration::ZERO);
        assert_eq!(wait(&mut linger, 10, 1000).await, MAX_WAIT);
        assert_eq!(wait(&mut linger, 600, 1000).await, Duration::ZERO);
        sleep(2 * MAX_WAIT).await;
        assert_eq!(wait(&mut linger, 10, 1000).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn source_with_a_small_window_is_rarely_delayed() {
        let mut linger = Linger::new();
        let mut total = Duration::ZERO;
        for _ in 0..1000 {
            total += wait(&mut linger, 10, 20).await;
            sleep(STEP).await;
        }
        assert!(total < 30 * STEP, "{total:?}");
    }
}
