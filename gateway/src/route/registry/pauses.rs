//! Keeps an operator's pause of a route in the shard's store, so that it holds when the shard moves.

use std::sync::Arc;

use bytes::Bytes;
use weida_bridge::store::Batch;
use weida_bridge::{RouteId, StoreError};

use super::{RouteRegistry, RouteSet};

/// Returns the key of the empty row that exists while a route is paused.
fn key(route: &RouteId) -> Bytes {
    format!("!paused {route}").into()
}

impl RouteRegistry {
    /// Stores whether a route is paused.
    pub(crate) async fn save_pause(&self, route: &RouteId, paused: bool) -> Result<(), StoreError> {
        let Some(store) = &self.process.store else {
            return Ok(());
        };
        let batch = match paused {
            true => Batch::new().put(key(route), Bytes::new()),
            false => Batch::new().delete(key(route)),
        };
        store.batch(batch.with_reserve()).await?.await
    }

    /// Applies the stored pauses to the routes of `next` that do not run yet.
    pub(crate) async fn restore_pauses(&self, next: &RouteSet) {
        let active = self.active();
        for route in next.local() {
            // A store that cannot be read ends the gateway.
            if let Some(store) = &self.process.store
                && active
                    .get(route.id())
                    .is_none_or(|old| !Arc::ptr_eq(old.shared(), route.shared()))
                && let Ok(Some(_)) = store.get(key(route.id())).await
            {
                route.engine().set_paused(true);
            }
        }
    }
}
