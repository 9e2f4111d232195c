//! Sizes a link's credit so that messages finish before the broker's locks on them expire.
//!
//! Azure Service Bus locks each message that it sends. After the lock expires, it ignores the
//! outcome and delivers the message again. A link that takes more than the route can forward within
//! a lock therefore forwards the same messages over and over.
//!
//! The window starts at one message. If that has no lock, it opens fully. Otherwise it follows the
//! time that messages spend in the route. The end of a lock is given by the broker's clock, so it
//! can only tighten a limit that holds for the shortest lock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use crate::amqp10::codec::{Message, Value};
use crate::amqp10::routes::mapping::LOCKED_UNTIL;

/// How long a message may wait behind others. This keeps the destination busy during a round trip
/// to the broker.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(1500);
/// A lock outside these bounds shows that the clocks differ. Service Bus allows up to 5 minutes.
const PLAUSIBLE_LOCKS: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(310);
/// The lock to assume if the clocks differ.
const SHORT_LOCK: Duration = Duration::from_secs(5);
/// The window while a message is overdue. The route needs a second message to tell whether the
/// first one or the destination is at fault.
const STALLED_WINDOW: u32 = 2;

/// The broker's lock on an unsettled message.
#[derive(Debug, Clone, Copy)]
pub(super) struct MessageLock {
    arrived_at: Instant,
    duration: Duration,
    /// The number of unsettled messages when it arrived, including itself.
    depth: u32,
}

impl MessageLock {
    /// Returns the lock of a message that arrives behind `unsettled` others.
    pub(super) fn of(message: &Message, unsettled: usize, now: Instant) -> Option<Self> {
        let (Value::Timestamp(millis) | Value::Long(millis)) =
            message.message_annotations.get(LOCKED_UNTIL)?
        else {
            return None;
        };
        let until = Duration::from_millis(u64::try_from(*millis).unwrap_or_default());
        let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH);
        let remaining = until.saturating_sub(wall_clock.unwrap_or_default());
        Some(Self::new(remaining, unsettled, now))
    }

    fn new(remaining: Duration, unsettled: usize, now: Instant) -> Self {
        Self {
            arrived_at: now,
            duration: if PLAUSIBLE_LOCKS.contains(&remaining) {
                remaining
            } else {
                SHORT_LOCK
            },
            depth: u32::try_from(unsettled + 1).unwrap_or(u32::MAX),
        }
    }
}

/// The number of messages that a link may have unsettled.
#[derive(Debug)]
pub(super) struct Prefetch {
    window: u32,
    max: u32,
    has_locks: bool,
    /// The time that the destination needs for a message that does not wait behind others.
    latency: Duration,
    /// Whether a message became overdue after the last one finished.
    is_stalled: bool,
}

impl Prefetch {
    /// Creates a window of at most `max`, which opens fully unless the broker `may_lock` messages.
    pub(super) const fn new(max: u32, may_lock: bool) -> Self {
        Self {
            window: if may_lock { 1 } else { max },
            max,
            has_locks: false,
            latency: Duration::MAX,
            is_stalled: false,
        }
    }

    pub(super) const fn window(&self) -> u32 {
        self.window
    }

    /// Records the arrival of a message. Returns whether the window changed.
    pub(super) const fn on_delivery(&mut self, is_locked: bool) -> bool {
        self.has_locks |= is_locked;
        !self.has_locks && std::mem::replace(&mut self.window, self.max) != self.max
    }

