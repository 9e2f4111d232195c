//! The rows that tie a shard's store to its cluster.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use weida_bridge::store::Batch;
use weida_bridge::{GatewayId, Store, StoreError};
use weida_core::Fingerprint;

use crate::process::{RunError, storage_failure};

/// The key of the cluster's [`GatewayId`]. A store that has it is in use. The value is empty while
/// an import is unfinished.
pub(super) const ID_KEY: Bytes = Bytes::from_static(b"!id");

/// The key of the number of shards, as one byte. A cluster with one shard does not have it.
pub(super) const SHARDS_KEY: Bytes = Bytes::from_static(b"!shards");

/// Returns an ID on which the first owners of several shards agree without communicating.
pub(super) fn derive_id(cluster: &str, key: Fingerprint) -> GatewayId {
    let digest = Sha256::new()
        .chain_update(key.as_bytes())
        .chain_update(cluster);
    let mut id = [0; 8];
    id.copy_from_slice(&digest.finalize()[..8]);
    GatewayId(id)
}

/// Returns the ID in a shard's store, which is `initial` if the store is new.
///
/// # Errors
/// Fails if the store is incomplete, or belongs to a cluster with another number of shards.
pub(super) async fn check(
    store: &dyn Store,
    initial: GatewayId,
    shards: usize,
) -> Result<GatewayId, RunError> {
    let Some(stored) = store.get(ID_KEY).await.map_err(storage_failure)? else {
        let written = write(store, initial.0.to_vec().into(), shards).await;
        return written.map(|()| initial).map_err(storage_failure);
    };
    let id = stored[..].try_into().map(GatewayId).map_err(|_| {
        RunError::storage(
            "the cluster's store is incomplete, because an import was interrupted; run \
             `weida-gateway cluster import` again"
                .into(),
        )
    })?;
    match shard_count(store).await.map_err(storage_failure)? {
        stored if stored == shards => Ok(id),
        stored => Err(RunError::fatal(format!(
            "`cluster.shards` is {shards} here, but {stored} in the cluster's store; set it to \
             {stored}, or choose another `cluster.name`"
        ))),
    }
}

/// Returns whether the shard in a backup has been used. If not, this records only the number of
/// shards in it.
///
/// # Errors
/// See [`check`].
pub(super) async fn check_backup(store: &dyn Store, shards: usize) -> Result<bool, RunError> {
    let is_used = store.get(ID_KEY).await.map_err(storage_failure)?.is_some();
    check(store, GatewayId::default(), shards).await?;
    if !is_used {
        let deleted = async { store.batch(Batch::new().delete(ID_KEY)).await?.await };
        deleted.await.map_err(storage_failure)?;
    }
    Ok(is_used)
}

/// Returns the number of shards of the cluster that a store belongs to.
pub(super) async fn shard_count(store: &dyn Store) -> Result<usize, StoreError> {
    let row = store.get(SHARDS_KEY).await?.unwrap_or_default();
    Ok(row.first().map_or(1, |count| usize::from(*count)))
}

pub(super) async fn write(store: &dyn Store, id: Bytes, shards: usize) -> Result<(), StoreError> {
    let mut batch = Batch::new().without_size_limit().put(ID_KEY, id);
    if let Ok(count @ 2..) = u8::try_from(shards) {
        batch = batch.put(SHARDS_KEY, vec![count]);
    }
    store.batch(batch).await?.await
}

#[cfg(test)]
mod tests {
    use weida_bridge::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn store_keeps_its_id_and_refuses_another_number_of_shards() {
        let (first, second) = (GatewayId([1; 8]), GatewayId([2; 8]));
        for (shards, other) in [(1, 6), (6, 1), (6, 64)] {
            let store = MemoryStore::new(u64::MAX, u64::MAX);
            assert_eq!(check(&store, first, shards).await.unwrap(), first);
            assert_eq!(check(&store, second, shards).await.unwrap(), first);
            let reason = check(&store, first, other).await.unwrap_err().reason;
            assert!(reason.contains(&format!("set it to {shards},")), "{reason}");
        }
    }
}
