//! Carries times across a link whose ends have unrelated clocks.

use std::time::Duration;

use tokio::time::Instant;

use super::frame::{ArrivalStep, TimeLimit};

const NANOS_PER_MILLI: u64 = 1_000_000;

/// Two clocks may drift apart by one part in this many.
const DRIFT: i64 = 10_000;

/// The arrival time of the previous message of a stream, in nanoseconds since 1970.
#[derive(Default)]
pub(super) struct LastArrival(u64);

impl LastArrival {
    pub(super) const fn step_to(&mut self, next: u64) -> ArrivalStep {
        let last = std::mem::replace(&mut self.0, next);
        ArrivalStep {
            millis: (next / NANOS_PER_MILLI).cast_signed() - (last / NANOS_PER_MILLI).cast_signed(),
            nanos: (next % NANOS_PER_MILLI).cast_signed() - (last % NANOS_PER_MILLI).cast_signed(),
        }
    }

    pub(super) const fn apply(&mut self, step: ArrivalStep) -> u64 {
        let nanos = step.millis.wrapping_mul(NANOS_PER_MILLI.cast_signed());
        self.0 = self.0.wrapping_add_signed(nanos.wrapping_add(step.nanos));
        self.0
    }
}

/// Estimates how long a frame was on its way, from the fastest one so far.
pub(super) struct PeerClock {
    /// When the fastest frame was sent on the peer's clock, and when it arrived.
    sent: u64,
    arrived: Instant,
    /// The time that the fastest frame is assumed to have taken.
    latency: Duration,
}

impl PeerClock {
    pub(super) const fn new(now: Instant, latency: Duration) -> Self {
        Self {
            sent: 0,
            arrived: now,
            latency,
        }
    }

    pub(super) const fn set(&mut self, sent: u64, now: Instant) {
        self.sent = sent;
        self.arrived = now;
    }

    /// Returns when a limit that has arrived just now ends.
    pub(super) fn end_of(&mut self, limit: TimeLimit, now: Instant) -> Option<Instant> {
        let here = millis(now - self.arrived).cast_signed();
        let there = limit.sent.wrapping_sub(self.sent).cast_signed();
        let delay = (here - here / DRIFT).saturating_sub(there);
        if delay <= 0 {
            self.set(limit.sent, now);
        }
        let left = limit.left.saturating_sub(delay.max(0).cast_unsigned());
        now.checked_add(Duration::from_millis(left).saturating_sub(self.latency))
    }
}

/// Rounds up, so that a message that has not expired has time left.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)
}
