//! A ring buffer of recent events, from which the admin API's event stream can resume.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

/// Maximum number of buffered events.
const MAX_EVENTS: usize = 4096;

/// Maximum number of buffered `rates` events. They are large, occur every second, and quickly
/// become stale.
const MAX_RATES: usize = 64;

/// An event for the admin API's event stream.
#[derive(Clone, Debug)]
pub struct Event {
    /// The sequence number, starting at 1.
    pub id: u64,
    /// `state`, `rates`, `reload`, `refusal`, `alarm`.
    pub kind: &'static str,
    /// The payload as JSON text, which takes a fraction of the memory of a parsed value.
    pub data: Arc<str>,
}

/// The buffer of recent events.
#[derive(Debug, Default)]
pub struct EventLog {
    ring: Mutex<Ring>,
    /// The ID of the newest event.
    newest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Ring {
    last_id: u64,
    events: VecDeque<Event>,
    /// The IDs of the buffered `rates` events.
    rates: VecDeque<u64>,
}

impl EventLog {
    /// Adds an event, and wakes the subscribers.
    pub fn push(&self, kind: &'static str, data: impl Serialize) {
        let data = serde_json::to_string(&data).unwrap_or_default();
        let mut ring = self.ring.lock();
        ring.last_id += 1;
        let id = ring.last_id;
        if ring.events.len() == MAX_EVENTS {
            ring.events.pop_front();
        }
        if kind == "rates" {
            ring.rates.push_back(id);
            if ring.rates.len() > MAX_RATES
                && let Some(old) = ring.rates.pop_front()
                && let Ok(index) = ring.events.binary_search_by_key(&old, |event| event.id)
            {
                ring.events.remove(index);
            }
        }
        let data = Arc::from(data);
        ring.events.push_back(Event { id, kind, data });
        self.newest.send_replace(id);
    }

    /// Returns whether there are any subscribers.
    #[must_use]
    pub fn has_subscribers(&self) -> bool {
        self.subscriber_count() > 0
    }

    /// Returns the number of subscribers.
    #[must_use]
    pub fn subscriber_count(&self) -> usize {
        self.newest.receiver_count()
    }

    /// Returns a receiver of the newest event's ID.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Returns up to `limit` buffered events after `id`.
    #[must_use]
    pub fn after(&self, id: u64, limit: usize) -> Vec<Event> {
        let ring = self.ring.lock();
        let from = ring.events.partition_point(|event| event.id <= id);
        ring.events.range(from..).take(limit).cloned().collect()
    }

    /// Returns the ID of the newest event, or 0 before the first one.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.ring.lock().last_id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_events_are_evicted() {
        let events = EventLog::default();
        for number in 0..MAX_EVENTS + 3 {
            events.push("state", number);
        }
        let newest = events.newest();
        assert_eq!(newest as usize, MAX_EVENTS + 3);
        assert_eq!(events.after(0, usize::MAX).len(), MAX_EVENTS);
        let rest = events.after(newest - 2, usize::MAX);
        assert_eq!(rest.len(), 2);
        assert_eq!(*rest[1].data, (MAX_EVENTS + 2).to_string());
    }

    /// A dashboard that stays open for hours must not displace other events.
    #[test]
    fn old_rates_events_are_evicted_first() {
        let events = EventLog::default();
        events.push("state", "first");
        for number in 0..2 * MAX_EVENTS {
            events.push("rates", number);
        }
        let remaining = events.after(0, usize::MAX);
        assert_eq!(remaining.len(), 1 + MAX_RATES);
        assert_eq!(&*remaining[0].data, r#""first""#);
        assert_eq!(*remaining[1].data, (2 * MAX_EVENTS - MAX_RATES).to_string());
    }
}
