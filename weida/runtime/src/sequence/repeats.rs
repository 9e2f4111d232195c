//! Bounded deduplication: which numbered arrivals were here before.
//! `[wire 13]`, `[weida GS-6]`

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// The identities of one connection, each kept for the window.
///
/// An identity is a scope and a number; the connection is part of it because
/// numbers begin again with every connection. The count has its own ceiling:
/// at it the oldest is forgotten, which costs a suppression and no memory.
/// `[weida INV-6]`
#[derive(Debug)]
pub(super) struct Repeats {
    /// Numbers kept by scope; a scope's name is shared with its entries.
    known: HashMap<Arc<[u8]>, HashSet<u64>>,
    /// The same, oldest first.
    order: VecDeque<Entry>,
    window: Duration,
    max_entries: usize,
}

#[derive(Debug)]
struct Entry {
    since: Instant,
    scope: Arc<[u8]>,
    number: u64,
}

impl Repeats {
    /// An empty table; allocates with its first entry.
    pub(super) fn new(window: Duration, max_entries: usize) -> Self {
        Self {
            known: HashMap::new(),
            order: VecDeque::new(),
            window,
            max_entries,
        }
    }

    /// Whether `number` of `scope` was here within the window; from now on it
    /// was. A repeat does not renew it.
    pub(super) fn seen(&mut self, scope: &[u8], number: u64, now: Instant) -> bool {
        while let Some(oldest) = self.order.front()
            && now.saturating_duration_since(oldest.since) >= self.window
        {
            self.forget_oldest();
        }
        let known = self.known.get_key_value(scope);
        if known.is_some_and(|(_, numbers)| numbers.contains(&number)) {
            return true;
        }
        if self.max_entries == 0 {
            return false;
        }
        let scope = known.map_or_else(|| scope.into(), |(scope, _)| Arc::clone(scope));
        if self.order.len() >= self.max_entries {
            self.forget_oldest();
        }
        self.known
            .entry(Arc::clone(&scope))
            .or_default()
            .insert(number);
        self.order.push_back(Entry {
            since: now,
            scope,
            number,
        });
        false
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.known.capacity() + self.order.capacity()
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.order.pop_front() else {
            return;
        };
        if let Some(numbers) = self.known.get_mut(&oldest.scope) {
            numbers.remove(&oldest.number);
            if numbers.is_empty() {
                self.known.remove(&oldest.scope);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    fn repeats(max_entries: usize) -> (Repeats, Instant) {
        (Repeats::new(WINDOW, max_entries), Instant::now())
    }

    #[test]
    fn gs_6_a_repeat_is_known_within_the_window_and_no_longer() {
        let (mut repeats, start) = repeats(16);
        assert!(!repeats.seen(b"/a", 0, start));
        let late = start + WINDOW - Duration::from_millis(1);
        assert!(repeats.seen(b"/a", 0, late));
        assert!(!repeats.seen(b"/b", 0, late), "another scope");
        assert!(!repeats.seen(b"/a", 1, late));
        // The repeat did not renew it.
        assert!(!repeats.seen(b"/a", 0, start + WINDOW));
        assert!(repeats.seen(b"/a", 1, start + WINDOW));
    }

    #[test]
    fn gs_6_inv_6_at_the_bound_the_oldest_is_forgotten() {
        let (mut repeats, now) = repeats(3);
        for number in 0..4 {
            assert!(!repeats.seen(b"/a", number, now));
        }
        assert!(repeats.seen(b"/a", 3, now) && repeats.seen(b"/a", 1, now));
        assert!(!repeats.seen(b"/a", 0, now), "the oldest entry was evicted");
    }

    /// Names and numbers that never come again leave nothing behind.
    #[test]
    fn inv_6_a_flood_of_names_keeps_the_bound() {
        let (mut repeats, now) = repeats(16);
        for n in 0..10_000_u32 {
            assert!(!repeats.seen(n.to_string().as_bytes(), u64::from(n), now));
            assert!(repeats.order.len() <= 16 && repeats.known.len() <= 16);
        }
        assert!(!repeats.seen(b"/late", 0, now + WINDOW));
        assert_eq!((repeats.order.len(), repeats.known.len()), (1, 1));
        let (mut nothing, now) = self::repeats(0);
        assert!(!nothing.seen(b"/a", 0, now) && !nothing.seen(b"/a", 0, now));
        assert_eq!(nothing.known.len(), 0);
    }
}
