//! The gateways of a cluster, as the coordinator reports them and the admin API shows them.

use serde::{Deserialize, Serialize};

/// A gateway of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Whether it serves clients and routes.
    pub role: GatewayRole,
    /// The number of the last log record in its copy of the store.
    pub position: u64,
    /// The number of log records that it has not read yet.
    pub lag: u64,
    /// Why it cannot use the store's log, or how its configuration differs from that of the gateway
    /// that responds.
    pub problem: Option<String>,
    /// The data that it shares with the other gateways.
    #[serde(skip)]
    pub notes: serde_json::Value,
}

/// The state of a gateway in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum GatewayPhase {
    /// It is waiting for the other gateways' announcements.
    #[default]
    Joining,
    /// It has joined the cluster.
    Running,
    /// It is shutting down.
    Leaving,
    /// It has not announced itself for about half the lease, or its process has ended.
    Silent,
}

/// The role of a gateway in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum GatewayRole {
    /// It owns the store, and serves all clients and routes.
    Active,
    /// It keeps a copy of the store in order to take over.
    #[default]
    Standby,
}
