//! The parts of the registry that only a cluster with several shards uses.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::adapter::DrainPhases;
use weida_bridge::{RouteId, TaskScope};

use super::{EngineKey, RouteRegistry};
use crate::config::Config;
use crate::route::RouteHandle;
use crate::route::forward::ForwardContext;

impl RouteRegistry {
    /// Returns `None` unless this is one of several shards.
    pub(super) fn forwarding(&self, stop_components: &CancellationToken) -> Option<ForwardContext> {
        let cluster = self.process.cluster.as_ref()?;
        Some(ForwardContext {
            network: Arc::clone(&cluster.network),
            shard: cluster.shard?,
            stop_sources: self.process.shared::<DrainPhases>().sources_token(),
            stop_components: stop_components.clone(),
            close_routes: self.close.clone(),
        })
    }

    /// If `route` is forwarded, starts forwarding the messages that this shard still has for it.
    pub(super) fn forward_stored(
        &self,
        route: &Arc<RouteHandle>,
        cx: &ForwardContext,
        tasks: &mut TaskScope,
    ) {
        if !route.config().is_forwarded || route.config().route.is_request {
            return;
        }
        let local = self.shared(EngineKey::with_spool(route.spool_name().clone()));
        if local.is_stopped() && local.stored_messages() == 0 {
            return;
        }
        route.engine().set_paused(true);
        let forward = Box::pin(Arc::clone(route).forward_stored(local));
        let forward = cx.close_routes.clone().run_until_cancelled_owned(forward);
        tasks.spawn(async move { forward.await.unwrap_or_default() });
    }

    /// Returns the active and draining routes whose messages this shard forwards to shard 0.
    pub(crate) fn forwarded(&self) -> Vec<Arc<RouteHandle>> {
        let mut routes = [self.active().all(), &self.draining()].concat();
        routes.retain(|route| route.config().is_forwarded);
        routes
    }

    /// Returns the active route `name`, if this shard forwards its messages to shard 0.
    pub(crate) fn forwarded_route(&self, name: &str) -> Option<Arc<RouteHandle>> {
        let route = self.active().get(&RouteId::new(name)).cloned();
        route.filter(|route| route.config().is_forwarded)
    }

    /// Warns of each route that `next` moves from shard 0 to every shard while it has a spool. The
    /// other shards do not wait for that spool. Call this before `next` is activated.
    pub(crate) fn warn_of_reordering(&self, current: &Config, next: &Config) {
        if !next.has_several_shards() {
            return;
        }
        let active = self.active();
        for config in &next.routes {
            let Some(route) = active.get(&config.route.id) else {
                continue;
            };
            let has_spread = config.is_from_sharded_listener()
                && current.single_shard_reason(route.config()).is_some()
                && next.single_shard_reason(config).is_none();
            if !has_spread || route.config().is_forwarded {
                continue;
            }
            let counters = route.engine().counters();
            let unfinished = route.engine().unfinished() as u64;
            let messages = (counters.queued + counters.in_flight).saturating_sub(unfinished);
            if messages > 0 {
                warn!(code = "RTE020", route = %route.id(), messages,
                    "route now runs on every shard, so new messages can overtake its spool");
            }
        }
    }
}
