//! The keys that have connected as gateways, and that the configuration does not name.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use weida::Fingerprint;
use weida_engine::adapter::UnknownKey;

/// Anyone can make keys, so only the latest are kept.
const MAX_KEYS: usize = 256;
const LIFETIME: Duration = Duration::from_hours(24);

/// The address and time at which each key was last connected.
#[derive(Default)]
pub(super) struct UnknownKeys(HashMap<Fingerprint, (Option<SocketAddr>, Instant)>);

impl UnknownKeys {
    /// Records a key. The caller must call [`list`](Self::list) regularly to make room.
    pub(super) fn record(&mut self, key: Fingerprint, address: Option<SocketAddr>, now: Instant) {
        if self.0.len() < 2 * MAX_KEYS || self.0.contains_key(&key) {
            self.0.insert(key, (address, now));
        }
    }

    pub(super) fn remove(&mut self, key: &Fingerprint) {
        self.0.remove(key);
    }

    /// Forgets the oldest keys, and returns the others.
    pub(super) fn list(&mut self, now: Instant) -> Vec<UnknownKey> {
        let mut latest = Vec::from_iter(self.0.drain());
        latest.retain(|(_, (_, seen))| now - *seen < LIFETIME);
        latest.sort_unstable_by_key(|(_, (_, seen))| now - *seen);
        self.0.extend(latest.into_iter().take(MAX_KEYS));
        let mut keys = Vec::from_iter(self.0.iter().map(|(key, (address, seen))| UnknownKey {
            key: key.to_string(),
            address: address.map(|address| address.ip().to_canonical().to_string()),
            last_seen_seconds: (now - *seen).as_secs(),
        }));
        keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_keys_is_bounded_and_hides_no_later_key() {
        let mut keys = UnknownKeys::default();
        let now = Instant::now();
        for number in 0..1000_u32 {
            keys.record(Fingerprint::of_spki(&number.to_be_bytes()), None, now);
        }
        assert_eq!(keys.list(now).len(), MAX_KEYS);
        let later = now + Duration::from_secs(1);
        keys.record(Fingerprint::of_spki(b"site"), None, later);
        assert_eq!(keys.list(later).len(), MAX_KEYS);
        assert_eq!(keys.list(now + LIFETIME).len(), 1);
    }
}
