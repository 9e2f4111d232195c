//! Pairs each forwarding engine with a route on shard 0.
//!
//! Gateways reload at different times, so a name may stand for different routes on two of them.
//! Shard 0 therefore offers each route as a service with a random number, and sends every shard the
//! list of these numbers, each with its [`RouteIdentity`]. A shard pairs the list with its own
//! routes whenever either changes.
//!
//! An offer lasts through edits of its route, and ends when the route is renamed or removed. Its
//! number is never reused, so an outdated list cannot lead to another route.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use tokio::time::sleep;
use tokio_util::sync::DropGuard;
use weida_bridge::RouteId;
use weida_bridge::cluster::{Channel, LatestChannels, PRIMARY_SHARD};

use super::ShardForwarder;
use super::sender::RECONNECT_DELAY;
use super::wire::{self, VERSION};
use crate::route::RouteHandle;
use crate::route::registry::RouteIdentity;

/// The service that sends the list.
const LIST_SERVICE: &str = "routes";

/// The routes of shard 0, and their relation to those of this shard.
#[derive(Default)]
pub(super) struct Directory {
    /// The latest list of offers.
    list: Vec<(RouteIdentity, u64)>,
    /// On shard 0, the route of each offer. Dropping the guard ends the offer.
    offers: HashMap<u64, (Arc<RouteHandle>, DropGuard)>,
    /// On other shards, the running routes, each with the name of its engine if it is forwarded.
    /// Local routes are included so that no engine is paired with their counterparts.
    routes: (Vec<RouteIdentity>, Vec<Option<RouteId>>),
    /// The offer that each forwarding engine is paired with.
    targets: HashMap<RouteId, u64>,
}

/// Returns the name of an offer's service.
pub(super) fn service_name(offer: u64) -> String {
    format!("route/{offer:016x}")
}

impl Directory {
    /// Lists the active `routes` of shard 0. Calls `start` for each new offer, and drops the
    /// returned guard when the offer ends.
    pub(super) fn offer(
        &mut self,
        routes: &[Arc<RouteHandle>],
        mut start: impl FnMut(u64, &RouteHandle) -> DropGuard,
    ) {
        let identities =
            Vec::from_iter(routes.iter().map(|route| RouteIdentity::of(route.config())));
        let pairs = RouteIdentity::pair(&identities, std::mem::take(&mut self.list));
        let mut previous = std::mem::take(&mut self.offers);
        for ((route, identity), offer) in routes.iter().zip(identities).zip(pairs) {
            let (offer, guard) = match offer.and_then(|offer| previous.remove_entry(&offer)) {
                Some((offer, (old, guard))) if Arc::ptr_eq(old.shared(), route.shared()) => {
                    (offer, guard)
                }
                _ => {
                    let offer = rand::random();
                    (offer, start(offer, route))
                }
            };
            self.list.push((identity, offer));
            self.offers.insert(offer, (Arc::clone(route), guard));
        }
    }

    /// Sets the running routes of a shard other than shard 0.
    pub(super) fn set_routes(&mut self, mut routes: Vec<Arc<RouteHandle>>) {
        // The old engine of a route that has moved to this shard still needs its counterpart.
        routes.sort_by_key(|route| !route.config().is_forwarded);
        let routes = routes.iter().map(|route| {
            let name = route.config().is_forwarded.then_some(route.spool_name());
            (RouteIdentity::of(route.config()), name.cloned())
        });
        self.routes = routes.unzip();
        self.pair();
    }

    /// On shard 0, returns the active route that matches the route of another shard best.
    pub(super) fn counterpart(&self, route: RouteIdentity) -> Option<Arc<RouteHandle>> {
        let offer = RouteIdentity::pair(&[route], self.list.clone()).pop()??;
        Some(Arc::clone(&self.offers.get(&offer)?.0))
    }

    fn pair(&mut self) {
        let (identities, names) = &self.routes;
        let offers = RouteIdentity::pair(identities, self.list.clone());
        let pairs = names.iter().cloned().zip(offers);
        self.targets = pairs.filter_map(|(name, offer)| name.zip(offer)).collect();
    }
}

impl ShardForwarder {
    /// Waits until the forwarding engine `name` is paired with another offer than `current`, or no
    /// longer with any.
    pub(super) async fn next_target(&self, name: &RouteId, current: Option<u64>) -> Option<u64> {
        let mut changes = self.directory.subscribe();
        let target = |directory: &Directory| directory.targets.get(name).copied();
        let changed = changes.wait_for(|directory| target(directory) != current);
        target(&*changed.await.ok()?)
    }

    /// Sends the list to each shard that connects, and again after every reload.
    pub(super) async fn send_lists(self: Arc<Self>) {
        let latest = LatestChannels::<()>::new(self.network.shards(), VERSION);
        let channels = self.network.listen(PRIMARY_SHARD, LIST_SERVICE);
        let send = |channel| self.send_list(channel, &latest).map(drop);
        channels.for_each_concurrent(None, send).await;
    }

    async fn send_list(&self, channel: Channel, latest: &LatestChannels<()>) -> Option<()> {
        let accepted = latest.accept(channel).await?;
        let (mut reader, mut writer) = wire::framed(accepted.channel);
        let mut changes = self.directory.subscribe();
        let send = async {
            loop {
                let list = wire::encode(&changes.borrow_and_update().list).ok()?;
                writer.send(list).await.ok()?;
                changes.changed().await.ok()?;
            }
        };
        tokio::select! {
            ended = send => ended,
            _ = reader.next() => None,
            () = accepted.replaced.cancelled() => None,
        }
    }

    /// Follows the list of shard 0. Never returns.
    pub(super) async fn receive_lists(self: Arc<Self>) {
        loop {
            let channel =
                (self.network).connect_from(self.shard, PRIMARY_SHARD, LIST_SERVICE, VERSION);
            let (mut reader, _writer) = wire::framed(channel.await);
            while let Some(Ok(frame)) = reader.next().await
                && let Ok(list) = wire::decode(&frame)
            {
                self.directory.send_modify(|directory| {
                    directory.list = list;
                    directory.pair();
                });
            }
            sleep(RECONNECT_DELAY).await;
        }
    }
}
