//! What happened lately, for whoever watches: a ring that a stream can be resumed in. [gateway 4]

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::Serialize;
use serde_json::Value;
use tokio::sync::watch;

/// Events remembered.
const MAX_EVENTS: usize = 4096;

/// Of them with the rates of all routes: they are large, come every second, and only the newest are worth anything.
const MAX_RATES: usize = 64;

/// One thing that happened.
#[derive(Clone, Debug)]
pub struct Event {
    /// Grows by one with each.
    pub id: u64,
    /// `state`, `rates`, `reload`, `refusal`, `alarm`.
    pub kind: &'static str,
    /// What it was.
    pub data: Arc<Value>,
}

/// The newest events.
#[derive(Debug)]
pub struct Events {
    ring: Mutex<Ring>,
    /// Id of the newest one.
    newest: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Ring {
    next: u64,
    events: VecDeque<Event>,
    /// Ids of those with rates.
    rates: VecDeque<u64>,
}

impl Default for Events {
    fn default() -> Self {
        Self {
            ring: Mutex::default(),
            newest: watch::Sender::new(0),
        }
    }
}

impl Events {
    /// Remembers one, and wakes who watches.
    pub fn push(&self, kind: &'static str, data: impl Serialize) {
        let data = serde_json::to_value(data).unwrap_or_default();
        let mut ring = self.ring();
        ring.next += 1;
        let id = ring.next;
        if ring.events.len() == MAX_EVENTS {
            ring.events.pop_front();
        }
        if kind == "rates" {
            ring.rates.push_back(id);
            if ring.rates.len() > MAX_RATES
                && let Some(old) = ring.rates.pop_front()
                && let Ok(at) = ring.events.binary_search_by_key(&old, |it| it.id)
            {
                ring.events.remove(at);
            }
        }
        let data = Arc::new(data);
        ring.events.push_back(Event { id, kind, data });
        self.newest.send_replace(id);
    }

    /// Whether anybody would hear of the next one.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.readers() > 0
    }

    /// Who listens now.
    #[must_use]
    pub fn readers(&self) -> usize {
        self.newest.receiver_count()
    }

    /// Hears of new ones by the id of the newest.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Those after `id` that are still there, at most so many.
    #[must_use]
    pub fn after(&self, id: u64, most: usize) -> Vec<Event> {
        let ring = self.ring();
        let from = ring.events.partition_point(|event| event.id <= id);
        ring.events.range(from..).take(most).cloned().collect()
    }

    /// Id of the newest one; 0 when nothing happened yet.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.ring().next
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_10_the_event_ring_forgets_the_oldest() {
        let events = Events::default();
        for number in 0..MAX_EVENTS + 3 {
            events.push("state", number);
        }
        let newest = events.newest();
        assert_eq!(newest as usize, MAX_EVENTS + 3);
        assert_eq!(events.after(0, usize::MAX).len(), MAX_EVENTS);
        let rest = events.after(newest - 2, usize::MAX);
        assert_eq!(rest.len(), 2);
        assert_eq!(*rest[1].data, MAX_EVENTS + 2);
    }

    /// Hours of an open page push nothing out and take no memory.
    #[test]
    fn gateway_10_old_rates_are_not_kept() {
        let events = Events::default();
        events.push("state", "first");
        for number in 0..2 * MAX_EVENTS {
            events.push("rates", number);
        }
        let left = events.after(0, usize::MAX);
        assert_eq!(left.len(), 1 + MAX_RATES);
        assert_eq!(*left[0].data, "first");
        assert_eq!(*left[1].data, 2 * MAX_EVENTS - MAX_RATES);
    }
}
