//! Limits a listener's connections per address and per principal, and throttles failed logins.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_bridge::Principal;
use weida_bridge::handshake::{HandshakeLimiter, HandshakePermit};

use crate::amqp10::config::ListenerSettings;

/// The number of failed logins per address and minute at which further logins are rejected
/// unchecked.
const MAX_FAILURES: u32 = 10;
/// The number of protocol violations per address and minute at which the address is banned for a
/// minute.
const MAX_VIOLATIONS: u32 = 20;
/// The burst size of the accept rate limit, as time at the configured rate.
const BURST: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);
/// The maximum number of addresses whose failures are tracked.
const MAX_TRACKED_ADDRESSES: usize = 16_384;

/// The connection limits of one listener.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    addresses: Arc<KeyedLimiter<IpAddr>>,
    principals: Arc<KeyedLimiter<Principal>>,
    handshakes: Arc<HandshakeLimiter>,
    failures: Mutex<HashMap<IpAddr, FailureWindow>>,
    violations: Mutex<HashMap<IpAddr, FailureWindow>>,
}

#[derive(Debug)]
struct FailureWindow {
    since: Instant,
    count: u32,
}

impl ConnectionLimiter {
    pub(crate) fn new(config: &ListenerSettings) -> Self {
        Self {
            addresses: KeyedLimiter::new(config.limits.max_connections_per_ip.get()),
            principals: KeyedLimiter::new(config.options.amqp.max_connections_per_principal.get()),
            handshakes: HandshakeLimiter::new(config.max_handshakes),
            failures: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    /// Acquires a connection permit for an IP address. Returns `None` at the limit.
    pub(super) fn acquire_for_address(&self, ip: IpAddr) -> Option<ConnectionPermit<IpAddr>> {
        self.addresses.try_acquire(limit_key(ip))
    }

    /// Acquires a connection permit for a principal. Returns `None` at the limit.
    pub(super) fn acquire_for_principal(
        &self,
        principal: &Principal,
    ) -> Option<ConnectionPermit<Principal>> {
        self.principals.try_acquire(principal.clone())
    }

    /// Waits for a permit to start a handshake.
    pub(super) async fn acquire_handshake(&self) -> Option<HandshakePermit> {
        self.handshakes.acquire().await
    }

    /// Returns whether a login attempt from `ip` may be checked.
    pub(super) fn may_log_in(&self, ip: IpAddr, now: Instant) -> bool {
        let failures = self.failures.lock();
        let window = failures.get(&limit_key(ip));
        !window.is_some_and(|window| window.count >= MAX_FAILURES && window.is_current(now))
    }

    pub(super) fn login_failed(&self, ip: IpAddr, now: Instant) {
        record_failure(&mut self.failures.lock(), ip, now);
    }

    /// Records a protocol violation. Loopback is never banned, because all clients of a local proxy
    /// share that address.
    pub(super) fn record_violation(&self, ip: IpAddr, now: Instant) {
        if !ip.to_canonical().is_loopback()
            && let Some(window) = record_failure(&mut self.violations.lock(), ip, now)
            && window.count == MAX_VIOLATIONS
        {
            // Restart the window, so that the ban lasts a full minute.
            window.since = now;
        }
    }

    pub(super) fn is_banned(&self, ip: IpAddr, now: Instant) -> bool {
        let violations = self.violations.lock();
        let window = violations.get(&limit_key(ip));
        window.is_some_and(|window| window.count >= MAX_VIOLATIONS && window.is_current(now))
    }
}

/// Counts a failure for `ip`. Returns `None` if the table is full.
fn record_failure(
    windows: &mut HashMap<IpAddr, FailureWindow>,
    ip: IpAddr,
    now: Instant,
) -> Option<&mut FailureWindow> {
    if windows.len() >= MAX_TRACKED_ADDRESSES {
        windows.retain(|_, window| window.is_current(now));
    }
    if windows.len() >= MAX_TRACKED_ADDRESSES {
        return None;
    }
    let fresh = || FailureWindow {
        since: now,
        count: 0,
    };
    let window = windows.entry(limit_key(ip)).or_insert_with(fresh);
    if !window.is_current(now) {
        *window = fresh();
    }
    window.count = window.count.saturating_add(1);
    Some(window)
}

/// Counts an accepted connection, and returns how long to pause before the next accept. `due` is
/// the time by which all connections so far would have arrived at the configured rate.
pub(super) fn accept_delay(due: &mut Instant, per_second: u32, now: Instant) -> Option<Duration> {
    *due = now.max(*due) + Duration::from_secs(1) / per_second.max(1);
    due.checked_duration_since(now + BURST)
}

impl FailureWindow {
    fn is_current(&self, now: Instant) -> bool {
        now < self.since + MINUTE
    }
}

/// Returns the key that limits apply to: an IPv4 address, or the /64 prefix of an IPv6 address.
fn limit_key(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::from([a, b, c, d, 0, 0, 0, 0])
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// A counting semaphore per key.
#[derive(Debug)]
struct KeyedLimiter<K> {
    limit: usize,
    counts: Mutex<HashMap<K, usize>>,
}

/// A permit that is released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit<K: Eq + Hash> {
    limiter: Arc<KeyedLimiter<K>>,
    key: K,
}

impl<K: Eq + Hash + Clone> KeyedLimiter<K> {
    fn new(limit: usize) -> Arc<Self> {
        let counts = Mutex::new(HashMap::new());
        Arc::new(Self { limit, counts })
    }

    fn try_acquire(self: &Arc<Self>, key: K) -> Option<ConnectionPermit<K>> {
        let mut counts = self.counts.lock();
        let count = counts.entry(key.clone()).or_default();
        if *count >= self.limit {
            return None;
        }
        *count += 1;
        let limiter = Arc::clone(self);
        Some(ConnectionPermit { limiter, key })
    }
}

impl<K: Eq + Hash> Drop for ConnectionPermit<K> {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Count;

    use super::*;

    fn test_limiter() -> ConnectionLimiter {
        let mut config = ListenerSettings::new("amqp");
        config.limits.max_connections_per_ip = Count::new(2);
        config.options.amqp.max_connections_per_principal = Count::new(1);
        ConnectionLimiter::new(&config)
    }

    #[test]
    fn connections_are_limited_per_address_and_principal() {
        let limiter = test_limiter();
        let (one, other) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2]));
        let first = limiter.acquire_for_address(one);
        let _second = limiter.acquire_for_address(one).unwrap();
        assert!(limiter.acquire_for_address(one).is_none());
        assert!(limiter.acquire_for_address(other).is_some());
        drop(first);
        assert!(limiter.acquire_for_address(one).is_some());
        let ann = Principal::user("ann");
        let permit = limiter.acquire_for_principal(&ann).unwrap();
        assert!(limiter.acquire_for_principal(&ann).is_none());
        assert!(
            limiter
                .acquire_for_principal(&Principal::user("bob"))
                .is_some()
        );
        drop(permit);
        assert!(limiter.acquire_for_principal(&ann).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn failed_logins_are_throttled_per_address() {
        let limiter = test_limiter();
        let (bad, good) = (IpAddr::from([192, 0, 2, 7]), IpAddr::from([192, 0, 2, 8]));
        let now = Instant::now();
        for _ in 0..MAX_FAILURES {
            assert!(limiter.may_log_in(bad, now));
            limiter.login_failed(bad, now);
        }
        assert!(!limiter.may_log_in(bad, now) && limiter.may_log_in(good, now));
        assert!(limiter.may_log_in(bad, now + MINUTE));
        limiter.login_failed(bad, now + MINUTE);
        assert!(limiter.may_log_in(bad, now + MINUTE), "the count restarts");
    }

    #[tokio::test(start_paused = true)]
    async fn violations_ban_an_address_for_a_minute() {
        let (limiter, start) = (test_limiter(), Instant::now());
        let (remote, local) = (IpAddr::from([192, 0, 2, 7]), IpAddr::from([127, 0, 0, 1]));
        let at = |second: u32| start + Duration::from_secs(second.into());
        for second in 1..=MAX_VIOLATIONS {
            assert!(!limiter.is_banned(remote, at(second)));
            limiter.record_violation(remote, at(second));
            limiter.record_violation(local, at(second));
        }
        assert!(!limiter.is_banned(local, at(MAX_VIOLATIONS)));
        assert!(limiter.is_banned(remote, at(MAX_VIOLATIONS + 59)));
        assert!(!limiter.is_banned(remote, at(MAX_VIOLATIONS + 60)));
    }
}
