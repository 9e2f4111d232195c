//! The routes that an operator has paused.
//!
//! A pause belongs to the route's ID, and ends when the route is removed. In a cluster, the pauses
//! are a row of the store, so that they hold after a failover.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use weida_engine::StoreError;
use weida_engine::store::Batch;

use super::{RouteRegistry, RouteSet};
use crate::config::{Config, RouteConfig};

/// The key of the row, whose value is the IDs as JSON.
const KEY: Bytes = Bytes::from_static(b"!paused");

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The IDs of the paused routes.
    ids: BTreeSet<String>,
    /// Whether the row has been read, which happens only in a cluster.
    is_stored: bool,
}

impl RouteRegistry {
    /// Records whether a route is paused.
    pub(crate) async fn save_pause(
        &self,
        route: &RouteConfig,
        paused: bool,
    ) -> Result<(), StoreError> {
        let mut pauses = self.pauses.lock().await;
        let id = route.route.id.to_string();
        if paused {
            pauses.ids.insert(id);
        } else {
            pauses.ids.remove(&id);
        }
        self.store_pauses(&pauses).await
    }

    async fn store_pauses(&self, pauses: &Pauses) -> Result<(), StoreError> {
        if pauses.is_stored
            && let Some(store) = &self.process.store
        {
            let row = serde_json::to_vec(&pauses.ids).expect("the row is a list of strings");
            let batch = Batch::new().put(KEY, row).with_reserve();
            store.batch(batch).await?.await?;
        }
        Ok(())
    }

    /// Ends the pauses of the routes that `next` removes, and applies the others to the routes that
    /// do not run yet.
    pub(crate) async fn carry_pauses(&self, config: &Config, next: &RouteSet) {
        let mut pauses = self.pauses.lock().await;
        if let Some(store) = &self.process.store
            && config.is_in_cluster()
            && !pauses.is_stored
        {
            pauses.is_stored = true;
            // A store that cannot be read ends the gateway.
            if let Ok(Some(row)) = store.get(KEY).await {
                pauses.ids = serde_json::from_slice(&row).unwrap_or_default();
            }
        }
        let active = self.active();
        for route in next.all() {
            let old = active.get(route.id());
            if old.is_none_or(|old| !Arc::ptr_eq(old.shared(), route.shared())) {
                let is_paused = pauses.ids.contains(route.id().as_str());
                route.engine().set_paused(is_paused);
            }
        }
        let count = pauses.ids.len();
        pauses
            .ids
            .retain(|id| next.configured.contains(&id.as_str().into()));
        if pauses.ids.len() < count {
            // After a failure, the next active gateway ends the same pauses.
            drop(self.store_pauses(&pauses).await);
        }
    }
}
