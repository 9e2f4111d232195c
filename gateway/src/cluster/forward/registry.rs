//! Starts the forwarding tasks of the routes of one shard.

use std::sync::{Arc, Once};

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::{DrainPhases, Process};
use weida_bridge::cluster::{PRIMARY_SHARD, Shard, ShardNetwork};
use weida_bridge::{BoxFuture, TaskScope};

use super::{STOP_GRACE, ShardForwarder, receiver, spawn_until};
use crate::config::Config;
use crate::route::RouteHandle;
use crate::route::registry::{EngineKey, Forwarder, ForwarderSlot, RouteRegistry, RouteSet};

impl ShardForwarder {
    /// Makes the topology of `process` use a forwarder.
    pub(crate) fn install(process: &Process, network: Arc<ShardNetwork>, shard: Shard) {
        let forwarder = Arc::new(Self {
            network,
            shard,
            directory: watch::Sender::default(),
            start_listing: Once::new(),
            forwarded: tokio::sync::Mutex::default(),
        });
        process.shared::<ForwarderSlot>().get_or_init(|| forwarder);
    }
}

impl Forwarder for ShardForwarder {
    fn shard(&self) -> usize {
        self.shard.index
    }

    fn start(
        self: Arc<Self>,
        registry: &RouteRegistry,
        route: &RouteHandle,
        stop_components: &CancellationToken,
        tasks: &mut TaskScope,
    ) {
        let (shared, name) = (Arc::clone(route.shared()), route.spool_name().clone());
        let (stop_components, close_routes) = (stop_components.clone(), registry.close.clone());
        tasks.spawn(self.send(shared, name, stop_components, close_routes));
    }

    fn update(self: Arc<Self>, registry: &RouteRegistry, tasks: &mut TaskScope) {
        let stop_sources = registry.process().shared::<DrainPhases>().sources_token();
        let receive = |offer, route: &RouteHandle| {
            let ended = stop_sources.child_token();
            let (network, ends) = (Arc::clone(&self.network), route.ends().clone());
            let receive = receiver::run(network, offer, ends, ended.clone(), stop_sources.clone());
            let close_routes = registry.close.clone();
            tasks.spawn(async move {
                tokio::select! {
                    () = receive => {}
                    () = close_routes.cancelled().then(|()| sleep(STOP_GRACE)) => {}
                }
            });
            ended.drop_guard()
        };
        let is_primary = self.shard.index == PRIMARY_SHARD;
        self.directory.send_modify(|directory| match is_primary {
            true => directory.offer(registry.active().all(), receive),
            false => directory.set_routes(registry.running()),
        });
        self.start_listing.call_once(|| {
            if is_primary {
                spawn_until(tasks, &stop_sources, Arc::clone(&self).report_backlogs());
                spawn_until(tasks, &stop_sources, Arc::clone(&self).send_lists());
            } else {
                spawn_until(tasks, &registry.close, Arc::clone(&self).receive_lists());
            }
        });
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
        let spool_name = registry.active().spool_name(route.id());
        let local = registry.shared(EngineKey::with_spool(spool_name));
        if local.is_stopped() && local.stored_messages() == 0 {
            return;
        }
        route.engine().set_paused(true);
        let forward = Box::pin(Arc::clone(route).forward_stored(local));
        spawn_until(tasks, &registry.close, forward);
    }

    fn hold_moved<'a>(
        self: Arc<Self>,
        registry: &'a RouteRegistry,
        config: &'a Config,
        next: &'a RouteSet,
        tasks: &'a mut TaskScope,
    ) -> BoxFuture<'a, ()> {
        match self.shard.index {
            PRIMARY_SHARD => Box::pin(async {}),
            _ => Box::pin(self.hold(registry, config, next, tasks)),
        }
    }
}
