//! Forwards the messages of a route that runs only on shard 0 from the other shards.
//!
//! ```text
//! shard n: listener -> forwarding engine -> sender --channel--> receiver -> route :shard 0
//! ```
//!
//! The forwarding engine has no rules, store or metrics. It holds each message until the route on
//! shard 0 has decided its outcome, and its size limits the receiver's backlog.
//! [`wire`] describes the protocol.

mod receiver;
mod registry;
mod sender;
mod stored;
#[cfg(test)]
mod tests;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::{PRIMARY_SHARD, Shard, ShardNetwork};
use weida_bridge::engine::ForwardHandle;

pub(super) use self::registry::ShardForwarder;
use crate::config::RouteConfig;
use crate::route::{RouteHandle, RouteShared};
use crate::storage::Persistence;

/// How long a stopping shard waits for the other end. Clients then send their unconfirmed publishes
/// again. Wills and QoS 0 messages are lost, and the drain reports them.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// A shard's access to the other shards, and the steps of its shutdown.
#[derive(Debug, Clone)]
pub(crate) struct ForwardContext {
    pub(crate) network: Arc<ShardNetwork>,
    pub(crate) shard: Shard,
    /// Cancelled when the routes must accept no more messages from other shards.
    pub(crate) stop_sources: CancellationToken,
    /// Cancelled when the listeners stop reading.
    pub(crate) stop_components: CancellationToken,
    /// Cancelled when the listeners have stopped.
    pub(crate) close_routes: CancellationToken,
}

/// Returns the name of a route's service. While shards disagree on whether the route carries
/// requests, they do not connect.
pub(crate) fn service_name(config: &RouteConfig) -> String {
    match config.route.is_request {
        true => format!("request-route/{}", config.route.id),
        false => format!("route/{}", config.route.id),
    }
}

impl ForwardContext {
    /// Returns whether this shard runs all routes itself.
    pub(crate) const fn is_primary(&self) -> bool {
        self.shard.index == PRIMARY_SHARD
    }

    /// Passes the messages of other shards to `route`, until it has closed in a shutdown.
    pub(crate) async fn receive(self, route: Arc<RouteShared>, service: String) {
        let give_up = async {
            self.close_routes.cancelled().await;
            tokio::time::sleep(STOP_GRACE).await;
        };
        tokio::select! {
            () = receiver::run(&self, &route, &service) => {}
            () = give_up => {}
        }
    }

    /// Runs the forwarding engine `route`, until the listeners have stopped.
    pub(crate) async fn send(self, route: Arc<RouteShared>, service: String) {
        let engine = &route.engine;
        let handle = ForwardHandle::new(engine.clone());
        let forward = async {
            while route.wait_until_running().await {
                tokio::select! {
                    never = sender::run(&self, &handle, &service) => match never {},
                    () = route.wait_until_stopped() => handle.disconnected(true),
                }
            }
        };
        let stopped = async {
            self.stop_components.cancelled().await;
            let finished = async {
                self.close_routes.cancelled().await;
                engine.finished().await;
            };
            timeout(STOP_GRACE, finished).await.unwrap_or_default();
        };
        tokio::select! {
            () = forward => {}
            () = route.forward_moves() => {}
            () = engine.clone().run(CancellationToken::new()) => {}
            () = stopped => {}
        }
        let messages = engine.unfinished();
        if messages > 0 {
            warn!(code = "RTE019", route = %engine.id(), shard = self.shard.index, messages,
                "stopping before shard 0 has confirmed all forwarded messages");
        }
        engine.close();
    }
}

impl RouteShared {
    /// Forwards the spools that an operator moves to this route. Never returns.
    async fn forward_moves(&self) {
        let mut moves = self.moves.1.lock().await;
        while let Some(next) = moves.recv().await {
            let route = self.forwarded.lock().upgrade();
            if let (Some(orphan), Some(route)) = (next.orphan.await, route) {
                Box::pin(orphan.forward_to(&route)).await;
            }
        }
    }
}

impl RouteHandle {
    /// Forwards what `local` stored while the route still ran on this shard, once `local` has
    /// drained. The caller has paused this route, so that new messages do not overtake the spool.
    pub(crate) async fn forward_stored(self: Arc<Self>, local: Arc<RouteShared>) {
        let forward = async {
            let Some(orphan) = local.wait_for_orphan().await else {
                return;
            };
            stored::send_spool(&orphan, self.ends()).await;
            self.engine().set_paused(false);
            orphan.send_dead_letters(&self).await;
            let spooled = local.engine.counters().spooled;
            let dead_letters = orphan.storage().dead_letters().size().0;
            Persistence::warn_orphans(self.id().as_str(), false, spooled, dead_letters);
        };
        tokio::select! {
            () = forward => {}
            () = self.shared().wait_until_stopped() => {}
        }
        self.engine().set_paused(false);
    }
}
