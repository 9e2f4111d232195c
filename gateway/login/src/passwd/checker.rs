//! Checks passwords on the blocking pool, and remembers the correct ones.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use weida_engine::access::auth::LoginError;
use zeroize::Zeroizing;

use super::argon2_pool::Argon2Pool;
use super::hash;
use crate::cache::Cache;
use crate::fair_semaphore::FairSemaphore;

/// The most concurrent checks. Each can take tens of milliseconds and 19 MiB.
const MAX_CHECKS: usize = 8;

/// The most logins that wait for a check: all that a listener admits by default.
const MAX_WAITING: usize = 1024;

/// The most correct passwords that are remembered.
const MAX_CACHED: usize = 200_000;

/// How long a correct password is remembered.
const CACHE_TTL: Duration = Duration::from_mins(10);

/// The password checks of all listeners. Addresses take turns, so a flood delays mostly itself.
pub(crate) struct PasswordChecker {
    permits: Arc<FairSemaphore>,
    pool: Arc<Argon2Pool>,
    cache: Arc<Cache<()>>,
}

impl Default for PasswordChecker {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            permits: FairSemaphore::new(cores.min(MAX_CHECKS), MAX_WAITING),
            pool: Arc::default(),
            cache: Arc::new(Cache::new(MAX_CACHED)),
        }
    }
}

impl PasswordChecker {
    /// Returns whether the password that was sent for `user` matches `hash`.
    ///
    /// # Cancel safety
    /// A check that has started runs to completion, so that the client's next attempt is cached.
    pub(crate) async fn matches(
        &self,
        user: &str,
        hash: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<bool, LoginError> {
        const BUSY: LoginError = LoginError::Unavailable("too many logins are waiting");
        let key = self
            .cache
            .key(&[user.as_bytes(), hash.as_bytes(), password]);
        if self.cache.get(key).is_some() {
            return Ok(true);
        }
        let permit = self.permits.acquire(from).await.ok_or(BUSY)?;
        // The devices of a fleet may share one login, and connect at the same time.
        if self.cache.get(key).is_some() {
            return Ok(true);
        }
        let hash = hash.to_owned();
        let password = Zeroizing::new(password.to_vec());
        let pool = Arc::clone(&self.pool);
        let cache = Arc::clone(&self.cache);
        let check = spawn_blocking(move || {
            let _permit = permit;
            let matches = hash::matches(&hash, &password, &pool);
            if matches {
                cache.insert(key, (), CACHE_TTL);
            }
            matches
        });
        check.await.or(Err(BUSY))
    }
}
