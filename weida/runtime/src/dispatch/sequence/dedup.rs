//! Bounded deduplication of messages by sequence number. Numbers are tracked per *scope*: a
//! combination of producer, path and topic.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

/// The scopes and numbers received on one connection within the window.
///
/// At `max_entries`, the oldest entry is evicted early. A duplicate of that message would then be
/// delivered.
#[derive(Debug)]
pub(super) struct DedupCache {
    /// Received numbers by scope.
    known: HashMap<Arc<[u8]>, HashSet<u64>>,
    /// The same entries, oldest first.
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

impl DedupCache {
    /// Creates an empty cache. It allocates on first use.
    pub(super) fn new(window: Duration, max_entries: usize) -> Self {
        Self {
            known: HashMap::new(),
            order: VecDeque::new(),
            window,
            max_entries,
        }
    }

    /// Returns whether `number` of `scope` is a duplicate, and records it otherwise. A duplicate
    /// does not extend the window.
    pub(super) fn check_duplicate(&mut self, scope: &[u8], number: u64, now: Instant) -> bool {
        while let Some(oldest) = self.order.front()
            && now.saturating_duration_since(oldest.since) >= self.window
        {
            self.evict_oldest();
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
            self.evict_oldest();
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

    fn evict_oldest(&mut self) {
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

    fn new_cache(max_entries: usize) -> (DedupCache, Instant) {
        (DedupCache::new(WINDOW, max_entries), Instant::now())
    }

    #[test]
    fn duplicates_are_detected_only_within_the_window() {
        let (mut cache, start) = new_cache(16);
        assert!(!cache.check_duplicate(b"/a", 0, start));
        let late = start + WINDOW - Duration::from_millis(1);
        assert!(cache.check_duplicate(b"/a", 0, late));
        assert!(!cache.check_duplicate(b"/b", 0, late), "another scope");
        assert!(!cache.check_duplicate(b"/a", 1, late));
        // The duplicate did not extend the window.
        assert!(!cache.check_duplicate(b"/a", 0, start + WINDOW));
        assert!(cache.check_duplicate(b"/a", 1, start + WINDOW));
    }

    #[test]
    fn oldest_entry_is_evicted_at_the_limit() {
        let (mut cache, now) = new_cache(3);
        for number in 0..4 {
            assert!(!cache.check_duplicate(b"/a", number, now));
        }
        assert!(cache.check_duplicate(b"/a", 3, now) && cache.check_duplicate(b"/a", 1, now));
        assert!(
            !cache.check_duplicate(b"/a", 0, now),
            "the oldest entry was evicted"
        );
    }

    #[test]
    fn many_distinct_scopes_stay_within_the_limit() {
        let (mut cache, now) = new_cache(16);
        for n in 0..10_000_u32 {
            assert!(!cache.check_duplicate(n.to_string().as_bytes(), u64::from(n), now));
            assert!(cache.order.len() <= 16 && cache.known.len() <= 16);
        }
        assert!(!cache.check_duplicate(b"/late", 0, now + WINDOW));
        assert_eq!((cache.order.len(), cache.known.len()), (1, 1));
        let (mut disabled, now) = new_cache(0);
        assert!(
            !disabled.check_duplicate(b"/a", 0, now) && !disabled.check_duplicate(b"/a", 0, now)
        );
        assert_eq!(disabled.known.len(), 0);
    }
}
