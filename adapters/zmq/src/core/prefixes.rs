//! Prefix matching for subscriptions.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

/// Returns whether `bytes` starts with `prefix`, without calling `memcmp` for an empty prefix.
///
/// Empty topics and prefixes are common in ZeroMQ. An empty slice has a dangling pointer, and the
/// masked load in glibc's AVX-512 `memcmp` is very slow at an unmapped address.
#[inline]
pub(crate) fn has_prefix(bytes: &[u8], prefix: &[u8]) -> bool {
    prefix.is_empty() || bytes.starts_with(prefix)
}

/// Calls `visit` for each key of `map` that is a prefix of `topic`, longest first, until it returns
/// `false`.
///
/// The greatest key that is not above the topic is either a prefix of it, or shares some leading
/// bytes and then differs. In the second case, no remaining prefix is longer than the shared part.
/// Each step therefore shortens the search key.
pub(crate) fn visit_prefixes<V>(
    map: &BTreeMap<Bytes, V>,
    topic: &[u8],
    mut visit: impl FnMut(&V) -> bool,
) {
    // The common case of a single prefix needs no search.
    if map.len() == 1
        && let Some((key, value)) = map.first_key_value()
    {
        if has_prefix(topic, key) {
            visit(value);
        }
        return;
    }
    let mut limit = topic;
    let mut include = true;
    loop {
        let upper = if include {
            Bound::Included(limit)
        } else {
            Bound::Excluded(limit)
        };
        let Some((key, value)) = map.range::<[u8], _>((Bound::Unbounded, upper)).next_back() else {
            return;
        };
        if has_prefix(limit, key) {
            if !visit(value) || key.is_empty() {
                return;
            }
            limit = &limit[..key.len()];
            include = false;
        } else {
            let shared = key.iter().zip(limit).take_while(|(a, b)| a == b).count();
            limit = &limit[..shared];
            include = true;
        }
    }
}

/// The subscriptions of a publisher: maps each prefix to pipe IDs and their reference counts.
#[derive(Debug, Default)]
pub(crate) struct PrefixTable {
    map: BTreeMap<Bytes, Vec<(u64, u32)>>,
}

impl PrefixTable {
    /// Adds a subscription. Returns whether the peer is new on this prefix, and whether it is the
    /// first peer.
    pub(crate) fn add(&mut self, prefix: &Bytes, pipe: u64, ref_counted: bool) -> (bool, bool) {
        let peers = self.map.entry(prefix.clone()).or_default();
        let first = peers.is_empty();
        if let Some((_, count)) = peers.iter_mut().find(|(id, _)| *id == pipe) {
            if ref_counted {
                *count = count.saturating_add(1);
            }
            return (false, false);
        }
        peers.push((pipe, 1));
        (true, first)
    }

    /// Removes a subscription. Returns whether the peer has left the prefix and whether it was the
    /// last peer, or `None` if it was not subscribed.
    pub(crate) fn remove(
        &mut self,
        prefix: &[u8],
        pipe: u64,
        remove_all_refs: bool,
    ) -> Option<(bool, bool)> {
        let peers = self.map.get_mut(prefix)?;
        let index = peers.iter().position(|(id, _)| *id == pipe)?;
        if !remove_all_refs && peers[index].1 > 1 {
            peers[index].1 -= 1;
            return Some((false, false));
        }
        peers.swap_remove(index);
        let last = peers.is_empty();
        if last {
            self.map.remove(prefix);
        }
        Some((true, last))
    }

    /// Appends the pipes with a prefix of `topic`. A pipe may be appended more than once.
    pub(crate) fn matching(&self, topic: &[u8], found: &mut Vec<u64>) {
        visit_prefixes(&self.map, topic, |peers| {
            found.extend(peers.iter().map(|(pipe, _)| *pipe));
            true
        });
    }

    /// Appends the pipes that subscribed to exactly `topic`.
    pub(crate) fn matching_exactly(&self, topic: &[u8], found: &mut Vec<u64>) {
        let peers = self.map.get(topic).into_iter().flatten();
        found.extend(peers.map(|(pipe, _)| *pipe));
    }

    /// Returns the number of distinct prefixes.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns the number of peers subscribed to exactly `prefix`.
    pub(crate) fn subscriber_count(&self, prefix: &[u8]) -> usize {
        self.map.get(prefix).map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn prefix_search_agrees_with_a_linear_scan(
            keys in proptest::collection::btree_set(proptest::collection::vec(0u8..3, 0..6), 0..40),
            topic in proptest::collection::vec(0u8..3, 0..8),
        ) {
            let map: BTreeMap<Bytes, Vec<u8>> =
                keys.iter().map(|key| (Bytes::from(key.clone()), key.clone())).collect();
            let mut found = Vec::new();
            visit_prefixes(&map, &topic, |key| {
                found.push(key.clone());
                true
            });
            let mut expected: Vec<_> =
                keys.iter().filter(|key| topic.starts_with(key)).cloned().collect();
            expected.reverse();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn subscriptions_are_ref_counted_or_deduplicated() {
        let a = Bytes::from_static(b"A");
        let mut set = PrefixTable::default();
        assert_eq!(set.add(&a, 1, false), (true, true));
        assert_eq!(set.add(&a, 1, false), (false, false));
        assert_eq!(set.add(&a, 2, false), (true, false));
        assert_eq!(set.remove(b"A", 1, false), Some((true, false)));
        assert_eq!(set.remove(b"A", 1, false), None);
        assert_eq!(set.remove(b"A", 2, false), Some((true, true)));
        assert_eq!(set.len(), 0);
        assert_eq!(set.add(&a, 1, true), (true, true));
        set.add(&a, 1, true);
        assert_eq!(set.remove(b"A", 1, false), Some((false, false)));
        assert_eq!(set.remove(b"A", 1, false), Some((true, true)));
    }
}
