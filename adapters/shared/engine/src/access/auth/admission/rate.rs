//! The connection rates of a listener and of its clients' addresses.

use std::time::Duration;

use tokio::time::Instant;

use crate::access::auth::limit::default_share;
use crate::config::Limits;

/// The burst of the connection rates, as time at the configured rate.
pub(super) const BURST: Duration = Duration::from_secs(2);

/// The default rate of an address's connections that do not get a permission.
pub(super) const FAILURES_PER_SECOND: usize = 200;

/// The connections and the rates of one address.
#[derive(Debug, Default)]
pub(super) struct Address {
    pub(super) connections: usize,
    rate: Schedule,
    /// The rate at which connections end before their login, or log in without a permission.
    failures: Schedule,
    /// The rate at which checks of logins start, without those that have succeeded.
    checks: Schedule,
}

/// The time by which all events so far would have happened at the configured rate.
#[derive(Debug, Default)]
pub(super) struct Schedule(Option<Instant>);

impl Address {
    /// Counts a new connection toward the address's rate. Returns false if it comes too early.
    pub(super) fn count_attempt(&mut self, limits: &Limits, max_connections: usize) -> bool {
        let now = Instant::now();
        if let Some(per_second) = limits.new_connections_per_second_per_ip {
            return self.rate.try_record(per_second.get(), BURST, now);
        }
        if self.fails_too_often(limits) {
            return false;
        }
        let Some(listener_rate) = limits.new_connections_per_second else {
            return true;
        };
        // A fleet connects all at once after an outage. Beyond that burst, one address must not use
        // up the listener's rate, at which every other client would wait.
        let per_second = default_share(listener_rate.get());
        let burst = BURST + time_for(max_connections, per_second);
        self.rate.try_record(per_second, burst, now)
    }

    pub(super) fn count_failure(&mut self) {
        self.failures.record(FAILURES_PER_SECOND, Instant::now());
    }

    /// Counts the check of a login. Returns false if it comes too early.
    pub(super) fn count_check(&mut self) -> bool {
        self.checks
            .try_record(FAILURES_PER_SECOND, BURST, Instant::now())
    }

    /// Undoes [`count_check`](Self::count_check) for a successful login.
    pub(super) fn refund_check(&mut self) {
        let interval = time_for(1, FAILURES_PER_SECOND);
        self.checks.0 = self.checks.0.and_then(|due| due.checked_sub(interval));
    }

    pub(super) fn fails_too_often(&self, limits: &Limits) -> bool {
        limits.new_connections_per_second_per_ip.is_none()
            && self.failures.delay(BURST, Instant::now()).is_some()
    }
}

/// Returns the time that some events take at a rate.
const fn time_for(events: usize, per_second: usize) -> Duration {
    Duration::from_nanos((events as u64).saturating_mul(1_000_000_000) / per_second as u64)
}

impl Schedule {
    pub(super) fn record(&mut self, per_second: usize, now: Instant) {
        let start = self.0.map_or(now, |due| due.max(now));
        self.0 = Some(start + time_for(1, per_second));
    }

    fn try_record(&mut self, per_second: usize, burst: Duration, now: Instant) -> bool {
        let is_due = self.delay(burst, now).is_none();
        if is_due {
            self.record(per_second, now);
        }
        is_due
    }

    pub(super) fn delay(&self, burst: Duration, now: Instant) -> Option<Duration> {
        self.0?.checked_duration_since(now + burst)
    }
}
