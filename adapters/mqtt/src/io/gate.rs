//! Who may knock: rates, connections per address, failed logins, bans. [mqtt 8.1]
//!
//! Everything is keyed by address, and the tables have caps of their own: a stranger can neither
//! grow them nor lock a key for others, because a takeover ban holds for one address and one key.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;

use crate::config::Limits;

/// Most addresses remembered; beyond it strangers are refused.
const MAX_ADDRESSES: usize = 65_536;
/// Most (address, label) pairs remembered.
const MAX_PAIRS: usize = 16_384;
/// Connections of one address that break a rule within a minute, after which it is banned for one. [gateway 14]
const MAX_VIOLATIONS: u32 = 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Admission control of one adapter.
#[derive(Debug)]
pub(crate) struct Gate {
    limits: ArcSwap<Limits>,
    exempts_loopback: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    arrivals: Option<Bucket>,
    addresses: HashMap<IpAddr, Address>,
    /// Failed logins per user and address.
    users: HashMap<(IpAddr, Box<str>), Strikes>,
    /// Takeover bans per key and address.
    banned_keys: HashMap<(IpAddr, Box<str>), Instant>,
}

#[derive(Debug)]
struct Address {
    connections: usize,
    arrivals: Bucket,
    strikes: Strikes,
    violations: Strikes,
}

/// Failures within a minute, and the ban they led to.
#[derive(Debug, Default)]
struct Strikes {
    since: Option<Instant>,
    count: u32,
    banned_until: Option<Instant>,
}

/// Why a connection is turned away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TurnedAway {
    /// Too many new connections: 0x9F.
    Rate,
    /// Too many connections of this address: 0x97.
    PerAddress,
    /// Banned: 0x8A.
    Banned,
}

/// One counted connection; dropped, it makes room again.
#[derive(Debug)]
pub(crate) struct Entered {
    gate: Arc<Gate>,
    ip: Option<IpAddr>,
}

impl Gate {
    pub(crate) fn new(limits: Limits, exempts_loopback: bool) -> Arc<Self> {
        Arc::new(Self {
            limits: ArcSwap::from_pointee(limits),
            exempts_loopback,
            state: Mutex::default(),
        })
    }

    /// Other limits, which hold for whoever comes from now on. Who is banned stays so.
    pub(crate) fn bound(&self, limits: Limits) {
        let rate = limits.new_connections_per_second_per_ip.as_u32();
        let (before, now) = (self.limits.swap(Arc::new(limits)), Instant::now());
        let mut state = self.lock();
        state.arrivals = None;
        if before.new_connections_per_second_per_ip.as_u32() != rate {
            for address in state.addresses.values_mut() {
                address.arrivals = Bucket::full(rate, now);
            }
        }
    }

    /// How long the accept loop leaves further connections in the kernel's backlog. Only those that [`enter`](Self::enter)
    /// let in count, so that one host that is turned away again and again keeps nobody else out.
    pub(crate) fn pause(&self, now: Instant) -> Option<Duration> {
        let rate = self.limits.load().new_connections_per_second.as_u32();
        let mut state = self.lock();
        state
            .arrivals
            .get_or_insert_with(|| Bucket::full(rate, now))
            .wait(now)
    }

    /// Counts a connection of `ip`.
    ///
    /// # Errors
    ///
    /// Says why it must be turned away; nothing is counted then.
    pub(crate) fn enter(self: &Arc<Self>, ip: IpAddr, now: Instant) -> Result<Entered, TurnedAway> {
        let entered = |ip| Entered {
            gate: Arc::clone(self),
            ip,
        };
        let all = || Bucket::full(self.limits.load().new_connections_per_second.as_u32(), now);
        let rate = self
            .limits
            .load()
            .new_connections_per_second_per_ip
            .as_u32();
        let mut state = self.lock();
        let state = &mut *state;
        let Some(ip) = self.counted(ip) else {
            state.arrivals.get_or_insert_with(all).charge(now);
            return Ok(entered(None));
        };
        if state.addresses.len() >= MAX_ADDRESSES && !state.addresses.contains_key(&ip) {
            state.addresses.retain(|_, address| !address.is_idle(now));
            if state.addresses.len() >= MAX_ADDRESSES {
                return Err(TurnedAway::Rate);
            }
        }
        let address = state.addresses.entry(ip).or_insert_with(|| Address {
            connections: 0,
            arrivals: Bucket::full(rate, now),
            strikes: Strikes::default(),
            violations: Strikes::default(),
        });
        if address.strikes.is_banned(now) || address.violations.is_banned(now) {
            return Err(TurnedAway::Banned);
        }
        if !address.arrivals.take(now) {
            return Err(TurnedAway::Rate);
        }
        if address.connections >= self.limits.load().max_connections_per_ip.get() {
            return Err(TurnedAway::PerAddress);
        }
        address.connections += 1;
        state.arrivals.get_or_insert_with(all).charge(now);
        Ok(entered(Some(ip)))
    }

