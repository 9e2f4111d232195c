//! Messages that found no room between the socket and their reader: the library drops them, and mentions some. [nats 1]
//!
//! What the connection read less what its readers did is what waits for them, and what was dropped. When that stands still nothing waits.

use std::time::Duration;

use tokio::time::Instant;

use crate::client::READER_MESSAGES;

/// Between two looks.
const LOOK: Duration = Duration::from_millis(5);

/// What was lost on one connection.
#[derive(Debug, Default)]
pub(super) struct Overrun {
    counted: u64,
    /// What was unread at the last look.
    unread: u64,
    look_at: Option<Instant>,
}

impl Overrun {
    /// The library said that it dropped a message. There may be more.
    pub(super) fn heard(&mut self, now: Instant) {
        self.look_at.get_or_insert(now + LOOK);
    }

    /// When to [`look`](Self::look).
    pub(super) const fn look_at(&self) -> Option<Instant> {
        self.look_at
    }

    /// How many more were lost for sure.
    pub(super) fn look(&mut self, unread: u64, now: Instant) -> u64 {
        let is_still = unread == self.unread;
        self.unread = unread;
        self.look_at = (!is_still).then(|| now + LOOK);
        let most = match is_still {
            true => 0,
            false => READER_MESSAGES as u64,
        };
        self.rest(unread.saturating_sub(most))
    }

    /// How many more were lost when nothing waits any more.
    pub(super) fn rest(&mut self, unread: u64) -> u64 {
        let more = unread.saturating_sub(self.counted);
        self.counted += more;
        more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nats_1_what_was_dropped_is_known_when_nothing_waits() {
        let (mut overrun, now) = (Overrun::default(), Instant::now());
        assert_eq!(overrun.look_at(), None);
        overrun.heard(now);
        let most = READER_MESSAGES as u64;
        assert_eq!(overrun.look_at(), Some(now + LOOK));
        assert_eq!(overrun.look(most + 10, now), 10, "the others may wait");
        assert_eq!(overrun.look(900, now), 0);
        assert_eq!(overrun.look_at(), Some(now + LOOK));
        assert_eq!(overrun.look(900, now), 890, "nobody reads any of these");
        assert_eq!(overrun.look_at(), None);
        assert_eq!((overrun.rest(900), overrun.rest(901)), (0, 1));
    }
}
