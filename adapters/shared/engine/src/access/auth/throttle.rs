//! Limits password guessing, per user and address.
//!
//! Only distinct passwords count. A device that repeats an outdated password is not guessing, and
//! must not lock out the other devices that share its user name and address.
//!
//! Bearer tokens have no user name, so those of one address share an entry. Behind a proxy, that is
//! all of them. Their lockout therefore limits the rate of guesses instead of refusing everyone:
//!
//! | During a lockout, a token that | is |
//! | --- | --- |
//! | was rejected in it | rejected again, without a check |
//! | was accepted before | checked; if it is short, only until [`MAX_REFUSED`] other tokens were refused |
//! | is any other | checked in its turn. A wrong one delays the next turn by [`TURN`]. |

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::Instant;

use super::{Login, LoginError, address_group};
use crate::config::Limits;

/// The period over which wrong passwords are counted.
const WINDOW: Duration = Duration::from_secs(60);

/// The most pairs of user and address that are tracked.
const MAX_ENTRIES: usize = 65_536;

/// The most wrong passwords that an entry can tell apart. Further ones always count.
const MAX_REMEMBERED: usize = 128;

/// The time between two wrong tokens of a locked address, and how early a turn may be taken.
const TURN: Duration = Duration::from_secs(1);
const TURN_BURST: Duration = Duration::from_secs(2);

/// The most guesses during one lockout that can hit a short token that is in use.
const MAX_REFUSED: u32 = 256;

/// The length from which a random token cannot be guessed at any rate.
const LONG_TOKEN_BYTES: usize = 20;

/// The recent failures of each user at each address. It stores only keyed hashes.
#[derive(Default)]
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
    passwords: SmallVec<[u32; 8]>,
    /// The passwords that were tried and not found to be right, with or without an answer.
    unproven: SmallVec<[u32; 4]>,
    /// The number of older ones that `unproven` had no room for.
    forgotten: usize,
    next_turn: Instant,
    /// The number of tokens that got no turn.
    refused: u32,
}

/// The keyed hashes of a login's user and address, and of its password.
#[derive(Clone, Copy)]
pub(super) struct LoginDigest {
    key: u64,
    secret: u64,
}

/// The permission to check a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    /// The address is not locked out, or the token is exempt.
    Free,
    /// The token has taken a turn of a locked address.
    Turn,
}

impl fmt::Debug for LoginThrottle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginThrottle").finish_non_exhaustive()
    }
}

impl Failures {
    fn new(now: Instant) -> Self {
        Self {
            until: now + WINDOW,
            count: 0,
            is_locked: false,
            passwords: SmallVec::new(),
            unproven: SmallVec::new(),
            forgotten: 0,
            next_turn: now,
            refused: 0,
        }
    }

    fn unproven_count(&self) -> usize {
        self.unproven.len() + self.forgotten
    }

    /// Counts a password unless it is known, and starts the lockout at the limit.
    fn add(&mut self, password: u32, limits: &Limits, now: Instant) {
        if self.passwords.contains(&password) {
            return;
        }
        if self.passwords.len() < MAX_REMEMBERED {
            self.passwords.push(password);
        }
        if self.is_locked {
            return;
        }
        self.count += 1;
        if self.count >= limits.login_failures_per_user.as_u32() {
            self.is_locked = true;
            self.until = now + limits.login_ban.get();
        }
    }
}

impl LoginThrottle {
    fn key(&self, login: &Login<'_>) -> u64 {
        let address = address_group(login.client.address);
        let listener = login.user.is_empty().then_some(login.client.listener);
        self.hasher.hash_one((address, login.user, listener))
    }

    fn secret(&self, login: &Login<'_>) -> u64 {
        self.hasher.hash_one((self.key(login), login.password))
    }

    /// Exempts an accepted token from the lockouts of its address, and returns its turn.
    pub(super) fn record_token(&mut self, login: &Login<'_>, attempt: Attempt) {
        let key = self.key(login);
        let token = self.secret(login);
        if let (Attempt::Turn, Some(failures)) = (attempt, self.entries.get_mut(&key)) {
            failures.next_turn =
                (failures.next_turn.checked_sub(TURN)).unwrap_or(failures.next_turn);
        }
        let [newer, older] = &mut self.tokens;
        if newer.len() >= MAX_ENTRIES / 2 {
            *older = std::mem::take(newer);
        }
        newer.insert(token);
    }

    pub(super) fn is_locked(&self, login: &Login<'_>, now: Instant) -> bool {
        let failures = self.entries.get(&self.key(login));
        failures.is_some_and(|failures| failures.is_locked && now < failures.until)
    }

