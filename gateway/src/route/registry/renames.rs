//! Hands the spool and dead letters of a renamed route to the route with the new name, and
//! recognizes the routes without a spool after a rename.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weida_bridge::store::key_hash;
use weida_bridge::{RouteId, StoreError, TaskScope};

use super::{EngineKey, RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};
use crate::storage::{RouteDigest, route_name};

/// Hashes by which a route is recognized in another configuration, from the best match to the
/// worst: its ends and name, all keys except the name, its ends, and its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteIdentity([[u8; 16]; 4]);

impl RouteIdentity {
    pub(crate) fn of(config: &RouteConfig) -> Self {
        let (name, keys) = (config.route.id.as_str(), definition(config).to_string());
        let (kind, ends) = ([u8::from(config.route.is_request)], hash_ends(config));
        let ranks = [
            (&ends, name),
            (&ends, &*keys),
            (&ends, ""),
            (&[0; 16], name),
        ];
        Self(ranks.map(|(ends, rest)| key_hash(&[&kind, ends, rest.as_bytes()])))
    }

    /// Gives each of `routes` the value of its counterpart in `others`, one to one. Among equally
    /// good matches, the first one wins.
    pub(crate) fn pair<T>(routes: &[Self], others: Vec<(Self, T)>) -> Vec<Option<T>> {
        Self::pair_preferring(routes.len(), routes, others)
    }

    /// Like [`pair`](Self::pair), but the routes after the first `count` get only an exact match,
    /// or one that the first leave over.
    pub(super) fn pair_preferring<T>(
        count: usize,
        routes: &[Self],
        mut others: Vec<(Self, T)>,
    ) -> Vec<Option<T>> {
        let (mut pairs, all) = (Vec::from_iter(routes.iter().map(|_| None)), routes.len());
        let inexact = |count| (1..4).map(move |rank| (rank, count));
        for (rank, count) in [(0, all)]
            .into_iter()
            .chain(inexact(count))
            .chain(inexact(all))
        {
            for (route, pair) in routes.iter().zip(&mut pairs).take(count) {
                let is_match = |(other, _): &(Self, T)| other.0[rank] == route.0[rank];
                if pair.is_none() {
                    let position = others.iter().position(is_match);
                    *pair = position.map(|position| others.remove(position).1);
                }
            }
        }
        pairs
    }
}

impl RouteRegistry {
    /// Returns the name of the engine of each route of `config` that has no spool. A renamed
    /// forwarded route keeps its engine, and so its messages and their order. A renamed request
    /// route gets a new one, and the old one finishes its requests.
    pub(super) fn engine_names(
        &self,
        config: &Config,
        table: &RouteSet,
    ) -> HashMap<RouteId, RouteId> {
        let mut names = HashMap::new();
        if config.routes.iter().all(has_spool) {
            return names;
        }
        let running = self.running();
        let taken = running.iter().filter(|route| !has_spool(route.config()));
        let taken = HashSet::<_>::from_iter(taken.map(|route| route.spool_name()));
        let engines = running
            .iter()
            .map(|route| (RouteIdentity::of(route.config()), route));
        let routes = Vec::from_iter(config.routes.iter().map(RouteIdentity::of));
        let pairs = RouteIdentity::pair(&routes, engines.collect());
        let pairs = config.routes.iter().zip(pairs);
        for (route, old) in pairs.filter(|(route, _)| !has_spool(route)) {
            let (id, is_forwarded) = (&route.route.id, route.is_forwarded);
            let kept = old.filter(|old| {
                old.config().is_forwarded == is_forwarded && (is_forwarded || old.id() == id)
            });
            let plain = (!is_forwarded).then(|| table.spool_name(id));
            let numbered = (0..=taken.len()).map(|n| RouteId::new(&format!("{id}~{n}")));
            let unused = || {
                plain
                    .into_iter()
                    .chain(numbered)
                    .find(|name| !taken.contains(name))
            };
            let name = kept.map(|old| old.spool_name().clone()).or_else(unused);
            names.extend(name.map(|name| (id.clone(), name)));
        }
        names
    }

    /// Returns the name under which each route of `config` stores its messages.
    pub(super) fn spool_names(&self, config: &Config) -> HashMap<RouteId, RouteId> {
        let Some(persistence) = &self.persistence else {
            return HashMap::new();
        };
        let enabled = config.routes.iter().map(|route| (route, digest(route)));
        let routes = enabled.chain(config.disabled_routes.iter().map(|route| (route, None)));
        let routes = routes.map(|(route, digest)| (route.route.id.as_str(), digest));
        let records = persistence.records();
        let names = records.spool_names(&routes.collect(), &self.orphan_names());
        let names = names.into_iter();
        names
            .map(|(route, spool)| (route.into(), spool.as_str().into()))
            .collect()
    }

    fn orphan_names(&self) -> BTreeSet<String> {
        let spools = self.orphaned_spools().into_iter();
        spools.map(|(name, _)| name).collect()
    }

    /// Starts the moves of the routes that `table` renames, and at startup those that were
    /// interrupted. Call this before the routes of `table` start.
    pub(super) fn start_moves(&self, table: &RouteSet, tasks: &mut TaskScope) {
        let Some(records) = self.persistence.as_ref().map(|store| store.records()) else {
            return;
        };
        let running = table.all().iter();
        let running = running
            .filter_map(|route| Some((route.spool_name().to_string(), digest(route.config())?)));
        let configured = table.spool_names.values().map(RouteId::as_str).collect();
        for (old, new) in records.activate(&running.collect(), &configured, &self.orphan_names()) {
            let [from, to] = [&old, &new].map(|name| EngineKey::with_spool(name.as_str().into()));
            if self.shared(to).take_over(self.shared(from)).is_err() {
                records.finish_move(&old, false);
            }
        }
        let (records, close) = (Arc::clone(records), self.close.clone());
        tasks.spawn(async move {
            // Without its record, a route that is renamed later leaves an orphaned spool.
            let _: Option<Result<(), StoreError>> = close.run_until_cancelled(records.save()).await;
        });
    }

    /// Returns the route to which the messages of `name` are being moved, or have all been moved.
    pub(crate) fn successor(&self, name: &str) -> Option<String> {
        let spool = self.persistence.as_ref()?.records().successor(name)?;
        Some(route_name(&spool).to_owned())
    }
}

fn has_spool(config: &RouteConfig) -> bool {
    !config.is_forwarded && !config.route.is_request
}

/// Returns `None` if the route has no spool on this shard.
fn digest(config: &RouteConfig) -> Option<RouteDigest> {
    if !has_spool(config) {
        return None;
    }
    let (ends, keys) = (hash_ends(config), definition(config).to_string());
    let keys = key_hash(&[&ends, keys.as_bytes()]);
    Some(RouteDigest { ends, keys })
}

/// Returns the keys of a route, without those that depend on its name.
fn definition(config: &RouteConfig) -> serde_json::Value {
    let mut keys = config.definition();
    keys["name"].take();
    if config.dead_letters_of.is_some() {
        keys["from"].take();
    }
    keys.sort_all_objects();
    keys
}

/// Hashes the tenant, the source and the destination of a route.
fn hash_ends(config: &RouteConfig) -> [u8; 16] {
    let (tenant, keys) = (config.route.tenant.as_deref(), definition(config));
    let [from, to] = ["from", "to"].map(|end| keys[end].to_string());
    key_hash(&[tenant.unwrap_or_default(), &from, &to].map(str::as_bytes))
}
