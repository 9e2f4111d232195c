//! The prefetch count of a source, which follows the size of its messages.

use std::time::Duration;

use tokio::time::Instant;

/// How long a lowered count applies. Each overrun returns messages to the queue, and a quorum queue
/// counts that against their delivery limit.
const LOWERED_FOR: Duration = Duration::from_secs(600);

/// A prefetch count that is lowered for a while after deliveries have overrun the window.
#[derive(Debug)]
pub(super) struct Prefetch {
    max: u16,
    count: u16,
    lowered_at: Option<Instant>,
}

impl Prefetch {
    pub(super) const fn new(max: u16) -> Self {
        Self {
            max,
            count: max,
            lowered_at: None,
        }
    }

    pub(super) const fn count(&self) -> u16 {
        self.count
    }

    /// Lowers the count to `fitting` messages, and at least by half.
    pub(super) fn lower(&mut self, fitting: usize, now: Instant) {
        let fitting = u16::try_from(fitting).unwrap_or(u16::MAX);
        self.count = fitting.min(self.count / 2).max(1);
        self.lowered_at = (self.count < self.max).then_some(now);
    }

    /// Restores the count if that is due, and returns whether it was.
    pub(super) fn restore_if_due(&mut self) -> bool {
        let is_due = |at: &mut Instant| at.elapsed() >= LOWERED_FOR;
        if self.lowered_at.take_if(is_due).is_none() {
            return false;
        }
        self.count = self.max;
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lowered_count_is_restored_after_a_time_without_overruns() {
        let mut prefetch = Prefetch::new(16);
        for (fitting, count) in [(100, 8), (3, 3), (0, 1)] {
            prefetch.lower(fitting, Instant::now());
            advance(LOWERED_FOR / 2).await;
            assert!(!prefetch.restore_if_due());
            assert_eq!(prefetch.count(), count);
        }
        advance(LOWERED_FOR / 2).await;
        assert!(prefetch.restore_if_due());
        assert_eq!(prefetch.count(), 16);
        assert!(!prefetch.restore_if_due());
    }
}
