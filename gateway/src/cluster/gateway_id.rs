//! The row with the [`GatewayId`] that all gateways of a cluster use while they are active.

use bytes::Bytes;
use weida_engine::store::{Batch, Table};
use weida_engine::{GatewayId, Store};

use crate::process::{RunError, storage_failure};

const KEY: Bytes = Table::Gateway.fixed(b"!id");

/// Returns the ID in a store, or `None` if no cluster has used the store.
pub(super) async fn read(store: &dyn Store) -> Result<Option<GatewayId>, RunError> {
    let row = store.get(KEY).await.map_err(storage_failure)?;
    Ok(row.and_then(|id| id[..].try_into().ok()).map(GatewayId))
}

/// Returns a batch that writes the ID.
pub(super) fn row(id: GatewayId) -> Batch {
    Batch::new().without_size_limit().put(KEY, id.0.to_vec())
}

/// Returns the ID in a store. A new store gets `initial`.
pub(super) async fn read_or_insert(
    store: &dyn Store,
    initial: GatewayId,
) -> Result<GatewayId, RunError> {
    if let Some(id) = read(store).await? {
        return Ok(id);
    }
    let commit = store.batch(row(initial)).await.map_err(storage_failure)?;
    commit.await.map_err(storage_failure)?;
    Ok(initial)
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn store_keeps_its_first_id() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let first = GatewayId([1; 8]);
        for initial in [first, GatewayId([2; 8])] {
            assert_eq!(read_or_insert(&store, initial).await.unwrap(), first);
        }
    }
}
