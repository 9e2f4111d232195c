//! Decides whether and when a failed delivery is retried.

use std::time::Duration;

use tokio::time::Instant;

use super::evidence::Fault;
use super::failures::Step;
use super::key_state::{KeyState, Wait, WaitCause};
use super::ticks::poll_backoff;
use super::{Entry, OutcomeClass, RouteCore, Row, classify};
use crate::engine::SpanEvent;
use crate::engine::settings::Unroutable;
use crate::message::envelope::SourceKind;
use crate::message::outcome::{DropCause, Outcome, Reason, Refusal};

/// A message that was in flight at this many connection losses is sent alone.
const SUSPECT_AFTER: u32 = 2;
/// A message is poison once this many connections were lost with it in flight, the last time alone.
const POISON_AFTER: u32 = 4;
/// Replaces [`POISON_AFTER`] while nothing has been delivered since the last poison message,
/// because a broken link is then the more likely cause.
const POISON_AGAIN_AFTER: u32 = 8;
/// A connection loss this soon after a denial does not count against the messages in flight.
const CLOSE_AFTER_DENIAL: Duration = Duration::from_millis(500);
/// How long a key sends one message at a time after its destination was full.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

impl Entry {
    /// Returns whether the message is suspected of ending connections.
    pub(super) const fn is_suspect(&self) -> bool {
        self.connection_losses >= SUSPECT_AFTER
    }
}

impl RouteCore {
    /// Ends a key's retry backoff, unless the outcome belongs to a message sent before the failure.
    pub(super) fn end_backoff(&mut self, key: u64) {
        if let Some(key) = self.keys.table.get_mut(&key) {
            if key.wait().is_some() {
                self.retry_budget.on_recovery();
            }
            key.state.end_wait();
        }
    }

    /// Returns whether a failure ends a message that would otherwise be retried.
    pub(super) fn is_final(&self, index: usize, class: OutcomeClass) -> bool {
        let entry = &self.entries[index];
        // A shutdown prefers a duplicate to a loss.
        let shutdown = self.controls.shutdown;
        let is_resent =
            entry.guarantee.resends() || shutdown.stores(entry.guarantee, &self.settings);
        self.settings.pass_through
            || entry.is_request()
            || (class == OutcomeClass::Indeterminate && !is_resent)
    }

    pub(super) fn handle_failure(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Reason,
        was_alone: bool,
        now: Instant,
    ) {
        self.entries[index].record(SpanEvent::Failed(&reason));
        let class = classify(&outcome);
        let entry = &self.entries[index];
        // A fan-out never waits for one slow subscriber if the message may be lost.
        let is_lost = matches!(outcome, Outcome::Published { dropped: 1.., .. })
            && !entry.guarantee.resends();
        if is_lost || self.is_final(index, class) {
            let is_request = entry.is_request();
            if is_request && class == OutcomeClass::NoSubscriber {
                let rates = &mut self.activity.rates;
                rates.record_failure(Step::Destination, reason.clone(), now);
                self.note_failure(reason, now);
            }
            let outcome = match outcome {
                Outcome::Uncertain if self.settings.pass_through => outcome,
                Outcome::Uncertain if is_request => Outcome::Refused(Refusal::Rejected),
                Outcome::Uncertain => Outcome::Unavailable,
                outcome => outcome,
            };
            return self.finish(index, outcome, now);
        }
        match class {
            OutcomeClass::NoSubscriber => self.handle_no_subscriber(index, outcome, reason, now),
            // Only a shutdown keeps such a message. It is not sent again until the next start.
            OutcomeClass::Indeterminate if !entry.guarantee.resends() => {
                self.retry(index, None, now);
                self.stop_sending(now);
            }
            OutcomeClass::Indeterminate => {
                self.handle_connection_loss(index, reason, was_alone, now)
            }
            OutcomeClass::Uncertain => self.handle_uncertain(index, reason, now),
            OutcomeClass::Unavailable if outcome == Outcome::Refused(Refusal::QueueFull) => {
                self.retry(index, Some((WaitCause::QueueFull, reason)), now);
            }
            OutcomeClass::Unavailable
            | OutcomeClass::Delivered
            | OutcomeClass::Removed
            | OutcomeClass::Rejected(_) => {
                self.retry(index, Some((WaitCause::Unavailable, reason)), now);
            }
        }
    }

    /// Applies `on_unroutable`.
    fn handle_no_subscriber(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Reason,
        now: Instant,
    ) {
        let entry = &self.entries[index];
        let key = entry.key;
        // No subscriber is normal for a live publication. But a message that was spooled, or that a
        // subscriber may have left unacknowledged, waits for one (`docs/guides/delivery.md`).
        let kind = entry.envelope.source_kind;
        let is_spooled =
            entry.row != Row::None && !entry.has_incidental_row && kind != SourceKind::Live;
        let must_deliver = (is_spooled || entry.retried) && entry.guarantee.resends();
        match self.settings.unroutable(&entry.envelope) {
            Unroutable::Retry => self.retry(index, Some((WaitCause::NoSubscriber, reason)), now),
            Unroutable::Filter if must_deliver => {
                self.retry(index, Some((WaitCause::NoSubscriber, reason)), now);
            }
            Unroutable::Filter | Unroutable::Drop => {
                let outcome = Outcome::Published {
                    copies: 0,
                    dropped: 0,
                };
                self.activity.rates.record_success(Step::Destination, now);
                self.activity.forget_failed_ticks();
                self.end_backoff(key);
                self.finish(index, outcome, now);
            }
            Unroutable::DeadLetter => {
                self.end_backoff(key);
                self.reject(index, outcome, DropCause::Unroutable, reason, now);
            }
        }
    }

