//! Divides a limit of the whole process among tenants.
//!
//! Half of the limit is reserved for the tenants in equal parts, and any tenant may borrow from the
//! other half. A busy tenant can therefore use more than an equal part, but cannot take what is
//! reserved for another. A single tenant has the whole limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use weida_engine::access::account::{Priority, room};

/// A limit that several [`Quota`]s share.
#[derive(Debug, Default)]
pub(crate) struct QuotaPool {
    /// The amount that is reserved for each quota.
    reserved: AtomicUsize,
    /// The amount that all quotas together may use beyond their reservations.
    common: AtomicUsize,
    /// The part of `common` that is in use.
    borrowed: AtomicUsize,
    /// Whether all clients are anonymous, so that no room is left for another login.
    has_one_login: AtomicBool,
}

impl QuotaPool {
    pub(crate) fn set_has_one_login(&self, has_one_login: bool) {
        self.has_one_login.store(has_one_login, Relaxed);
    }

    /// Divides `max` among this number of quotas. Existing usage is kept, even above the limit.
    pub(crate) fn set_limit(&self, max: usize, quotas: usize) {
        let reserved = match quotas {
            0 | 1 => max,
            _ => max / 2 / quotas,
        };
        self.reserved.store(reserved, Relaxed);
        self.common.store(max - reserved * quotas.max(1), Relaxed);
    }

    /// Returns a new quota without any usage.
    pub(crate) fn quota(self: &Arc<Self>) -> Arc<Quota> {
        Arc::new(Quota {
            pool: Arc::clone(self),
            used: AtomicUsize::new(0),
            borrowed: AtomicUsize::new(0),
        })
    }
}

/// One tenant's part of a [`QuotaPool`].
#[derive(Debug)]
pub(crate) struct Quota {
    pool: Arc<QuotaPool>,
    used: AtomicUsize,
    /// This quota's part of the pool's `borrowed`.
    borrowed: AtomicUsize,
}

impl Quota {
    /// Creates the only quota of a pool, which is not divided among logins.
    pub(crate) fn with_limit(max: usize) -> Arc<Self> {
        let pool = Arc::<QuotaPool>::default();
        pool.set_limit(max, 1);
        pool.set_has_one_login(true);
        pool.quota()
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the reservation plus what the other quotas have not borrowed.
    pub(crate) fn limit(&self) -> usize {
        let pool = &self.pool;
        let own = self.borrowed.load(Relaxed);
        let others = pool.borrowed.load(Relaxed).saturating_sub(own);
        pool.reserved.load(Relaxed) + pool.common.load(Relaxed).saturating_sub(others)
    }

    /// Returns how much a login may add to its `own` part of the `used` part of `limit`, or `None` if
    /// there can be no other login.
    pub(crate) fn login_room(&self, own: usize, used: usize, limit: usize) -> Option<usize> {
        let is_divided = !self.pool.has_one_login.load(Relaxed);
        is_divided.then(|| room(own, used, limit, Priority::Normal))
    }

    /// Adds `amount`, even above the limit.
    pub(crate) fn add(&self, amount: usize) {
        self.used.fetch_add(amount, Relaxed);
        self.update_borrowed();
    }

    pub(crate) fn sub(&self, amount: usize) {
        self.used.fetch_sub(amount, Relaxed);
        self.update_borrowed();
    }

    /// Adds `amount` if `fits` accepts the current usage. Returns whether it did.
    pub(crate) fn add_if(&self, amount: usize, fits: impl Fn(usize) -> bool) -> bool {
        let add = |used| fits(used).then_some(used + amount);
        let is_added = self.used.fetch_update(Relaxed, Relaxed, add).is_ok();
        self.update_borrowed();
        is_added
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

    /// Reports the usage above the reservation to the pool. If two calls race, the next one
    /// corrects the result.
    pub(crate) fn update_borrowed(&self) {
        let new = self.used().saturating_sub(self.pool.reserved.load(Relaxed));
        if new != self.borrowed.load(Relaxed) {
            self.pool.borrowed.fetch_add(new, Relaxed);
            let old = self.borrowed.swap(new, Relaxed);
            self.pool.borrowed.fetch_sub(old, Relaxed);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(quota: &Quota) -> usize {
        while quota.try_add(1) {}
        quota.used()
    }

    #[test]
    fn single_quota_has_the_whole_limit() {
        assert_eq!(fill(&Quota::with_limit(101)), 101);
    }

    #[test]
    fn busy_quota_borrows_but_leaves_the_reservations() {
        let pool = Arc::<QuotaPool>::default();
        pool.set_limit(120, 3);
        let [a, b, c] = [(); 3].map(|()| pool.quota());
        assert_eq!([fill(&a), fill(&b), fill(&c)], [80, 20, 20]);
        assert_eq!(a.limit(), 80, "the reservations of others do not count");
        a.sub(70);
        assert_eq!([fill(&b), fill(&a), fill(&c)], [80, 20, 20]);
    }
}
