//! Keeps the order of a route that has moved from shard 0 to every shard.
//!
//! Shard 0 may still have messages that another shard has forwarded. That shard's route therefore
//! treats its destination as disconnected, until shard 0 has finished all messages that it had when
//! it was asked. The shard stores which routes it has forwarded, so this also holds after a restart.
//! A route whose source has no order, such as a queue group, does not wait.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::{Channel, PRIMARY_SHARD};
use weida_bridge::store::Batch;
use weida_bridge::{Store, TaskScope};

use super::{ShardForwarder, spawn_until, wire};
use crate::config::Config;
use crate::route::RouteHandle;
use crate::route::registry::{RouteIdentity, RouteRegistry, RouteSet};

/// The service that receives a [`RouteIdentity`], and replies when that route's backlog is finished.
const SERVICE: &str = "backlog";
/// The key of the row with [`ForwardedRoutes::routes`].
const KEY: Bytes = Bytes::from_static(b"!forwarded");
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const HOLD_REASON: &str = "waiting until shard 0 has delivered this route's earlier messages";

/// The routes of which shard 0 may have messages from this shard.
#[derive(Default)]
pub(super) struct ForwardedRoutes {
    /// The other routes are listed with `false`, so that none is mistaken for a removed one. The
    /// list stays empty until a route is forwarded.
    routes: Vec<(RouteIdentity, bool)>,
    /// `None` until the row has been read.
    store: Option<Arc<dyn Store>>,
    /// Cancelled by the next reload.
    replaced: CancellationToken,
}

impl ForwardedRoutes {
    async fn save(&self) -> Option<()> {
        let batch = Batch::new().put(KEY, wire::encode(&self.routes).ok()?);
        let commit = self.store.as_ref()?.batch(batch.with_reserve()).await;
        commit.ok()?.await.ok()
    }
}

impl ShardForwarder {
    /// See [`Forwarder::hold_moved`](crate::route::registry::Forwarder::hold_moved).
    pub(super) async fn hold(
        self: Arc<Self>,
        registry: &RouteRegistry,
        config: &Config,
        next: &RouteSet,
        tasks: &mut TaskScope,
    ) {
        let mut state = self.forwarded.lock().await;
        std::mem::replace(&mut state.replaced, registry.close.child_token()).cancel();
        if let (None, Some(persistence)) = (&state.store, registry.persistence()) {
            let store = state.store.insert(Arc::clone(persistence.store()));
            // A store that cannot be read ends the gateway.
            if let Ok(Some(row)) = store.get(KEY).await {
                state.routes = wire::decode(&row).unwrap_or_default();
            }
        }
        let configured = || config.routes.iter().chain(&config.disabled_routes);
        let identities = Vec::from_iter(configured().map(RouteIdentity::of));
        let pairs = RouteIdentity::pair(&identities, state.routes.clone());
        let mut routes = Vec::new();
        for ((config, identity), pair) in configured().zip(identities).zip(pairs) {
            let must_wait = pair == Some(true) && config.source.out_of_order_reason.is_none();
            let is_listed = (config.is_forwarded || must_wait) && !config.route.is_request;
            routes.push((identity, is_listed));
            let Some(route) = next.get(&config.route.id).filter(|_| !config.is_forwarded) else {
                continue;
            };
            route.engine().set_hold(is_listed.then_some(HOLD_REASON));
            if is_listed {
                let mut senders = registry.forwarded();
                let active = || next.all().iter().map(|new| new.shared());
                senders.retain(|old| !active().any(|new| Arc::ptr_eq(new, old.shared())));
                let replaced = state.replaced.clone();
                let release = Arc::clone(&self).release(Arc::clone(route), senders, replaced);
                spawn_until(tasks, &state.replaced, release);
            }
        }
        if routes.iter().all(|(_, is_listed)| !is_listed) {
            routes.clear();
        }
        if std::mem::replace(&mut state.routes, routes) != state.routes {
            state.save().await;
        }
    }

    /// Ends the hold of `route` when the removed forwarding engines, the `senders`, have closed, and
    /// shard 0 has finished its backlog.
    async fn release(
        self: Arc<Self>,
        route: Arc<RouteHandle>,
        senders: Vec<Arc<RouteHandle>>,
        replaced: CancellationToken,
    ) {
        let identity = RouteIdentity::of(route.config());
        let ask = async || {
            let channel = self.network.connect(PRIMARY_SHARD, SERVICE).await;
            let (mut reader, mut writer) = wire::framed(channel);
            writer.send(wire::encode(&identity).ok()?).await.ok()?;
            reader.next().await?.ok()
        };
        while senders.iter().any(|old| !old.engine().is_closed()) || ask().await.is_none() {
            sleep(POLL_INTERVAL).await;
        }
        let mut state = self.forwarded.lock().await;
        if !replaced.is_cancelled() {
            route.engine().set_hold(None);
            for (other, is_listed) in &mut state.routes {
                *is_listed &= *other != identity;
            }
            // After a failure, the next owner asks again.
            state.save().await;
        }
    }

    /// Tells each shard that asks when a route has finished its current messages.
    pub(super) async fn report_backlogs(self: Arc<Self>) {
        let channels = self.network.listen(PRIMARY_SHARD, SERVICE);
        let report = |channel| self.report_backlog(channel).map(drop);
        channels.for_each_concurrent(None, report).await;
    }

    /// Ends without a reply if the route is replaced. The other shard then asks again.
    async fn report_backlog(&self, channel: Channel) -> Option<()> {
        let (mut reader, mut writer) = wire::framed(channel);
        let identity = wire::decode(&reader.next().await?.ok()?).ok()?;
        let route = self.directory.borrow().counterpart(identity);
        if let Some(route) = route {
            let end = route.engine().pending_range()?.end;
            while route.engine().pending_range()?.start < end {
                tokio::select! {
                    () = sleep(POLL_INTERVAL) => {}
                    _ = reader.next() => return None,
                }
            }
        }
        writer.send(Bytes::new()).await.ok()?;
        writer.get_mut().shutdown().await.ok()
    }
}
