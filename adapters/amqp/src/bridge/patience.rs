//! How long an attempt may wait for weida. [amqp 9]
//!
//! When that is over, the message goes back to where it came from, and whoever gets it next delivers it. The attempt must not go on
//! meanwhile. Messages of about the same age share one word that ends them.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Messages of so many ages are told apart.
const AGES: u32 = 16;

/// The messages of one source, by age.
#[derive(Debug)]
pub(super) struct Patience {
    max_hold: Duration,
    ages: VecDeque<(Instant, CancellationToken)>,
}

impl Patience {
    pub(super) const fn new(max_hold: Duration) -> Self {
        let ages = VecDeque::new();
        Self { max_hold, ages }
    }

    /// What ends the attempts at a message that came now.
    pub(super) fn of(&mut self, now: Instant) -> CancellationToken {
        if let Some((since, token)) = self.ages.back()
            && now < *since + self.max_hold / AGES
        {
            return token.clone();
        }
        let token = CancellationToken::new();
        self.ages.push_back((now, token.clone()));
        token
    }

    /// When [`check_time`](Self::check_time) is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ages.front().map(|(since, _)| *since + self.max_hold)
    }

    /// Ends them all.
    #[cfg(feature = "amqp091")]
    pub(super) fn end(&mut self) {
        self.ages.drain(..).for_each(|(_, token)| token.cancel());
    }

    /// Ends what has waited for too long; the youngest of an age a little early, none too late.
    pub(super) fn check_time(&mut self, now: Instant) {
        while self.next_deadline().is_some_and(|due| due <= now)
            && let Some((_, token)) = self.ages.pop_front()
        {
            token.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_longer_than_the_source_may() {
        let hold = Duration::from_secs(160);
        let mut patience = Patience::new(hold);
        let now = Instant::now();
        let (old, same) = (patience.of(now), patience.of(now + hold / 32));
        let young = patience.of(now + hold / 16);
        assert_eq!(patience.next_deadline(), Some(now + hold));
        patience.check_time(now + hold);
        assert!(old.is_cancelled() && same.is_cancelled() && !young.is_cancelled());
        patience.check_time(now + hold * 2);
        assert!(young.is_cancelled());
        assert_eq!(patience.next_deadline(), None);
    }
}
