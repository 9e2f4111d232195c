//! Keeps a reading of the routes' clock in the store, so that the next start continues from it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use weida_bridge::store::{Batch, ClockReading, StoreClock, record};
use weida_bridge::{Store, StoreError};

const KEY: Bytes = Bytes::from_static(b"Mroute-clock");
const VERSION: u8 = 1;

/// How often the system clock is checked, and the smallest change that counts as a jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the clock from the stored reading. A damaged reading is ignored.
pub(super) async fn load(store: &dyn Store) -> Result<StoreClock, StoreError> {
    let value = store.get(KEY).await?;
    let last = value.and_then(|value| record::decode(&KEY, VERSION, &value).ok());
    Ok(StoreClock::start(last))
}

/// Stores a reading now, and again whenever the system clock has jumped. Never returns.
pub(super) async fn track(store: &dyn Store, clock: StoreClock) {
    let mut stored: Option<ClockReading> = None;
    loop {
        let now = clock.read();
        let jump = stored.map(|stored| stored.offset().abs_diff(now.offset()));
        let is_stale = jump.is_none_or(|jump| Duration::from_millis(jump) >= CHECK_INTERVAL);
        // A failed write is repeated at the next check.
        if is_stale && save(store, &now).await.is_ok() {
            stored = Some(now);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn save(store: &dyn Store, reading: &ClockReading) -> Result<(), StoreError> {
    let value = record::encode(&KEY, VERSION, reading);
    let batch = Batch::new().with_reserve().put(KEY, value);
    store.batch(batch).await?.await
}
