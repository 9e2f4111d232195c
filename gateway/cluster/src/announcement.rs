//! What a gateway reports about itself in the members log.

use serde::{Deserialize, Serialize};
use weida_engine::adapter::members::GatewayPhase;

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
    /// `Silent` in the last announcement of a gateway that has left.
    #[serde(with = "Phase")]
    pub(crate) phase: GatewayPhase,
    pub(crate) log: LogReport,
    /// The last change of the store that it knows of, and the last one in its copy.
    pub(crate) checkpoints: Checkpoints,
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

/// A gateway's progress in the store's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogReport {
    /// The [`Ownership::epoch`](crate::Ownership::epoch), or `None` for a standby.
    pub(crate) epoch: Option<u64>,
    pub(crate) position: u64,
    pub(crate) lag: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// Whether the log has lost acknowledged changes.
    pub(crate) is_lost: bool,
}
