//! The gateways and shards of a cluster, as the coordinator reports them and the admin API shows
//! them.

use serde::Serialize;

/// A gateway of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GatewayView {
    /// The gateway's host name and admin address.
    pub name: String,
    /// The address at which other gateways reach it.
    pub address: Option<String>,
    /// Whether it is running.
    pub state: GatewayPhase,
    /// Whether this is the gateway that responds.
    pub is_self: bool,
    /// The shards that it owns.
    pub shards: Vec<usize>,
    /// Why it gets no shards, or how its configuration differs from that of the gateway that
    /// responds.
    pub problem: Option<String>,
    /// The data that it shares with the other gateways.
    #[serde(skip)]
    pub notes: serde_json::Value,
}

/// The state of a gateway in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum GatewayPhase {
    /// It is waiting for the other gateways' announcements.
    #[default]
    Joining,
    /// It owns or follows its share of the shards.
    Running,
    /// It is handing over its shards before it stops.
    Leaving,
    /// It has not announced itself for about half the lease, or its process has ended.
    Silent,
}

/// A shard of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardView {
    /// The number of the shard, from 0.
    pub index: usize,
    /// The gateway that runs the shard.
    pub owner: Option<String>,
    /// The gateway that keeps a copy in order to take over.
    pub standby: Option<String>,
    /// Whether the gateway that responds is the owner.
    pub is_local: bool,
    /// The number of the last record in the shard's log.
    pub position: u64,
    /// The number of log records that the standby has not read yet.
    pub lag: u64,
    /// Why the owner or the standby cannot use the shard's log at the moment, that the log has
    /// lost records, or that this gateway cannot reach the owner.
    pub problem: Option<String>,
    /// Whether the shard's log has lost acknowledged records, so that no gateway may own it.
    pub is_lost: bool,
    /// The gateway with the latest copy of a lost shard, if that copy is later than the one of the
    /// gateway that responds.
    pub later_copy: Option<String>,
}
