//! The clock of all stored expiry times. Changes of the system clock do not affect it.
//!
//! While the process runs, time advances with the monotonic clock. The gateway stores a
//! [`ClockReading`], from which the next start computes the downtime.
//!
//! A machine without a clock battery learns the downtime only when the network sets its clock. So
//! each timestamp has the number of its boot in its high bits, and that [`FirstStep`] moves the
//! timestamps of earlier boots into the past.

mod reading;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

pub use self::reading::{ClockReading, FirstStep};
use self::reading::{SystemClocks, YEAR_MILLIS, split, stamp, to_millis};

/// The interval of writes that nothing waits for. With the second that the store may take to sync
/// them, they are on disk within 30 s.
const WRITE_PERIOD: Duration = Duration::from_secs(29);

/// A mapping between [`Instant`]s and stored timestamps. Clones share it.
///
/// A timestamp is in milliseconds, so a duration can be added to it. Timestamps of different boots
/// cannot be compared or subtracted.
#[derive(Debug, Clone)]
pub struct StoreClock {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    start: Instant,
    /// The timestamp of `start`.
    millis: u64,
    stopped_at: u64,
    /// Notifies only of the first step.
    reading: watch::Sender<ClockReading>,
}

/// A stored time that the [`FirstStep`] may still make earlier.
#[derive(Debug, Clone)]
pub struct ProvisionalTime {
    clock: StoreClock,
    millis: u64,
}

impl ProvisionalTime {
    /// Returns the time as it is known now.
    #[must_use]
    pub fn instant(&self) -> Instant {
        self.clock.instant(self.millis)
    }

    /// Returns the timestamp.
    #[must_use]
    pub const fn millis(&self) -> u64 {
        self.millis
    }
}

impl Default for StoreClock {
    fn default() -> Self {
        Self::start(None)
    }
}

impl StoreClock {
    /// The interval at which the gateway stores a reading.
    pub const SAVE_INTERVAL: Duration = WRITE_PERIOD.saturating_mul(2);

    /// Starts a clock that continues from the previous run's `last` reading. Without one, it starts
    /// at the system time.
    #[must_use]
    pub fn start(last: Option<ClockReading>) -> Self {
        Self::new(last, SystemClocks::read())
    }

    /// Like [`start`](Self::start), for a gateway that takes over the store of a cluster. A
    /// failover hides no downtime, so a later step of the system clock ages nothing.
    #[must_use]
    pub fn take_over(last: Option<ClockReading>) -> Self {
        let clock = Self::start(last);
        clock
            .shared
            .reading
            .send_modify(ClockReading::confirm_downtime);
        clock
    }

