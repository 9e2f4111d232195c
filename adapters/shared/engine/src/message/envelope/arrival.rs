//! The time at which the first gateway received a message.
//!
//! It is derived from [`Envelope::received_at`] when it is needed, so most messages never cause a
//! read of the system clock. It is *pinned* in [`Envelope::arrival`] before that field changes.

use std::num::NonZeroU64;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use super::Envelope;
use crate::message::id::MessageId;

const NANOS_PER_MILLI: u64 = 1_000_000;
/// How often the system clock is compared with the monotonic clock, in milliseconds.
const CHECK_INTERVAL: u64 = 1000;
/// A smaller difference is ignored as an error of measurement, which would reorder messages.
const TOLERANCE: u64 = 100;

/// The instant whose conversion last compared the clocks.
static CHECKED_FOR: AtomicI64 = AtomicI64::new(i64::MIN);

impl Envelope {
    /// Returns when the first gateway received the message, in nanoseconds since the Unix epoch.
    ///
    /// The time is accurate to a millisecond. The digits below that come from the message's ID, so
    /// that a time-series database does not merge the messages of one burst.
    #[must_use]
    pub fn arrival_nanos(&self) -> u64 {
        let derive = || nanos(unix_millis(self.received_at.into_std()), self.id);
        self.arrival.map_or_else(derive, NonZeroU64::get)
    }

    /// Makes the next arrival time follow a step of the system clock, even for an old message.
    pub fn recheck_system_clock() {
        CHECKED_FOR.store(i64::MIN, Ordering::Release);
    }

    /// Returns a part of this message. It has its own ID, and arrives in the same millisecond.
    #[must_use]
    pub fn part(&self, payload: Bytes) -> Self {
        let id = self.id.next_part();
        let millis = self.arrival_nanos() / NANOS_PER_MILLI;
        Self {
            payload,
            is_part: true,
            id,
            arrival: NonZeroU64::new(nanos(millis, id)),
            ..self.clone()
        }
    }

    /// Pins the arrival time, so that it no longer depends on `received_at`, the ID or the clock.
    pub fn pin_arrival(&mut self) {
        self.backdate_arrival(Duration::ZERO);
    }

    /// Makes a `timeout` count from the time at which the source stored the message, in nanoseconds
    /// since the Unix epoch. A time in the future has no effect.
    pub fn set_storage_time(&mut self, unix_nanos: u64) {
        // The spool would otherwise derive the arrival from the age.
        self.pin_arrival();
        let millis = self.arrival_nanos() / NANOS_PER_MILLI;
        self.prior_age = Duration::from_millis(millis.saturating_sub(unix_nanos / NANOS_PER_MILLI));
    }

    /// Pins the arrival time at `age` before `received_at`, unless it is already pinned.
    pub fn backdate_arrival(&mut self, age: Duration) {
        if self.arrival.is_none() {
            let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
            self.arrival = NonZeroU64::new(self.arrival_nanos().saturating_sub(age));
        }
    }
}

const fn nanos(millis: u64, id: MessageId) -> u64 {
    let number = id.into_parts().1 % NANOS_PER_MILLI;
    millis
        .saturating_mul(NANOS_PER_MILLI)
        .saturating_add(number)
}

/// Converts an instant to milliseconds since the Unix epoch.
#[expect(
    clippy::disallowed_methods,
    reason = "the system clock does not follow tokio's virtual time"
)]
fn unix_millis(at: Instant) -> u64 {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    /// The Unix time of `ORIGIN`.
    static OFFSET: AtomicI64 = AtomicI64::new(0);

    let millis = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
    let since_origin = |at: Instant| match at.checked_duration_since(*ORIGIN) {
        Some(span) => millis(span),
        None => -millis(ORIGIN.duration_since(at)),
    };
    let at = since_origin(at);
    if at.abs_diff(CHECKED_FOR.load(Ordering::Acquire)) >= CHECK_INTERVAL {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        let offset = millis(wall.unwrap_or_default()) - since_origin(Instant::now());
        if offset.abs_diff(OFFSET.load(Ordering::Relaxed)) > TOLERANCE {
            OFFSET.store(offset, Ordering::Relaxed);
        }
        CHECKED_FOR.store(at, Ordering::Release);
    }
    u64::try_from(at.saturating_add(OFFSET.load(Ordering::Relaxed))).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::{Topic, WEIDA};

    #[test]
    fn messages_of_one_instant_get_distinct_times_near_the_system_clock() {
        let now = tokio::time::Instant::now();
        let message = |_| Envelope::new(Topic::new(&WEIDA, "t"), "".into(), now);
        let messages = (0..1000).map(message);
        let times: HashSet<u64> = messages.map(|message| message.arrival_nanos()).collect();
        assert_eq!(times.len(), 1000);
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        for time in times {
            assert!(wall.abs_diff(Duration::from_nanos(time)).as_secs() < 60);
        }
    }
}
