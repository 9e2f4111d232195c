//! The earlier failures of a link, which decide when and how a site dials next.

use std::time::Duration;

use tokio::time::Instant;

/// A refusal is often a mistake that is being corrected, so it is retried quickly for this long.
const QUICK_RETRIES: Duration = Duration::from_secs(20);
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The later pauses. An attempt costs up to 20 kB, and takes up to half a minute.
const MIN_PAUSE: Duration = Duration::from_secs(150);
const MAX_PAUSE: Duration = Duration::from_secs(570);

/// A connection that has lasted this long was not refused.
const ACCEPTED_AFTER: Duration = Duration::from_secs(5);

/// UDP is broken after this many stalls, until a connection over it has lasted for [`UDP_TRIAL`].
const MAX_STALLS: u32 = 2;
pub(super) const UDP_TRIAL: Duration = Duration::from_mins(10);

/// The failures since the link last worked.
#[derive(Default)]
pub(super) struct DialHistory {
    refused_since: Option<Instant>,
    stalls: u32,
}

impl DialHistory {
    /// Records a ban or an untrusted key, and returns the pause before the next attempt.
    pub(super) fn record_refusal(&mut self, now: Instant) -> Duration {
        let refused_for = now - *self.refused_since.get_or_insert(now);
        if refused_for < QUICK_RETRIES {
            refused_for.max(FIRST_PAUSE)
        } else {
            refused_for.clamp(MIN_PAUSE, MAX_PAUSE)
        }
    }

    /// Records the end of a connection.
    pub(super) fn record_end(&mut self, age: Duration, was_tunneled: bool) {
        if age >= ACCEPTED_AFTER {
            self.refused_since = None;
        }
        if age >= UDP_TRIAL && !was_tunneled {
            self.stalls = 0;
        }
    }

    /// Records that a UDP connection was silent while the hub answered a new one at once.
    pub(super) const fn record_stall(&mut self) {
        self.stalls = self.stalls.saturating_add(1);
    }

    /// Returns whether UDP carries handshakes but not connections, as behind some firewalls.
    pub(super) const fn is_udp_broken(&self) -> bool {
        self.stalls >= MAX_STALLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_site_tries_every_two_to_ten_minutes_after_its_first_minute() {
        let mut history = DialHistory::default();
        let start = Instant::now();
        let mut elapsed = Duration::ZERO;
        let mut attempts = 0;
        while elapsed < Duration::from_hours(24) {
            history.record_end(Duration::from_millis(100), false);
            let pause = history.record_refusal(start + elapsed);
            elapsed += pause;
            attempts += 1;
            assert!(elapsed.as_secs() < 60 || (120..600).contains(&pause.as_secs()));
        }
        assert!(attempts < 200, "{attempts}");

        history.record_end(ACCEPTED_AFTER, false);
        assert_eq!(history.record_refusal(start + elapsed), FIRST_PAUSE);
    }

    #[test]
    fn udp_is_broken_from_its_second_stall_until_a_connection_lasts() {
        let mut history = DialHistory::default();
        history.record_stall();
        assert!(!history.is_udp_broken());
        history.record_stall();
        history.record_end(UDP_TRIAL, true);
        history.record_end(UDP_TRIAL / 2, false);
        assert!(history.is_udp_broken());
        history.record_end(UDP_TRIAL, false);
        assert!(!history.is_udp_broken());
    }
}