    /// Resends a message that was in flight when the connection ended, unless it is poison.
    fn handle_connection_loss(
        &mut self,
        index: usize,
        reason: Reason,
        was_alone: bool,
        now: Instant,
    ) {
        // Mosquitto with `max_queued_messages 0` closes the connection after it has denied a topic.
        if self
            .denied_at
            .is_some_and(|at| now < at + CLOSE_AFTER_DENIAL)
        {
            return self.retry(index, None, now);
        }
        let limit = if self.after_poison {
            POISON_AGAIN_AFTER
        } else {
            POISON_AFTER
        };
        let entry = &mut self.entries[index];
        entry.connection_losses += 1;
        let losses = entry.connection_losses;
        // With other messages in flight, any of them may have ended the connection.
        let is_poison = was_alone && losses >= limit.min(self.settings.max_attempts);
        if !is_poison {
            return self.retry(index, Some((WaitCause::ConnectionLost, reason)), now);
        }
        let cause = DropCause::AttemptsExhausted;
        let reason =
            format!("the connection ended {losses} times with this message in flight: {reason}");
        self.after_poison = true;
        self.reject(index, Outcome::Dropped(cause), cause, reason.into(), now);
    }

    /// Retries a message, unless the [`evidence`](super::evidence) is against it or its key.
    fn handle_uncertain(&mut self, index: usize, reason: Reason, now: Instant) {
        let Entry { key, seq, .. } = self.entries[index];
        let outcome = Outcome::Refused(Refusal::Rejected);
        let cause = DropCause::RefusedByDestination;
        match self.find_fault(index, now) {
            Some(Fault::Message) => {
                let reason = reason
                    .map_text(|text| format!("{text} (a later message of the topic was accepted)"));
                self.end_backoff(key);
                self.reject(index, outcome, cause, reason, now);
            }
            Some(Fault::Key) => {
                let evidence = "the topic has failed for ten minutes while others were accepted";
                let reason = reason.map_text(|text| format!("{text} ({evidence})"));
                self.denied_at = Some(now);
                self.end_backoff(key);
                self.reject(index, outcome, cause, reason, now);
            }
            None => {
                self.retry(index, Some((WaitCause::Uncertain, reason)), now);
                self.choose_probe(key, seq, now);
            }
        }
    }

    /// Requeues a message in front of the later ones of its key. The caller refreshes the key.
    pub(super) fn retry(&mut self, index: usize, wait: Option<(WaitCause, Reason)>, now: Instant) {
        let entry = &mut self.entries[index];
        if entry.recalled {
            return self.finish(index, Outcome::Unavailable, now);
        }
        entry.retried = true;
        let key_id = entry.key;
        let seq = entry.seq;
        let losses = entry.connection_losses;
        let other_keys_delivering = self.keys.other_keys_delivering && !self.keys.table.is_empty();
        let others_had_consumers = self.sink.has_consumers.unwrap_or(other_keys_delivering);
        let key = self.key_mut(key_id);
        // Of the messages that were in flight together, only the first to fail extends the backoff.
        let starts_wait = !matches!(key.state, KeyState::Settling(Some(_)));
        key.state.settle();
        key.queue.insert(seq, index);
        let cause = wait
            .as_ref()
            .map_or(WaitCause::ConnectionLost, |(cause, _)| *cause);
        self.counters.retries[cause.retry_cause() as usize] += 1;
        let Some((cause, reason)) = wait else {
            return;
        };
        // A single connection loss is no evidence against the destination, so it causes no backoff.
        let is_first_loss = cause == WaitCause::ConnectionLost && losses <= 1;
        if starts_wait && !is_first_loss {
            self.start_backoff(index, cause, reason, others_had_consumers, now);
        }
    }

    /// Starts the backoff of a failed message's key, or its next and longer round.
    fn start_backoff(
        &mut self,
        index: usize,
        cause: WaitCause,
        reason: Reason,
        others_had_consumers: bool,
        now: Instant,
    ) {
        let entry = &self.entries[index];
        let key = entry.key;
        // A route that carries only ticks writes no rows, so a row is from an earlier configuration.
        let is_tick = self.settings.is_tick(&entry.envelope) && entry.row == Row::None;
        let failures = self.key_mut(key).wait().map_or(0, |wait| wait.failures);
        let is_error_answer = matches!(cause, WaitCause::Unavailable | WaitCause::Uncertain);
        let delay = if self.settings.has_poll_backoff && is_tick && is_error_answer {
            poll_backoff(failures)
        } else {
            backoff_delay(self.settings.backoff, failures, key)
        };
        let mut until = now + delay;
        if cause == WaitCause::Uncertain {
            until = until.max(self.evidence.schedule_retry(now));
        }
        let may_be_full = matches!(cause, WaitCause::Unavailable | WaitCause::QueueFull)
            && self.is_connected()
            && !self.settings.refuses_in_order;
        let wait = Wait {
            cause,
            reason,
            since: now,
            first_serial: self.window.next_serial(),
            failures: failures.saturating_add(1),
            failed_at: now,
            until,
            recovery_end: may_be_full.then(|| until + RECOVERY_PERIOD),
            others_had_consumers,
            probe: None,
            blocks_others: false,
            unloaded: None,
        };
        self.key_mut(key).state.start_wait(wait);
    }
}

/// Returns the exponential backoff of a key that has failed `failures` times before.
fn backoff_delay((first, longest): (Duration, Duration), failures: u32, key: u64) -> Duration {
    let delay = first.saturating_mul(1 << failures.min(20)).min(longest);
    // Spread the keys over the upper half of the delay, so that they do not all retry at once.
    let jitter = (delay / 512).saturating_mul(u32::from(key.to_be_bytes()[4]));
    (delay - jitter).max(Duration::from_millis(1))
}
