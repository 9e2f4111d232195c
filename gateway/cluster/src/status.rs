//! What a gateway reports about its cluster.

use parking_lot::Mutex;

use crate::{Checkpoint, Checkpoints};

/// A gateway's view of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Whether this gateway has found the others, and its settings match theirs.
    pub has_joined: bool,
    /// The known gateways, including this one, ordered by name.
    pub gateways: Vec<GatewayStatus>,
    /// All shards, in order.
    pub shards: Vec<ShardStatus>,
    /// Why this gateway cannot read or write one of its logs at the moment.
    pub problem: Option<String>,
    /// The checkpoints of all shards, in order. Save them, and give them to the next coordinator.
    pub checkpoints: Vec<Checkpoints>,
}

/// One gateway in a [`ClusterStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayStatus {
    /// The name from its profile.
    pub name: String,
    /// The address from its profile.
    pub address: Option<String>,
    /// Whether this is the gateway that reports.
    pub is_self: bool,
    /// Whether it is running.
    pub state: GatewayPhase,
    /// The shards that it owns.
    pub shards: Vec<usize>,
    /// Which connection is missing, if the gateway therefore gets no shards.
    pub problem: Option<String>,
    /// See [`Coordinator::notes`](crate::Coordinator::notes).
    pub notes: serde_json::Value,
}

/// The state of a gateway, as the members log shows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GatewayPhase {
    /// It is waiting for the other gateways' announcements.
    #[default]
    Joining,
    /// It owns or follows its share of the shards.
    Active,
    /// It is handing over its shards before it stops.
    Leaving,
    /// It has not announced itself for about half the lease, or its process has ended.
    Silent,
}

/// One shard in a [`ClusterStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// The shard's number.
    pub index: usize,
    /// The name of the owner, unless there is none or it is silent.
    pub owner: Option<String>,
    /// The owner's address.
    pub owner_address: Option<String>,
    /// Whether the gateway that reports is the owner.
    pub is_local: bool,
    /// The name of the gateway that keeps a copy in order to take over.
    pub standby: Option<String>,
    /// The number of the last record in the shard's log. The standby reports that of its copy.
    pub position: u64,
    /// The number of records that the standby's copy lacks.
    pub lag: u64,
    /// Why the owner or the standby cannot use the shard's log at the moment.
    pub problem: Option<String>,
    /// Whether the shard's log has lost acknowledged changes, so that no gateway may own it.
    pub is_lost: bool,
    /// Whether the gateway that reports can delete its copy of the shard.
    pub is_copy_unused: bool,
}

/// The state of one [`Member`](crate::Member).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether this gateway is the owner.
    pub is_owner: bool,
    /// The name of the owner, if it is known and has not released the log.
    pub owner: Option<String>,
    /// The number of the last record that the local copy contains.
    pub position: u64,
    /// The number of records that the local copy lacked when it was last compared with the log.
    pub lag: u64,
    /// Why the log cannot be read or written at the moment.
    pub problem: Option<String>,
    /// Whether the local copy is complete, and at most a tenth of the lease behind the log.
    pub is_caught_up: bool,
    /// The position of this gateway's claim, unless another record is known to be there.
    pub(crate) claim: Option<u64>,
    /// The last change in the local copy.
    pub(crate) checkpoint: Checkpoint,
    /// Whether the local copy has all earlier changes. `None` until the previous copy is deleted.
    pub(crate) is_complete: Option<bool>,
    /// Whether the log has lost acknowledged changes.
    pub(crate) is_lost: bool,
}

/// The shared, current [`Status`].
#[derive(Debug, Default)]
pub struct StatusCell(Mutex<Status>);

impl StatusCell {
    /// Returns the current status.
    pub fn get(&self) -> Status {
        self.0.lock().clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.0.lock());
    }

    pub(crate) fn report(&self, problem: Option<String>) {
        self.0.lock().problem = problem;
    }
}