    /// Records a finished message. Returns whether the link should release the `unsettled` others,
    /// because the destination has become too slow for them.
    pub(super) fn on_finished(
        &mut self,
        lock: MessageLock,
        unsettled: usize,
        now: Instant,
    ) -> bool {
        let took = now.saturating_duration_since(lock.arrived_at);
        self.is_stalled = false;
        if took < self.latency || (lock.depth, self.window) == (1, 1) {
            self.latency = took;
        }
        let allowed = (self.latency * 2 + MAX_QUEUE_TIME).min(lock.duration / 2);
        // The time in the route is proportional to the number of messages in it.
        let fitting = allowed.as_micros() * u128::from(lock.depth) / took.as_micros().max(1);
        let fitting = u32::try_from(fitting)
            .unwrap_or(u32::MAX)
            .clamp(1, self.max);
        if took > allowed {
            self.window = self.window.min(fitting);
        } else if self.window < fitting {
            self.window += 1;
        }
        took > allowed * 2 && unsettled > 2 * self.window as usize
    }

    /// Returns when to call [`on_overdue`](Self::on_overdue) if `oldest` is still unsettled.
    pub(super) fn deadline(&self, oldest: MessageLock) -> Option<Instant> {
        (!self.is_stalled).then(|| oldest.arrived_at + oldest.duration * 2 / 3)
    }

    /// Records that a lock is about to expire. Returns whether the link should release its
    /// `unsettled` messages. That happens at most once until a message finishes.
    pub(super) fn on_overdue(&mut self, unsettled: usize) -> bool {
        self.window = STALLED_WINDOW.min(self.max);
        self.is_stalled = true;
        unsettled > STALLED_WINDOW as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const LOCK: Duration = Duration::from_secs(6);

    /// Forwards 1000 messages to a destination that takes one at a time and needs `millis(number)`
    /// for each. Returns how many locks expired, and the final window.
    fn drain(apparent_lock: Duration, millis: impl Fn(u32) -> u64) -> (usize, u32) {
        let mut prefetch = Prefetch::new(128, true);
        let mut now = Instant::now();
        let mut held = VecDeque::new();
        let mut expired = 0;
        for number in 0..1000 {
            while held.len() < prefetch.window() as usize {
                held.push_back(MessageLock::new(apparent_lock, held.len(), now));
                prefetch.on_delivery(true);
            }
            now += Duration::from_millis(millis(number));
            let is_overdue = prefetch.deadline(held[0]).is_some_and(|at| at <= now);
            let mut releases = is_overdue && prefetch.on_overdue(held.len());
            let lock = held.pop_front().unwrap();
            expired += usize::from(now > lock.arrived_at + LOCK);
            releases |= prefetch.on_finished(lock, held.len(), now);
            if releases {
                held.clear();
            }
        }
        (expired, prefetch.window())
    }

    #[test]
    fn no_lock_expires_whatever_the_brokers_clock() {
        for apparent in [0, 3, 6, 66, 3606].map(Duration::from_secs) {
            for slow in [100, 1000] {
                assert_eq!(drain(apparent, |_| slow).0, 0, "{apparent:?} {slow}");
                let slows_down = |number| if number < 500 { 1 } else { slow };
                assert_eq!(drain(apparent, slows_down).0, 0, "{apparent:?} {slow}");
            }
            let speeds_up = |number| if number < 500 { 1000 } else { 1 };
            assert_eq!(drain(apparent, speeds_up), (0, 128), "{apparent:?}");
        }
        assert_eq!(drain(LOCK, |_| 3500), (0, 1));
    }

    #[test]
    fn slow_destination_that_takes_messages_in_parallel_gets_the_full_window() {
        let mut prefetch = Prefetch::new(128, true);
        let mut now = Instant::now();
        for _ in 0..10 {
            let lock = |depth| MessageLock::new(Duration::from_secs(60), depth, now);
            let locks = Vec::from_iter((0..prefetch.window() as usize).map(lock));
            now += Duration::from_secs(3);
            for lock in locks {
                assert!(!prefetch.on_finished(lock, 0, now));
            }
        }
        assert_eq!(prefetch.window(), 128);
    }

    #[test]
    fn first_message_without_a_lock_opens_the_window() {
        let mut prefetch = Prefetch::new(128, true);
        assert_eq!(prefetch.window(), 1);
        prefetch.on_delivery(false);
        assert_eq!(prefetch.window(), 128);
    }
}
