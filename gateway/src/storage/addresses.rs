//! Keeps the address in use of each broker that has several, so that the next start resumes there.
//! The server at that address may have queued messages for the gateway's sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::Store;
use weida_engine::store::{RowEncoding, SingleRow, Table};

const KEY: Bytes = Table::Meta.fixed(b"Mbroker-addresses");

/// How often the addresses are compared with the stored ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last write may delay a shutdown.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The addresses by broker name.
pub(crate) type BrokerAddresses = BTreeMap<String, String>;

/// Returns the row of the [`BrokerAddresses`].
pub(crate) fn row() -> SingleRow {
    SingleRow::new("broker addresses", KEY, RowEncoding::Record(1))
}

/// Stores the `current` addresses whenever they have changed, until `stop`.
pub(crate) async fn track(
    row: &SingleRow,
    store: &dyn Store,
    current: impl Fn() -> BrokerAddresses,
    stop: CancellationToken,
) {
    let save = || row.save(store, || Box::new(current()));
    let tracking = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            // A failed write is repeated at the next check.
            drop(save().await);
        }
    };
    let _: Option<()> = stop.run_until_cancelled(tracking).await;
    drop(timeout(LAST_WRITE_TIMEOUT, save()).await);
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_stored_without_a_shutdown() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let current = || BrokerAddresses::from([("plant".to_owned(), "tcp://b:5555".to_owned())]);
        let row = row();
        let tracking = track(&row, &store, current, CancellationToken::new());
        timeout(CHECK_INTERVAL * 2, tracking).await.unwrap_err();
        assert_eq!(row.load(&store).await.unwrap(), Some(current()));
    }
}
