//! A bounded table of scopes a peer names; the least recently used one goes.
//!
//! ```text
//!            enter (new)                 pin
//! (absent) ─────────────▶ in the order ──────▶ pinned
//!     ▲                     │     ▲             │
//!     └──── the oldest ─────┘     └── unpin ────┘
//! ```
//!
//! The names are the peer's to choose, so the table has a ceiling and no place
//! in it costs a walk. A pinned scope holds something and is never dropped; when
//! all are pinned, a further scope is not tracked. `[wire 13]`, `[weida INV-6]`

use std::collections::HashMap;
use std::sync::Arc;

/// Where a scope stands in its table; valid until the scope is dropped.
pub(crate) type ScopeId = u32;

/// No place: an end of the order.
const NONE: ScopeId = ScopeId::MAX;

/// At most `max` values by scope name.
#[derive(Debug)]
pub(crate) struct Scopes<T> {
    by_name: HashMap<Arc<[u8]>, ScopeId>,
    slots: Vec<Slot<T>>,
    /// Least and most recently used of those not pinned.
    oldest: ScopeId,
    newest: ScopeId,
    max: usize,
}

#[derive(Debug)]
struct Slot<T> {
    name: Arc<[u8]>,
    value: T,
    older: ScopeId,
    newer: ScopeId,
    pinned: bool,
}

impl<T> Scopes<T> {
    /// An empty table; allocates with its first scope.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            by_name: HashMap::new(),
            slots: Vec::new(),
            oldest: NONE,
            newest: NONE,
            // A place is a u32, and the last one means none.
            max: max.min(NONE as usize),
        }
    }

    /// The place of `name`, which becomes the most recently used. A new one
    /// takes the value of `make`, and the place of the least recently used one
    /// when the table is full; `None` when there is none to give.
    pub(crate) fn enter(&mut self, name: &[u8], make: impl FnOnce() -> T) -> Option<ScopeId> {
        if let Some(at) = self.find(name) {
            if !self.slots[at as usize].pinned {
                self.unlink(at);
                self.link(at);
            }
            return Some(at);
        }
        let name: Arc<[u8]> = name.into();
        let slot = Slot {
            name: Arc::clone(&name),
            value: make(),
            older: NONE,
            newer: NONE,
            pinned: false,
        };
        let at = if self.slots.len() < self.max {
            let at = ScopeId::try_from(self.slots.len()).ok()?;
            self.slots.push(slot);
            at
        } else {
            let at = self.oldest;
            if at == NONE {
                return None;
            }
            self.unlink(at);
            let dropped = std::mem::replace(&mut self.slots[at as usize], slot);
            self.by_name.remove(&dropped.name);
            at
        };
        self.by_name.insert(name, at);
        self.link(at);
        Some(at)
    }

    /// The place of a scope the table knows; it counts as no use.
    pub(crate) fn find(&self, name: &[u8]) -> Option<ScopeId> {
        self.by_name.get(name).copied()
    }

    /// Whether a new scope takes the place of another.
    pub(crate) fn is_full(&self) -> bool {
        self.slots.len() >= self.max
    }

    pub(crate) fn name(&self, at: ScopeId) -> &Arc<[u8]> {
        &self.slots[at as usize].name
    }

    pub(crate) fn get_mut(&mut self, at: ScopeId) -> &mut T {
        &mut self.slots[at as usize].value
    }

    /// Keeps the scope at `at` until [`Scopes::unpin`].
    pub(crate) fn pin(&mut self, at: ScopeId) {
        if !std::mem::replace(&mut self.slots[at as usize].pinned, true) {
            self.unlink(at);
        }
    }

    /// Puts the scope back among those that may go, as the most recently used.
    pub(crate) fn unpin(&mut self, at: ScopeId) {
        if std::mem::replace(&mut self.slots[at as usize].pinned, false) {
            self.link(at);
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

    fn link(&mut self, at: ScopeId) {
        let older = std::mem::replace(&mut self.newest, at);
        let slot = &mut self.slots[at as usize];
        (slot.older, slot.newer) = (older, NONE);
        match older {
            NONE => self.oldest = at,
            older => self.slots[older as usize].newer = at,
        }
    }

    fn unlink(&mut self, at: ScopeId) {
        let Slot { older, newer, .. } = self.slots[at as usize];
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

    fn table(max: usize) -> Scopes<u32> {
        Scopes::new(max)
    }

    #[test]
    fn inv_6_the_least_recently_used_scope_goes() {
        let mut scopes = table(2);
        for name in ["a", "b", "a", "c"] {
            scopes.enter(name.as_bytes(), || 0).unwrap();
        }
        let known = ["a", "b", "c"].map(|name| scopes.find(name.as_bytes()).is_some());
        assert_eq!(known, [true, false, true]);
        assert_eq!((scopes.len(), scopes.slots.len()), (2, 2));
    }

    #[test]
    fn a_pinned_scope_stays_and_a_full_table_tracks_nothing_more() {
        let mut scopes = table(2);
        let a = scopes.enter(b"a", || 1).unwrap();
        scopes.pin(a);
        let b = scopes.enter(b"b", || 2).unwrap();
        assert!(scopes.enter(b"c", || 3).is_some(), "b is evicted");
        assert_eq!(*scopes.get_mut(a), 1);
        scopes.pin(b);
        assert_eq!(scopes.enter(b"d", || 4), None);
        scopes.unpin(a);
        assert_eq!(scopes.enter(b"d", || 4), Some(a));
        assert_eq!(table(0).enter(b"a", || 0), None);
    }

    proptest! {
        /// The table and a list that is searched from end to end agree.
        #[test]
        fn inv_6_any_use_is_that_of_a_plain_list(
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
                        let entered = scopes.enter(&[name], || u32::from(name));
                        if pinned.contains(&name) {
                            prop_assert!(entered.is_some());
                        } else {
                            order.retain(|known| *known != name);
                            if known.is_none() && order.len() + pinned.len() >= max {
                                prop_assert_eq!(entered.is_some(), order.pop_front().is_some());
                            }
                            if entered.is_some() {
                                order.push_back(name);
                            }
                        }
                        if let Some(at) = entered {
                            prop_assert_eq!(*scopes.get_mut(at), u32::from(name));
                        }
                    }
                    (1, Some(at)) => {
                        scopes.pin(at);
                        order.retain(|known| *known != name);
                        if !pinned.contains(&name) {
                            pinned.push(name);
                        }
                    }
                    (2, Some(at)) => {
                        scopes.unpin(at);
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
