//! The routes of one configuration, with everything that the next one may go on with.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;
use weida::{Pusher, Requester, Subscriber};
use weida_bridge::RouteId;

use super::WeidaSide;
use super::demand::Demand;
use super::dial::Link;
use super::endpoints::Endpoints;
use super::pump::Feed;
use crate::config::Config;
use crate::config::valid::WeidaListen;
use crate::route::RouteHandle;
use crate::route::stats::RouteStats;

/// The routes of one configuration.
#[derive(Default)]
pub(super) struct Table {
    /// In file order.
    pub(super) routes: Vec<(Arc<RouteHandle>, Arc<Entry>)>,
    pub(super) by_id: HashMap<RouteId, usize>,
    pub(super) sides: Vec<WeidaSide>,
    pub(super) endpoints: Endpoints,
    /// Publishers that are dialled, by address.
    pub(super) feedings: HashMap<Arc<str>, Arc<Feeding>>,
}

/// The weida end of a route, if it has one.
#[derive(Default)]
pub(super) struct Entry {
    /// Ends what reads weida endpoints for it alone.
    pub(super) reads: CancellationToken,
    pub(super) dialled: Option<Arc<Dialled>>,
    /// The address that it subscribes at, and its part of what comes from there.
    pub(super) feed: Option<(Arc<str>, Arc<Feed>)>,
}

/// A destination that is kept dialled.
pub(super) struct Dialled {
    pub(super) url: Arc<str>,
    pub(super) endpoint: Endpoint,
    pub(super) link: Link,
    /// Ends the dialling.
    pub(super) gone: CancellationToken,
}

pub(super) enum Endpoint {
    Pusher(Arc<Pusher>),
    Requester(Arc<Requester>),
}

/// One dialled publisher with the routes that subscribe there.
pub(super) struct Feeding {
    pub(super) subscriber: Arc<Subscriber>,
    pub(super) demand: Arc<Demand>,
    pub(super) link: Link,
    /// The counters of the routes in `feeds`.
    pub(super) stats: Arc<ArcSwap<Vec<Arc<RouteStats>>>>,
    pub(super) feeds: Vec<Arc<Feed>>,
    /// Ends the reading for these routes.
    pub(super) reads: CancellationToken,
    /// Ends the connection.
    pub(super) gone: CancellationToken,
}

impl Table {
    pub(super) fn insert(&mut self, handle: Arc<RouteHandle>, entry: Arc<Entry>) {
        self.by_id.insert(handle.id().clone(), self.routes.len());
        self.routes.push((handle, entry));
    }

    pub(super) fn len(&self) -> usize {
        self.routes.len()
    }

    /// Every route, in file order.
    pub(super) fn all(&self) -> impl Iterator<Item = &(Arc<RouteHandle>, Arc<Entry>)> {
        self.routes.iter()
    }

    pub(super) fn route(&self, id: &RouteId) -> Option<&(Arc<RouteHandle>, Arc<Entry>)> {
        self.routes.get(*self.by_id.get(id)?)
    }

    /// What a route that says what it wants asks of its publisher.
    pub(super) fn demand(&self, id: &RouteId) -> Option<&Demand> {
        let (url, _) = self.route(id)?.1.feed.as_ref()?;
        Some(&self.feedings.get(url)?.demand)
    }

    /// Paths at which something is published.
    pub(super) fn published(&self) -> Vec<String> {
        self.endpoints.published().cloned().collect()
    }

    /// The routes that subscribe somewhere, by address.
    pub(super) fn feeds(&self) -> Vec<(Arc<str>, Vec<Arc<Feed>>)> {
        let mut all: Vec<(Arc<str>, Vec<Arc<Feed>>)> = Vec::new();
        for (url, feed) in self.routes.iter().filter_map(|(_, it)| it.feed.as_ref()) {
            match all.iter_mut().find(|(known, _)| known == url) {
                Some((_, feeds)) => feeds.push(Arc::clone(feed)),
                None => all.push((Arc::clone(url), vec![Arc::clone(feed)])),
            }
        }
        all
    }

    /// The weida listeners of another configuration: those that stay, with its bounds, and new ones.
    pub(super) fn sides_of(
        &self,
        config: &Config,
        new: impl Fn(&Arc<str>, &WeidaListen) -> WeidaSide,
    ) -> Vec<WeidaSide> {
        let each = config.weida_listeners().map(|(name, listen)| {
            match self.sides.iter().find(|side| side.name == *name) {
                Some(side) => WeidaSide {
                    max_message_bytes: listen.max_message_bytes,
                    ..side.clone()
                },
                None => new(name, listen),
            }
        });
        each.collect()
    }

    /// Ends the reading of publishers that `next` reads for other routes, and connections that it has no use for.
    pub(super) fn leave_feedings(&self, next: &Self) {
        for (url, feeding) in &self.feedings {
            match next.feedings.get(url) {
                Some(same) if Arc::ptr_eq(same, feeding) => {}
                Some(_) => feeding.reads.cancel(),
                None => {
                    feeding.reads.cancel();
                    feeding.gone.cancel();
                }
            }
        }
    }
}

impl Entry {
    /// Returns whether `next` uses the same connection.
    pub(super) fn shares_connection(&self, next: &Self) -> bool {
        let both = self.dialled.as_ref().zip(next.dialled.as_ref());
        both.is_some_and(|(old, new)| Arc::ptr_eq(old, new))
    }

    /// Dials its destination no longer. What is connected stays for as long as a message needs it.
    pub(super) fn hang_up(&self) {
        if let Some(dialled) = &self.dialled {
            dialled.gone.cancel();
        }
    }
}

impl Feeding {
    pub(super) fn is_for(&self, feeds: &[Arc<Feed>]) -> bool {
        self.feeds.len() == feeds.len()
            && self.feeds.iter().zip(feeds).all(|(a, b)| Arc::ptr_eq(a, b))
    }

    /// The same connection, read for other routes.
    pub(super) fn with(&self, feeds: Vec<Arc<Feed>>) -> Self {
        Self {
            subscriber: Arc::clone(&self.subscriber),
            demand: Arc::clone(&self.demand),
            link: self.link.clone(),
            stats: Arc::clone(&self.stats),
            feeds,
            reads: CancellationToken::new(),
            gone: self.gone.clone(),
        }
    }
}
