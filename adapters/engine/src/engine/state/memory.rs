//! The messages and requests that a route holds in memory, with their total size.

use std::ops::{Index, IndexMut};

use rustc_hash::FxHashMap;
use slab::Slab;

use super::sender::Sender;
use super::{Entry, SourceId};

/// The messages in memory. The index of a removed entry is reused.
#[derive(Debug, Default)]
pub(super) struct Entries {
    slab: Slab<Entry>,
    /// The sum of all `Entry::size`.
    bytes: usize,
    /// The number and size of the entries of each [counted](Sender::is_counted) sender that has any.
    senders: FxHashMap<Sender, (usize, usize)>,
    /// The number and size of the entries that have passed the backlog.
    passing: (usize, usize),
}

impl Entries {
    #[inline]
    pub(super) fn insert(&mut self, entry: Entry) -> usize {
        self.bytes += entry.size;
        if entry.sender.is_counted() {
            let (messages, bytes) = self.senders.entry(entry.sender).or_default();
            *messages += 1;
            *bytes += entry.size;
        }
        self.slab.insert(entry)
    }

    #[inline]
    pub(super) fn remove(&mut self, index: usize) -> Entry {
        let entry = self.slab.remove(index);
        self.bytes -= entry.size;
        if entry.is_passing {
            self.passing.0 -= 1;
            self.passing.1 -= entry.size;
        }
        if entry.sender.is_counted()
            && let Some((messages, bytes)) = self.senders.get_mut(&entry.sender)
        {
            *messages -= 1;
            *bytes -= entry.size;
            if *messages == 0 {
                self.senders.remove(&entry.sender);
            }
        }
        entry
    }

    /// Records that an entry passes the backlog.
    pub(super) fn set_passing(&mut self, index: usize) {
        let entry = &mut self.slab[index];
        entry.is_passing = true;
        self.passing.0 += 1;
        self.passing.1 += entry.size;
    }

    /// Returns the number and size of the entries that have passed the backlog.
    pub(super) const fn passing(&self) -> (usize, usize) {
        self.passing
    }

    /// Returns the number and size of a sender's entries.
    pub(super) fn of_sender(&self, sender: Sender) -> (usize, usize) {
        self.senders.get(&sender).copied().unwrap_or_default()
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
            entry.source.take_if(|(source, _)| *source == id);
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

/// The requests that were admitted and have not finished.
///
/// A request also has an entry during each attempt, whose size is 0.
#[derive(Debug, Default)]
pub(super) struct OpenRequests {
    count: usize,
    bytes: usize,
}

impl OpenRequests {
    pub(super) const fn add(&mut self, size: usize) {
        self.count += 1;
        self.bytes += size;
    }

    pub(super) const fn remove(&mut self, size: usize) {
        self.count -= 1;
        self.bytes -= size;
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}
