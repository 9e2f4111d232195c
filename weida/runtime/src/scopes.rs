//! A bounded LRU table of state per *scope*, an opaque byte key such as a path and topic. An
//! example value is the next expected sequence number of a topic.
//!
//! ```text
//!           get_or_insert               pin
//! (absent) ───────────────▶ LRU list ───────▶ pinned
//!     ▲                      │    ▲             │
//!     └────── evicted ───────┘    └─── unpin ───┘
//! ```
//!
//! The peer chooses the names, so the table is bounded and all operations take constant time.
//! Pinned scopes are never evicted. If all are pinned, new scopes are not tracked.

use std::collections::HashMap;
use std::sync::Arc;

/// Index of a scope in its table. Valid until the scope is evicted.
pub(crate) type ScopeId = u32;

/// Marks the end of the LRU list.
const NONE: ScopeId = ScopeId::MAX;

/// Maps at most `max` scope names to values.
#[derive(Debug)]
pub(crate) struct ScopeTable<T> {
    by_name: HashMap<Arc<[u8]>, ScopeId>,
    slots: Vec<ScopeEntry<T>>,
    /// The ends of the LRU list, which excludes pinned scopes.
    oldest: ScopeId,
    newest: ScopeId,
    max: usize,
}

#[derive(Debug)]
struct ScopeEntry<T> {
    name: Arc<[u8]>,
    value: T,
    older: ScopeId,
    newer: ScopeId,
    pinned: bool,
}

