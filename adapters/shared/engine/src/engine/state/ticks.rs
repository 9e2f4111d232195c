//! The rules that apply only to the messages of a timer source, its *ticks*.

use std::time::Duration;

use rustc_hash::FxHashSet;

use crate::message::envelope::Envelope;

/// The first delay after a call for a tick has failed, and the factor for each further one.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const DELAY_FACTOR: u32 = 4;
/// The delays stop growing at three days.
const MAX_GROWTH_STEPS: u32 = 9;

/// Returns the delay before a tick's next call, if that tick has failed `failures` times before. It
/// grows quickly, because a web API counts calls against a quota.
pub(super) fn poll_backoff(failures: u32) -> Duration {
    FIRST_DELAY * DELAY_FACTOR.pow(failures.min(MAX_GROWTH_STEPS))
}

/// The ticks, or their parts, that the destination still had when the next tick was due.
#[derive(Debug, Default)]
pub(super) struct OverdueTicks {
    positions: FxHashSet<u32>,
}

impl OverdueTicks {
    pub(super) fn insert(&mut self, tick: &Envelope) {
        self.positions.insert(tick.part_position);
    }

    pub(super) fn remove(&mut self, tick: &Envelope) {
        self.positions.remove(&tick.part_position);
    }

    /// Returns whether an earlier tick, or its part at the same position, is still at the
    /// destination.
    pub(super) fn has_predecessor_of(&self, tick: &Envelope) -> bool {
        !self.positions.is_empty() && self.positions.contains(&tick.part_position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_fourfold_and_do_not_overflow() {
        let delays = [0, 1, 2, 5, u32::MAX].map(|failures| poll_backoff(failures).as_secs());
        assert_eq!(delays, [1, 4, 16, 1024, 262_144]);
    }
}
