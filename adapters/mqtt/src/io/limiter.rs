//! Connection admission: rate limits, connections per address, failed logins and bans.
//!
//! All tables are keyed by address and bounded. A takeover ban applies to one address and one
//! client ID, so an attacker cannot lock other hosts out of a client ID.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::token_bucket::TokenBucket;
use crate::config::Limits;

/// Maximum number of tracked addresses. Beyond it, new addresses are rejected.
const MAX_ADDRESSES: usize = 65_536;
/// Maximum number of tracked (address, name) pairs.
const MAX_PAIRS: usize = 16_384;
/// An address is banned for a minute after this many protocol violations within a minute.
const MAX_VIOLATIONS: u32 = 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Admission control shared by all MQTT listeners.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limits: ArcSwap<Limits>,
    exempts_loopback: bool,
    state: Mutex<LimiterState>,
}

#[derive(Debug, Default)]
struct LimiterState {
    rate_bucket: Option<TokenBucket>,
    addresses: HashMap<IpAddr, AddressState>,
    /// Failed logins per user and address.
    users: HashMap<(IpAddr, Box<str>), FailureCounter>,
    /// Takeover bans per address and client ID.
    banned_client_ids: HashMap<(IpAddr, Box<str>), Instant>,
}

#[derive(Debug)]
struct AddressState {
    connections: usize,
    rate_bucket: TokenBucket,
    login_failures: FailureCounter,
    violations: FailureCounter,
}

/// The failures within a minute, and the resulting ban.
#[derive(Debug, Default)]
struct FailureCounter {
    since: Option<Instant>,
    count: u32,
    banned_until: Option<Instant>,
}

/// The reason for rejecting a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitError {
    /// Too many new connections: 0x9F.
    Rate,
    /// Too many connections of this address: 0x97.
    PerAddress,
    /// Banned: 0x8A.
    Banned,
}

/// Counts one connection against its address until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    ip: Option<IpAddr>,
}

impl ConnectionLimiter {
    pub(crate) fn new(limits: Limits, exempts_loopback: bool) -> Arc<Self> {
        Arc::new(Self {
            limits: ArcSwap::from_pointee(limits),
            exempts_loopback,
            state: Mutex::default(),
        })
    }

    /// Replaces the limits for future connections. Existing bans remain.
    pub(crate) fn set_limits(&self, limits: Limits) {
        let rate = limits.new_connections_per_second_per_ip.as_u32();
        let (before, now) = (self.limits.swap(Arc::new(limits)), Instant::now());
        let mut state = self.state.lock();
        state.rate_bucket = None;
        if before.new_connections_per_second_per_ip.as_u32() != rate {
            for address in state.addresses.values_mut() {
                address.rate_bucket = full_bucket(rate, now);
            }
        }
    }

    /// Returns how long the accept loop should leave new connections in the kernel's backlog. Only
    /// admitted connections count, so a host that is rejected repeatedly cannot block others.
    pub(crate) fn accept_delay(&self, now: Instant) -> Option<Duration> {
        let rate = self.limits.load().new_connections_per_second.as_u32();
        let mut state = self.state.lock();
        state
            .rate_bucket
            .get_or_insert_with(|| full_bucket(rate, now))
            .wait(1, now)
    }

    /// Admits and counts a connection from `ip`.
    ///
    /// # Errors
    ///
    /// Fails if the address is banned or a limit is reached.
    pub(crate) fn admit(
        self: &Arc<Self>,
        ip: IpAddr,
        now: Instant,
    ) -> Result<ConnectionPermit, LimitError> {
        let permit = |ip| ConnectionPermit {
            limiter: Arc::clone(self),
            ip,
        };
        let global_bucket =
            || full_bucket(self.limits.load().new_connections_per_second.as_u32(), now);
        let rate = self
            .limits
            .load()
            .new_connections_per_second_per_ip
            .as_u32();
        let mut state = self.state.lock();
        let state = &mut *state;
        let Some(ip) = self.limit_key(ip) else {
            state
                .rate_bucket
                .get_or_insert_with(global_bucket)
                .charge(1, now);
            return Ok(permit(None));
        };
        if state.addresses.len() >= MAX_ADDRESSES && !state.addresses.contains_key(&ip) {
            state.addresses.retain(|_, address| !address.is_idle(now));
            if state.addresses.len() >= MAX_ADDRESSES {
                return Err(LimitError::Rate);
            }
        }
        let address = state.addresses.entry(ip).or_insert_with(|| AddressState {
            connections: 0,
            rate_bucket: full_bucket(rate, now),
            login_failures: FailureCounter::default(),
            violations: FailureCounter::default(),
        });
        if address.login_failures.is_banned(now) || address.violations.is_banned(now) {
            return Err(LimitError::Banned);
        }
        if address.rate_bucket.wait(1, now).is_some() {
            return Err(LimitError::Rate);
        }
        address.rate_bucket.charge(1, now);
        if address.connections >= self.limits.load().max_connections_per_ip.get() {
            return Err(LimitError::PerAddress);
        }
        address.connections += 1;
        state
            .rate_bucket
            .get_or_insert_with(global_bucket)
            .charge(1, now);
        Ok(permit(Some(ip)))
    }

