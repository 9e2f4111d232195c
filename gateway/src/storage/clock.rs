//! Keeps a reading of the clock in the store, so that the next start continues from it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::store::{ClockReading, FirstStep, RowEncoding, SingleRow, StoreClock, Table};
use weida_engine::{Envelope, Store};

const KEY: Bytes = Table::Meta.fixed(b"Mroute-clock");

/// How often the system clock is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last write may delay a shutdown.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the row of the [`ClockReading`].
pub(super) fn row() -> SingleRow {
    SingleRow::new("clock", KEY, RowEncoding::Record(1))
}

/// Stores a reading now, at intervals, after each step of the system clock, and at `stop`. Passes the
/// first step to `on_step`.
pub(super) async fn track(
    row: &SingleRow,
    store: &dyn Store,
    clock: &StoreClock,
    on_step: impl Fn(FirstStep),
    stop: CancellationToken,
) {
    let check = || {
        if let Some(step) = clock.check() {
            Envelope::recheck_system_clock();
            on_step(step);
        }
        clock.reading()
    };
    let tracking = async {
        let mut stored: Option<ClockReading> = None;
        let mut due = Instant::now();
        loop {
            let reading = check();
            let now = Instant::now();
            let is_stale = (stored.as_ref()).is_none_or(|stored| stored.has_stepped(&reading));
            if is_stale || now >= due {
                // A failed write is repeated at the next check.
                let is_saved = row.save(store, || &reading).await.is_ok();
                stored = is_saved.then_some(reading);
                due = clock.next_save(now);
            }
            sleep_until(due.min(Instant::now() + CHECK_INTERVAL)).await;
        }
    };
    let _: Option<()> = stop.run_until_cancelled(tracking).await;
    let reading = check();
    drop(timeout(LAST_WRITE_TIMEOUT, row.save(store, || &reading)).await);
}

/// Returns the `received_at` that marks a restored message whose expiry is still provisional. No
/// message of this process was received before its clock started.
pub(super) fn provisional_mark(clock: &StoreClock) -> Instant {
    let start = clock.started_at();
    start.checked_sub(Duration::from_nanos(1)).unwrap_or(start)
}

/// Applies the first step of the system clock to a message in memory.
pub(super) fn correct(clock: &StoreClock, step: FirstStep, envelope: &mut Envelope) {
    let start = clock.started_at();
    if envelope.received_at == provisional_mark(clock) {
        let earlier = |at: Instant| at.checked_sub(step.downtime()).unwrap_or(start).max(start);
        envelope.expires_at = envelope.expires_at.map(earlier);
        envelope.deliver_by = envelope.deliver_by.map(earlier);
        envelope.prior_age += step.downtime();
    } else if let Some(arrival) = envelope.arrival {
        let repaired = step.repair_arrival(clock.millis(envelope.received_at), arrival.get());
        envelope.arrival = repaired.try_into().ok();
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::{MemoryStore, Topic};

    use super::*;
    use crate::storage::MessageRow;
    use crate::storage::route_store::ScopedStore;

    const WALL: u64 = 1_800_000_000_000;
    const HOUR: Duration = Duration::from_secs(3600);

    /// Paused time runs ahead of the system clock, which looks like a jump back.
    #[tokio::test(start_paused = true)]
    async fn restart_continues_from_the_reading_after_a_jump() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let row = row();
        let clock = StoreClock::start(row.load(&store).await.unwrap());
        let tracking = track(&row, &store, &clock, drop, CancellationToken::new());
        timeout(HOUR, tracking).await.unwrap_err();

        let restarted = StoreClock::start(row.load(&store).await.unwrap());
        let now = Instant::now();
        assert!(restarted.millis(now).abs_diff(clock.millis(now)) < 60_000);
    }

    #[tokio::test(start_paused = true)]
    async fn first_step_ages_only_messages_of_an_earlier_boot_and_repairs_arrivals() {
        let message = || Envelope {
            expires_at: Some(Instant::now() + HOUR * 3),
            ..Envelope::new(Topic::default(), Bytes::new(), Instant::now())
        };
        let before = StoreClock::boot_at(None, WALL);
        let store = crate::storage::tests::FaultyStore::new().store();
        let store = ScopedStore::new(store, before.clone(), "r".into(), Default::default());
        let old = message();
        let row = MessageRow::new(&old, &store);

        let clock = StoreClock::boot_at(Some(before.reading()), WALL);
        let mut restored = row.clone().envelope(&clock).unwrap();
        let mut new = message();
        new.arrival = (WALL * 1_000_000).try_into().ok();
        let step = clock.check_at(WALL + 7_200_000).unwrap();
        correct(&clock, step, &mut restored);
        correct(&clock, step, &mut new);

        let now = Instant::now();
        assert_eq!(restored.expires_at, Some(now + HOUR));
        assert_eq!(row.envelope(&clock).unwrap().expires_at, Some(now + HOUR));
        assert_eq!(new.expires_at, Some(now + HOUR * 3));
        assert_eq!(new.arrival_nanos(), (WALL + 7_200_000) * 1_000_000);
    }
}
