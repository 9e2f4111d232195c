//! Decides when a new broker connection asks its routes for their retained messages.
//!
//! A broker may close the connection over a retained message, for example one that its ACL denies.
//! If every new connection asked at once, that message would end them all.

use std::time::Duration;

use tokio::time::Instant;

/// A connection that ends this soon after a resent value may have been ended by it.
const SUSPECT_WINDOW: Duration = Duration::from_secs(5);
/// The delay after two such connections in a row. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(3600);

/// The schedule of one session's resynchronization requests.
#[derive(Debug, Default)]
pub(crate) struct ResyncBackoff {
    /// Connections in a row that ended soon after a resent value.
    failures: u32,
    last_resent_at: Option<Instant>,
    due_at: Option<Instant>,
}

impl ResyncBackoff {
    /// Schedules the request of a new connection.
    pub(crate) fn connected(&mut self, now: Instant) {
        let delay = self.failures.checked_sub(2).map(|doublings| {
            let delay = FIRST_DELAY.saturating_mul(2u32.saturating_pow(doublings));
            delay.min(MAX_DELAY)
        });
        self.due_at = Some(now + delay.unwrap_or_default());
    }

    /// Records that a resent value is published.
    pub(crate) const fn resent(&mut self, now: Instant) {
        self.last_resent_at = Some(now);
    }

    /// Records the end of a connection. `is_suspect` is whether a message could have caused it.
    pub(crate) fn disconnected(&mut self, is_suspect: bool, now: Instant) {
        let last_resent_at = self.last_resent_at.take();
        self.failures = match last_resent_at {
            Some(at) if is_suspect && now < at + SUSPECT_WINDOW => self.failures.saturating_add(1),
            Some(_) | None => 0,
        };
    }

    /// Returns when the request is due, unless it has been made.
    pub(crate) const fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Returns whether to make the request now. It does so once per connection.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }
}
