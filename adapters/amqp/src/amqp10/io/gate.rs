//! How many connections there may be, of whom, and how often a login may fail. [amqp 10] [amqp 11]

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::Principal;
use weida_bridge::newcomers::{Newcomer, Newcomers};

use crate::amqp10::config::ListenerSettings;

/// Failed logins of one address within a minute, beyond which its logins are not looked at.
const MAX_FAILURES: u32 = 10;
/// Connections of one address that break a rule within a minute, after which it is banned for one. [gateway 14]
const MAX_VIOLATIONS: u32 = 20;
/// The new connections of so long a time may come at once.
const BURST: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);
/// Addresses with failed logins that are remembered.
const MAX_REMEMBERED: usize = 16_384;

/// Counts the connections of one listener.
#[derive(Debug)]
pub(crate) struct Gate {
    addresses: Arc<Places<IpAddr>>,
    principals: Arc<Places<Principal>>,
    newcomers: Arc<Newcomers>,
    failures: Mutex<HashMap<IpAddr, Failures>>,
    violations: Mutex<HashMap<IpAddr, Failures>>,
}

#[derive(Debug)]
struct Failures {
    since: Instant,
    count: u32,
}

impl Gate {
    pub(crate) fn new(config: &ListenerSettings) -> Self {
        Self {
            addresses: Places::new(config.limits.max_connections_per_ip.get()),
            principals: Places::new(config.options.amqp.max_connections_per_principal.get()),
            newcomers: Newcomers::new(config.max_handshakes),
            failures: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    /// A place for one more connection of this address, unless it has too many.
    pub(super) fn address(&self, ip: IpAddr) -> Option<Place<IpAddr>> {
        self.addresses.take(owner(ip))
    }

    /// A place for one more connection of this client, unless it has too many.
    pub(super) fn principal(&self, principal: &Principal) -> Option<Place<Principal>> {
        self.principals.take(principal.clone())
    }

    /// Waits for a place among those that have not logged in yet.
    pub(super) async fn handshake(&self) -> Option<Newcomer> {
        self.newcomers.enter().await
    }

    /// Whether a login from there is looked at.
    pub(super) fn may_log_in(&self, ip: IpAddr, now: Instant) -> bool {
        let failures = lock(&self.failures);
        let known = failures.get(&owner(ip));
        !known.is_some_and(|it| it.count >= MAX_FAILURES && it.lasts(now))
    }

    pub(super) fn login_failed(&self, ip: IpAddr, now: Instant) {
        count(&mut lock(&self.failures), ip, now);
    }

    /// A client there broke a rule. Loopback is never banned: a local proxy is one address for everybody.
    pub(super) fn violated(&self, ip: IpAddr, now: Instant) {
        if !ip.to_canonical().is_loopback()
            && let Some(known) = count(&mut lock(&self.violations), ip, now)
            && known.count == MAX_VIOLATIONS
        {
            // The ban has a whole minute.
            known.since = now;
        }
    }

    pub(super) fn is_banned(&self, ip: IpAddr, now: Instant) -> bool {
        let violations = lock(&self.violations);
        let known = violations.get(&owner(ip));
        known.is_some_and(|it| it.count >= MAX_VIOLATIONS && it.lasts(now))
    }
}

/// One more of an address, where there is room to remember it.
fn count(all: &mut HashMap<IpAddr, Failures>, ip: IpAddr, now: Instant) -> Option<&mut Failures> {
    if all.len() >= MAX_REMEMBERED {
        all.retain(|_, it| it.lasts(now));
    }
    if all.len() >= MAX_REMEMBERED {
        return None;
    }
    let fresh = || Failures {
        since: now,
        count: 0,
    };
    let known = all.entry(owner(ip)).or_insert_with(fresh);
    if !known.lasts(now) {
        *known = fresh();
    }
    known.count = known.count.saturating_add(1);
    Some(known)
}

/// Counts a connection that is let in, and says how long the next one stays in the backlog. `due`: when all so far would have come at that rate.
pub(super) fn pace(due: &mut Instant, per_second: u32, now: Instant) -> Option<Duration> {
    *due = now.max(*due) + Duration::from_secs(1) / per_second.max(1);
    due.checked_duration_since(now + BURST)
}

impl Failures {
    fn lasts(&self, now: Instant) -> bool {
        now < self.since + MINUTE
    }
}

/// Whoever has an IPv6 address has all of its /64.
fn owner(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::from([a, b, c, d, 0, 0, 0, 0])
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// So many places for each of a kind.
#[derive(Debug)]
struct Places<K> {
    most: usize,
    taken: Mutex<HashMap<K, usize>>,
}

/// One place; dropped, it is free.
#[derive(Debug)]
pub(super) struct Place<K: Eq + Hash> {
    places: Arc<Places<K>>,
    key: K,
}

impl<K: Eq + Hash + Clone> Places<K> {
    fn new(most: usize) -> Arc<Self> {
        let taken = Mutex::new(HashMap::new());
        Arc::new(Self { most, taken })
    }

    fn take(self: &Arc<Self>, key: K) -> Option<Place<K>> {
        let mut taken = lock(&self.taken);
        let count = taken.entry(key.clone()).or_default();
        if *count >= self.most {
            return None;
        }
        *count += 1;
        let places = Arc::clone(self);
        Some(Place { places, key })
    }
}

impl<K: Eq + Hash> Drop for Place<K> {
    fn drop(&mut self) {
        let mut taken = lock(&self.places.taken);
        if let Some(count) = taken.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.key);
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use weida_bridge::config::Count;

    use super::*;

    fn gate() -> Gate {
        let mut config = ListenerSettings::new("amqp");
        config.limits.max_connections_per_ip = Count::new(2);
        config.options.amqp.max_connections_per_principal = Count::new(1);
        Gate::new(&config)
    }

    #[test]
    fn amqp_10_an_address_has_so_many_connections_and_no_more() {
        let gate = gate();
        let (one, other) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2]));
        let first = gate.address(one);
        let _second = gate.address(one).unwrap();
        assert!(gate.address(one).is_none());
        assert!(gate.address(other).is_some());
        drop(first);
        assert!(gate.address(one).is_some());
        let ann = Principal::user("ann");
        let place = gate.principal(&ann).unwrap();
        assert!(gate.principal(&ann).is_none());
        assert!(gate.principal(&Principal::user("bob")).is_some());
        drop(place);
        assert!(gate.principal(&ann).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn amqp_11_failed_logins_of_an_address_have_an_end() {
        let gate = gate();
        let (bad, good) = (IpAddr::from([192, 0, 2, 7]), IpAddr::from([192, 0, 2, 8]));
        let now = Instant::now();
        for _ in 0..MAX_FAILURES {
            assert!(gate.may_log_in(bad, now));
            gate.login_failed(bad, now);
        }
        assert!(!gate.may_log_in(bad, now) && gate.may_log_in(good, now));
        assert!(gate.may_log_in(bad, now + MINUTE));
        gate.login_failed(bad, now + MINUTE);
        assert!(gate.may_log_in(bad, now + MINUTE), "the count restarts");
    }

    #[tokio::test(start_paused = true)]
    async fn gateway_14_violations_ban_an_address_for_a_minute() {
        let (gate, begun) = (gate(), Instant::now());
        let (far, local) = (IpAddr::from([192, 0, 2, 7]), IpAddr::from([127, 0, 0, 1]));
        let at = |second: u32| begun + Duration::from_secs(second.into());
        for second in 1..=MAX_VIOLATIONS {
            assert!(!gate.is_banned(far, at(second)));
            gate.violated(far, at(second));
            gate.violated(local, at(second));
        }
        assert!(!gate.is_banned(local, at(MAX_VIOLATIONS)));
        assert!(gate.is_banned(far, at(MAX_VIOLATIONS + 59)));
        assert!(!gate.is_banned(far, at(MAX_VIOLATIONS + 60)));
    }
}
