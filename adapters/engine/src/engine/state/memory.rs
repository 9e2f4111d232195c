//! The messages and requests that a route holds in memory, with their total size.

use std::ops::{Index, IndexMut};

use rustc_hash::FxHashMap;
use slab::Slab;

use super::lanes::{Lane, SHARED_LANE, lane_of};
use super::{Entry, SourceId};

/// The messages in memory. The index of a removed entry is reused.
#[derive(Debug, Default)]
pub(super) struct Entries {
    slab: Slab<Entry>,
    /// The sum of all `Entry::size`.
    bytes: usize,
    /// The number and size of the entries of each site that has any.
    sites: FxHashMap<Lane, (usize, usize)>,
}

impl Entries {
    #[inline]
    pub(super) fn insert(&mut self, entry: Entry) -> usize {
        self.bytes += entry.size;
        self.count(entry.key, entry.size);
        self.slab.insert(entry)
    }

    #[inline]
    pub(super) fn remove(&mut self, index: usize) -> Entry {
        let entry = self.slab.remove(index);
        self.bytes -= entry.size;
        self.uncount(entry.key, entry.size);
        entry
    }

    /// Changes the ordering key of an entry that is in no queue.
    pub(super) fn set_key(&mut self, index: usize, key: u64) {
        let entry = &mut self.slab[index];
        let size = entry.size;
        let old = std::mem::replace(&mut entry.key, key);
        self.count(key, size);
        self.uncount(old, size);
    }

    fn count(&mut self, key: u64, size: usize) {
        let lane = lane_of(key);
        if lane != SHARED_LANE {
            let (messages, bytes) = self.sites.entry(lane).or_default();
            *messages += 1;
            *bytes += size;
        }
    }

    fn uncount(&mut self, key: u64, size: usize) {
        let lane = lane_of(key);
        if let Some((messages, bytes)) = self.sites.get_mut(&lane) {
            *messages -= 1;
            *bytes -= size;
            if *messages == 0 {
                self.sites.remove(&lane);
            }
        }
    }

    pub(super) fn has_sites(&self) -> bool {
        !self.sites.is_empty()
    }

    /// Returns the number and size of a site's entries.
    pub(super) fn of_site(&self, lane: Lane) -> (usize, usize) {
        self.sites.get(&lane).copied().unwrap_or_default()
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
/// A request also has an entry during each attempt. The route's usage is therefore the larger of
/// these totals and those of [`Entries`], not their sum.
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
