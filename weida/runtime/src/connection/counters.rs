//! Allocates sequence numbers for outgoing messages. Each *scope* (an endpoint path or a topic) has
//! its own counter. See `docs/internals/wire-protocol.md#sequence-numbers`.

use std::collections::HashMap;

use weida_core::{GuaranteeSet, OrderingMode};

/// The next sequence number of each scope.
///
/// Scopes are never evicted, because restarting at 0 would look like duplicates to the receiver.
/// Once the table is full, messages in further scopes are not numbered.
#[derive(Debug)]
pub(crate) struct SequenceCounters {
    next: HashMap<Box<str>, u64>,
    max_scopes: usize,
}

impl SequenceCounters {
    /// Creates a table for at most `max_scopes` scopes. It allocates on first use.
    pub(crate) fn new(max_scopes: usize) -> Self {
        Self {
            next: HashMap::new(),
            max_scopes,
        }
    }

    /// Allocates the next number of `scope`, starting at 0. Returns `None` for a new scope if the
    /// table is full.
    pub(crate) fn allocate(&mut self, scope: &str) -> Option<u64> {
        if let Some(next) = self.next.get_mut(scope) {
            let number = *next;
            *next += 1;
            return Some(number);
        }
        if self.next.len() >= self.max_scopes {
            return None;
        }
        self.next.insert(scope.into(), 1);
        Some(0)
    }

    /// Releases the number of a message that was never sent, so that the next message reuses it.
    ///
    /// Only the latest number can be reused. An earlier one remains a gap, because reusing it would
    /// order a later message before ones already in flight.
    pub(crate) fn release(&mut self, scope: &str, number: u64) {
        match self.next.get_mut(scope) {
            Some(next) if number == 0 && *next == 1 => {
                self.next.remove(scope);
            }
            Some(next) if *next == number + 1 => *next = number,
            Some(_) | None => {}
        }
    }

    /// Returns the number of tracked scopes.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.next.len()
    }
}

/// Returns whether `guarantees` require sequence numbers.
pub(crate) fn uses_sequence_numbers(guarantees: &GuaranteeSet) -> bool {
    matches!(
        guarantees.ordering,
        OrderingMode::PerProducerDetect | OrderingMode::PerProducerReassemble
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scope_counts_from_zero() {
        let mut counters = SequenceCounters::new(16);
        let numbers = ["/a", "/b", "/a", "/a"].map(|scope| counters.allocate(scope));
        assert_eq!(numbers, [Some(0), Some(0), Some(1), Some(2)]);
    }

    #[test]
    fn only_the_latest_number_can_be_released() {
        let mut counters = SequenceCounters::new(16);
        assert_eq!(counters.allocate("/a"), Some(0));
        counters.release("/a", 0);
        assert_eq!(counters.len(), 0, "an unused scope has no entry");
        assert_eq!(
            [counters.allocate("/a"), counters.allocate("/a")],
            [Some(0), Some(1)]
        );
        counters.release("/a", 0);
        assert_eq!(counters.allocate("/a"), Some(2), "0 remains a gap");
        counters.release("/a", 2);
        assert_eq!(counters.allocate("/a"), Some(2));
        counters.release("/unknown", 7);
        assert_eq!(counters.len(), 1);
    }

    #[test]
    fn scopes_beyond_the_limit_are_not_numbered() {
        let mut counters = SequenceCounters::new(16);
        for n in 0..10_000_u32 {
            assert_eq!(
                counters.allocate(&n.to_string()),
                (n < 16).then_some(0),
                "{n}"
            );
        }
        assert_eq!((counters.allocate("15"), counters.len()), (Some(1), 16));
        assert_eq!(SequenceCounters::new(0).allocate("a"), None);
    }
}