    /// Returns whether neither the address nor the user is banned.
    pub(crate) fn may_log_in(&self, ip: IpAddr, user: Option<&str>, now: Instant) -> bool {
        let Some(ip) = self.limit_key(ip) else {
            return true;
        };
        let state = self.state.lock();
        let banned = |failures: &FailureCounter| failures.is_banned(now);
        let user = user.and_then(|user| state.users.get(&(ip, user.into())));
        !(state
            .addresses
            .get(&ip)
            .is_some_and(|address| banned(&address.login_failures))
            || user.is_some_and(banned))
    }

    pub(crate) fn login_failed(&self, ip: IpAddr, user: Option<&str>, now: Instant) {
        let Some(ip) = self.limit_key(ip) else { return };
        let ban = self.limits.load().login_ban.get();
        let mut state = self.state.lock();
        if let Some(address) = state.addresses.get_mut(&ip) {
            address.login_failures.record(
                self.limits.load().login_failures_per_ip.as_u32(),
                ban,
                now,
            );
        }
        if let Some(user) = user {
            if state.users.len() >= MAX_PAIRS {
                state.users.retain(|_, failures| !failures.is_idle(now));
            }
            if state.users.len() < MAX_PAIRS {
                let failures = state.users.entry((ip, user.into())).or_default();
                failures.record(
                    self.limits.load().login_failures_per_user.as_u32(),
                    ban,
                    now,
                );
            }
        }
    }

    /// Temporarily bans `ip` from using `client_id`. Other addresses are not affected.
    pub(crate) fn ban_client_id(&self, ip: IpAddr, client_id: &str, now: Instant) {
        let Some(ip) = self.limit_key(ip) else { return };
        let mut state = self.state.lock();
        if state.banned_client_ids.len() >= MAX_PAIRS {
            state.banned_client_ids.retain(|_, until| *until > now);
        }
        if state.banned_client_ids.len() < MAX_PAIRS {
            state.banned_client_ids.insert(
                (ip, client_id.into()),
                now + self.limits.load().takeover_ban.get(),
            );
        }
    }

    pub(crate) fn is_client_id_banned(&self, ip: IpAddr, client_id: &str, now: Instant) -> bool {
        let Some(ip) = self.limit_key(ip) else {
            return false;
        };
        let until = self
            .state
            .lock()
            .banned_client_ids
            .get(&(ip, client_id.into()))
            .copied();
        until.is_some_and(|until| until > now)
    }

    /// Returns the address that limits apply to, or `None` if it is exempt. IPv6 addresses are
    /// grouped by /64.
    fn limit_key(&self, ip: IpAddr) -> Option<IpAddr> {
        let ip = ip.to_canonical();
        if ip.is_loopback() {
            return (!self.exempts_loopback).then_some(ip);
        }
        Some(match ip {
            IpAddr::V4(_) => ip,
            IpAddr::V6(v6) => {
                let [a, b, c, d, ..] = v6.segments();
                IpAddr::from([a, b, c, d, 0, 0, 0, 0])
            }
        })
    }
}

impl ConnectionPermit {
    /// Records that the client violated the protocol.
    pub(crate) fn record_violation(&self) {
        if let Some(ip) = self.ip
            && let Some(address) = self.limiter.state.lock().addresses.get_mut(&ip)
        {
            address
                .violations
                .record(MAX_VIOLATIONS, MINUTE, Instant::now());
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some(ip) = self.ip
            && let Some(address) = self.limiter.state.lock().addresses.get_mut(&ip)
        {
            address.connections -= 1;
        }
    }
}

impl AddressState {
    fn is_idle(&self, now: Instant) -> bool {
        self.connections == 0
            && self.login_failures.is_idle(now)
            && self.violations.is_idle(now)
            && self.rate_bucket.is_full(now)
    }
}

impl FailureCounter {
    fn is_banned(&self, now: Instant) -> bool {
        self.banned_until.is_some_and(|until| until > now)
    }

    fn is_idle(&self, now: Instant) -> bool {
        let stale = |at: Instant| now.saturating_duration_since(at) >= MINUTE;
        !self.is_banned(now) && self.since.is_none_or(stale)
    }

