//! The dead letters that wait for the store.
//!
//! ```text
//! New --> Writing --> Refused <--> Rewriting      Halted
//!            '-----> (removed) <------'-------------'
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Entry, State};
use crate::engine::store::DeadLetter;
use crate::message::outcome::{DropCause, Reason};

/// The delay before retrying a full dead-letter store.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The entries in [`State::DeadLettering`].
#[derive(Debug, Default)]
pub(super) struct PendingDeadLetters {
    by_seq: BTreeMap<u64, PendingDeadLetter>,
    /// When to retry the dead letters that the store rejected.
    retry_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct PendingDeadLetter {
    pub(super) index: usize,
    pub(super) letter: DeadLetter,
    step: Step,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    New,
    Writing,
    Refused,
    /// Rejected by the store before, and being written again.
    Rewriting,
    /// This message has halted the route and cannot be retried.
    Halted,
}

impl PendingDeadLetters {
    /// Adds a dead letter. One that `halts` the route is not written, and waits for `take_halted`.
    pub(super) fn insert(
        &mut self,
        index: usize,
        entry: &mut Entry,
        cause: DropCause,
        reason: Reason,
        halts: bool,
    ) {
        entry.state = State::DeadLettering;
        let letter = DeadLetter {
            envelope: Arc::clone(&entry.envelope),
            cause,
            reason,
            attempts: entry.attempts,
            row: entry.row.is_written().then_some(entry.seq),
        };
        let step = if halts { Step::Halted } else { Step::New };
        let pending = PendingDeadLetter {
            index,
            letter,
            step,
        };
        self.by_seq.insert(entry.seq, pending);
    }

    pub(super) fn get(&self, seq: u64) -> Option<&PendingDeadLetter> {
        self.by_seq.get(&seq)
    }

    pub(super) fn remove(&mut self, seq: u64) {
        self.by_seq.remove(&seq);
    }

    pub(super) fn clear(&mut self) {
        self.by_seq.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.by_seq.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_seq.is_empty()
    }

    /// Records that the message of a pending dead letter has been written to the spool.
    pub(super) fn set_spooled(&mut self, seq: u64) {
        if let Some(pending) = self.by_seq.get_mut(&seq) {
            pending.letter.row = Some(seq);
        }
    }

    /// Returns whether the store has rejected a dead letter that is still pending.
    pub(super) fn is_store_full(&self) -> bool {
        let is_refused =
            |pending: &PendingDeadLetter| matches!(pending.step, Step::Refused | Step::Rewriting);
        !self.is_empty() && self.by_seq.values().any(is_refused)
    }

    /// Returns whether `start_write` would return a dead letter.
    pub(super) fn has_writes(&self) -> bool {
        !self.is_empty() && self.next_due().is_some()
    }

    /// Returns the oldest dead letter that is due, and marks it as being written.
    pub(super) fn start_write(&mut self) -> Option<(u64, DeadLetter)> {
        let seq = self.next_due()?;
        let pending = self.by_seq.get_mut(&seq)?;
        pending.step = if pending.step == Step::New {
            Step::Writing
        } else {
            Step::Rewriting
        };
        Some((seq, pending.letter.clone()))
    }

    fn next_due(&self) -> Option<u64> {
        let is_due = |step| match step {
            Step::New => true,
            Step::Refused => self.retry_at.is_none(),
            Step::Writing | Step::Rewriting | Step::Halted => false,
        };
        let due = self.by_seq.iter().find(|(_, pending)| is_due(pending.step));
        due.map(|(seq, _)| *seq)
    }

    /// Schedules another write of a dead letter that the store rejected.
    pub(super) fn retry_later(&mut self, seq: u64, now: Instant) {
        if let Some(pending) = self.by_seq.get_mut(&seq) {
            pending.step = Step::Refused;
            self.retry_at.get_or_insert(now + RETRY_AFTER);
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
    }

    /// Removes the messages that have halted the route, oldest first.
    pub(super) fn take_halted(&mut self) -> Vec<PendingDeadLetter> {
        self.by_seq
            .extract_if(.., |_, pending| pending.step == Step::Halted)
            .map(|(_, pending)| pending)
            .collect()
    }
}
