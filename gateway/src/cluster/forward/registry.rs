//! Starts the forwarding tasks of the routes of one shard.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::TaskScope;
use weida_bridge::adapter::{DrainPhases, Process};
use weida_bridge::cluster::{Shard, ShardNetwork};

use super::{ForwardContext, service_name};
use crate::config::Config;
use crate::route::RouteHandle;
use crate::route::registry::{EngineKey, Forwarder, ForwarderSlot, RouteRegistry};

/// The [`Forwarder`] of one of several shards.
pub(crate) struct ShardForwarder {
    pub(crate) network: Arc<ShardNetwork>,
    pub(crate) shard: Shard,
}

impl ShardForwarder {
    /// Makes the topology of `process` use this forwarder.
    pub(crate) fn install(self, process: &Process) {
        let slot = process.shared::<ForwarderSlot>();
        slot.get_or_init(|| Arc::new(self));
    }
}

impl Forwarder for ShardForwarder {
    fn shard(&self) -> usize {
        self.shard.index
    }

    fn start(
        &self,
        registry: &RouteRegistry,
        route: &RouteHandle,
        stop_components: &CancellationToken,
        tasks: &mut TaskScope,
    ) {
        let cx = ForwardContext {
            network: Arc::clone(&self.network),
            shard: self.shard,
            stop_sources: registry.process().shared::<DrainPhases>().sources_token(),
            stop_components: stop_components.clone(),
            close_routes: registry.close.clone(),
        };
        let (config, shared) = (route.config(), Arc::clone(route.shared()));
        if config.is_forwarded {
            tasks.spawn(cx.send(shared, service_name(config)));
        } else if cx.is_primary() {
            tasks.spawn(cx.receive(shared, service_name(config)));
        }
    }

    fn accept_moves(&self, route: &Arc<RouteHandle>) {
        *route.shared().forwarded.lock() = Arc::downgrade(route);
    }

    fn forward_stored(
        &self,
        registry: &RouteRegistry,
        route: &Arc<RouteHandle>,
        tasks: &mut TaskScope,
    ) {
        if !route.config().is_forwarded || route.config().route.is_request {
            return;
        }
        let local = registry.shared(EngineKey::with_spool(route.spool_name().clone()));
        if local.is_stopped() && local.stored_messages() == 0 {
            return;
        }
        route.engine().set_paused(true);
        let forward = Box::pin(Arc::clone(route).forward_stored(local));
        let forward = registry.close.clone().run_until_cancelled_owned(forward);
        tasks.spawn(async move { forward.await.unwrap_or_default() });
    }

    fn warn_of_reordering(&self, registry: &RouteRegistry, current: &Config, next: &Config) {
        let active = registry.active();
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
