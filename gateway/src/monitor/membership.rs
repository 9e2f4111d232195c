//! The gateway's place in its cluster, as the admin API shows it.

use std::fmt;

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::BoxFuture;
use weida_bridge::adapter::members::{GatewayView, ShardView};
use weida_bridge::metrics::DescriptorEncoder;

use super::{Alarm, GatewayState};

/// The gateway's place in its cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ClusterView {
    /// `cluster.name`.
    pub name: String,
    /// The name of this gateway in `gateways`.
    pub gateway: String,
    /// `active` if this gateway owns a shard, otherwise `standby`.
    pub role: &'static str,
    /// The owner of shard 0, if one is known.
    pub active: Option<String>,
    /// The `position` of shard 0.
    pub position: u64,
    /// The largest `lag` of a shard.
    pub lag: u64,
    /// Why this gateway cannot read or write a log at the moment.
    pub problem: Option<String>,
    /// The gateways of the cluster.
    pub gateways: Vec<GatewayView>,
    /// The shards, in order.
    pub shards: Vec<ShardView>,
}

/// The state of a gateway that has been added to a cluster.
pub(crate) trait Membership: Send + Sync {
    fn view(&self) -> ClusterView;

    fn shard_count(&self) -> usize;

    /// Returns whether the cluster has one shard, and this gateway does not own it.
    fn is_standby(&self) -> bool;

    /// Waits until the gateway has joined. Returns false if it never will.
    fn joined(&self) -> BoxFuture<'_, bool>;

    /// Returns why the gateway should not get clients of a cluster with several shards.
    fn readiness_problem(&self) -> Option<String>;

    /// Updates the outages, and returns an alarm for each that has lasted.
    fn sample(&self, now: Instant) -> Vec<Alarm>;

    /// Writes the cluster's metrics.
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result;
}

impl GatewayState {
    pub(crate) fn membership(&self) -> Option<&dyn Membership> {
        self.shared.membership.get().map(Box::as_ref)
    }

    /// Returns the gateway's place in its cluster, if it is in one.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterView> {
        self.membership().map(Membership::view)
    }

    /// Waits until the gateway has joined its cluster. Returns false if it never will.
    pub(crate) async fn wait_until_joined(&self) -> bool {
        match self.membership() {
            Some(membership) => membership.joined().await,
            None => false,
        }
    }

    /// Returns the number of shards, which is 1 without a cluster.
    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.membership().map_or(1, Membership::shard_count)
    }

    /// Returns whether the gateway is in a cluster with one shard, and does not own it.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.membership().is_some_and(Membership::is_standby)
    }
}
