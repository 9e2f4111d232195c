//! Remembers which keys have answered their last call, and which have let it time out.

use rustc_hash::FxHashSet;

use crate::engine::call_limit::KeyHealth;

/// The most keys that are remembered of each kind.
const MAX_KEYS: usize = 16_384;

/// The results of the last calls. They outlast a key's messages, because the next command for a device
/// will probably end like the last. Call `refresh_key` after changing a key's health.
#[derive(Debug, Default)]
pub(super) struct KeyHealthTable {
    silent: FxHashSet<u64>,
    answering: FxHashSet<u64>,
}

impl KeyHealthTable {
    #[inline]
    pub(super) fn of(&self, key: u64) -> KeyHealth {
        if self.silent.is_empty() || self.answering.contains(&key) {
            KeyHealth::Answering
        } else if self.silent.contains(&key) {
            KeyHealth::Silent
        } else {
            KeyHealth::Untried
        }
    }

    pub(super) fn record_timeout(&mut self, key: u64) {
        self.answering.remove(&key);
        remember(&mut self.silent, key);
    }

    pub(super) fn record_answer(&mut self, key: u64) {
        self.silent.remove(&key);
        remember(&mut self.answering, key);
    }
}

fn remember(keys: &mut FxHashSet<u64>, key: u64) {
    // Keys that never return would otherwise stay for ever.
    if keys.len() == MAX_KEYS && !keys.contains(&key) {
        keys.clear();
    }
    keys.insert(key);
}
