//! Lets routes read the paths of their own gateway, without a listener or a connection. See
//! `docs/guides/paths.md`.
//!
//! ```text
//! writer ─> PathSink ─┬─> reader
//!                     ├─> peers
//!                     └─> queue or durable subscriptions ─┬─> QueueReader ─> reader
//!                                                         └─> peers
//! ```
//!
//! The sink of each writer pushes a copy of the envelope into every reader, and completes the delivery
//! when all of them have acknowledged it. Durable subscriptions are one more reader, and a queue is the
//! only one. [`pace`] decides whether a slow route makes the writer wait, or spools.
//!
//! A reload may leave one route at a path, into which peers then push directly. That route reads what the
//! removed writers still have, and takes new pushes when the peers' former route has ended.

mod copy;
mod feed;
mod feeds;
mod index;
mod pace;
mod queue;
mod readers;
mod resends;
#[cfg(test)]
mod simulation;
mod sink;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use weida_engine::RouteId;

pub(super) use self::queue::QueueReader;
use self::readers::{Reader, Readers};
use self::resends::Resends;
pub(super) use self::sink::PathSink;
use crate::config::SourceConfig;
use crate::routes::route::WeidaRoute;

/// The routes that read the gateway's paths.
#[derive(Default)]
pub(super) struct Paths {
    readers: Vec<Arc<Reader>>,
    /// The paths at which the routes of the next or the active configuration publish.
    written: HashSet<String>,
    /// The readers that the writers of each published path see.
    published: HashMap<String, watch::Sender<Arc<Readers>>>,
    consumer_turns: HashMap<RouteId, Weak<Mutex<()>>>,
    writer_turns: HashMap<RouteId, Weak<Mutex<Resends>>>,
    /// For each path, what the sinks of its peers' route hold, and the token that it cancels.
    peer_writers: HashMap<String, (Weak<DropGuard>, CancellationToken)>,
}

impl Paths {
    /// Forgets the readers that the next configuration removes or replaces.
    pub(super) fn retain(&mut self, written: &HashSet<&String>, unchanged: &HashSet<RouteId>) {
        self.written = written.iter().copied().cloned().collect();
        self.peer_writers
            .retain(|_, (guard, _)| guard.strong_count() > 0);
        self.readers
            .retain(|reader| unchanged.contains(reader.route.id()));
        self.consumer_turns
            .retain(|_, turn| turn.strong_count() > 0);
        self.writer_turns.retain(|_, turn| turn.strong_count() > 0);
    }

    pub(super) fn add_reader(&mut self, route: Arc<WeidaRoute>, config: &SourceConfig) {
        self.readers.push(Arc::new(Reader {
            route,
            path: config.weida.clone(),
            filters: config.filters(),
        }));
    }

    /// Returns the readers of `path`, which change at each [`commit`](Self::commit).
    pub(super) fn readers(&mut self, path: &str) -> watch::Receiver<Arc<Readers>> {
        let readers = self.published.entry(path.to_owned()).or_default();
        readers.subscribe()
    }

    /// Shows the new readers to the writers. Call this when the routes are active: before that, a
    /// reader would take messages without its `when` and its other expressions.
    pub(super) fn commit(&mut self) {
        let mut by_path = HashMap::<&str, Vec<_>>::new();
        for reader in &self.readers {
            let of_path = by_path.entry(reader.path.as_str()).or_default();
            of_path.push(Arc::clone(reader));
        }
        self.published.retain(|path, sender| {
            let readers = by_path.remove(path.as_str()).unwrap_or_default();
            // The removed writers of a path that no route reads any more keep its last readers.
            // Without readers they would filter out their backlog while they drain.
            let has_ended = readers.is_empty() || sender.is_closed();
            if has_ended && !self.written.contains(path) {
                return false;
            }
            sender.send_replace(Arc::new(Readers::new(readers)));
            true
        });
    }

    /// Returns the guard that each sink of the peers' route at `path` holds while it runs.
    pub(super) fn peer_writer_guard(
        &mut self,
        path: &str,
        shutdown: &CancellationToken,
    ) -> Arc<DropGuard> {
        let known = self.peer_writers.get(path);
        if let Some(guard) = known.and_then(|(guard, _)| guard.upgrade()) {
            return guard;
        }
        // In a shutdown, the route that waits has to store the pushes that have arrived.
        let ended = shutdown.child_token();
        let guard = Arc::new(ended.clone().drop_guard());
        self.peer_writers
            .insert(path.to_owned(), (Arc::downgrade(&guard), ended));
        guard
    }

    /// Lets `route` take no pushes until the peers' former route at `path` has ended.
    pub(super) fn after_peer_writer(&self, route: &WeidaRoute, path: &str) {
        if !route.spec().is_peer_writer()
            && let Some((_, ended)) = self.peer_writers.get(path)
        {
            route.set_predecessor(ended.clone());
        }
    }

    /// Returns the lock that a route holds while it consumes a queue. With it, the route's next
    /// configuration does not overtake the messages that the previous one returns.
    pub(super) fn consumer_turn(&mut self, route: &RouteId) -> Arc<Mutex<()>> {
        upgrade_or_renew(self.consumer_turns.entry(route.clone()).or_default())
    }

    /// Returns the lock that a route holds while it writes to a path with readers.
    pub(super) fn writer_turn(&mut self, route: &RouteId) -> Arc<Mutex<Resends>> {
        upgrade_or_renew(self.writer_turns.entry(route.clone()).or_default())
    }
}

fn upgrade_or_renew<T: Default>(known: &mut Weak<T>) -> Arc<T> {
    let value = known.upgrade().unwrap_or_default();
    *known = Arc::downgrade(&value);
    value
}