    /// Whether this login may be tried at all.
    pub(crate) fn may_log_in(&self, ip: IpAddr, user: Option<&str>, now: Instant) -> bool {
        let Some(ip) = self.counted(ip) else {
            return true;
        };
        let state = self.lock();
        let banned = |strikes: &Strikes| strikes.is_banned(now);
        let user = user.and_then(|user| state.users.get(&(ip, user.into())));
        !(state.addresses.get(&ip).is_some_and(|a| banned(&a.strikes)) || user.is_some_and(banned))
    }

    pub(crate) fn login_failed(&self, ip: IpAddr, user: Option<&str>, now: Instant) {
        let Some(ip) = self.counted(ip) else { return };
        let ban = self.limits.load().login_ban.get();
        let mut state = self.lock();
        if let Some(address) = state.addresses.get_mut(&ip) {
            address
                .strikes
                .strike(self.limits.load().login_failures_per_ip.as_u32(), ban, now);
        }
        if let Some(user) = user {
            if state.users.len() >= MAX_PAIRS {
                state.users.retain(|_, strikes| !strikes.is_idle(now));
            }
            if state.users.len() < MAX_PAIRS {
                let strikes = state.users.entry((ip, user.into())).or_default();
                strikes.strike(
                    self.limits.load().login_failures_per_user.as_u32(),
                    ban,
                    now,
                );
            }
        }
    }

    /// Keeps `ip` away from `key` for a while; the owner at another address is not touched.
    pub(crate) fn ban_key(&self, ip: IpAddr, key: &str, now: Instant) {
        let Some(ip) = self.counted(ip) else { return };
        let mut state = self.lock();
        if state.banned_keys.len() >= MAX_PAIRS {
            state.banned_keys.retain(|_, until| *until > now);
        }
        if state.banned_keys.len() < MAX_PAIRS {
            state.banned_keys.insert(
                (ip, key.into()),
                now + self.limits.load().takeover_ban.get(),
            );
        }
    }

    pub(crate) fn is_key_banned(&self, ip: IpAddr, key: &str, now: Instant) -> bool {
        let Some(ip) = self.counted(ip) else {
            return false;
        };
        let until = self.lock().banned_keys.get(&(ip, key.into())).copied();
        until.is_some_and(|until| until > now)
    }

