//! A timer for a deadline that moves with each message.

use std::pin::Pin;

use tokio::time::{Instant, Sleep, sleep_until};

/// A timer that stays registered between the rounds of a loop.
///
/// A later deadline does not touch it. It fires at the earlier one, and is then set again.
#[derive(Debug, Default)]
pub struct DeadlineTimer(Option<Pin<Box<Sleep>>>);

impl DeadlineTimer {
    /// Waits until `deadline`.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn sleep_until(&mut self, deadline: Instant) {
        let sleep = self
            .0
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if sleep.deadline() < deadline {
            sleep.as_mut().await;
        }
        if sleep.deadline() != deadline {
            sleep.as_mut().reset(deadline);
        }
        sleep.as_mut().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_last_deadline_counts() {
        let mut timer = DeadlineTimer::default();
        for seconds in [5, 10, 20] {
            let start = Instant::now();
            let first = timer.sleep_until(start + Duration::from_secs(10));
            assert!(timeout(Duration::from_secs(1), first).await.is_err());
            timer
                .sleep_until(start + Duration::from_secs(seconds))
                .await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
