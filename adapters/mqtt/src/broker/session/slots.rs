//! Limits the sessions of one tenant, and of each of its principals.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weida_engine::Principal;

use crate::broker::quota::Quota;

/// The number of sessions of one tenant, online and offline.
#[derive(Debug)]
pub(crate) struct SessionSlots {
    quota: Arc<Quota>,
    /// The sessions of each principal except `anonymous`.
    principals: Mutex<HashMap<Principal, usize>>,
}

/// Counts one session until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    slots: Arc<SessionSlots>,
    principal: Principal,
}

impl SessionSlots {
    pub(crate) fn new(quota: Arc<Quota>) -> Arc<Self> {
        Arc::new(Self {
            quota,
            principals: Mutex::default(),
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
        if force {
            self.quota.add(1);
        } else if !self.quota.try_add(1) {
            return None;
        }
        let slot = SessionSlot {
            slots: Arc::clone(self),
            principal: principal.clone(),
        };
        if principal.is_anonymous() {
            return Some(slot);
        }
        let mut principals = self.principals.lock();
        let sessions = principals.entry(principal.clone()).or_default();
        *sessions += 1;
        let is_allowed = *sessions <= max_per_principal;
        drop(principals);
        is_allowed.then_some(slot)
    }
}

impl SessionSlot {
    /// Returns whether this is an anonymous session among `slots`.
    pub(super) fn is_anonymous_in(&self, slots: &Arc<SessionSlots>) -> bool {
        self.principal.is_anonymous() && Arc::ptr_eq(&self.slots, slots)
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.slots.quota.sub(1);
        if self.principal.is_anonymous() {
            return;
        }
        let mut principals = self.slots.principals.lock();
        if let Some(sessions) = principals.get_mut(&self.principal) {
            *sessions -= 1;
            if *sessions == 0 {
                principals.remove(&self.principal);
            }
        }
    }
}
