//! Throttles invalid tokens per address, or per user on the Unix socket.
//!
//! After ten failures within a minute, the caller gets 429 until that minute has passed. A request
//! without a token gets 401 and is not counted, so a probe without a token cannot lock others out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of invalid tokens per key within [`WINDOW`].
pub(super) const MAX_FAILURES: u32 = 10;
/// Period over which failures are counted.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of tracked keys. Further keys are not tracked until a window expires: tokens are
/// long, so bounding memory matters more.
const MAX_KEYS: usize = 1024;

/// The key under which failures are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ThrottleKey {
    Address(IpAddr),
    /// A local user on the Unix socket.
    User(u32),
}

impl ThrottleKey {
    pub(super) const fn address(address: IpAddr) -> Self {
        Self::Address(address.to_canonical())
    }
}

/// Counts of recent authentication failures.
#[derive(Debug, Default)]
pub(super) struct AuthThrottle(Mutex<HashMap<ThrottleKey, FailureWindow>>);

#[derive(Debug)]
struct FailureWindow {
    since: Instant,
    count: u32,
}

impl AuthThrottle {
    /// Returns whether `key` has exceeded the failure limit.
    pub(super) fn is_throttled(&self, key: ThrottleKey, now: Instant) -> bool {
        let windows = self.0.lock();
        windows.get(&key).is_some_and(|window| {
            window.count >= MAX_FAILURES && now.saturating_duration_since(window.since) < WINDOW
        })
    }

    /// Records one invalid token.
    pub(super) fn record_failure(&self, key: ThrottleKey, now: Instant) {
        let mut windows = self.0.lock();
        let is_expired =
            |window: &FailureWindow| now.saturating_duration_since(window.since) >= WINDOW;
        if windows.len() >= MAX_KEYS && !windows.contains_key(&key) {
            windows.retain(|_, window| !is_expired(window));
            if windows.len() >= MAX_KEYS {
                return;
            }
        }
        let window = windows.entry(key).or_insert(FailureWindow {
            since: now,
            count: 0,
        });
        if is_expired(window) {
            *window = FailureWindow {
                since: now,
                count: 0,
            };
        }
        window.count = window.count.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ten_failures_throttle_an_address_for_a_minute() {
        let throttle = AuthThrottle::default();
        let [one, two] = [1, 2].map(|last| ThrottleKey::address([192, 0, 2, last].into()));
        let start = Instant::now();
        for _ in 0..MAX_FAILURES {
            assert!(!throttle.is_throttled(one, start));
            throttle.record_failure(one, start);
        }
        assert!(throttle.is_throttled(one, start));
        assert!(
            !throttle.is_throttled(two, start),
            "other addresses are not throttled"
        );
        let later = start + WINDOW;
        assert!(!throttle.is_throttled(one, later));
        throttle.record_failure(one, later);
        assert!(
            !throttle.is_throttled(one, later),
            "a new window restarts the count"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failure_table_is_bounded() {
        let throttle = AuthThrottle::default();
        let now = Instant::now();
        let key = |index: usize| ThrottleKey::User(u32::try_from(index).unwrap());
        for index in 0..MAX_KEYS * 2 {
            throttle.record_failure(key(index), now);
        }
        assert_eq!(throttle.0.lock().len(), MAX_KEYS);
        let later = now + WINDOW;
        throttle.record_failure(key(MAX_KEYS * 3), later);
        assert_eq!(throttle.0.lock().len(), 1, "expired entries are evicted");
    }
}
