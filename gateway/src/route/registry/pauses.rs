//! The routes that an operator has paused.
//!
//! A pause follows a route that is renamed, and ends when the route is removed. In a cluster, the
//! pauses are a row of the shard's store, so that they hold when the shard moves.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::StoreError;
use weida_bridge::store::Batch;

use super::renames::RouteIdentity;
use super::{RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};

/// The key of the row, whose value is [`Pauses::row`] as JSON.
const KEY: Bytes = Bytes::from_static(b"!paused");

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// All routes of the latest configuration, each with its name.
    routes: Vec<(RouteIdentity, String)>,
    /// The names of the paused routes.
    pub(super) paused: HashSet<String>,
    /// Whether the row has been read, which happens only in a cluster.
    is_stored: bool,
}

impl Pauses {
    /// Returns the paused routes.
    fn row(&self) -> Vec<(RouteIdentity, String)> {
        let routes = self.routes.iter();
        let paused = routes.filter(|(_, name)| self.paused.contains(name));
        paused.cloned().collect()
    }

    /// Switches to the routes of `config`, and returns the names that were paused before.
    pub(super) fn carry(&mut self, config: &Config) -> HashSet<String> {
        let routes = config.routes.iter().chain(&config.disabled_routes);
        let entry = |route: &RouteConfig| (RouteIdentity::of(route), route.route.id.to_string());
        let before = std::mem::replace(&mut self.routes, routes.map(entry).collect());
        let identities = Vec::from_iter(self.routes.iter().map(|(identity, _)| *identity));
        let old_names = RouteIdentity::pair_preferring(config.routes.len(), &identities, before);
        let was_paused = std::mem::take(&mut self.paused);
        for ((_, name), old_name) in self.routes.iter().zip(&old_names) {
            let is_paused = match old_name {
                Some(old_name) => was_paused.contains(old_name),
                // A route that changes between requests and one-way messages has no counterpart.
                None => was_paused.contains(name) && !old_names.contains(&Some(name.clone())),
            };
            self.paused.extend(is_paused.then(|| name.clone()));
        }
        was_paused
    }
}

impl RouteRegistry {
    /// Records whether a route is paused. It need not run on this shard.
    pub(crate) async fn save_pause(
        &self,
        route: &RouteConfig,
        paused: bool,
    ) -> Result<(), StoreError> {
        let (mut pauses, name) = (self.pauses.lock().await, route.route.id.to_string());
        match paused {
            true => pauses.paused.insert(name),
            false => pauses.paused.remove(&name),
        };
        self.store_pauses(&pauses).await
    }

    async fn store_pauses(&self, pauses: &Pauses) -> Result<(), StoreError> {
        let Some(store) = self.process.store.as_ref().filter(|_| pauses.is_stored) else {
            return Ok(());
        };
        let row = serde_json::to_vec(&pauses.row()).expect("the row has no maps");
        let batch = Batch::new().put(KEY, row).with_reserve();
        store.batch(batch).await?.await
    }

    /// Carries the pauses over to `config`, and applies them to the routes of `next` that do not
    /// run yet.
    pub(crate) async fn carry_pauses(&self, config: &Config, next: &RouteSet) {
        let (mut pauses, active) = (self.pauses.lock().await, self.active());
        // A store that cannot be read ends the gateway.
        if let Some(store) = &self.process.store
            && config.is_in_cluster()
            && !std::mem::replace(&mut pauses.is_stored, true)
            && let Ok(Some(row)) = store.get(KEY).await
        {
            pauses.routes = serde_json::from_slice(&row).unwrap_or_default();
            pauses.paused = pauses.routes.iter().map(|(_, name)| name.clone()).collect();
        }
        let (row, was_paused) = (pauses.row(), pauses.carry(config));
        for route in next.local() {
            let (old, name) = (active.get(route.id()), route.id().as_str());
            let is_paused = pauses.paused.contains(name);
            if is_paused != was_paused.contains(name)
                || old.is_none_or(|old| !Arc::ptr_eq(old.shared(), route.shared()))
            {
                route.engine().set_paused(is_paused);
            }
        }
        if pauses.row() != row {
            // After a failure, the next owner derives the same pauses from the old row.
            drop(self.store_pauses(&pauses).await);
        }
    }
}
