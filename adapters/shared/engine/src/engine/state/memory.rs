//! The messages that a route holds in memory, with their total size.

use std::ops::{Index, IndexMut};

use slab::Slab;

use super::entry::Awaits;
use super::{Entry, SourceId, State};
use crate::engine::sink::DeliveryId;

/// The messages in memory. The index of a removed entry is reused.
#[derive(Debug, Default)]
pub(super) struct Entries {
    slab: Slab<Entry>,
    /// The sum of all `Entry::size`.
    bytes: usize,
}

impl Entries {
    #[inline]
    pub(super) fn insert(&mut self, entry: Entry) -> usize {
        self.bytes += entry.size;
        self.slab.insert(entry)
    }

    #[inline]
    pub(super) fn remove(&mut self, index: usize) -> Entry {
        let entry = self.slab.remove(index);
        self.bytes -= entry.size;
        entry
    }

    /// Returns a bound for the number of entries, and for the steps of [`iter`](Self::iter).
    pub(super) fn capacity(&self) -> usize {
        self.slab.capacity()
    }

    pub(super) fn get(&self, index: usize) -> Option<&Entry> {
        self.slab.get(index)
    }

    /// Returns the entry at `index` if it is still the message `seq`. Use this for an index that
    /// was kept while the message could finish.
    pub(super) fn get_live(&self, seq: u64, index: usize) -> Option<&Entry> {
        self.slab.get(index).filter(|entry| entry.seq == seq)
    }

    /// Returns the entry of a delivery, unless that has its outcome or has been taken back.
    pub(super) fn pending(&self, id: DeliveryId) -> Option<&Entry> {
        self.slab.get(id.index).filter(|entry| {
            matches!(entry.state, State::InFlight { serial, .. } if serial == id.serial)
                && entry.accepted.is_none()
        })
    }

    /// Returns whether a delivery is pending, and has no reply yet either.
    pub(super) fn awaits_sink(&self, id: DeliveryId) -> bool {
        let state = self.pending(id).map(|entry| entry.state);
        matches!(
            state,
            Some(State::InFlight {
                awaits: Awaits::Sink,
                ..
            })
        )
    }

    pub(super) fn iter(&self) -> slab::Iter<'_, Entry> {
        self.slab.iter()
    }

    /// Iterates over the entries that are not attempts of requests.
    pub(super) fn one_way(&self) -> impl Iterator<Item = &Entry> {
        let entries = self.slab.iter().map(|(_, entry)| entry);
        entries.filter(|entry| !entry.is_request())
    }

    /// Returns the indices of the entries that satisfy `predicate`, oldest first.
    pub(super) fn select(&self, predicate: impl Fn(&Entry) -> bool) -> Vec<usize> {
        let entries = self.slab.iter().filter(|(_, entry)| predicate(entry));
        let mut indices: Vec<_> = entries.map(|(index, _)| index).collect();
        indices.sort_unstable_by_key(|index| self.slab[*index].seq);
        indices
    }

    pub(super) fn iter_mut(&mut self) -> slab::IterMut<'_, Entry> {
        self.slab.iter_mut()
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Clears the references to a removed source, whose ID will be reused.
    pub(super) fn detach_source(&mut self, id: SourceId) {
        for (_, entry) in &mut self.slab {
            if entry.ownership.source() == Some(id) {
                entry.ownership.release();
            }
        }
    }
}

impl Index<usize> for Entries {
    type Output = Entry;

    #[inline]
    fn index(&self, index: usize) -> &Entry {
        &self.slab[index]
    }
}

impl IndexMut<usize> for Entries {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut Entry {
        &mut self.slab[index]
    }
}
