//! Limits the sessions of one tenant, and of each of its principals.

use std::sync::Arc;

use weida_engine::Principal;
use weida_net::accept::{SessionCounter, SessionLimits, SessionPermit};

use crate::broker::quota::Quota;

/// The number of sessions of one tenant, online and offline.
#[derive(Debug)]
pub(crate) struct SessionSlots {
    quota: Arc<Quota>,
    sessions: SessionCounter,
}

/// Counts one session until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    slots: Arc<SessionSlots>,
    permit: SessionPermit,
}

impl SessionSlots {
    pub(crate) fn new(quota: Arc<Quota>) -> Arc<Self> {
        Arc::new(Self {
            quota,
            sessions: SessionCounter::default(),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.quota.used() >= self.quota.limit()
    }

    /// Counts a session of `principal`, unless it already has `max_per_principal`. With `force`,
    /// the tenant's limit is ignored.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        principal: &Principal,
        max_per_principal: usize,
        force: bool,
    ) -> Option<SessionSlot> {
        // The quota limits the total, because it is shared with other tenants.
        let limits = SessionLimits {
            total: usize::MAX,
            per_principal: max_per_principal,
        };
        let permit = self.sessions.acquire(principal, limits)?;
        if force {
            self.quota.add(1);
        } else if !self.quota.try_add(1) {
            return None;
        }
        Some(SessionSlot {
            slots: Arc::clone(self),
            permit,
        })
    }
}

impl SessionSlot {
    /// Returns whether this is an anonymous session among `slots`.
    pub(super) fn is_anonymous_in(&self, slots: &Arc<SessionSlots>) -> bool {
        self.permit.principal().is_anonymous() && Arc::ptr_eq(&self.slots, slots)
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.slots.quota.sub(1);
    }
}
