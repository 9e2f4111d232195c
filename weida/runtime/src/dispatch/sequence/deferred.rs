//! Defers the first message of a scope (producer, path and topic) while the header of an earlier
//! stream is still incomplete.
//!
//! If the first sequence number of a scope is unknown, the first number received defines it. Packet
//! loss can delay one stream behind later ones, so the first message read need not be the first one
//! sent. Deferred messages are open streams, so the stream limit bounds their number, and the
//! header timeout bounds the wait.
//!
//! A stream whose head (preamble and header) is incomplete gets a *position*, which records its
//! arrival order.

use std::collections::BTreeSet;
use std::sync::Arc;

/// Messages that wait for the heads of earlier streams.
#[derive(Debug)]
pub(super) struct DeferredMessages<T> {
    /// Positions of the streams with an incomplete head.
    incomplete: BTreeSet<u64>,
    next: u64,
    waiting: Vec<(u64, DeferredMessage<T>)>,
}

/// A deferred message with its scope and sequence number.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DeferredMessage<T> {
    pub(super) scope: Arc<[u8]>,
    pub(super) number: u64,
    pub(super) item: T,
}

/// The position of a stream whose head was complete on arrival. It sorts after all others.
pub(crate) const LAST_POSITION: u64 = u64::MAX;

impl<T> DeferredMessages<T> {
    pub(super) fn new() -> Self {
        Self {
            incomplete: BTreeSet::new(),
            next: 0,
            waiting: Vec::new(),
        }
    }

    /// Registers a stream with an incomplete head and returns its position.
    pub(super) fn register(&mut self) -> u64 {
        let position = self.next;
        self.next += 1;
        self.incomplete.insert(position);
        position
    }

    /// Returns whether a stream before `position` has an incomplete head.
    pub(super) fn has_incomplete_before(&self, position: u64) -> bool {
        self.incomplete
            .first()
            .is_some_and(|first| *first < position)
    }

    pub(super) fn defer(&mut self, position: u64, waiting: DeferredMessage<T>) {
        // Do not wait for streams that are registered later.
        self.waiting.push((position.min(self.next), waiting));
    }

    /// Unregisters the stream at `position` and returns the messages that no longer need to wait,
    /// sorted by number.
    pub(super) fn resolve(&mut self, position: u64) -> Vec<DeferredMessage<T>> {
        self.incomplete.remove(&position);
        let first = self.incomplete.first().copied().unwrap_or(LAST_POSITION);
        let ready = self
            .waiting
            .extract_if(.., |(position, _)| *position <= first);
        let mut ready: Vec<_> = ready.map(|(_, waiting)| waiting).collect();
        ready.sort_by_key(|waiting| waiting.number);
        ready
    }

    /// Removes and returns all deferred messages.
    pub(super) fn abandon(&mut self) -> Vec<(u64, DeferredMessage<T>)> {
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(ready: Vec<DeferredMessage<()>>) -> Vec<u64> {
        ready.into_iter().map(|waiting| waiting.number).collect()
    }

    fn waiting(number: u64) -> DeferredMessage<()> {
        DeferredMessage {
            scope: Arc::from(&b"t"[..]),
            number,
            item: (),
        }
    }

    #[test]
    fn deferred_messages_are_released_in_order_after_earlier_heads() {
        let mut deferred = DeferredMessages::new();
        assert!(!deferred.has_incomplete_before(LAST_POSITION));
        let first = deferred.register();
        let second = deferred.register();
        assert!(
            !deferred.has_incomplete_before(first),
            "a stream does not wait for itself"
        );
        assert!(deferred.has_incomplete_before(second));
        deferred.defer(LAST_POSITION, waiting(9));
        deferred.defer(second, waiting(8));
        assert_eq!(numbers(deferred.resolve(second)), []);
        let _third = deferred.register();
        assert_eq!(
            numbers(deferred.resolve(first)),
            [8, 9],
            "the third stream was registered later"
        );
        assert!(deferred.abandon().is_empty());
    }
}
