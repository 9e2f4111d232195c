//! Forwards the messages of a route that runs only on shard 0 from the other shards.
//!
//! ```text
//! shard n: listener -> forwarding engine -> sender --channel--> receiver -> route :shard 0
//! ```
//!
//! The forwarding engine has no rules, store or metrics. It holds each message until the route on
//! shard 0 has decided its outcome, and its size limits the receiver's backlog.
//! [`directory`] pairs it with that route, and [`wire`] describes the protocol.

mod backlog;
mod directory;
mod receiver;
mod registry;
mod sender;
mod stored;
#[cfg(test)]
mod tests;
mod wire;

use std::sync::{Arc, Once};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::{Shard, ShardNetwork};
use weida_bridge::engine::ForwardHandle;
use weida_bridge::{RouteId, TaskScope};

use self::backlog::ForwardedRoutes;
use self::directory::Directory;
use crate::route::{RouteHandle, RouteShared};
use crate::storage::Persistence;

/// How long a stopping shard waits for the other end. Clients then send their unconfirmed publishes
/// again. Wills and QoS 0 messages are lost, and the drain reports them.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The [`Forwarder`](crate::route::registry::Forwarder) of one of several shards.
pub(super) struct ShardForwarder {
    network: Arc<ShardNetwork>,
    shard: Shard,
    directory: watch::Sender<Directory>,
    /// Starts the task that sends or receives the list of the routes of shard 0.
    start_listing: Once,
    forwarded: tokio::sync::Mutex<ForwardedRoutes>,
}

/// Runs `task` in `tasks` until it ends or `stop` is cancelled.
fn spawn_until(
    tasks: &mut TaskScope,
    stop: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let task = stop.clone().run_until_cancelled_owned(task);
    tasks.spawn(async { task.await.unwrap_or_default() });
}

impl ShardForwarder {
    /// Runs the forwarding engine `route`, which is called `name`. It ends when the listeners have
    /// stopped, which they start at `stop_components` and finish at `close_routes`.
    async fn send(
        self: Arc<Self>,
        route: Arc<RouteShared>,
        name: RouteId,
        stop_components: CancellationToken,
        close_routes: CancellationToken,
    ) {
        let engine = &route.engine;
        let handle = ForwardHandle::new(engine.clone());
        let forward = async {
            while route.wait_until_running().await {
                tokio::select! {
                    never = sender::run(&self, &route, &name, &handle) => match never {},
                    () = route.wait_until_stopped() => handle.disconnected(true),
                }
            }
        };
        let stopped = async {
            stop_components.cancelled().await;
            let finished = async {
                close_routes.cancelled().await;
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
            warn!(code = "RTE019", route = %route.name(), shard = self.shard.index, messages,
                "stopping before shard 0 has confirmed all forwarded messages");
        }
        engine.close();
    }
}

impl RouteShared {
    /// Returns the current name of a forwarded route, whose engine keeps the first one.
    fn name(&self) -> RouteId {
        let route = self.forwarded.lock().upgrade();
        route.map_or_else(|| self.engine.id().clone(), |route| route.id().clone())
    }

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
