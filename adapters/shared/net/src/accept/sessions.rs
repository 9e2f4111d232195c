//! Limits the sessions, in total and for each principal. Connections without a session count against
//! the listener's [`Admission`](weida_engine::access::auth::Admission) instead.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use weida_engine::Principal;
use weida_engine::access::account::Resource;
use weida_engine::access::auth::{LimitReached, default_share};
use weida_engine::config::AuthMethod;

use super::entrance::Entrance;

/// The limits for a new session.
#[derive(Debug, Clone, Copy)]
pub struct SessionLimits {
    /// The most sessions.
    pub total: usize,
    /// The most sessions of one principal that is not anonymous.
    pub per_principal: usize,
    /// The most sessions of all anonymous clients.
    pub anonymous: usize,
}

/// A count of open sessions.
#[derive(Debug, Default)]
pub struct SessionCounter(Arc<Shared>);

/// A guard that counts one session.
#[derive(Debug)]
pub struct SessionPermit {
    shared: Arc<Shared>,
    principal: Principal,
}

#[derive(Debug, Default)]
struct Shared {
    counts: Mutex<Counts>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    /// Has no entry with a count of zero.
    by_principal: HashMap<Principal, usize>,
}

impl SessionCounter {
    /// Counts one of the `total` sessions of a listener with these login methods. If the listener or
    /// the principal is at its limit, raises the alarm for that and returns `None`.
    ///
    /// Anonymous clients get the default share of one login, or all sessions if no other client can
    /// log in.
    pub fn open(
        &self,
        listener: &impl Entrance,
        total: usize,
        methods: &[AuthMethod],
        principal: &Principal,
    ) -> Option<SessionPermit> {
        let has_logins = methods
            .iter()
            .any(|method| *method != AuthMethod::Anonymous);
        let limits = SessionLimits {
            total,
            per_principal: listener.admission().max_per_principal(),
            anonymous: if has_logins {
                default_share(total)
            } else {
                total
            },
        };
        let limit = match self.acquire(principal, limits) {
            Ok(permit) => return Some(permit),
            Err(limit) => limit,
        };
        listener.admission().record_refusal(limit);
        if limit == LimitReached::Principal {
            let accounts = listener.security().accounts();
            accounts.record_refusal(principal, Resource::Sessions);
        }
        None
    }

    /// Counts a session.
    ///
    /// # Errors
    ///
    /// Returns the limit that the session would exceed.
    pub fn acquire(
        &self,
        principal: &Principal,
        limits: SessionLimits,
    ) -> Result<SessionPermit, LimitReached> {
        let mut counts = self.0.counts.lock();
        if counts.total >= limits.total {
            return Err(LimitReached::Sessions);
        }
        let (max, limit) = if principal.is_anonymous() {
            (limits.anonymous, LimitReached::Anonymous)
        } else {
            (limits.per_principal, LimitReached::Principal)
        };
        let own = counts.by_principal.entry(principal.clone()).or_default();
        if *own >= max.max(1) {
            return Err(limit);
        }
        *own += 1;
        counts.total += 1;
        Ok(SessionPermit {
            shared: Arc::clone(&self.0),
            principal: principal.clone(),
        })
    }

    /// Returns whether fewer than `total` sessions are open.
    #[must_use]
    pub fn has_room(&self, total: usize) -> bool {
        self.0.counts.lock().total < total
    }

    /// Waits until fewer than `total` sessions are open.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn wait_for_room(&self, total: usize) {
        loop {
            let released = self.0.released.notified();
            if self.has_room(total) {
                return;
            }
            released.await;
        }
    }
}

impl SessionPermit {
    /// Returns the session's principal.
    #[must_use]
    pub const fn principal(&self) -> &Principal {
        &self.principal
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.shared.counts.lock();
        counts.total -= 1;
        if let Some(own) = counts.by_principal.get_mut(&self.principal) {
            *own -= 1;
            if *own == 0 {
                counts.by_principal.remove(&self.principal);
            }
        }
        drop(counts);
        self.shared.released.notify_waiters();
    }
}
