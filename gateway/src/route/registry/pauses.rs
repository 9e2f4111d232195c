//! The routes that an operator has paused.
//!
//! A pause follows a route that is renamed, and ends when the route is removed. In a cluster, the
//! pauses are a row of the shard's store, so that they hold when the shard moves.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::StoreError;
use weida_bridge::store::Batch;

use super::renames::hash_ends;
use super::{RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};

/// The key of the row, whose value is [`Pauses::routes`] as JSON.
const KEY: Bytes = Bytes::from_static(b"!paused");

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The names of the paused routes, each with the hash of its source and destination.
    routes: BTreeMap<String, [u8; 16]>,
    /// Whether the row has been read, which happens only in a cluster.
    is_stored: bool,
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
            true => pauses.routes.insert(name, hash_ends(route)),
            false => pauses.routes.remove(&name),
        };
        self.store_pauses(&pauses).await
    }

    async fn store_pauses(&self, pauses: &Pauses) -> Result<(), StoreError> {
        let Some(store) = self.process.store.as_ref().filter(|_| pauses.is_stored) else {
            return Ok(());
        };
        let row = serde_json::to_vec(&pauses.routes).expect("the keys are strings");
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
        }
        let configured = || config.routes.iter().chain(&config.disabled_routes);
        let mut removed = pauses.routes.clone();
        removed.retain(|name, _| configured().all(|route| route.route.id.as_str() != name));
        let is_paused = |route: &&RouteConfig| {
            let is_new = active.get(&route.route.id).is_none();
            pauses.routes.contains_key(route.route.id.as_str())
                || is_new && removed.values().any(|ends| *ends == hash_ends(route))
        };
        let entry = |route: &RouteConfig| (route.route.id.to_string(), hash_ends(route));
        let routes = BTreeMap::from_iter(configured().filter(is_paused).map(entry));
        for route in next.local() {
            let old = active.get(route.id());
            let is_paused = routes.contains_key(route.id().as_str());
            if old.is_none_or(|old| !Arc::ptr_eq(old.shared(), route.shared())) {
                route.engine().set_paused(is_paused);
            }
        }
        if pauses.routes != routes {
            pauses.routes = routes;
            // After a failure, the next owner derives the same pauses from the old row.
            drop(self.store_pauses(&pauses).await);
        }
    }
}
