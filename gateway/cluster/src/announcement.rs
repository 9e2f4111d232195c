//! What a gateway reports about itself in the members log.

use serde::{Deserialize, Serialize};
use weida_bridge::adapter::members::GatewayPhase;

use crate::{Checkpoints, Profile};

/// The state of one gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Announcement {
    /// The position for which the record was written. At any other position, it is ignored.
    pub(crate) sequence: u64,
    /// A random number that identifies the gateway's process.
    pub(crate) id: u64,
    pub(crate) profile: Profile,
    /// `Silent` in the last announcement of a gateway that has released all shards.
    #[serde(with = "Phase")]
    pub(crate) phase: GatewayPhase,
    pub(crate) shards: Vec<ShardReport>,
    /// The IDs of the gateways that it is connected to. `None` with one shard, which needs none.
    pub(crate) reaches: Option<Vec<u64>>,
    /// The last change of each shard that it knows of, and the last one in its copy.
    pub(crate) checkpoints: Vec<Checkpoints>,
    /// See [`Coordinator::notes`](crate::Coordinator::notes).
    pub(crate) notes: serde_json::Value,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "GatewayPhase")]
enum Phase {
    Joining,
    Running,
    Leaving,
    Silent,
}

/// A shard that a gateway owns or follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardReport {
    pub(crate) index: usize,
    pub(crate) role: Role,
    pub(crate) position: u64,
    pub(crate) lag: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// Whether the log has lost acknowledged changes.
    pub(crate) is_lost: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Follower { is_caught_up: bool },
    Owner { epoch: u64, is_releasing: bool },
}
