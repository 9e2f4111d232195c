//! The states of the shards that a process runs.
//!
//! With several shards, each has a [`GatewayState`] for its routes and components, and the
//! process's state has the front end. With one shard, the process's state is also the shard's.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{BoundAddress, GatewayState};

/// The states of the running shards, by index.
pub(crate) type LocalShards = BTreeMap<usize, Arc<GatewayState>>;

impl GatewayState {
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
