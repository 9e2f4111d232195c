//! The rows that tie a shard's store to its cluster.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use weida_bridge::store::Batch;
use weida_bridge::{GatewayId, Store};
use weida_cluster::ClusterError;
use weida_core::Fingerprint;

use crate::process::{RunError, storage_failure};

/// The key of the cluster's [`GatewayId`]. A store that has it is in use.
const ID_KEY: Bytes = Bytes::from_static(b"!id");

/// The key of the number of shards, as one byte.
const SHARDS_KEY: Bytes = Bytes::from_static(b"!shards");

/// Returns an ID on which the first owners of several shards agree without communicating.
pub(super) fn derive_id(cluster: &str, key: Fingerprint) -> GatewayId {
    let digest = Sha256::digest([&key.as_bytes()[..], cluster.as_bytes()].concat());
    GatewayId(std::array::from_fn(|at| digest[at]))
}

/// Returns the ID in a store, and the number of shards of its cluster. A store that no cluster has
/// used has no ID, and one shard.
pub(super) async fn read(store: &dyn Store) -> Result<(Option<GatewayId>, usize), RunError> {
    let rows = tokio::try_join!(store.get(ID_KEY), store.get(SHARDS_KEY));
    let (id, shards) = rows.map_err(storage_failure)?;
    let id = id.and_then(|id| id[..].try_into().ok()).map(GatewayId);
    let shards = shards.and_then(|row| row.first().copied());
    Ok((id, shards.map_or(1, usize::from)))
}

/// Returns the rows for a store.
pub(super) fn rows(id: GatewayId, shards: usize) -> Batch {
    let count = u8::try_from(shards).expect("there are at most 64 shards");
    let batch = Batch::new().without_size_limit();
    let batch = batch.put(SHARDS_KEY, vec![count]);
    batch.put(ID_KEY, id.0.to_vec())
}

/// Returns the ID in a shard's store. A new store gets `initial`.
///
/// # Errors
/// Fails if the store belongs to a cluster with another number of shards.
pub(super) async fn check(
    store: &dyn Store,
    initial: GatewayId,
    ours: usize,
) -> Result<GatewayId, RunError> {
    match read(store).await? {
        (None, _) => {
            let write = async { store.batch(rows(initial, ours)).await?.await };
            write.await.map(|()| initial).map_err(storage_failure)
        }
        (Some(id), stored) if stored == ours => Ok(id),
        (_, theirs) => Err(ClusterError::ShardCount { ours, theirs }.into()),
    }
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
