//! A bounded cache of successful logins.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A salted digest of a login, so that the cache holds no password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey([u8; 32]);

/// A map whose entries expire. When it is full, the older half is dropped.
pub(crate) struct Cache<V> {
    salt: [u8; 32],
    capacity: usize,
    /// The newer and the older half.
    halves: Mutex<[HashMap<CacheKey, (Instant, V)>; 2]>,
}

impl<V: Clone> Cache<V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            salt: rand::random(),
            capacity,
            halves: Mutex::default(),
        }
    }

    pub(crate) fn key(&self, parts: &[&[u8]]) -> CacheKey {
        let mut context = Context::new(&SHA256);
        context.update(&self.salt);
        for part in parts {
            context.update(&part.len().to_le_bytes());
            context.update(part);
        }
        let mut key = CacheKey([0; 32]);
        key.0.copy_from_slice(context.finish().as_ref());
        key
    }

    pub(crate) fn get(&self, key: CacheKey) -> Option<V> {
        let halves = self.halves.lock();
        let (expiry, value) = halves.iter().find_map(|half| half.get(&key))?;
        (Instant::now() < *expiry).then(|| value.clone())
    }

    pub(crate) fn retain(&self, keep: impl Fn(&V) -> bool) {
        for half in &mut *self.halves.lock() {
            half.retain(|_, (_, value)| keep(value));
        }
    }

    pub(crate) fn insert(&self, key: CacheKey, value: V, ttl: Duration) {
        let [newer, older] = &mut *self.halves.lock();
        if newer.len() >= self.capacity / 2 {
            *older = std::mem::take(newer);
        }
        newer.insert(key, (Instant::now() + ttl, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_end_by_age_and_by_number() {
        let cache = Cache::new(4);
        let ttl = Duration::from_secs(1);
        let key = |number: u8| cache.key(&[&[number]]);
        (0..5).for_each(|number| cache.insert(key(number), number, ttl));
        assert!((0..5).filter_map(|number| cache.get(key(number))).eq(2..5));
        tokio::time::advance(ttl).await;
        assert_eq!(cache.get(key(4)), None);
        assert!(cache.key(&[b"ab", b"c"]) != cache.key(&[b"a", b"bc"]));
    }
}
