//! Detects gaps in the sequence numbers that a sender attaches to the messages of each
//! ordering key.
//!
//! After a gap, a sequence is *interrupted*: its messages are rejected until the sender restarts it
//! at 0. This keeps later messages from overtaking the resend of a rejected one.

use std::collections::HashMap;
use std::hash::Hash;

use smart_default::SmartDefault;

/// Maximum number of sequences in each of the two maps. A sequence is evicted only after at least
/// this many others were used. Its sender must then restart it.
const GENERATION_SIZE: usize = 8192;

/// The next expected number of each recently used sequence, or `None` if the sequence is
/// interrupted.
#[derive(Debug, SmartDefault)]
pub struct Sequences<K> {
    current: HashMap<K, Option<u64>>,
    previous: HashMap<K, Option<u64>>,
}

impl<K: Copy + Eq + Hash> Sequences<K> {
    /// Returns whether `number` starts or continues a sequence. Any other number interrupts it.
    pub fn advance(&mut self, id: K, number: u64) -> bool {
        if number != 0 && self.get(id) != Some(Some(number)) {
            self.interrupt(id);
            return false;
        }
        self.set(id, number.checked_add(1));
        true
    }

    /// Makes a known sequence reject all numbers until it restarts.
    pub fn interrupt(&mut self, id: K) {
        if self.get(id).is_some() {
            self.set(id, None);
        }
    }

    /// Interrupts all known sequences.
    pub fn interrupt_all(&mut self) {
        for next in self.current.values_mut().chain(self.previous.values_mut()) {
            *next = None;
        }
    }

    /// Returns whether a sequence rejects all numbers until it restarts.
    pub fn is_interrupted(&self, id: K) -> bool {
        self.get(id) == Some(None)
    }

    fn get(&self, id: K) -> Option<Option<u64>> {
        let next = self.current.get(&id);
        next.or_else(|| self.previous.get(&id)).copied()
    }

    fn set(&mut self, id: K, next: Option<u64>) {
        if self.current.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(id, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_interrupts_only_its_own_sequence() {
        let mut sequences = Sequences::default();
        assert!(sequences.advance('a', 0) && sequences.advance('b', 0));
        assert!(!sequences.advance('a', 2) && !sequences.advance('a', 1));
        assert!(sequences.is_interrupted('a') && !sequences.is_interrupted('b'));
        assert!(sequences.advance('b', 1) && sequences.advance('a', 0));
    }

    #[test]
    fn busy_sequence_outlives_idle_ones() {
        let mut sequences = Sequences::default();
        for number in 0..5 * GENERATION_SIZE as u64 {
            assert!(sequences.advance(0, number) && sequences.advance(number + 1, 0));
        }
        assert!(sequences.current.len() + sequences.previous.len() <= 2 * GENERATION_SIZE);
        assert!(!sequences.advance(1, 1));
    }
}
