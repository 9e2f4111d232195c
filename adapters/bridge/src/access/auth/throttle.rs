//! Limits password guessing, per user and address.
//!
//! Only distinct passwords count. A device that repeats an outdated password is not guessing, and
//! must not lock out the other devices that share its user name and address.
//!
//! Bearer tokens have no user name, so those of one address share an entry. A token that was
//! accepted from that address is exempt from its lockout.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::Instant;

use super::{Login, address_group};
use crate::config::Limits;

/// The period over which wrong passwords are counted.
const WINDOW: Duration = Duration::from_secs(60);

/// The most pairs of user and address that are tracked.
const MAX_ENTRIES: usize = 65_536;

/// The most wrong passwords that an entry can tell apart. Further ones always count.
const MAX_REMEMBERED: usize = 8;

/// The recent failures of each user at each address. It stores only keyed hashes.
#[derive(Debug, Default)]
pub(super) struct LoginThrottle {
    hasher: RandomState,
    entries: HashMap<u64, Failures>,
    /// The newer and the older half of the accepted tokens.
    tokens: [HashSet<u64>; 2],
}

#[derive(Debug)]
struct Failures {
    /// The end of the window, or of the lockout.
    until: Instant,
    count: u32,
    is_locked: bool,
    passwords: SmallVec<[u32; MAX_REMEMBERED]>,
}

impl LoginThrottle {
    fn key(&self, login: &Login<'_>) -> u64 {
        let address = address_group(login.client.address);
        let listener = login.user.is_empty().then_some(login.client.listener);
        self.hasher
            .hash_one((address, login.tenant, login.user, listener))
    }

    fn secret(&self, login: &Login<'_>) -> u64 {
        self.hasher.hash_one((self.key(login), login.password))
    }

    /// Exempts an accepted token from the lockouts of its address.
    pub(super) fn record_token(&mut self, login: &Login<'_>) {
        let token = self.secret(login);
        let [newer, older] = &mut self.tokens;
        if newer.len() >= MAX_ENTRIES / 2 {
            *older = std::mem::take(newer);
        }
        newer.insert(token);
    }

    pub(super) fn is_locked(&self, login: &Login<'_>, now: Instant) -> bool {
        let failures = self.entries.get(&self.key(login));
        failures.is_some_and(|failures| failures.is_locked && now < failures.until)
            && !(self.tokens.iter()).any(|half| half.contains(&self.secret(login)))
    }

    pub(super) fn record_failure(&mut self, login: &Login<'_>, limits: &Limits, now: Instant) {
        if self.entries.len() >= MAX_ENTRIES {
            self.make_room(now);
        }
        let fresh = || Failures {
            until: now + WINDOW,
            count: 0,
            is_locked: false,
            passwords: SmallVec::new(),
        };
        let key = self.key(login);
        let secret = self.secret(login);
        for half in &mut self.tokens {
            half.remove(&secret);
        }
        let password = secret as u32;
        let failures = self.entries.entry(key).or_insert_with(fresh);
        if failures.until <= now {
            *failures = fresh();
        }
        if failures.is_locked || failures.passwords.contains(&password) {
            return;
        }
        if failures.passwords.len() < MAX_REMEMBERED {
            failures.passwords.push(password);
        }
        failures.count += 1;
        if failures.count >= limits.login_failures_per_user.as_u32() {
            failures.is_locked = true;
            failures.until = now + limits.login_ban.get();
        }
    }

    /// Frees a quarter of the table. The entries with the fewest failures go first, so that a
    /// flood of invented names does not end a lockout.
    fn make_room(&mut self, now: Instant) {
        let rank = |key: u64, failures: &Failures| (now < failures.until, failures.count, key);
        let entries = self.entries.iter();
        let mut ranks: Vec<_> = entries.map(|(key, entry)| rank(*key, entry)).collect();
        let lowest_kept = *ranks.select_nth_unstable(MAX_ENTRIES / 4).1;
        self.entries
            .retain(|key, failures| rank(*key, failures) >= lowest_kept);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_of_names_stays_bounded_and_keeps_a_lockout() {
        let (mut throttle, limits) = (LoginThrottle::default(), Limits::default());
        let now = Instant::now();
        let login = |user, password| Login {
            user,
            password,
            ..Login::default()
        };
        for password in [b"1", b"2", b"3", b"4", b"5"] {
            throttle.record_failure(&login("ann", password), &limits, now);
        }
        let names: Vec<_> = (0..2 * MAX_ENTRIES).map(|n| n.to_string()).collect();
        for name in &names {
            throttle.record_failure(&login(name, b"x"), &limits, now);
        }
        assert!(throttle.entries.len() <= MAX_ENTRIES);
        assert!(throttle.is_locked(&login("ann", b""), now));
    }
}
