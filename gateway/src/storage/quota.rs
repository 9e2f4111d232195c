//! Tenant quotas (`[[tenant]].store_bytes`), which limit the stored bytes of all of a tenant's
//! routes.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_engine::StoreError;
use weida_engine::store::Batch;

use super::keys::RouteHash;

/// The store quota of one tenant.
#[derive(Debug)]
pub(crate) struct TenantQuota {
    max_bytes: u64,
    members: Mutex<Vec<(RouteHash, Weak<dyn QuotaMember>)>>,
}

/// A spool or dead-letter queue that counts toward a quota.
pub(crate) trait QuotaMember: Send + Sync {
    /// Returns the stored payload bytes.
    fn quota_bytes(&self) -> u64;
}

impl TenantQuota {
    pub(crate) fn new(max_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            members: Mutex::default(),
        })
    }

    pub(crate) fn add_member(&self, route: RouteHash, member: &Arc<impl QuotaMember + 'static>) {
        let mut members = self.members.lock();
        members.retain(|(_, member)| member.strong_count() > 0);
        let member = Arc::downgrade(member);
        members.push((route, member));
    }

    /// Stops counting a route toward this quota.
    pub(crate) fn remove_route(&self, route: RouteHash) {
        self.members.lock().retain(|(hash, _)| *hash != route);
    }

    /// Returns the bytes of the spools and dead letters, and the limit.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let members = self.members.lock();
        let sizes = members
            .iter()
            .filter_map(|(_, member)| Some(member.upgrade()?.quota_bytes()));
        (sizes.sum(), self.max_bytes)
    }

    /// Checks that `batch` fits.
    ///
    /// # Errors
    /// [`StoreError::Full`] if the quota would be exceeded.
    pub(crate) fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        let (used, max_bytes) = self.usage();
        let needed = used.saturating_add(batch.bytes() as u64);
        let bound = batch.size_limit(max_bytes);
        if needed <= bound {
            Ok(())
        } else {
            Err(StoreError::Full {
                needed,
                bound,
                unit: "bytes of tenant quota",
            })
        }
    }
}
