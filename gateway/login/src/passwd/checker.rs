//! Checks passwords, and remembers the correct ones.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;
use weida_engine::access::auth::{LoginError, Pacer};
use zeroize::Zeroizing;

use super::argon2_pool::Argon2Pool;
use super::decoys::Decoys;
use super::hash;
use crate::cache::{Cache, CacheKey};
use crate::fair_semaphore::FairSemaphore;

/// The most concurrent checks. Each can take tens of milliseconds and 19 MiB.
const MAX_CHECKS: usize = 8;

/// How long a login waits for its check.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The most correct passwords that are remembered.
const MAX_CACHED: usize = 200_000;

/// How long a correct password is remembered.
const CACHE_TTL: Duration = Duration::from_mins(10);

/// The password checks of all listeners. A flood from one address delays mostly itself.
pub(crate) struct PasswordChecker {
    fast_checks: Pacer,
    permits: Arc<FairSemaphore>,
    pool: Arc<Argon2Pool>,
    cache: Arc<Cache<()>>,
}

/// Returns the number of slow hashes that this machine checks at once.
pub(crate) fn concurrent_checks() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.min(MAX_CHECKS)
}

impl Default for PasswordChecker {
    fn default() -> Self {
        Self {
            fast_checks: Pacer::default(),
            permits: FairSemaphore::new(concurrent_checks()),
            pool: Arc::default(),
            cache: Arc::new(Cache::new(MAX_CACHED)),
        }
    }
}

impl PasswordChecker {
    pub(crate) fn set_memory_limit(&self, bytes: u64) {
        self.pool.budget.set_limit(bytes);
    }

    /// Returns whether the password that was sent for `user` matches `hash`, which is `None` for an
    /// unknown user. A refusal has checked one hash of each cost, so it takes the same time for all.
    ///
    /// # Cancel safety
    /// A check that has started runs to completion, so that the client's next attempt is cached.
    pub(crate) async fn matches(
        &self,
        user: &str,
        hash: Option<&str>,
        decoys: &Decoys,
        password: &[u8],
        from: IpAddr,
    ) -> Result<bool, LoginError> {
        let hash_bytes = hash.unwrap_or_default().as_bytes();
        let key = self.cache.key(&[user.as_bytes(), hash_bytes, password]);
        if self.cache.get(key).is_some() {
            return Ok(true);
        }
        let mut fast = Check::new(key, password);
        let mut slow = Check::new(key, password);
        let own_cost = hash.map(hash::cost);
        let own = if own_cost.is_some_and(hash::is_slow) {
            &mut slow
        } else {
            &mut fast
        };
        own.hash = hash.map(Box::from);
        for (cost, decoy) in decoys.iter().filter(|(cost, _)| Some(*cost) != own_cost) {
            let check = if hash::is_slow(cost) {
                &mut slow
            } else {
                &mut fast
            };
            check.decoys.push(decoy.into());
        }
        // A device with a fast hash never waits behind slow ones.
        if self
            .fast_checks
            .run(async { fast.run(&self.pool, &self.cache) })
            .await
        {
            return Ok(true);
        }
        if slow.hash.is_none() && slow.decoys.is_empty() {
            return Ok(false);
        }
        let matches = self.run_slow(slow, from).await;
        matches.ok_or(LoginError::Unavailable("too many logins are waiting"))
    }

    async fn run_slow(&self, check: Check, from: IpAddr) -> Option<bool> {
        let permit = timeout(MAX_WAIT, self.permits.acquire(from)).await.ok()??;
        // The devices of a fleet may share one login, and connect at the same time.
        if self.cache.get(check.key).is_some() {
            return Some(true);
        }
        let pool = Arc::clone(&self.pool);
        let cache = Arc::clone(&self.cache);
        let matches = spawn_blocking(move || {
            let _permit = permit;
            check.run(&pool, &cache)
        });
        matches.await.ok()
    }
}

/// The fast or the slow part of checking one password.
struct Check {
    key: CacheKey,
    password: Zeroizing<Vec<u8>>,
    /// The user's hash, if it belongs to this part.
    hash: Option<Box<str>>,
    decoys: Vec<Box<str>>,
}

impl Check {
    fn new(key: CacheKey, password: &[u8]) -> Self {
        Self {
            key,
            password: Zeroizing::new(password.to_vec()),
            hash: None,
            decoys: Vec::new(),
        }
    }

    fn run(&self, pool: &Argon2Pool, cache: &Cache<()>) -> bool {
        let matches = |hash: &str| hash::matches(hash, &self.password, pool);
        if self.hash.as_deref().is_some_and(matches) {
            cache.insert(self.key, (), CACHE_TTL);
            return true;
        }
        for decoy in &self.decoys {
            std::hint::black_box(matches(decoy));
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::passwd::PasswordFile;

    #[tokio::test(start_paused = true)]
    async fn every_refusal_needs_the_slow_hash_and_a_generated_password_does_not() {
        let admin = "admin:$2b$10$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
        let mut file = PasswordFile::parse(admin).unwrap();
        let names = Vec::from_iter((0..100).map(|number| format!("d{number}")));
        let passwords = file.generate(&names).unwrap();
        let mut decoys = Decoys::default();
        decoys.add(&file);
        assert_eq!(file.kinds().count(), 2);
        assert_eq!(decoys.iter().count(), 2);
        let checker = PasswordChecker::default();
        checker.permits.resize(0);
        let from = [192, 0, 2, 1].into();
        let check = |user| {
            checker.matches(
                user,
                file.hash(user),
                &decoys,
                passwords[0].as_bytes(),
                from,
            )
        };
        assert_eq!(check("d0").await, Ok(true));
        for user in ["d1", "admin", "unknown"] {
            assert!(
                matches!(check(user).await, Err(LoginError::Unavailable(_))),
                "{user}"
            );
        }
    }
}
