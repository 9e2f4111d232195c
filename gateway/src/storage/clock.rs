//! Keeps a reading of the routes' clock in the store, so that the next start continues from it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use weida_engine::store::{Batch, ClockReading, StoreClock, record};
use weida_engine::{Store, StoreError};

const KEY: Bytes = Bytes::from_static(b"Mroute-clock");
const VERSION: u8 = 1;

/// How often the system clock is checked, and the smallest change that counts as a jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum age of the stored reading. If the system clock is wrong after a reboot, the clock
/// continues from that reading, so messages expire late by its age.
const REFRESH_MILLIS: u64 = 600_000;

/// Starts the clock from the stored reading. A damaged reading is ignored.
pub(super) async fn load(store: &dyn Store) -> Result<StoreClock, StoreError> {
    let value = store.get(KEY).await?;
    let last = value.and_then(|value| record::decode(&KEY, VERSION, &value).ok());
    Ok(StoreClock::start(last))
}

/// Stores a reading now, and again whenever it [`is_stale`]. Never returns.
pub(super) async fn track(store: &dyn Store, clock: StoreClock) {
    let mut stored: Option<ClockReading> = None;
    loop {
        let now = clock.read();
        // A failed write is repeated at the next check.
        if stored.is_none_or(|stored| is_stale(&stored, &now)) && save(store, &now).await.is_ok() {
            stored = Some(now);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether a reading is old, or the system clock has jumped since.
fn is_stale(stored: &ClockReading, now: &ClockReading) -> bool {
    let jump = Duration::from_millis(stored.offset().abs_diff(now.offset()));
    jump >= CHECK_INTERVAL || now.at.saturating_sub(stored.at) >= REFRESH_MILLIS
}

async fn save(store: &dyn Store, reading: &ClockReading) -> Result<(), StoreError> {
    let value = record::encode(&KEY, VERSION, reading);
    let batch = Batch::new().with_reserve().put(KEY, value);
    store.batch(batch).await?.await
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};
    use weida_engine::MemoryStore;

    use super::*;

    #[test]
    fn reading_is_refreshed_without_a_jump() {
        let reading = |at| ClockReading {
            at,
            wall: at,
            uptime: None,
        };
        assert!(!is_stale(&reading(0), &reading(60_000)));
        assert!(is_stale(&reading(0), &reading(3_600_000)));
    }

    /// Paused time runs ahead of the system clock, which looks like a jump back.
    #[tokio::test(start_paused = true)]
    async fn restart_continues_from_the_reading_after_a_jump() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let clock = load(&store).await.unwrap();
        let tracking = timeout(Duration::from_secs(3600), track(&store, clock));
        tracking.await.unwrap_err();

        let restarted = load(&store).await.unwrap();
        let now = Instant::now();
        assert!(restarted.millis(now).abs_diff(clock.millis(now)) < 60_000);
    }
}