    /// Like [`start`](Self::start), after a reboot with the system clock at `wall` milliseconds.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn boot_at(last: Option<ClockReading>, wall: u64) -> Self {
        Self::new(last, SystemClocks { wall, uptime: None })
    }

    fn new(last: Option<ClockReading>, system: SystemClocks) -> Self {
        let saved_at = last.as_ref().map(ClockReading::timestamp);
        let reading = match last {
            Some(last) => last.resume(system),
            None => ClockReading::first(system),
        };
        let millis = reading.timestamp();
        let (boot, saved_at) = split(saved_at.unwrap_or(millis));
        let next_save = saved_at + to_millis(Self::SAVE_INTERVAL);
        let shared = Arc::new(Shared {
            start: Instant::now(),
            millis,
            stopped_at: stamp(boot, next_save.min(split(millis).1)),
            reading: watch::Sender::new(reading),
        });
        Self { shared }
    }

    /// Reads the system clock, and returns its first step if it has just happened. Call this about
    /// once a second.
    #[must_use]
    pub fn check(&self) -> Option<FirstStep> {
        self.observe(SystemClocks::read())
    }

    /// Like [`check`](Self::check), with the system clock at `wall` milliseconds.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn check_at(&self, wall: u64) -> Option<FirstStep> {
        self.observe(SystemClocks { wall, uptime: None })
    }

    fn observe(&self, system: SystemClocks) -> Option<FirstStep> {
        let (_, at) = split(self.millis(Instant::now()));
        let mut step = None;
        self.shared.reading.send_if_modified(|reading| {
            let was_provisional = reading.is_provisional();
            step = reading.observe(at, system);
            was_provisional != reading.is_provisional()
        });
        step
    }

    /// Returns the reading of the last [`check`](Self::check), for the next start.
    #[must_use]
    pub fn reading(&self) -> ClockReading {
        self.shared.reading.borrow().clone()
    }

    /// Returns the timestamp of `at`.
    #[must_use]
    pub fn millis(&self, at: Instant) -> u64 {
        let (boot, start) = split(self.shared.millis);
        let millis = match at.checked_duration_since(self.shared.start) {
            Some(after) => start.saturating_add(to_millis(after)),
            None => start.saturating_sub(to_millis(self.shared.start - at)),
        };
        stamp(boot, millis)
    }

    /// Returns the `Instant` of a timestamp, between the start of the clock and a century later. A
    /// message that expired during the downtime is therefore expired at once.
    #[must_use]
    pub fn instant(&self, millis: u64) -> Instant {
        let after = self.since_start(millis).max(0).unsigned_abs();
        self.shared.start + Duration::from_millis(after.min(100 * YEAR_MILLIS))
    }

    /// Returns how long before `now` a timestamp is, or zero if it is later.
    #[must_use]
    pub fn age(&self, millis: u64, now: Instant) -> Duration {
        let age = self.since_start(self.millis(now)) - self.since_start(millis);
        Duration::from_millis(age.max(0).unsigned_abs())
    }

    fn since_start(&self, millis: u64) -> i64 {
        let (_, start) = split(self.shared.millis);
        self.corrected(millis).saturating_sub(start.cast_signed())
    }

    /// Returns the milliseconds of a timestamp on the scale of this boot.
    fn corrected(&self, timestamp: u64) -> i64 {
        self.shared.reading.borrow().corrected(timestamp)
    }

    /// Returns when the clock started.
    #[must_use]
    pub fn started_at(&self) -> Instant {
        self.shared.start
    }

    /// Returns the latest timestamp at which the previous run can have stopped.
    #[must_use]
    pub fn stopped_at(&self) -> u64 {
        self.shared.stopped_at
    }

    /// Returns a handle to a timestamp whose `Instant` may still change, and otherwise `None`.
    #[must_use]
    pub fn provisional(&self, millis: u64) -> Option<ProvisionalTime> {
        let is_earlier_boot = split(millis).0 < split(self.shared.millis).0;
        (is_earlier_boot && !self.is_settled()).then(|| ProvisionalTime {
            clock: self.clone(),
            millis,
        })
    }

    /// Returns whether no time is [provisional](Self::provisional).
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.shared.reading.borrow().is_provisional()
    }

    /// Waits until no time is [provisional](Self::provisional). That may never happen.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn settled(&self) {
        let mut readings = self.shared.reading.subscribe();
        // `self` owns the sender, so the channel stays open.
        drop(readings.wait_for(|reading| !reading.is_provisional()).await);
    }

    /// Returns how far the system clock is behind that of the boot in which a
    /// [provisional](Self::provisional) timestamp was taken. Returns zero for other timestamps.
    #[must_use]
    pub fn lag(&self, millis: u64) -> Duration {
        if self.provisional(millis).is_none() {
            return Duration::ZERO;
        }
        Duration::from_millis(self.shared.reading.borrow().lag())
    }

    /// Applies [`FirstStep::repair_arrival`] for all steps that are known.
    #[must_use]
    pub fn repair_arrival(&self, received_at: u64, nanos: u64) -> u64 {
        let reading = self.shared.reading.borrow();
        let steps = reading.steps().iter();
        steps.fold(nanos, |nanos, step| step.repair_arrival(received_at, nanos))
    }

    /// Converts a timestamp to milliseconds since the Unix epoch, for display.
    #[must_use]
    pub fn unix_millis(&self, millis: u64) -> u64 {
        let lag = to_millis(self.lag(millis));
        let offset = self.shared.reading.borrow().offset();
        // Whole seconds keep the result stable between two calls.
        let unix = self.corrected(millis) + offset / 1000 * 1000;
        unix.max(0).unsigned_abs() + lag
    }

    /// Returns the next time for writes that may wait 30 s. It is the same for all writers and for
    /// the clock's own reading, so that they share a sync.
    #[must_use]
    pub fn next_lazy_write(&self, now: Instant) -> Instant {
        self.next_multiple(WRITE_PERIOD, now)
    }

    /// Returns the next time at which a reading is due.
    #[must_use]
    pub fn next_save(&self, now: Instant) -> Instant {
        self.next_multiple(Self::SAVE_INTERVAL, now)
    }

    fn next_multiple(&self, period: Duration, now: Instant) -> Instant {
        let elapsed = now.saturating_duration_since(self.shared.start).as_secs();
        let period = period.as_secs();
        self.shared.start + Duration::from_secs((elapsed / period + 1) * period)
    }
}
