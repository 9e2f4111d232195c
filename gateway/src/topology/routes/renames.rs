//! Hands the spool and dead letters of a renamed route to the route with the new name.

use std::sync::Arc;

use weida_bridge::store::key_hash;
use weida_bridge::{StoreError, TaskScope};

use super::{EngineKey, RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};
use crate::persistence::RouteDigest;

impl RouteRegistry {
    /// Starts the moves of the routes that `config` renames, and at startup those that were
    /// interrupted. Call this before the routes of `table` start.
    pub(super) fn start_moves(&self, config: &Config, table: &RouteSet, tasks: &mut TaskScope) {
        let Some(records) = self.persistence.as_ref().map(|store| store.records()) else {
            return;
        };
        let running = table.all().iter().map(|route| route.config());
        let running = running.filter(|route| !route.is_forwarded && !route.route.is_request);
        let running = running.map(|route| (route.route.id.to_string(), digest(route)));
        let configured = config.routes.iter().chain(&config.disabled_routes);
        let configured = configured.map(|route| route.route.id.as_str()).collect();
        let stored = self.orphaned_spools().into_iter().map(|(name, _)| name);
        for (old, new) in records.activate(&running.collect(), &configured, &stored.collect()) {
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
    pub(in crate::topology) fn successor(&self, name: &str) -> Option<String> {
        self.persistence.as_ref()?.records().successor(name)
    }
}

fn digest(config: &RouteConfig) -> RouteDigest {
    let mut keys = config.definition();
    keys["name"].take();
    if config.dead_letters_of.is_some() {
        keys["from"].take();
    }
    keys.sort_all_objects();
    let tenant = config.route.tenant.as_deref().unwrap_or_default();
    let [from, to] = ["from", "to"].map(|end| keys[end].to_string());
    let ends = key_hash(&[tenant.as_bytes(), from.as_bytes(), to.as_bytes()]);
    RouteDigest {
        ends,
        keys: key_hash(&[&ends, keys.to_string().as_bytes()]),
    }
}
