//! Arrivals that may not be the first of their scope. `[wire 13]`
//!
//! Where nobody can know at which number a scope begins, the first one seen sets
//! its position. A lost packet holds up its own stream and no other, so the first
//! one read need not be the first one sent: as long as the head of an earlier
//! stream is missing, it waits here. What waits is an open stream, so the peer's
//! stream budget bounds it, and a head has its time.

use std::collections::BTreeSet;
use std::sync::Arc;

/// What waits for heads of earlier streams.
#[derive(Debug)]
pub(super) struct Early<T> {
    /// Streams whose head is not read, by their order.
    unread: BTreeSet<u64>,
    next: u64,
    waiting: Vec<(u64, Waiting<T>)>,
}

/// An arrival and whose turn it is.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Waiting<T> {
    pub(super) scope: Arc<[u8]>,
    pub(super) number: u64,
    pub(super) item: T,
}

/// The place of a stream whose head came with it: behind all the others.
pub(crate) const LATEST: u64 = u64::MAX;

impl<T> Early<T> {
    pub(super) fn new() -> Self {
        Self {
            unread: BTreeSet::new(),
            next: 0,
            waiting: Vec::new(),
        }
    }

    /// A stream is there and its head is not; gives its place.
    pub(super) fn open(&mut self) -> u64 {
        let place = self.next;
        self.next += 1;
        self.unread.insert(place);
        place
    }

    /// Whether the head of a stream before `place` is missing.
    pub(super) fn lacks_one_before(&self, place: u64) -> bool {
        self.unread.first().is_some_and(|first| *first < place)
    }

    pub(super) fn wait(&mut self, place: u64, waiting: Waiting<T>) {
        // Not for those that come later.
        self.waiting.push((place.min(self.next), waiting));
    }

    /// The head at `place` is read, or will not come: what waited for nothing else,
    /// lowest number first.
    pub(super) fn read(&mut self, place: u64) -> Vec<Waiting<T>> {
        self.unread.remove(&place);
        let first = self.unread.first().copied().unwrap_or(LATEST);
        let ready = self.waiting.extract_if(.., |(place, _)| *place <= first);
        let mut ready: Vec<_> = ready.map(|(_, waiting)| waiting).collect();
        ready.sort_by_key(|waiting| waiting.number);
        ready
    }

    /// Everything that waits, for whoever drops it.
    pub(super) fn abandon(&mut self) -> Vec<(u64, Waiting<T>)> {
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(ready: Vec<Waiting<()>>) -> Vec<u64> {
        ready.into_iter().map(|waiting| waiting.number).collect()
    }

    fn waiting(number: u64) -> Waiting<()> {
        Waiting {
            scope: Arc::from(&b"t"[..]),
            number,
            item: (),
        }
    }

    #[test]
    fn what_came_behind_a_missing_head_waits_for_it_and_goes_in_order() {
        let mut early = Early::new();
        assert!(!early.lacks_one_before(LATEST));
        let (first, second) = (early.open(), early.open());
        assert!(
            !early.lacks_one_before(first),
            "a stream does not wait for itself"
        );
        assert!(early.lacks_one_before(second));
        early.wait(LATEST, waiting(9));
        early.wait(second, waiting(8));
        assert_eq!(numbers(early.read(second)), []);
        let _third = early.open();
        assert_eq!(
            numbers(early.read(first)),
            [8, 9],
            "the third stream was registered later"
        );
        assert!(early.abandon().is_empty());
    }
}