    /// Decides whether a login may be checked, or its result be revealed.
    pub(super) fn admit(&mut self, login: &Login<'_>, now: Instant) -> Result<Attempt, LoginError> {
        let key = self.key(login);
        let secret = self.secret(login);
        let failures = self.entries.get_mut(&key);
        let Some(failures) = failures.filter(|failures| failures.is_locked && now < failures.until)
        else {
            return Ok(Attempt::Free);
        };
        if !login.user.is_empty() {
            return Err(LoginError::Throttled);
        }
        if failures.passwords.contains(&(secret as u32)) {
            // This answer makes a client fetch a new token.
            return Err(LoginError::Denied("the token was rejected shortly before"));
        }
        if (login.password.len() >= LONG_TOKEN_BYTES || failures.refused < MAX_REFUSED)
            && self.tokens.iter().any(|half| half.contains(&secret))
        {
            return Ok(Attempt::Free);
        }
        if failures.next_turn > now + TURN_BURST {
            failures.refused = failures.refused.saturating_add(1);
            return Err(LoginError::Throttled);
        }
        failures.next_turn = failures.next_turn.max(now) + TURN;
        Ok(Attempt::Turn)
    }

    pub(super) fn digest(&self, login: &Login<'_>) -> LoginDigest {
        LoginDigest {
            key: self.key(login),
            secret: self.secret(login),
        }
    }

    /// Counts a password before its check, and fails if it is one too many.
    ///
    /// The right password can be accepted much sooner than a wrong one is refused. An attacker
    /// therefore need not wait for the refusals that lead to a lockout.
    pub(super) fn record_unproven(
        &mut self,
        login: &Login<'_>,
        limits: &Limits,
        now: Instant,
    ) -> Result<(), LoginError> {
        let LoginDigest { key, secret } = self.digest(login);
        let failures = self.entry(key, now);
        if failures.unproven.contains(&(secret as u32)) {
            return Ok(());
        }
        if failures.unproven_count() >= limits.login_failures_per_user.get() {
            return Err(LoginError::Throttled);
        }
        if failures.unproven.len() >= MAX_REMEMBERED {
            failures.unproven.remove(0);
            failures.forgotten += 1;
        }
        failures.unproven.push(secret as u32);
        Ok(())
    }

    /// Undoes [`record_unproven`](Self::record_unproven) for the right password.
    pub(super) fn record_proven(&mut self, login: &Login<'_>) {
        let LoginDigest { key, secret } = self.digest(login);
        let Some(failures) = self.entries.get_mut(&key) else {
            return;
        };
        failures
            .unproven
            .retain(|password| *password != secret as u32);
        if failures.count == 0 && failures.unproven_count() == 0 {
            self.entries.remove(&key);
        }
    }

    pub(super) fn record_failure(&mut self, login: LoginDigest, limits: &Limits, now: Instant) {
        let LoginDigest { key, secret } = login;
        for half in &mut self.tokens {
            half.remove(&secret);
        }
        let failures = self.entry(key, now);
        failures.add(secret as u32, limits, now);
    }

    /// Returns the current entry of `key`.
    fn entry(&mut self, key: u64, now: Instant) -> &mut Failures {
        if self.entries.len() >= MAX_ENTRIES {
            self.make_room(now);
        }
        let failures = self
            .entries
            .entry(key)
            .or_insert_with(|| Failures::new(now));
        if failures.until <= now {
            *failures = Failures::new(now);
        }
        failures
    }

    /// Frees a quarter of the table. The entries with the fewest failures go first, so that a
    /// flood of invented names does not end a lockout.
    fn make_room(&mut self, now: Instant) {
        let rank = |key: u64, failures: &Failures| {
            let count = failures.unproven_count().max(failures.count as usize);
            (now < failures.until, count, key)
        };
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
    use crate::config::Count;

    #[test]
    fn high_limit_holds_for_guesses_without_an_answer() {
        let mut throttle = LoginThrottle::default();
        let limits = Limits {
            login_failures_per_user: Count::new(300),
            ..Limits::default()
        };
        let now = Instant::now();
        let right = Login {
            user: "ann",
            password: b"right",
            ..Login::default()
        };
        for number in 0..300_u32 {
            throttle.record_unproven(&right, &limits, now).unwrap();
            throttle.record_proven(&right);
            let password = number.to_be_bytes();
            let guess = Login {
                password: &password,
                ..right
            };
            throttle.record_unproven(&guess, &limits, now).unwrap();
        }
        let result = throttle.record_unproven(&right, &limits, now);
        assert_eq!(result, Err(LoginError::Throttled));
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_names_stays_bounded_and_keeps_a_lockout() {
        let mut throttle = LoginThrottle::default();
        let limits = Limits::default();
        let now = Instant::now();
        let login = |user, password| Login {
            user,
            password,
            ..Login::default()
        };
        for password in [b"1", b"2", b"3", b"4", b"5"] {
            throttle.record_failure(throttle.digest(&login("ann", password)), &limits, now);
        }
        let names: Vec<_> = (0..2 * MAX_ENTRIES).map(|n| n.to_string()).collect();
        for name in &names {
            throttle.record_failure(throttle.digest(&login(name, b"x")), &limits, now);
        }
        assert!(throttle.entries.len() <= MAX_ENTRIES);
        assert!(throttle.is_locked(&login("ann", b""), now));
    }
}
