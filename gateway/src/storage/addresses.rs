//! Keeps the address in use of each broker that has several, so that the next start resumes there.
//! The server at that address may have queued messages for the gateway's sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::store::{Batch, Table, record};
use weida_engine::{Store, StoreError};

const KEY: Bytes = Table::Meta.fixed(b"Mbroker-addresses");
const VERSION: u8 = 1;

/// How often the addresses are compared with the stored ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last write may delay a shutdown.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The addresses by broker name.
pub(crate) type BrokerAddresses = BTreeMap<String, String>;

/// Reads the addresses. An unreadable row is ignored.
pub(crate) async fn load(store: &dyn Store) -> BrokerAddresses {
    let value = store.get(KEY).await.ok().flatten();
    let addresses =
        value.and_then(|value| store.decode("broker addresses", &KEY, VERSION, &value).ok());
    addresses.unwrap_or_default()
}

/// Stores the `current` addresses whenever they differ from the `stored` ones, until `stop`.
pub(crate) async fn track(
    store: &dyn Store,
    mut stored: BrokerAddresses,
    current: impl Fn() -> BrokerAddresses,
    stop: CancellationToken,
) {
    let tracking = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            // A failed write is repeated at the next check.
            drop(save(store, &mut stored, current()).await);
        }
    };
    let _: Option<()> = stop.run_until_cancelled(tracking).await;
    drop(timeout(LAST_WRITE_TIMEOUT, save(store, &mut stored, current())).await);
}

async fn save(
    store: &dyn Store,
    stored: &mut BrokerAddresses,
    current: BrokerAddresses,
) -> Result<(), StoreError> {
    if current != *stored {
        store.check_replaceable(&KEY)?;
        let value = record::encode(&KEY, VERSION, &current);
        let batch = Batch::new().with_reserve().with_deferred_sync();
        let batch = batch.put(KEY, value);
        store.batch(batch).await?.await?;
        *stored = current;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_stored_without_a_shutdown() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let current = || BrokerAddresses::from([("plant".to_owned(), "tcp://b:5555".to_owned())]);
        let tracking = track(
            &store,
            load(&store).await,
            current,
            CancellationToken::new(),
        );
        timeout(CHECK_INTERVAL * 2, tracking).await.unwrap_err();
        assert_eq!(load(&store).await, current());
    }
}
