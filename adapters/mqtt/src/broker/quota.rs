//! A limit that all MQTT listeners share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use weida_engine::access::account::{Priority, room};

/// A limit and its usage.
#[derive(Debug, Default)]
pub(crate) struct Quota {
    limit: AtomicUsize,
    used: AtomicUsize,
    /// Whether logins share the limit, so that each has to leave room for the others.
    is_divided: AtomicBool,
}

impl Quota {
    /// Creates a quota that is not divided among logins.
    pub(crate) fn with_limit(max: usize) -> Arc<Self> {
        Arc::new(Self {
            limit: AtomicUsize::new(max),
            ..Self::default()
        })
    }

    /// Changes the limit. Existing usage is kept, even above it.
    pub(crate) fn set_limit(&self, max: usize, is_divided: bool) {
        self.limit.store(max, Relaxed);
        self.is_divided.store(is_divided, Relaxed);
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Returns how much a login may add to its `own` part of the `used` part of `limit`, or `None` if
    /// there can be no other login.
    pub(crate) fn login_room(&self, own: usize, used: usize, limit: usize) -> Option<usize> {
        let is_divided = self.is_divided.load(Relaxed);
        is_divided.then(|| room(own, used, limit, Priority::Normal))
    }

    /// Adds `amount`, even above the limit.
    pub(crate) fn add(&self, amount: usize) {
        self.used.fetch_add(amount, Relaxed);
    }

    pub(crate) fn sub(&self, amount: usize) {
        self.used.fetch_sub(amount, Relaxed);
    }

    /// Adds `amount` if `fits` accepts the current usage. Returns whether it did.
    pub(crate) fn add_if(&self, amount: usize, fits: impl Fn(usize) -> bool) -> bool {
        let add = |used| fits(used).then_some(used + amount);
        self.used.fetch_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Adds `amount` unless that exceeds the limit. Returns whether it did.
    pub(crate) fn try_add(&self, amount: usize) -> bool {
        let limit = self.limit();
        amount == 0 || self.add_if(amount, |used| used + amount <= limit)
    }

    /// Like [`try_add`](Self::try_add), until the permit is dropped.
    pub(crate) fn try_acquire(self: &Arc<Self>, amount: usize) -> Option<QuotaPermit> {
        self.try_add(amount).then(|| QuotaPermit {
            quota: Arc::clone(self),
            amount,
        })
    }
}

/// An amount of a [`Quota`], released on drop.
#[derive(Debug)]
pub(crate) struct QuotaPermit {
    quota: Arc<Quota>,
    amount: usize,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.quota.sub(self.amount);
    }
}