    /// The address that limits count by: an IPv6 client owns its /64; `None` = exempt.
    fn counted(&self, ip: IpAddr) -> Option<IpAddr> {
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

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entered {
    /// The connection ends because its client broke a rule of the protocol.
    pub(crate) fn violated(&self) {
        if let Some(ip) = self.ip
            && let Some(address) = self.gate.lock().addresses.get_mut(&ip)
        {
            address
                .violations
                .strike(MAX_VIOLATIONS, MINUTE, Instant::now());
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        if let Some(ip) = self.ip
            && let Some(address) = self.gate.lock().addresses.get_mut(&ip)
        {
            address.connections -= 1;
        }
    }
}

impl Address {
    fn is_idle(&self, now: Instant) -> bool {
        self.connections == 0
            && self.strikes.is_idle(now)
            && self.violations.is_idle(now)
            && self.arrivals.is_full(now)
    }
}

impl Strikes {
    fn is_banned(&self, now: Instant) -> bool {
        self.banned_until.is_some_and(|until| until > now)
    }

    fn is_idle(&self, now: Instant) -> bool {
        let stale = |at: Instant| now.saturating_duration_since(at) >= MINUTE;
        !self.is_banned(now) && self.since.is_none_or(stale)
    }

    fn strike(&mut self, max: u32, ban: Duration, now: Instant) {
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

/// A token bucket with room for two seconds.
#[derive(Debug)]
struct Bucket {
    per_second: f64,
    tokens: f64,
    at: Instant,
}

impl Bucket {
    fn full(per_second: u32, now: Instant) -> Self {
        let per_second = f64::from(per_second.max(1));
        Self {
            per_second,
            tokens: per_second * 2.0,
            at: now,
        }
    }

    /// Takes one token if there is one.
    fn take(&mut self, now: Instant) -> bool {
        let has = self.wait(now).is_none();
        if has {
            self.tokens -= 1.0;
        }
        has
    }

    /// Takes one token, on credit if there is none: the next one waits for it.
    fn charge(&mut self, now: Instant) {
        self.grow(now);
        self.tokens -= 1.0;
    }

    /// How long it takes until there is a token.
    fn wait(&mut self, now: Instant) -> Option<Duration> {
        self.grow(now);
        let missing = (self.tokens < 1.0).then_some(1.0 - self.tokens)?;
        Some(Duration::from_secs_f64(missing / self.per_second))
    }

    fn grow(&mut self, now: Instant) {
        let grown = now.saturating_duration_since(self.at).as_secs_f64() * self.per_second;
        self.tokens = (self.tokens + grown).min(self.per_second * 2.0);
        self.at = now;
    }

    fn is_full(&self, now: Instant) -> bool {
        let grown = now.saturating_duration_since(self.at).as_secs_f64() * self.per_second;
        self.tokens + grown >= self.per_second * 2.0
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Count;

    use super::*;

    const FAR: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    fn gate(change: impl FnOnce(&mut Limits)) -> Arc<Gate> {
        let mut limits = Limits::default();
        change(&mut limits);
        Gate::new(limits, false)
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_8_1_connections_per_address_are_bounded_and_given_back() {
        let gate = gate(|limits| limits.max_connections_per_ip = Count::new(2));
        let now = Instant::now();
        let first = gate.enter(FAR, now).unwrap();
        let _second = gate.enter(FAR, now).unwrap();
        assert_eq!(gate.enter(FAR, now).unwrap_err(), TurnedAway::PerAddress);
        drop(first);
        assert!(gate.enter(FAR, now).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_8_1_arrivals_of_one_address_are_paced() {
        let gate = gate(|limits| limits.new_connections_per_second_per_ip = Count::new(20));
        let now = Instant::now();
        let passed = (0..100).filter(|_| gate.enter(FAR, now).is_ok()).count();
        assert_eq!(passed, 40, "a burst of two seconds");
        assert!(gate.enter(FAR, now + Duration::from_millis(60)).is_ok());
        let other = IpAddr::from([192, 0, 2, 8]);
        assert!(
            gate.enter(other, now).is_ok(),
            "other addresses are not affected"
        );
    }

    /// What is turned away for its address costs the others nothing; what is let in counts for all.
    #[tokio::test(start_paused = true)]
    async fn mqtt_8_1_one_address_cannot_use_up_the_common_rate() {
        let gate = gate(|limits| limits.new_connections_per_second = Count::new(100));
        let now = Instant::now();
        for _ in 0..10_000 {
            assert_eq!(gate.pause(now), None);
            let _turned_away: Result<Entered, TurnedAway> = gate.enter(FAR, now);
        }
        let others = (0..).map(|n: u32| IpAddr::from((n + (10 << 24)).to_be_bytes()));
        let let_in =
            others.take_while(|other| gate.pause(now).is_none() && gate.enter(*other, now).is_ok());
        assert_eq!(let_in.count(), 160, "a burst of 200, of which one had 40");
        let soon = gate.pause(now).unwrap();
        assert!(soon <= Duration::from_millis(10));
        assert_eq!(gate.pause(now + soon), None);
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_8_1_failed_logins_ban_the_user_then_the_address() {
        let gate = gate(|_| {});
        let now = Instant::now();
        let _in = gate.enter(FAR, now).unwrap();
        for _ in 0..5 {
            assert!(gate.may_log_in(FAR, Some("ann"), now));
            gate.login_failed(FAR, Some("ann"), now);
        }
        assert!(!gate.may_log_in(FAR, Some("ann"), now));
        assert!(gate.may_log_in(FAR, Some("bob"), now));
        for _ in 0..5 {
            gate.login_failed(FAR, Some("bob"), now);
        }
        assert!(!gate.may_log_in(FAR, Some("cid"), now));
        assert_eq!(gate.enter(FAR, now).unwrap_err(), TurnedAway::Banned);
        let later = now + Duration::from_secs(61);
        assert!(gate.may_log_in(FAR, Some("ann"), later));
        assert!(gate.enter(FAR, later).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_4_7_a_takeover_ban_holds_for_one_key_and_one_address() {
        let gate = gate(|_| {});
        let now = Instant::now();
        gate.ban_key(FAR, "sensor-7", now);
        assert!(gate.is_key_banned(FAR, "sensor-7", now));
        assert!(!gate.is_key_banned(FAR, "sensor-8", now));
        assert!(!gate.is_key_banned(IpAddr::from([192, 0, 2, 8]), "sensor-7", now));
        assert!(!gate.is_key_banned(FAR, "sensor-7", now + Duration::from_secs(31)));
    }

    #[tokio::test(start_paused = true)]
    async fn loopback_is_exempt_only_when_the_configuration_says_so() {
        let local = IpAddr::from([127, 0, 0, 1]);
        let now = Instant::now();
        let strict = gate(|limits| limits.max_connections_per_ip = Count::new(1));
        let _one = strict.enter(local, now).unwrap();
        assert!(strict.enter(local, now).is_err());
        let exempt = Gate::new(Limits::clone(&strict.limits.load()), true);
        let held: Vec<_> = (0..100)
            .map(|_| exempt.enter(local, now).unwrap())
            .collect();
        assert_eq!(held.len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_of_addresses_is_bounded() {
        let gate = gate(|_| {});
        let now = Instant::now();
        for at in 0..MAX_ADDRESSES as u32 + 10 {
            let _entered: Result<Entered, TurnedAway> =
                gate.enter(IpAddr::from(at.to_be_bytes()), now);
        }
        assert!(gate.lock().addresses.len() <= MAX_ADDRESSES);
        let later = now + Duration::from_secs(5);
        assert!(
            gate.enter(IpAddr::from([9, 9, 9, 9]), later).is_ok(),
            "idle addresses are evicted"
        );
    }
}
