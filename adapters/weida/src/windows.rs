//! Divides the memory for unread input and unsent output among the connections of one key.
//!
//! QUIC must keep whatever follows a gap in a stream, and cannot take a window back. So each
//! connection gets at most half of what its key has left. Anonymous peers count as one key.
//!
//! Messages for subscribers can be refused at any time, so only those that do wait are counted.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use weida::relay::BudgetPool;
use weida::{Fingerprint, Limits};

/// One key may use this part of `limits.memory_high` for its windows, and again for its subscribers.
const BUDGET_DIVISOR: u64 = 4;
/// The window of a connection whose key has used up its budget. It must exceed the 256 KiB that a
/// sender on a slow line lets pass a held body, or that body could never follow.
const MIN_WINDOW_BYTES: u64 = 512 << 10;

/// The windows of all keys. It is a [shared value](weida_engine::ComponentContext::shared).
#[derive(Default)]
pub(crate) struct KeyWindows(Mutex<State>);

#[derive(Default)]
struct State {
    memory_high: Option<u64>,
    keys: HashMap<Option<Fingerprint>, KeyState>,
}

#[derive(Default)]
struct KeyState {
    granted: u64,
    subscribers: Arc<BudgetPool>,
}

/// The window of one connection. Dropping it returns the bytes to its key.
pub(crate) struct Window {
    pub(crate) bytes: u64,
    /// The limit on what waits for all subscribers with its key.
    pub(crate) subscribers: Arc<BudgetPool>,
    key: Option<Fingerprint>,
    windows: Arc<KeyWindows>,
}

impl KeyWindows {
    pub(crate) fn set_memory_high(&self, bytes: Option<u64>) {
        self.0.lock().memory_high = bytes;
    }

    pub(crate) fn grant(self: &Arc<Self>, key: Option<Fingerprint>) -> Window {
        let mut state = self.0.lock();
        let budget = state.memory_high.unwrap_or(u64::MAX) / BUDGET_DIVISOR;
        let KeyState {
            granted,
            subscribers,
        } = state.keys.entry(key).or_default();
        subscribers.set_max(usize::try_from(budget).unwrap_or(usize::MAX));
        let half = budget.saturating_sub(*granted) / 2;
        let bytes = half.clamp(
            MIN_WINDOW_BYTES,
            Limits::default().connection_receive_window,
        );
        *granted += bytes;
        Window {
            bytes,
            subscribers: Arc::clone(subscribers),
            key,
            windows: Arc::clone(self),
        }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let all = &mut self.windows.0.lock().keys;
        if let Some(mut state) = all.remove(&self.key)
            && state.granted > self.bytes
        {
            state.granted -= self.bytes;
            all.insert(self.key, state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_one_key_share_a_budget() {
        let windows = Arc::<KeyWindows>::default();
        windows.set_memory_high(Some(64 << 20));
        let [stolen, honest] = [1, 2].map(|byte| Some(Fingerprint::from_bytes([byte; 32])));
        for key in [stolen, None] {
            let all = Vec::from_iter((0..64).map(|_| windows.grant(key)));
            assert!(all.iter().map(|window| window.bytes).sum::<u64>() < 48 << 20);
            assert!(Arc::ptr_eq(&all[0].subscribers, &all[63].subscribers));
            let other = windows.grant(honest);
            assert_eq!(other.bytes, 8 << 20);
            assert!(!Arc::ptr_eq(&all[0].subscribers, &other.subscribers));
        }
        assert!(windows.0.lock().keys.is_empty());
    }
}
