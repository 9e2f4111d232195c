//! Tracks the keys of the values that dead letters would replace, so that a replay puts no older
//! value over a newer one.
//!
//! A dead letter holds the hash of its [key](ValueKeys). Each such key has a row of its own, with the
//! arrival time of the newest message that was delivered under it. A route without such dead letters
//! computes no keys.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::ValueKeys;
use weida_engine::engine::ValueTracker;
use weida_engine::store::{Batch, key_hash};
use weida_engine::{Engine, Envelope, ReservedNames, Route};

use super::DeadLetterQueue;
use crate::storage::keys::Table;
use crate::storage::row::{MessageRow, encode_row};

/// How often the keys without dead letters are released, and a failed write is repeated.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The most rows in one write.
const WRITE_ROWS: usize = 1024;

/// A route whose destination may keep one value for each key.
#[derive(Debug)]
pub(crate) struct KeyedRoute {
    pub(crate) route: Route,
    pub(crate) keys: Arc<dyn ValueKeys>,
}

/// What a replay would do to the value of a dead letter's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// It would overwrite no newer value.
    Current,
    /// A message that arrived later was delivered under its key.
    Superseded,
    /// Its key was not computed or is not tracked.
    Unknown,
}

/// The stored state of a key. Times are those of [`Envelope::arrival_nanos`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct TrackedKey {
    /// A range that contains the numbers of its dead letters. `None` until the first is written.
    numbers: Option<RangeInclusive<u64>>,
    /// The arrival of its newest dead letter.
    newest_letter: u64,
    /// The arrival of its newest delivered message. The row omits changes that affect no dead letter.
    newest_delivery: u64,
    /// Whether the last sweep has found no dead letter of it.
    #[serde(skip)]
    is_unused: bool,
    /// When a message of it has last failed. `None` if that was in an earlier process.
    #[serde(skip)]
    failed_at: Option<Instant>,
}

/// The keys of one route's dead letters.
#[derive(Debug)]
pub(crate) struct TrackedValues {
    route: ArcSwapOption<KeyedRoute>,
    max_keys: usize,
    created_at: Instant,
    /// Whether any key is tracked, which each delivery checks without the lock.
    has_keys: AtomicBool,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    keys: HashMap<u64, TrackedKey>,
    /// The keys whose rows have to be written or deleted.
    unsaved: HashSet<u64>,
}

impl TrackedValues {
    pub(crate) fn new(keys: HashMap<u64, TrackedKey>, max_keys: usize) -> Self {
        Self {
            route: ArcSwapOption::empty(),
            max_keys,
            created_at: Instant::now(),
            has_keys: AtomicBool::new(!keys.is_empty()),
            state: Mutex::new(State {
                keys,
                unsaved: HashSet::new(),
            }),
            changed: Notify::new(),
        }
    }

    pub(crate) fn configure(&self, route: Option<KeyedRoute>) {
        self.route.store(route.map(Arc::new));
    }

    /// Returns whether the route's destination may keep one value for each key.
    pub(crate) fn is_keyed(&self) -> bool {
        self.route.load().is_some()
    }

    fn has_keys(&self) -> bool {
        self.has_keys.load(Relaxed)
    }

    /// Returns whether a message replaces a value, even if its key cannot be computed.
    pub(crate) fn replaces_value(&self, envelope: &Envelope) -> bool {
        let keyed = self.route.load();
        let keyed = keyed.as_deref();
        keyed.is_some_and(|keyed| keyed.keys.has_key(&keyed.route, envelope))
    }

    /// Returns the freshness of the dead letter with this number.
    pub(crate) fn freshness(&self, number: u64, message: &MessageRow<'_>) -> Freshness {
        let Some((key, arrival)) = message.value_key() else {
            return Freshness::Unknown;
        };
        let state = self.state.lock();
        let Some(tracked) = state.keys.get(&key) else {
            return Freshness::Unknown;
        };
        let numbers = tracked.numbers.as_ref();
        if tracked.newest_delivery > arrival {
            Freshness::Superseded
        } else if numbers.is_some_and(|numbers| numbers.contains(&number)) {
            Freshness::Current
        } else {
            Freshness::Unknown
        }
    }

    /// Tracks the key of a dead letter that is being written with this number.
    pub(super) fn add_letter(&self, number: u64, message: &MessageRow<'_>) {
        let Some((key, arrival)) = message.value_key() else {
            return;
        };
        self.update(key, |tracked| {
            let known = tracked.numbers.take().unwrap_or(number..=number);
            tracked.numbers = Some(number.min(*known.start())..=number.max(*known.end()));
            tracked.newest_letter = tracked.newest_letter.max(arrival);
        });
    }

    /// Takes over what `other` knows about the key of a dead letter that moves here.
    pub(super) fn adopt(&self, other: &Self, message: &MessageRow<'_>) {
        let Some((key, _)) = message.value_key() else {
            return;
        };
        let known = other.state.lock().keys.get(&key).cloned();
        if let Some(known) = known {
            self.update(key, |tracked| {
                tracked.newest_delivery = tracked.newest_delivery.max(known.newest_delivery);
            });
        }
    }

