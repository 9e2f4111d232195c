//! Tenant quotas (`[[tenant]].store_bytes`), which limit the stored bytes of all of a tenant's
//! routes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::time::Instant;
use weida_bridge::StoreError;
use weida_bridge::store::Batch;

use super::dead_letter::DeadLetterQueue;
use super::history::ReplayHistory;
use super::keys::RouteHash;
use super::spool::Spool;

/// Tracks whether a writer is blocked on store space. A blocked writer retries at least once a
/// second, so a recent rejection means that a writer is still blocked.
#[derive(Debug, SmartDefault)]
pub(crate) struct SpaceShortage {
    #[default(Instant::now())]
    start: Instant,
    /// Time of the last rejected write, in milliseconds after `start` plus one. Zero means never.
    last_rejection: AtomicU64,
}

impl SpaceShortage {
    pub(crate) fn record(&self) {
        let now = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.last_rejection.store(now + 1, Ordering::Relaxed);
    }

    pub(crate) fn is_active(&self) -> bool {
        let last_rejection = self.last_rejection.load(Ordering::Relaxed);
        let since = self.start.elapsed().as_millis();
        last_rejection > 0 && since < u128::from(last_rejection) + SHORTAGE_DURATION.as_millis()
    }
}

/// How long a rejection counts as a shortage. Longer than the maximum retry delay.
const SHORTAGE_DURATION: Duration = Duration::from_secs(2);

/// The store quota of one tenant.
#[derive(Debug)]
pub(crate) struct TenantQuota {
    max_bytes: u64,
    shortage: SpaceShortage,
    members: Mutex<Vec<(RouteHash, QuotaMember)>>,
}

/// A spool, dead-letter queue or history that counts toward a quota.
#[derive(Debug)]
pub(crate) enum QuotaMember {
    Spool(Weak<Spool>),
    DeadLetters(Weak<DeadLetterQueue>),
    History(Weak<ReplayHistory>),
}

impl QuotaMember {
    /// Returns the stored payload bytes, or `None` if the storage has been dropped.
    fn stored_bytes(&self) -> Option<u64> {
        Some(match self {
            Self::Spool(spool) => spool.upgrade()?.stored_bytes(),
            Self::DeadLetters(queue) => queue.upgrade()?.size().1,
            Self::History(history) => history.upgrade()?.stored_bytes(),
        })
    }
}

impl TenantQuota {
    pub(crate) fn new(max_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            shortage: SpaceShortage::default(),
            members: Mutex::default(),
        })
    }

    pub(crate) fn add_member(&self, route: RouteHash, member: QuotaMember) {
        let mut members = self.members.lock();
        members.retain(|(_, member)| member.stored_bytes().is_some());
        members.push((route, member));
    }

    /// Stops counting a route toward this quota.
    pub(crate) fn remove_route(&self, route: RouteHash) {
        self.members.lock().retain(|(hash, _)| *hash != route);
    }

    /// Returns the bytes of the spools and dead letters, and the limit.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let members = self.members.lock();
        let sizes = members.iter().filter_map(|(_, member)| match member {
            QuotaMember::History(_) => None,
            QuotaMember::Spool(_) | QuotaMember::DeadLetters(_) => member.stored_bytes(),
        });
        (sizes.sum(), self.max_bytes)
    }

    /// Returns the tracker of writes that this quota rejected.
    pub(crate) const fn shortage(&self) -> &SpaceShortage {
        &self.shortage
    }

    /// Checks that `batch` fits, and records a shortage if it does not.
    ///
    /// # Errors
    /// [`StoreError::Full`] if the quota would be exceeded.
    pub(crate) fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        self.check_fits(batch)
            .inspect_err(|_full| self.shortage.record())
    }

    /// Checks that `batch` fits, for a writer that does not retry.
    ///
    /// # Errors
    /// Same as [`Self::admit`].
    pub(crate) fn check_fits(&self, batch: &Batch) -> Result<(), StoreError> {
        let members = self.members.lock();
        let used: u64 = members
            .iter()
            .filter_map(|(_, member)| member.stored_bytes())
            .sum();
        let needed = used.saturating_add(batch.bytes() as u64);
        let bound = batch.size_limit(self.max_bytes);
        match needed <= bound {
            true => Ok(()),
            false => Err(StoreError::Full {
                needed,
                bound,
                unit: "bytes of tenant quota",
            }),
        }
    }
}
