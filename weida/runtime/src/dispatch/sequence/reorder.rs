//! The reorder buffer, which restores the order of numbered messages.
//!
//! ```text
//! number = expected   released, with any consecutive messages after it
//! number > expected   buffered
//! number < expected   released immediately; the expected number is unchanged
//! buffer overflow     the scope with the most messages releases its lowest, with a gap
//! ```
//!
//! Each *scope* (producer, path and topic) has its own expected number. The buffer does no I/O; the
//! caller's callback handles each release. Buffered messages are unread streams, so their data
//! stays under flow control.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::scopes::{ScopeId, ScopeTable};
use crate::transfer::Gap;

/// The out-of-order messages of one connection, across all scopes.
#[derive(Debug)]
pub(super) struct ReorderBuffer<T> {
    scopes: ScopeTable<ScopeState<T>>,
    /// The scopes with buffered messages, ordered by their count.
    by_count: BTreeSet<(usize, ScopeId)>,
    len: usize,
    max_len: usize,
}

/// The state of one scope.
#[derive(Debug)]
struct ScopeState<T> {
    expected: u64,
    buffered: BTreeMap<u64, T>,
}

/// A message that is ready for delivery.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Released<T> {
    pub(super) item: T,
    /// The numbers that were skipped before this message, if any.
    pub(super) gap: Option<Gap>,
}

impl<T> ReorderBuffer<T> {
    pub(super) fn new(max_scopes: usize, max_len: usize) -> Self {
        Self {
            scopes: ScopeTable::new(max_scopes),
            by_count: BTreeSet::new(),
            len: 0,
            max_len,
        }
    }

    /// Adds a message and passes all messages that are ready to `release`, in order and with their
    /// scope.
    ///
    /// A new scope starts at `first_number`. If the table is full, it starts at `number` instead,
    /// because it may have been evicted earlier.
    pub(super) fn insert(
        &mut self,
        scope: &[u8],
        first_number: u64,
        number: u64,
        item: T,
        mut release: impl FnMut(&[u8], Released<T>),
    ) {
        let first_number = if self.scopes.is_full() {
            number
        } else {
            first_number
        };
        let state = || ScopeState {
            expected: first_number,
            buffered: BTreeMap::new(),
        };
        let Some(id) = self.scopes.get_or_insert(scope, state) else {
            return release(scope, Released { item, gap: None });
        };
        let state = self.scopes.get_mut(id);
        if number < state.expected || state.buffered.contains_key(&number) {
            return release(scope, Released { item, gap: None });
        }
        if number == state.expected {
            state.expected = successor(number);
            release(scope, Released { item, gap: None });
            self.release_consecutive(id, &mut release);
            return;
        }
        let before = state.buffered.len();
        state.buffered.insert(number, item);
        self.len += 1;
        self.scopes.pin(id);
        self.recount(id, before);
        if self.len > self.max_len
            && let Some(&(_, largest)) = self.by_count.last()
        {
            self.skip_gap(largest, &mut release);
        }
    }

    /// Skips `number` if it is the expected one. Otherwise it remains a gap.
    pub(super) fn skip_number(
        &mut self,
        scope: &[u8],
        number: u64,
        mut release: impl FnMut(&[u8], Released<T>),
    ) {
        let Some(id) = self.scopes.find(scope) else {
            return;
        };
        let state = self.scopes.get_mut(id);
        if state.expected == number {
            state.expected = successor(number);
            self.release_consecutive(id, &mut release);
        }
    }

    /// Stops waiting for number 0 in all scopes and releases their lowest messages with a gap.
    pub(super) fn skip_zero(&mut self, mut release: impl FnMut(&[u8], Released<T>)) {
        let Self {
            scopes, by_count, ..
        } = self;
        let by_count = by_count.iter().map(|&(_, id)| id);
        let waiting: Vec<ScopeId> = by_count
            .filter(|&id| scopes.get_mut(id).expected == 0)
            .collect();
        for id in waiting {
            self.skip_gap(id, &mut release);
        }
    }

    /// Releases all buffered messages in order, with their gaps.
    pub(super) fn release_all(&mut self, mut release: impl FnMut(&[u8], Released<T>)) {
        while let Some(&(_, id)) = self.by_count.last() {
            self.skip_gap(id, &mut release);
        }
    }

    /// Returns whether `scope` is tracked, without updating the LRU order.
    pub(super) fn contains_scope(&self, scope: &[u8]) -> bool {
        self.scopes.find(scope).is_some()
    }

    /// Returns the buffered message with `number`, if any.
    pub(super) fn get_mut(&mut self, scope: &[u8], number: u64) -> Option<&mut T> {
        if self.len == 0 {
            return None;
        }
        let id = self.scopes.find(scope)?;
        self.scopes.get_mut(id).buffered.get_mut(&number)
    }

    /// Returns the number of buffered messages.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.scopes.capacity()
    }

    /// Returns the number of tracked scopes.
    #[cfg(test)]
    pub(super) fn scope_count(&self) -> usize {
        self.scopes.len()
    }

    /// Skips the gap of a scope and releases its lowest message and any consecutive ones.
    fn skip_gap(&mut self, id: ScopeId, release: &mut impl FnMut(&[u8], Released<T>)) {
        let state = self.scopes.get_mut(id);
        let before = state.buffered.len();
        let Some((seen, item)) = state.buffered.pop_first() else {
            return;
        };
        let gap = Some(Gap {
            expected: state.expected,
            seen,
        });
        state.expected = successor(seen);
        self.len -= 1;
        self.recount(id, before);
        let scope = Arc::clone(self.scopes.name(id));
        release(&scope, Released { item, gap });
        self.release_consecutive(id, release);
    }

    /// Releases the consecutive messages that start at the expected number.
    fn release_consecutive(&mut self, id: ScopeId, release: &mut impl FnMut(&[u8], Released<T>)) {
        let before = self.scopes.get_mut(id).buffered.len();
        if before == 0 {
            return;
        }
        let scope = Arc::clone(self.scopes.name(id));
        let state = self.scopes.get_mut(id);
        while let Some(next) = state.buffered.first_entry()
            && *next.key() == state.expected
        {
            state.expected = successor(state.expected);
            let item = next.remove();
            release(&scope, Released { item, gap: None });
        }
        let remaining = state.buffered.len();
        self.len -= before - remaining;
        self.recount(id, before);
    }

    /// Updates `by_count` for a scope that previously buffered `before` messages.
    fn recount(&mut self, id: ScopeId, before: usize) {
        let count = self.scopes.get_mut(id).buffered.len();
        if before > 0 {
            self.by_count.remove(&(before, id));
        }
        if count > 0 {
            self.by_count.insert((count, id));
        } else {
            self.scopes.unpin(id);
        }
    }
}

/// Returns the successor of `number`, saturating at the maximum.
fn successor(number: u64) -> u64 {
    number.saturating_add(1)
}

#[cfg(test)]
mod tests;