impl<T> ScopeTable<T> {
    /// Creates an empty table. It allocates on first use.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            by_name: HashMap::new(),
            slots: Vec::new(),
            oldest: NONE,
            newest: NONE,
            // The largest ID is reserved for `NONE`.
            max: max.min(NONE as usize),
        }
    }

    /// Returns the ID of `name` and marks it as most recently used. A new scope gets its value from
    /// `make` and evicts the least recently used one if the table is full. Returns `None` if
    /// nothing can be evicted.
    pub(crate) fn get_or_insert(
        &mut self,
        name: &[u8],
        make: impl FnOnce() -> T,
    ) -> Option<ScopeId> {
        if let Some(id) = self.find(name) {
            if !self.slots[id as usize].pinned {
                self.unlink(id);
                self.link(id);
            }
            return Some(id);
        }
        let name: Arc<[u8]> = name.into();
        let slot = ScopeEntry {
            name: Arc::clone(&name),
            value: make(),
            older: NONE,
            newer: NONE,
            pinned: false,
        };
        let id = if self.slots.len() < self.max {
            let id = ScopeId::try_from(self.slots.len()).ok()?;
            self.slots.push(slot);
            id
        } else {
            let id = self.oldest;
            if id == NONE {
                return None;
            }
            self.unlink(id);
            let evicted = std::mem::replace(&mut self.slots[id as usize], slot);
            self.by_name.remove(&evicted.name);
            id
        };
        self.by_name.insert(name, id);
        self.link(id);
        Some(id)
    }

    /// Returns the ID of `name` without updating the LRU order.
    pub(crate) fn find(&self, name: &[u8]) -> Option<ScopeId> {
        self.by_name.get(name).copied()
    }

    /// Returns whether inserting a scope requires an eviction.
    pub(crate) fn is_full(&self) -> bool {
        self.slots.len() >= self.max
    }

    pub(crate) fn name(&self, id: ScopeId) -> &Arc<[u8]> {
        &self.slots[id as usize].name
    }

    pub(crate) fn get_mut(&mut self, id: ScopeId) -> &mut T {
        &mut self.slots[id as usize].value
    }

    /// Protects a scope from eviction until [`ScopeTable::unpin`].
    pub(crate) fn pin(&mut self, id: ScopeId) {
        if !std::mem::replace(&mut self.slots[id as usize].pinned, true) {
            self.unlink(id);
        }
    }

    /// Makes a scope evictable again, as the most recently used.
    pub(crate) fn unpin(&mut self, id: ScopeId) {
        if std::mem::replace(&mut self.slots[id as usize].pinned, false) {
            self.link(id);
        }
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.by_name.capacity() + self.slots.capacity()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    fn link(&mut self, id: ScopeId) {
        let older = std::mem::replace(&mut self.newest, id);
        let slot = &mut self.slots[id as usize];
        slot.older = older;
        slot.newer = NONE;
        match older {
            NONE => self.oldest = id,
            older => self.slots[older as usize].newer = id,
        }
    }

    fn unlink(&mut self, id: ScopeId) {
        let ScopeEntry { older, newer, .. } = self.slots[id as usize];
        match older {
            NONE => self.oldest = newer,
            older => self.slots[older as usize].newer = newer,
        }
        match newer {
            NONE => self.newest = older,
            newer => self.slots[newer as usize].older = older,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    fn table(max: usize) -> ScopeTable<u32> {
        ScopeTable::new(max)
    }

    #[test]
    fn least_recently_used_scope_is_evicted() {
        let mut scopes = table(2);
        for name in ["a", "b", "a", "c"] {
            scopes.get_or_insert(name.as_bytes(), || 0).unwrap();
        }
        let known = ["a", "b", "c"].map(|name| scopes.find(name.as_bytes()).is_some());
        assert_eq!(known, [true, false, true]);
        assert_eq!((scopes.len(), scopes.slots.len()), (2, 2));
    }

    #[test]
    fn pinned_scopes_are_never_evicted() {
        let mut scopes = table(2);
        let a = scopes.get_or_insert(b"a", || 1).unwrap();
        scopes.pin(a);
        let b = scopes.get_or_insert(b"b", || 2).unwrap();
        assert!(scopes.get_or_insert(b"c", || 3).is_some(), "b is evicted");
        assert_eq!(*scopes.get_mut(a), 1);
        scopes.pin(b);
        assert_eq!(scopes.get_or_insert(b"d", || 4), None);
        scopes.unpin(a);
        assert_eq!(scopes.get_or_insert(b"d", || 4), Some(a));
        assert_eq!(table(0).get_or_insert(b"a", || 0), None);
    }

    proptest! {
        #[test]
        fn table_agrees_with_a_simple_list_model(
            steps in proptest::collection::vec((0_u8..3, 0_u8..12), 0..200),
            max in 0_usize..6,
        ) {
            let mut scopes = table(max);
            let mut order: VecDeque<u8> = VecDeque::new();
            let mut pinned: Vec<u8> = Vec::new();
            for (step, name) in steps {
                let known = scopes.find(&[name]);
                match (step, known) {
                    (0, _) => {
                        let inserted = scopes.get_or_insert(&[name], || u32::from(name));
                        if pinned.contains(&name) {
                            prop_assert!(inserted.is_some());
                        } else {
                            order.retain(|known| *known != name);
                            if known.is_none() && order.len() + pinned.len() >= max {
                                prop_assert_eq!(inserted.is_some(), order.pop_front().is_some());
                            }
                            if inserted.is_some() {
                                order.push_back(name);
                            }
                        }
                        if let Some(id) = inserted {
                            prop_assert_eq!(*scopes.get_mut(id), u32::from(name));
                        }
                    }
                    (1, Some(id)) => {
                        scopes.pin(id);
                        order.retain(|known| *known != name);
                        if !pinned.contains(&name) {
                            pinned.push(name);
                        }
                    }
                    (2, Some(id)) => {
                        scopes.unpin(id);
                        if pinned.contains(&name) {
                            pinned.retain(|known| *known != name);
                            order.push_back(name);
                        }
                    }
                    _ => {}
                }
                prop_assert_eq!(scopes.len(), order.len() + pinned.len());
                for name in 0..12 {
                    let listed = order.contains(&name) || pinned.contains(&name);
                    prop_assert_eq!(scopes.find(&[name]).is_some(), listed);
                }
            }
        }
    }
}
