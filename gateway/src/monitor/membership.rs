//! The gateway's place in its cluster, as the admin API shows it.

use std::fmt;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::adapter::members::{GatewayRole, GatewayView};
use weida_engine::metrics::DescriptorEncoder;

use super::{Alarm, GatewayState};

/// The gateway's place in its cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ClusterView {
    /// `cluster.name`.
    pub name: String,
    /// The name of this gateway in `gateways`.
    pub gateway: String,
    /// The role of this gateway.
    pub role: GatewayRole,
    /// The active gateway, if one is known.
    pub active: Option<String>,
    /// The number of the last log record in this gateway's copy of the store.
    pub position: u64,
    /// The number of log records that this standby has not read yet. The active gateway reports
    /// that of its slowest standby.
    pub lag: u64,
    /// Why this gateway cannot read or write a log at the moment, or how to recover a lost log.
    pub problem: Option<String>,
    /// Whether the log has lost acknowledged records, so that no gateway may be active.
    pub is_lost: bool,
    /// While the log is lost, the gateway with the latest copy, if that is later than this one's.
    pub later_copy: Option<String>,
    /// The gateways of the cluster.
    pub gateways: Vec<GatewayView>,
}

/// The state of a gateway that has been added to a cluster.
pub(crate) trait Membership: Send + Sync {
    fn view(&self) -> ClusterView;

    fn is_standby(&self) -> bool;

    /// Returns why the cluster cannot rely on this gateway, apart from its readiness.
    fn availability_problem(&self) -> Option<&'static str>;

    /// Updates the outages, and returns an alarm for each that has lasted.
    fn sample(&self, now: Instant) -> Vec<Alarm>;

    /// Writes the cluster's metrics.
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result;
}

impl GatewayState {
    pub(crate) fn membership(&self) -> Option<&dyn Membership> {
        self.membership.get().map(Box::as_ref)
    }

    /// Returns the gateway's place in its cluster, if it is in one.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterView> {
        self.membership().map(Membership::view)
    }

    /// Returns whether the gateway is a standby of a cluster.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.membership().is_some_and(Membership::is_standby)
    }
}
