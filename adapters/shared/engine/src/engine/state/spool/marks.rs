//! A table of fixed size that bounds the last row of each key and sender.

/// Odd multipliers, each of which selects one slot for an ID.
const MULTIPLIERS: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93];

/// An upper bound for the number of the last row of each ID. IDs that share both of their slots
/// with newer ones get a bound that is too high, never one that is too low.
#[derive(Default)]
pub(super) struct Marks {
    /// Empty until the first mark, because most routes never have a backlog.
    slots: Vec<u64>,
}

impl Marks {
    /// Returns a number that is above those of all rows of `id`.
    pub(super) fn end(&self, id: u64) -> u64 {
        if self.slots.is_empty() {
            return 0;
        }
        let [first, second] = self.positions(id);
        self.slots[first].min(self.slots[second])
    }

    /// Records a row of `id` below `end`, which must not decrease. The first call allocates `size`
    /// slots.
    pub(super) fn set(&mut self, id: u64, end: u64, size: usize) {
        if self.slots.is_empty() {
            self.slots = vec![0; size.max(1)];
        }
        for position in self.positions(id) {
            self.slots[position] = end;
        }
    }

    fn positions(&self, id: u64) -> [usize; 2] {
        MULTIPLIERS.map(|multiplier| {
            let hash = (id ^ (id >> 32)).wrapping_mul(multiplier) >> 32;
            ((hash * self.slots.len() as u64) >> 32) as usize
        })
    }
}

impl std::fmt::Debug for Marks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Marks").field(&self.slots.len()).finish()
    }
}
