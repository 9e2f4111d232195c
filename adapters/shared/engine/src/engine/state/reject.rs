//! Sends undeliverable messages to the route's dead-letter target.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::error;

use super::dead_letters::PendingDeadLetter;
use super::entry::Timeout;
use super::failures::Step;
use super::{RouteCore, Row, SourceId};
use crate::engine::SpanEvent;
use crate::engine::ack::AckAction;
use crate::engine::settings::DeadLetterTarget;
use crate::engine::store::StoreUnavailable;
use crate::message::outcome::{DropCause, Outcome, Reason};

impl RouteCore {
    /// Sends a message that is in no queue to the route's dead-letter target.
    pub(super) fn reject(
        &mut self,
        index: usize,
        outcome: Outcome,
        cause: DropCause,
        reason: Reason,
        now: Instant,
    ) {
        // The destination already has this message, and `finish` counts it as delivered.
        if self.entries[index].accepted.is_some() {
            return self.finish(index, outcome, now);
        }
        self.entries[index].record(SpanEvent::Failed(&reason));
        // `admit` has counted a message that failed a check, and an expiry is not a failure.
        let is_from_destination =
            self.entries[index].sent_at.is_some() || cause == DropCause::Unroutable;
        if is_from_destination && cause != DropCause::Expired {
            let rates = &mut self.activity.rates;
            rates.record_failure(Step::Destination, reason.clone(), now);
        }
        self.activity.record_failure(&reason, now);
        let entry = &mut self.entries[index];
        let is_passed_on = entry.envelope.is_kept_while_room() && !entry.guarantee().is_kept();
        let readers = self.sink.keeping_readers;
        if is_passed_on && readers.is_some_and(|readers| readers.keep_dead_letters) {
            return self.dead_letters.insert(index, entry, cause, reason, false);
        }
        let entry = &self.entries[index];
        // The requester has been told of the timeout.
        if entry.is_request() && cause == DropCause::Expired {
            return self.finish_with_reason(index, outcome, Some(&reason), now);
        }
        // A replayed message has no broker that could keep it.
        let is_at_broker = |id: SourceId| !self.sources[id].options.replay;
        let can_return =
            entry.row == Row::None && entry.ownership.source().is_some_and(is_at_broker);
        match entry.envelope.terms.dead_letter {
            DeadLetterTarget::Source if can_return => {
                let outcome = Outcome::DeadLettered(cause);
                self.acknowledge(index, AckAction::Reject, outcome.clone(), now);
                self.finish_with_reason(index, outcome, Some(&reason), now);
            }
            // The source is about to redeliver the message, and it can be rejected then.
            DeadLetterTarget::Source if entry.ownership.is_recalled() => {
                self.finish(index, Outcome::Unavailable, now);
            }
            // A spooled message has been acknowledged, so its source cannot take it back.
            DeadLetterTarget::Source | DeadLetterTarget::Store if self.has_store => {
                // A later message of its key can be delivered before the dead letter is written.
                if let Some(values) = &self.values {
                    values.track(&entry.envelope);
                }
                let entry = &mut self.entries[index];
                self.dead_letters.insert(index, entry, cause, reason, false);
            }
            DeadLetterTarget::Source | DeadLetterTarget::Store | DeadLetterTarget::Discard => {
                self.finish_with_reason(index, outcome, Some(&reason), now);
            }
            DeadLetterTarget::Stop => self.halt_at(index, cause, reason, now),
        }
    }

    /// Halts the route, and keeps the undeliverable message until `resume`.
    fn halt_at(&mut self, index: usize, cause: DropCause, reason: Reason, now: Instant) {
        if !self.controls.halted {
            self.controls.halted = true;
            error!(code = "RTE009", route = %self.name, %cause, %reason,
                "route stopped at an undeliverable message");
        }
        let entry = &mut self.entries[index];
        // The filter or an adapter rejected this message, so it must not be queued for the sink.
        if entry.sent_at.is_none() && cause != DropCause::Expired {
            let halts = self.settings.dead_letter == DeadLetterTarget::Stop;
            return self.dead_letters.insert(index, entry, cause, reason, halts);
        }
        // The count and the timeout start over, or the message would halt the route again at once.
        entry.connection_losses = 0;
        entry.clock = self.clock.elapsed;
        if cause == DropCause::Expired {
            Arc::make_mut(&mut entry.envelope).deliver_by = None;
            entry.timeout = Timeout::Spent;
        }
        let key = entry.key;
        self.retry(index, None, now);
        self.refresh_key(key, now);
    }

    pub(super) fn dead_letter_written(
        &mut self,
        seq: u64,
        result: Result<(), StoreUnavailable>,
        now: Instant,
    ) {
        let Some(pending) = self.dead_letters.get(seq) else {
            return;
        };
        let index = pending.index;
        let cause = pending.letter.cause;
        let reason = pending.letter.reason.clone();
        let entry = &self.entries[index];
        // A sender that gets no acknowledgements cannot be notified, but must not stop the route
        // either.
        let may_shed = entry.envelope.may_be_shed();
        let can_refuse = entry.row == Row::None && (entry.ownership.source().is_some() || may_shed);
        let outcome = match result {
            Ok(()) => Outcome::DeadLettered(cause),
            Err(_) if entry.envelope.is_kept_while_room() => Outcome::Dropped(DropCause::StoreFull),
            Err(_) if can_refuse && self.settings.refuse_when_dead_letters_full => {
                Outcome::Dropped(DropCause::StoreFull)
            }
            Err(_) => {
                self.dead_letters.retry_later(seq, now);
                return;
            }
        };
        // The dead letter has replaced the row, which may have made room in a full spool.
        if entry.row.is_written() {
            self.calls.room_was_made();
        }
        self.dead_letters.remove(seq);
        self.outage.record_progress();
        self.finish_with_reason(index, outcome, Some(&reason), now);
    }

    /// Resumes a halted route, and retries the message that halted it if possible.
    pub(crate) fn resume(&mut self, now: Instant) {
        self.advance_clock(now);
        self.controls.halted = false;
        for PendingDeadLetter { index, letter, .. } in self.dead_letters.take_halted() {
            match letter.cause {
                // The adapter still has the message and can try again.
                DropCause::AttemptsExhausted | DropCause::RefusedByDestination => {
                    self.finish(index, Outcome::Unavailable, now);
                }
                cause if self.settings.dead_letter == DeadLetterTarget::Stop => {
                    let outcome = Outcome::Dropped(cause);
                    self.finish_with_reason(index, outcome, Some(&letter.reason), now);
                }
                // A reload has configured a dead-letter target.
                cause => self.reject(index, Outcome::Dropped(cause), cause, letter.reason, now),
            }
        }
    }
}
