//! Adds and removes the observable states of the shards that this gateway runs.

use std::sync::Arc;

use weida_bridge::{Store, StoreError};

use crate::monitor::GatewayState;

impl GatewayState {
    /// Returns the state for the topology of a shard. With one shard, that is `self`.
    ///
    /// Its metrics have the label `shard`, and disappear when it is dropped.
    pub(crate) fn new_shard(self: &Arc<Self>, index: usize) -> Arc<Self> {
        if self.shard_count() == 1 {
            return Arc::clone(self);
        }
        let metrics = (self.metrics().child()).with_label("shard", index.to_string());
        let mut state = Self::with_shared(Arc::clone(&self.shared), metrics);
        (state.shard, state.process) = (Some(index), Arc::downgrade(self));
        Arc::new(state)
    }

    /// Activates a shard's bans, and makes it visible to the admin API.
    /// Call this before its topology starts.
    ///
    /// # Errors
    /// Fails if the bans cannot be read.
    pub(crate) async fn add_shard(
        &self,
        shard: Arc<Self>,
        store: Arc<dyn Store>,
    ) -> Result<(), StoreError> {
        self.bans().open(shard.shard.unwrap_or(0), store).await?;
        if let Some(index) = shard.shard {
            (self.shards).send_modify(|shards| drop(shards.insert(index, shard)));
        }
        Ok(())
    }

    /// Releases the state and the store of a shard.
    pub(crate) fn remove_shard(&self, index: usize) {
        self.bans().close(index);
        self.shards.send_modify(|shards| {
            if let Some(shard) = shards.remove(&index) {
                shard.set_draining();
                shard.removed.cancel();
            }
        });
    }
}
