//! The stored format of durable subscriptions.

use serde::{Deserialize, Serialize};
use weida_bridge::StoreError;
use weida_bridge::adapter::QueueStorage;
use weida_bridge::engine::RouteStore;
use weida_bridge::store::{Batch, record};

/// The format version of a [`SubscriptionRow`].
const VERSION: u8 = 1;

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
pub(crate) struct QueueStore(pub(crate) Box<dyn QueueStorage>);

impl QueueStore {
    pub(crate) fn spool(&self) -> &dyn RouteStore {
        self.0.spool()
    }

    /// Reads all subscriptions with their IDs. A damaged one is quarantined and returned as `None`.
    pub(crate) async fn subscriptions(
        &self,
    ) -> Result<Vec<Option<(u64, SubscriptionRow)>>, StoreError> {
        let mut subscriptions = Vec::new();
        let damaged = self
            .0
            .read_records(&mut |id, key, value| {
                subscriptions.push(Some((id, record::decode(key, VERSION, value)?)));
                Ok(())
            })
            .await?;
        subscriptions.extend(std::iter::repeat_n(None, damaged));
        Ok(subscriptions)
    }

    /// Writes subscriptions, and deletes those that are `None`. Without `sync`, a power failure may
    /// undo the write.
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
            let key = self.0.record_key(*id);
            batch = match row {
                Some(row) => batch.put(key.clone(), record::encode(&key, VERSION, row)),
                None => batch.delete(key),
            };
        }
        self.0.write_records(batch).await
    }
}
