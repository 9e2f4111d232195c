//! Adds and removes the observable states of the shards that this gateway runs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::PRIMARY_SHARD;
use weida_bridge::{Store, StoreError};

use crate::monitor::{BANS_KEY, GatewayState};

impl GatewayState {
    /// Returns the state for the topology of a shard. With one shard, that is `self`.
    ///
    /// Its metrics have the label `shard`, and disappear when it is dropped.
    pub(crate) fn new_shard(self: &Arc<Self>, index: usize) -> Arc<Self> {
        if self.shard_count() == 1 {
            return Arc::clone(self);
        }
        let metrics = self
            .metrics()
            .child()
            .with_label("shard", index.to_string());
        let mut state = Self::with_shared(Arc::clone(&self.shared), metrics);
        (state.shard, state.process) = (Some(index), Arc::downgrade(self));
        Arc::new(state)
    }

    /// Waits until this gateway has the bans, before a shard other than 0 starts. Those in the
    /// shard's `store` suffice. The wait outlasts a takeover of shard 0, and ends early if the shard
    /// must be handed over.
    pub(crate) async fn wait_for_bans(
        &self,
        store: &dyn Store,
        lease: Duration,
        hand_over: &CancellationToken,
    ) {
        if let Ok(Some(row)) = store.get(BANS_KEY).await {
            self.bans().set_copy(row, false).await;
        }
        let loaded = hand_over.run_until_cancelled(self.bans().loaded());
        if !matches!(timeout(lease + lease / 2, loaded).await, Ok(Some(_))) {
            warn!(
                code = "SEC004",
                "starting the shard without the bans, because shard 0 is unavailable"
            );
        }
    }

    /// Makes a shard visible to the admin API. Call this before its topology starts.
    ///
    /// # Errors
    /// Fails if the bans, which are in the store of shard 0, cannot be read.
    pub(crate) async fn add_shard(
        &self,
        shard: Arc<Self>,
        store: Arc<dyn Store>,
    ) -> Result<(), StoreError> {
        let index = shard.shard.unwrap_or(PRIMARY_SHARD);
        if index == PRIMARY_SHARD {
            self.bans().open(store).await?;
        }
        if shard.shard.is_some() {
            self.shards
                .send_modify(|shards| drop(shards.insert(index, shard)));
        }
        Ok(())
    }

    /// Releases the state and the store of a shard.
    pub(crate) fn remove_shard(&self, index: usize) {
        if index == PRIMARY_SHARD {
            self.bans().close();
        }
        self.shards.send_modify(|shards| {
            if let Some(shard) = shards.remove(&index) {
                shard.set_draining();
                shard.removed.cancel();
            }
        });
    }
}
