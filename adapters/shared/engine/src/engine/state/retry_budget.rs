//! Limits how many rows the waiting keys read for their retries.

use super::key_state::{Wait, WaitCause};
use super::spool::READ_ROWS;

/// An uncertain failure is expensive for the destination, which may have to split a batch.
const UNCERTAIN_COST: usize = 16;

/// The rate at which waiting keys may read rows for their retries, so that any number of them
/// leaves the store and the destination to the others. It doubles while retries succeed.
#[derive(Debug, Default)]
pub(super) struct RetryBudget(usize);

impl RetryBudget {
    pub(super) const fn is_spent(&self) -> bool {
        self.0 == 0
    }

    /// Refills the budget for the time of this many ticks.
    pub(super) fn on_tick(&mut self, ticks: u32) {
        self.0 = self.0.max(READ_ROWS * ticks as usize);
    }

    pub(super) fn on_recovery(&mut self) {
        self.0 = (self.0 + 2 * UNCERTAIN_COST).min(READ_ROWS * UNCERTAIN_COST);
    }

    /// Charges one row of a key with this wait.
    pub(super) fn spend(&mut self, wait: Option<&Wait>) {
        let is_costly =
            wait.is_some_and(|wait| wait.cause == WaitCause::Uncertain && wait.probe.is_none());
        let cost = if is_costly { UNCERTAIN_COST } else { 1 };
        self.0 = self.0.saturating_sub(cost);
    }
}
