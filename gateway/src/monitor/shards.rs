//! The states of the shards that a process runs.
//!
//! With several shards, each has a [`GatewayState`] for its routes and components, and the
//! process's state has the front end. With one shard, the process's state is also the shard's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::PRIMARY_SHARD;
use weida_bridge::{Store, StoreError};

use super::{BoundAddress, GatewayState};

/// The states of the running shards, by index.
pub(crate) type LocalShards = BTreeMap<usize, Arc<GatewayState>>;

impl GatewayState {
    /// Returns the state for the topology of a shard. With one shard, that is `self`.
    ///
    /// Its metrics have the label `shard`, and disappear when it is dropped.
    pub(crate) fn new_shard(self: &Arc<Self>, index: usize) -> Arc<Self> {
        if self.shard_count() == 1 {
            return Arc::clone(self);
        }
        let metrics = self.metrics.child().with_label("shard", index.to_string());
        Arc::new(Self {
            shard: Some(index),
            process: Arc::downgrade(self),
            ..Self::with_shared(Arc::clone(&self.shared), metrics)
        })
    }

    /// Waits until this gateway has the bans, before a shard other than 0 starts. The wait outlasts
    /// a takeover of shard 0, and ends early if the shard must be handed over.
    pub(crate) async fn wait_for_bans(&self, lease: Duration, hand_over: &CancellationToken) {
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

    /// Returns the index, if this is the state of one of several shards.
    #[must_use]
    pub const fn shard(&self) -> Option<usize> {
        self.shard
    }

    /// Returns the process's state, if this is the state of one of several shards.
    pub(crate) fn process(&self) -> Option<Arc<Self>> {
        self.process.upgrade()
    }

    /// Returns the states of the running shards, if the cluster has several.
    #[must_use]
    pub fn shards(&self) -> Vec<Arc<Self>> {
        self.shards.borrow().values().cloned().collect()
    }

    /// Returns a receiver that is notified when the shards change or the gateway joins a cluster.
    pub(crate) fn watch_shards(&self) -> watch::Receiver<LocalShards> {
        self.shards.subscribe()
    }

    /// Returns a token that is cancelled when this shard is removed.
    pub(crate) const fn removed(&self) -> &CancellationToken {
        &self.removed
    }

    /// Calls `read` for this state and the related ones, and concatenates the results. The
    /// process's state comes first, followed by this shard or else by all shards.
    pub(crate) fn gather<T>(&self, read: impl Fn(&Self) -> Vec<T>) -> Vec<T> {
        let (process, shards) = (self.process(), self.shards());
        let states = process.as_deref().into_iter().chain([self]);
        let states = states.chain(shards.iter().map(Arc::as_ref));
        states.flat_map(read).collect()
    }

    /// Returns the addresses of this state's listeners, including the front end's.
    pub(crate) fn listener_addresses(&self) -> Vec<BoundAddress> {
        self.gather(Self::bound_addresses)
    }
}