    fn record(&mut self, max: u32, ban: Duration, now: Instant) {
        if self.is_idle(now) {
            *self = Self {
                since: Some(now),
                count: 0,
                banned_until: None,
            };
        }
        self.count += 1;
        if self.count >= max {
            self.banned_until = Some(now + ban);
        }
    }
}

/// Returns a full bucket for a connection rate. It allows a burst of two seconds.
fn full_bucket(per_second: u32, now: Instant) -> TokenBucket {
    TokenBucket::new(per_second.into(), 2, now)
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Count;

    use super::*;

    const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    fn limiter(change: impl FnOnce(&mut Limits)) -> Arc<ConnectionLimiter> {
        let mut limits = Limits::default();
        change(&mut limits);
        ConnectionLimiter::new(limits, false)
    }

    #[tokio::test(start_paused = true)]
    async fn connections_per_address_are_limited() {
        let limiter = limiter(|limits| limits.max_connections_per_ip = Count::new(2));
        let now = Instant::now();
        let first = limiter.admit(REMOTE, now).unwrap();
        let _second = limiter.admit(REMOTE, now).unwrap();
        assert_eq!(
            limiter.admit(REMOTE, now).unwrap_err(),
            LimitError::PerAddress
        );
        drop(first);
        assert!(limiter.admit(REMOTE, now).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_rate_per_address_is_limited() {
        let limiter = limiter(|limits| limits.new_connections_per_second_per_ip = Count::new(20));
        let now = Instant::now();
        let passed = (0..100)
            .filter(|_| limiter.admit(REMOTE, now).is_ok())
            .count();
        assert_eq!(passed, 40, "a burst of two seconds");
        assert!(
            limiter
                .admit(REMOTE, now + Duration::from_millis(60))
                .is_ok()
        );
        let other = IpAddr::from([192, 0, 2, 8]);
        assert!(
            limiter.admit(other, now).is_ok(),
            "other addresses are not affected"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_cannot_exhaust_the_global_rate() {
        let limiter = limiter(|limits| {
            limits.new_connections_per_second = Count::new(100);
            limits.new_connections_per_second_per_ip = Count::new(20);
        });
        let now = Instant::now();
        for _ in 0..10_000 {
            assert_eq!(limiter.accept_delay(now), None);
            let _result: Result<ConnectionPermit, LimitError> = limiter.admit(REMOTE, now);
        }
        let others = (0..).map(|n: u32| IpAddr::from((n + (10 << 24)).to_be_bytes()));
        let admitted = others.take_while(|other| {
            limiter.accept_delay(now).is_none() && limiter.admit(*other, now).is_ok()
        });
        assert_eq!(
            admitted.count(),
            160,
            "a burst of 200, minus 40 used by the first address"
        );
        let delay = limiter.accept_delay(now).unwrap();
        assert!(delay <= Duration::from_millis(10));
        assert_eq!(limiter.accept_delay(now + delay), None);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_logins_ban_the_user_then_the_address() {
        let limiter = limiter(|_| {});
        let now = Instant::now();
        let _permit = limiter.admit(REMOTE, now).unwrap();
        for _ in 0..5 {
            assert!(limiter.may_log_in(REMOTE, Some("ann"), now));
            limiter.login_failed(REMOTE, Some("ann"), now);
        }
        assert!(!limiter.may_log_in(REMOTE, Some("ann"), now));
        assert!(limiter.may_log_in(REMOTE, Some("bob"), now));
        for _ in 0..5 {
            limiter.login_failed(REMOTE, Some("bob"), now);
        }
        assert!(!limiter.may_log_in(REMOTE, Some("cid"), now));
        assert_eq!(limiter.admit(REMOTE, now).unwrap_err(), LimitError::Banned);
        let later = now + Duration::from_secs(61);
        assert!(limiter.may_log_in(REMOTE, Some("ann"), later));
        assert!(limiter.admit(REMOTE, later).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn takeover_ban_applies_to_one_client_id_and_address() {
        let limiter = limiter(|_| {});
        let now = Instant::now();
        limiter.ban_client_id(REMOTE, "sensor-7", now);
        assert!(limiter.is_client_id_banned(REMOTE, "sensor-7", now));
        assert!(!limiter.is_client_id_banned(REMOTE, "sensor-8", now));
        assert!(!limiter.is_client_id_banned(IpAddr::from([192, 0, 2, 8]), "sensor-7", now));
        assert!(!limiter.is_client_id_banned(REMOTE, "sensor-7", now + Duration::from_secs(31)));
    }

    #[tokio::test(start_paused = true)]
    async fn loopback_is_exempt_only_if_configured() {
        let local = IpAddr::from([127, 0, 0, 1]);
        let now = Instant::now();
        let strict = limiter(|limits| limits.max_connections_per_ip = Count::new(1));
        let _one = strict.admit(local, now).unwrap();
        assert!(strict.admit(local, now).is_err());
        let exempt = ConnectionLimiter::new(Limits::clone(&strict.limits.load()), true);
        let permits: Vec<_> = (0..100)
            .map(|_| exempt.admit(local, now).unwrap())
            .collect();
        assert_eq!(permits.len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_of_addresses_is_bounded() {
        let limiter = limiter(|_| {});
        let now = Instant::now();
        for index in 0..MAX_ADDRESSES as u32 + 10 {
            let _result: Result<ConnectionPermit, LimitError> =
                limiter.admit(IpAddr::from(index.to_be_bytes()), now);
        }
        assert!(limiter.state.lock().addresses.len() <= MAX_ADDRESSES);
        let later = now + Duration::from_secs(5);
        assert!(
            limiter.admit(IpAddr::from([9, 9, 9, 9]), later).is_ok(),
            "idle addresses are evicted"
        );
    }
}