    /// Changes a key, which is added unless the table is full.
    fn update(&self, key: u64, change: impl FnOnce(&mut TrackedKey)) {
        let mut state = self.state.lock();
        if state.keys.len() >= self.max_keys && !state.keys.contains_key(&key) {
            return;
        }
        let tracked = state.keys.entry(key).or_default();
        tracked.is_unused = false;
        change(tracked);
        state.unsaved.insert(key);
        self.has_keys.store(true, Relaxed);
        self.changed.notify_one();
    }

    /// Releases the keys that had no dead letters at the previous sweep either.
    fn sweep(&self, has_letters: impl Fn(&RangeInclusive<u64>) -> bool) {
        let mut state = self.state.lock();
        let State { keys, unsaved } = &mut *state;
        keys.retain(|key, tracked| {
            let was_unused = tracked.is_unused;
            tracked.is_unused = !tracked.numbers.as_ref().is_some_and(&has_letters);
            let is_released = was_unused && tracked.is_unused;
            if is_released {
                unsaved.insert(*key);
            }
            !is_released
        });
        keys.shrink_to(keys.len() * 2);
        self.has_keys.store(!keys.is_empty(), Relaxed);
    }
}

impl ValueTracker for TrackedValues {
    fn key(&self, envelope: &Envelope) -> Option<u64> {
        let keyed = self.route.load();
        let KeyedRoute { route, keys } = keyed.as_deref()?;
        if !keys.has_key(route, envelope) {
            return None;
        }
        let name = route
            .destination_name(envelope, &ReservedNames::NONE)
            .ok()?;
        let parts = keys.key(route, envelope)?;
        let fields = Vec::from_iter(parts.iter().chain([&name]).map(String::as_bytes));
        key_hash(&fields)
            .first_chunk()
            .copied()
            .map(u64::from_be_bytes)
    }

    fn track(&self, envelope: &Envelope) {
        if let Some(key) = self.key(envelope) {
            self.update(key, |tracked| {
                tracked.newest_letter = tracked.newest_letter.max(envelope.arrival_nanos());
                tracked.failed_at = Some(Instant::now());
            });
        }
    }

    fn record_delivery(&self, envelope: &Envelope) {
        if !self.has_keys() {
            return;
        }
        let Some(key) = self.key(envelope) else {
            return;
        };
        let mut state = self.state.lock();
        let Some(tracked) = state.keys.get_mut(&key) else {
            return;
        };
        let had_current_letter = tracked.newest_delivery <= tracked.newest_letter;
        let mut arrival = envelope.arrival_nanos();
        // The system clock, or that of a site, can go back. A new message that is received after the
        // last failure is newer in any case.
        let failed_at = tracked.failed_at.unwrap_or(self.created_at);
        if envelope.received_at > failed_at && !envelope.keeps_newer_value() {
            arrival = arrival.max(tracked.newest_letter.saturating_add(1));
        }
        tracked.newest_delivery = tracked.newest_delivery.max(arrival);
        // So a busy key costs one write, and not one for each message.
        if had_current_letter {
            state.unsaved.insert(key);
            self.changed.notify_one();
        }
    }

    fn is_superseded(&self, key: u64, arrival: u64) -> bool {
        let state = self.state.lock();
        let tracked = state.keys.get(&key);
        tracked.is_some_and(|tracked| tracked.newest_delivery > arrival)
    }
}

impl DeadLetterQueue {
    /// Keeps the rows of the tracked keys up to date until `stop`, and releases unused keys.
    pub(crate) async fn maintain_values(&self, engine: &Engine, stop: &CancellationToken) {
        let values = &self.values;
        let mut swept_at = Instant::now();
        let mut next_sweep = swept_at + SWEEP_INTERVAL;
        while !stop.is_cancelled() {
            tokio::select! {
                () = values.changed.notified() => {}
                () = sleep_until(next_sweep), if values.has_keys() => {
                    // A message that the route had at the last sweep may be about to become a dead
                    // letter, or be a replay that waits in the spool. Both still need their keys.
                    if engine.oldest().is_none_or(|oldest| oldest > swept_at) {
                        swept_at = Instant::now();
                        let index = self.index.lock();
                        values.sweep(index.may_have_numbers());
                    }
                    next_sweep = Instant::now() + SWEEP_INTERVAL;
                }
                () = stop.cancelled() => {}
            }
            self.save_values().await;
        }
    }

    async fn save_values(&self) {
        let state = &self.values.state;
        let unsaved = Vec::from_iter(std::mem::take(&mut state.lock().unsaved));
        for chunk in unsaved.chunks(WRITE_ROWS) {
            let mut batch = Batch::new().with_reserve().with_deferred_sync();
            for key in chunk {
                let row_key = Table::ValueKey.key(self.store.hash, *key);
                batch = match state.lock().keys.get(key) {
                    Some(tracked) => batch.put(row_key.clone(), encode_row(&row_key, tracked)),
                    None => batch.delete(row_key),
                };
            }
            if self.store.write(batch).await.is_err() {
                state.lock().unsaved.extend(chunk);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pins the format, which has no field names.
    #[test]
    fn row_encoding_is_stable() {
        let tracked = TrackedKey {
            numbers: Some(1..=2),
            newest_letter: 3,
            newest_delivery: 4,
            is_unused: true,
            failed_at: None,
        };
        let value = encode_row(b"key", &tracked);
        assert_eq!(&value[1..value.len() - 4], b"\x01\x01\x02\x03\x04");
    }
}
