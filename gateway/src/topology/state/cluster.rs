//! This gateway's view of its cluster.

use std::sync::Arc;

use serde::Serialize;
use utoipa::ToSchema;
use weida_cluster::StatusCell;

use super::GatewayState;

/// The gateway's place in its cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterView {
    /// `cluster.name`.
    pub name: String,
    /// The host name and admin address of this gateway.
    pub gateway: String,
    /// `active` or `standby`.
    pub role: &'static str,
    /// The host name and admin address of the active gateway, if one is known.
    pub active: Option<String>,
    /// The number of the last log record that this gateway has.
    pub position: u64,
    /// The number of log records that this gateway has not read yet.
    pub lag: u64,
    /// Why the log cannot be read or written at the moment.
    pub problem: Option<String>,
}

#[derive(Debug)]
pub(super) struct Membership {
    cluster: String,
    gateway: String,
    status: Arc<StatusCell>,
}

impl GatewayState {
    /// Marks the gateway as a member of a cluster, and returns the cell for its status.
    pub(crate) fn join_cluster(&self, cluster: &str, gateway: &str) -> Arc<StatusCell> {
        let membership = self.membership.get_or_init(|| Membership {
            cluster: cluster.to_owned(),
            gateway: gateway.to_owned(),
            status: Arc::default(),
        });
        Arc::clone(&membership.status)
    }

    /// Returns the gateway's place in its cluster, if it is in one.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterView> {
        let membership = self.membership.get()?;
        let status = membership.status.get();
        Some(ClusterView {
            name: membership.cluster.clone(),
            gateway: membership.gateway.clone(),
            role: if status.is_owner { "active" } else { "standby" },
            active: status.owner,
            position: status.position,
            lag: status.lag,
            problem: status.problem,
        })
    }

    /// Returns whether the gateway is in a cluster and not its active gateway.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        let membership = self.membership.get();
        membership.is_some_and(|membership| !membership.status.get().is_owner)
    }
}
