//! The sizes of groups of rows.

use std::collections::BTreeMap;

/// Returns the name of a key's group, if it has one. The name must not depend on the number at the
/// end of a queue's keys.
pub type GroupOf = fn(&[u8]) -> Option<&[u8]>;

/// The size of the keys and values of each group, in bytes.
#[derive(Debug, Clone)]
pub struct GroupSizes {
    group_of: GroupOf,
    sizes: BTreeMap<Box<[u8]>, u64>,
}

impl Default for GroupSizes {
    fn default() -> Self {
        Self::new(|_| None)
    }
}

impl GroupSizes {
    /// Creates the sizes of an empty store.
    #[must_use]
    pub const fn new(group_of: GroupOf) -> Self {
        Self {
            group_of,
            sizes: BTreeMap::new(),
        }
    }

    /// Adds `bytes` to the group of `key`.
    pub fn add(&mut self, key: &[u8], bytes: u64) {
        let Some(group) = (self.group_of)(key) else {
            return;
        };
        if let Some(size) = self.sizes.get_mut(group) {
            *size += bytes;
        } else if bytes > 0 {
            self.sizes.insert(group.into(), bytes);
        }
    }

    /// Subtracts `bytes` from the group of `key`.
    pub fn subtract(&mut self, key: &[u8], bytes: u64) {
        if let Some(group) = (self.group_of)(key)
            && let Some(size) = self.sizes.get_mut(group)
        {
            *size = size.saturating_sub(bytes);
            if *size == 0 {
                self.sizes.remove(group);
            }
        }
    }

    /// Returns the size of one group.
    #[must_use]
    pub fn get(&self, group: &[u8]) -> u64 {
        self.sizes.get(group).copied().unwrap_or(0)
    }

    /// Returns the name and size of each group that is not empty.
    pub fn all(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.sizes.iter().map(|(group, size)| (&**group, *size))
    }
}
