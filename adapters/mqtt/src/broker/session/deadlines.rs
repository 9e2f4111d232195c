//! A timer queue for the expiry and will deadlines of offline sessions.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::TableKey;
use super::spills::PendingSpills;

/// The next deadline of each offline session, in time order.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    due: Mutex<BTreeMap<(Instant, u64), TableKey>>,
    /// Notified when a new deadline becomes the earliest.
    earlier: Notify,
    /// The sessions that are due at the next commit.
    pub(super) spills: PendingSpills,
}

impl Deadlines {
    /// Schedules a deadline for session `number`.
    pub(super) fn set(&self, at: Instant, number: u64, key: TableKey) {
        let mut due = self.due.lock();
        let first = due.first_key_value().is_none_or(|(next, _)| at < next.0);
        due.insert((at, number), key);
        drop(due);
        if first {
            self.earlier.notify_one();
        }
    }

    pub(super) fn clear(&self, at: Instant, number: u64) {
        self.due.lock().remove(&(at, number));
    }

    /// Removes and returns a session whose deadline has passed.
    pub(super) fn pop_due(&self, now: Instant) -> Option<(u64, TableKey)> {
        let mut due = self.due.lock();
        let first = due.first_entry().filter(|first| first.key().0 <= now)?;
        let ((_, number), key) = first.remove_entry();
        Some((number, key))
    }

    /// Waits for the next deadline and returns its session.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn next(&self) -> (u64, TableKey) {
        loop {
            if let Some(due) = self.pop_due(Instant::now()) {
                return due;
            }
            let next = self.due.lock().first_key_value().map(|((at, _), _)| *at);
            match next {
                Some(at) => tokio::select! {
                    biased;
                    () = sleep_until(at) => {}
                    () = self.earlier.notified() => {}
                },
                None => self.earlier.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn key(id: &str) -> TableKey {
        TableKey::for_test(id)
    }

    #[tokio::test(start_paused = true)]
    async fn deadlines_fire_in_time_order() {
        let deadlines = Deadlines::default();
        let start = Instant::now();
        let at = |secs| start + Duration::from_secs(secs);
        deadlines.set(at(30), 1, key("late"));
        deadlines.set(at(20), 2, key("gone"));
        deadlines.clear(at(20), 2);
        let waiting = deadlines.next();
        let sooner = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            deadlines.set(at(10), 3, key("sooner"));
        };
        let (first, ()) = tokio::join!(waiting, sooner);
        assert_eq!((first.0, start.elapsed()), (3, Duration::from_secs(10)));
        assert_eq!(deadlines.next().await.0, 1);
        assert_eq!(start.elapsed(), Duration::from_secs(30));
    }
}
