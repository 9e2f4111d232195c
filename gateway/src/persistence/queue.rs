//! The stored messages and durable subscriptions of a queue.
//!
//! The messages are the rows of a spool whose name no route can have. So the spool of a queue that
//! is no longer configured raises the same alarm as that of a route, and the same commands export,
//! move and discard it.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weida_bridge::engine::SpoolContents;
use weida_bridge::store::{Batch, record};
use weida_bridge::{RouteId, StoreError};

use super::keys::Table;
use super::load::Persistence;
use super::storage::RouteStorage;

/// The format version of a [`SubscriptionRow`].
const VERSION: u8 = 1;
/// Subscriptions per scan.
const SCAN_ROWS: usize = 256;

/// A stored durable subscription.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct SubscriptionRow {
    /// The fingerprint of the owner's key.
    pub(crate) key: String,
    pub(crate) name: String,
    /// Each filter with the first sequence number to which it applies, oldest first.
    pub(crate) filters: Vec<(u64, String)>,
    /// The subscription holds all matching messages from this sequence number on.
    pub(crate) cursor: u64,
    /// The messages below `cursor` that it still holds.
    pub(crate) unsettled: Vec<u64>,
    /// How long it has been without a consumer while the gateway was running.
    pub(crate) absent_millis: u64,
}

/// The store, scoped to one queue.
#[derive(Debug)]
pub(crate) struct QueueStore {
    persistence: Arc<Persistence>,
    name: RouteId,
    spool: Arc<RouteStorage>,
}

impl QueueStore {
    pub(crate) fn open(persistence: &Arc<Persistence>, name: &RouteId) -> Self {
        Self {
            spool: persistence.route(name, true),
            persistence: Arc::clone(persistence),
            name: name.clone(),
        }
    }

    /// Returns the storage of the messages.
    pub(crate) fn spool(&self) -> &RouteStorage {
        &self.spool
    }

    /// Counts the messages toward the quota of `tenant`.
    pub(crate) fn set_tenant(&self, tenant: Option<&Arc<str>>) {
        self.persistence.set_tenant(&self.name, tenant);
    }

    /// Sets the messages that are in the store without a running queue.
    pub(crate) fn set_orphaned(&self, contents: SpoolContents) {
        self.persistence.set_unopened(&self.name, contents);
    }

    fn key(&self, id: u64) -> Bytes {
        Table::Subscription.key(self.spool.store.hash, id)
    }

    /// Reads all subscriptions with their IDs. A damaged one is quarantined and returned as `None`.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or has a row with an unknown version.
    pub(crate) async fn subscriptions(
        &self,
    ) -> Result<Vec<Option<(u64, SubscriptionRow)>>, StoreError> {
        let store = &self.spool.store;
        let mut range = Table::Subscription.range(store.hash, 0, u64::MAX);
        let mut subscriptions = Vec::new();
        loop {
            let rows = store.scan(range.clone(), SCAN_ROWS).await?;
            let Some((last, _)) = rows.last() else {
                return Ok(subscriptions);
            };
            range = range.after(last);
            for (key, value) in rows {
                let row = record::decode(&key, VERSION, &value);
                match (Table::Subscription.parse(&key), row) {
                    (Some((_, id)), Ok(row)) => subscriptions.push(Some((id, row))),
                    (_, Err(error @ StoreError::Version { .. })) => return Err(error),
                    (_, Ok(_) | Err(_)) => {
                        store.quarantine(key, value).await;
                        subscriptions.push(None);
                    }
                }
            }
        }
    }

    /// Writes subscriptions, and deletes those that are `None`. Without `sync`, a power failure may
    /// undo the write.
    ///
    /// # Errors
    /// Fails if the store is full or failing.
    pub(crate) async fn save_subscriptions(
        &self,
        changes: &[(u64, Option<SubscriptionRow>)],
        sync: bool,
    ) -> Result<(), StoreError> {
        // Consumers must be able to record their progress while they empty a full store.
        let mut batch = Batch::new().with_reserve();
        if !sync {
            batch = batch.with_deferred_sync();
        }
        for (id, row) in changes {
            let key = self.key(*id);
            batch = match row {
                Some(row) => batch.put(key.clone(), record::encode(&key, VERSION, row)),
                None => batch.delete(key),
            };
        }
        self.spool.store.write_or_move(batch, true).await
    }
}
