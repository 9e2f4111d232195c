//! Limits the sessions of all listeners, and those of each principal.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weida_engine::Principal;
use weida_engine::access::auth::LimitReached;
use weida_net::accept::{SessionCounter, SessionLimits, SessionPermit};

use crate::broker::quota::Quota;

/// The number of sessions, online and offline.
#[derive(Debug)]
pub(crate) struct SessionSlots {
    quota: Arc<Quota>,
    sessions: SessionCounter,
    by_listener: Mutex<HashMap<Arc<str>, SessionCounter>>,
}

/// The most sessions of one principal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrincipalLimits {
    pub(crate) at_listener: usize,
    /// At all listeners, which draw on one quota.
    pub(crate) in_total: usize,
}

impl PrincipalLimits {
    pub(super) const NONE: Self = Self {
        at_listener: usize::MAX,
        in_total: usize::MAX,
    };
}

/// Counts one session until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    slots: Arc<SessionSlots>,
    permit: SessionPermit,
    _listener_permit: SessionPermit,
}

impl SessionSlots {
    pub(crate) fn new(quota: Arc<Quota>) -> Arc<Self> {
        Arc::new(Self {
            quota,
            sessions: SessionCounter::default(),
            by_listener: Mutex::default(),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.quota.used() >= self.quota.limit()
    }

    /// Returns whether `principal` has used its share of the sessions of all listeners.
    pub(crate) fn is_used_up_by(&self, principal: &Principal, max: PrincipalLimits) -> bool {
        self.sessions
            .acquire(principal, limits(max.in_total))
            .is_err()
    }

    /// Counts a session of `principal` at `listener`. With `force`, the total limit is ignored.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        listener: &Arc<str>,
        principal: &Principal,
        max: PrincipalLimits,
        force: bool,
    ) -> Result<SessionSlot, LimitReached> {
        let permit = self.sessions.acquire(principal, limits(max.in_total))?;
        let mut by_listener = self.by_listener.lock();
        let counter = by_listener.entry(Arc::clone(listener)).or_default();
        let listener_permit = counter.acquire(principal, limits(max.at_listener))?;
        if force {
            self.quota.add(1);
        } else if !self.quota.try_add(1) {
            return Err(LimitReached::Sessions);
        }
        Ok(SessionSlot {
            slots: Arc::clone(self),
            permit,
            _listener_permit: listener_permit,
        })
    }
}

const fn limits(per_principal: usize) -> SessionLimits {
    SessionLimits {
        // The quota limits the total.
        total: usize::MAX,
        per_principal,
        // Anonymous sessions give way instead.
        anonymous: usize::MAX,
    }
}

impl SessionSlot {
    /// Returns whether this is an anonymous session.
    pub(super) fn is_anonymous(&self) -> bool {
        self.permit.principal().is_anonymous()
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.slots.quota.sub(1);
    }
}
