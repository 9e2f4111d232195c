//! A small copy-on-write map. A modified clone shares all but one bucket with the original.
//!
//! Every SUBSCRIBE clones part of the trie. Cloning a flat map of `n` entries would cost `n`; with
//! about `sqrt(n)` buckets behind `Arc`s it costs `2 sqrt(n)`, and readers keep using the old
//! version without a lock.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use smart_default::SmartDefault;

type Bucket<K, V> = Arc<[(K, V)]>;

/// A hash map that is cheap to clone and then modify.
#[derive(Debug, Clone, SmartDefault)]
pub(crate) struct CowMap<K, V> {
    buckets: Box<[Bucket<K, V>]>,
    entries: usize,
}

impl<K: Hash + Eq + Clone, V: Clone> CowMap<K, V> {
    #[cfg(test)]
    fn len(&self) -> usize {
        self.entries
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries == 0
    }

    pub(crate) fn get<Q>(&self, hasher: &impl BuildHasher, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        let bucket = self.buckets.get(self.bucket_of(hasher, key)?)?;
        bucket
            .iter()
            .find(|(k, _)| k.borrow() == key)
            .map(|(_, v)| v)
    }

    pub(crate) fn get_mut<Q>(&mut self, hasher: &impl BuildHasher, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        let index = self.bucket_of(hasher, key)?;
        let bucket = Arc::make_mut(self.buckets.get_mut(index)?);
        bucket
            .iter_mut()
            .find(|(k, _)| k.borrow() == key)
            .map(|(_, v)| v)
    }

    /// Inserts `value` and returns the previous value for `key`.
    pub(crate) fn insert(&mut self, hasher: &impl BuildHasher, key: K, value: V) -> Option<V> {
        if self.entries >= self.capacity() {
            self.grow(hasher);
        }
        let index = self.bucket_of(hasher, &key)?;
        let bucket = self.buckets.get_mut(index)?;
        if let Some(found) = bucket.iter().position(|(k, _)| *k == key) {
            return Some(std::mem::replace(
                &mut Arc::make_mut(bucket)[found].1,
                value,
            ));
        }
        // A snapshot usually shares the bucket, so it would have to be copied anyway.
        *bucket = bucket.iter().cloned().chain([(key, value)]).collect();
        self.entries += 1;
        None
    }

    pub(crate) fn remove<Q>(&mut self, hasher: &impl BuildHasher, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        let index = self.bucket_of(hasher, key)?;
        let bucket = self.buckets.get_mut(index)?;
        let found = bucket.iter().position(|(k, _)| k.borrow() == key)?;
        let mut entries = bucket.to_vec();
        let (_, value) = entries.swap_remove(found);
        *bucket = entries.into();
        self.entries -= 1;
        if self.entries == 0 {
            self.buckets = Box::default();
        }
        Some(value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.buckets
            .iter()
            .flat_map(|bucket| bucket.iter().map(|(k, v)| (k, v)))
    }

    fn bucket_of<Q: Hash + ?Sized>(&self, hasher: &impl BuildHasher, key: &Q) -> Option<usize> {
        match self.buckets.len() {
            0 => None,
            1 => Some(0),
            count => {
                let bucket_count = count as u64;
                usize::try_from(hasher.hash_one(key) % bucket_count).ok()
            }
        }
    }

    /// Returns the size at which the map grows. The average bucket length is limited to the number
    /// of buckets, or eight if that is more.
    fn capacity(&self) -> usize {
        let count = self.buckets.len();
        count * count.max(8)
    }

    fn grow(&mut self, hasher: &impl BuildHasher) {
        let count = (self.buckets.len() * 2).max(1);
        let old = std::mem::take(&mut self.buckets);
        let mut grown: Vec<Vec<(K, V)>> = (0..count).map(|_| Vec::new()).collect();
        for bucket in old {
            for (key, value) in bucket.iter().cloned() {
                let index = usize::try_from(hasher.hash_one(&key) % count as u64).unwrap_or(0);
                if let Some(bucket) = grown.get_mut(index) {
                    bucket.push((key, value));
                }
            }
        }
        self.buckets = grown.into_iter().map(Arc::from).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use std::hash::RandomState;

    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_as_a_map_and_clones_are_independent(
            ops in proptest::collection::vec((any::<bool>(), 0u16..200), 0..600),
        ) {
            let hasher = RandomState::new();
            let mut table = CowMap::default();
            let mut model = HashMap::new();
            for (index, (put, key)) in ops.into_iter().enumerate() {
                let before: Vec<_> = table.iter().map(|(k, v)| (*k, *v)).collect();
                let snapshot = table.clone();
                if put {
                    prop_assert_eq!(table.insert(&hasher, key, index), model.insert(key, index));
                } else {
                    prop_assert_eq!(table.remove(&hasher, &key), model.remove(&key));
                }
                let after: Vec<_> = snapshot.iter().map(|(k, v)| (*k, *v)).collect();
                prop_assert_eq!(before, after);
                prop_assert_eq!(table.len(), model.len());
            }
            for (key, value) in &model {
                prop_assert_eq!(table.get(&hasher, key), Some(value));
            }
            prop_assert_eq!(table.iter().count(), model.len());
        }
    }
}
