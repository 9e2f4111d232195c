//! Decides whether and when a failed delivery is retried.

use std::time::Duration;

use tokio::time::Instant;

use super::controls::Shutdown;
use super::entry::RowPurpose;
use super::evidence::{Fault, LossVerdict, OtherKeys, Probes, SUSPECT_AFTER, UncertainFailure};
use super::failures::Step;
use super::history::Failures;
use super::key_state::{KeyState, Trial, Wait, WaitCause};
use super::shutdown::SHUTTING_DOWN;
use super::ticks::poll_backoff;
use super::{Entry, OutcomeClass, RouteCore, Row, classify};
use crate::engine::SpanEvent;
use crate::engine::settings::{DeadLetterTarget, RouteSettings, Unroutable};
use crate::message::envelope::SourceKind;
use crate::message::outcome::{DropCause, Outcome, Reason, Refusal};

/// How long a key sends one message at a time after its destination was full.
const RECOVERY_PERIOD: Duration = Duration::from_secs(5);
/// The longest wait of a suspect while no other message succeeds.
const MAX_SUSPECT_BACKOFF: Duration = Duration::from_secs(600);

impl Entry {
    /// Returns whether the message is suspected of ending connections.
    pub(super) const fn is_suspect(&self) -> bool {
        self.connection_losses >= SUSPECT_AFTER
    }

    /// Returns whether a failure ends the message instead of causing a retry.
    pub(super) fn is_ended_by(
        &self,
        class: OutcomeClass,
        shutdown: Shutdown,
        settings: &RouteSettings,
    ) -> bool {
        // A shutdown prefers a duplicate to a loss.
        let is_resent = self.guarantee().resends() || shutdown.stores(self.guarantee(), settings);
        settings.pass_through
            || self.is_request()
            || (class == OutcomeClass::Indeterminate && !is_resent)
    }
}

impl RouteCore {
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
            && !entry.guarantee().resends();
        if is_lost || entry.is_ended_by(class, self.controls.shutdown, &self.settings) {
            let is_request = entry.is_request();
            // A request does not wait, so its missing responder would not show in the status.
            if is_request && class == OutcomeClass::NoSubscriber {
                let rates = &mut self.activity.rates;
                rates.record_failure(Step::Destination, reason.clone(), now);
                self.activity.record_failure(&reason, now);
            }
            let outcome = match outcome {
                Outcome::Uncertain if self.settings.pass_through => outcome,
                Outcome::Uncertain if is_request => Outcome::Refused(Refusal::Rejected),
                Outcome::Uncertain => Outcome::Unavailable,
                outcome => outcome,
            };
            return self.finish_with_reason(index, outcome, Some(&reason), now);
        }
        match class {
            OutcomeClass::NoSubscriber => self.handle_no_subscriber(index, outcome, reason, now),
            // Only a shutdown keeps such a message. It is not sent again until the next start.
            OutcomeClass::Indeterminate if !entry.guarantee().resends() => {
                self.retry(index, None, now);
                self.set_hold(Some(SHUTTING_DOWN), now);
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
            entry.row.purpose() == Some(RowPurpose::Delivery) && kind != SourceKind::Live;
        let must_deliver = (is_spooled || entry.failures != Failures::None)
            && entry.guarantee().resends()
            && !entry.envelope.is_kept_while_room();
        match entry.envelope.terms.on_unroutable {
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
                self.keys.end_backoff(key);
                self.finish(index, outcome, now);
            }
            Unroutable::DeadLetter => {
                self.keys.end_backoff(key);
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
        if self.evidence.follows_denial(now) {
            return self.retry(index, None, now);
        }
        let entry = &mut self.entries[index];
        entry.connection_losses += 1;
        let losses = entry.connection_losses;
        // As at a queue, an operator who has lowered `max_attempts` wants no evidence.
        let max_attempts = self.settings.max_attempts;
        let is_exhausted =
            was_alone && losses >= max_attempts && max_attempts < RouteSettings::MAX_ATTEMPTS;
        let wait = match self.evidence.record_loss(losses, was_alone) {
            _ if is_exhausted => None,
            LossVerdict::Resend => Some(WaitCause::ConnectionLost),
            LossVerdict::NeedsEvidence => Some(WaitCause::Suspect),
            LossVerdict::Poison => None,
        };
        if let Some(cause) = wait {
            return self.retry(index, Some((cause, reason)), now);
        }
        // The wait was this message's, unless it was the probe for another.
        let Entry { key, seq, .. } = self.entries[index];
        if !self.keys.is_probe_for_suspect(key, seq) {
            self.keys.end_backoff(key);
        }
        let cause = DropCause::AttemptsExhausted;
        let reason =
            format!("the connection ended {losses} times with this message in flight: {reason}");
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
                self.keys.end_backoff(key);
                self.reject(index, outcome, cause, reason, now);
            }
            Some(Fault::Key) => {
                let evidence = "the topic has failed for ten minutes while others were accepted";
                let reason = reason.map_text(|text| format!("{text} ({evidence})"));
                // The key is treated like a denied topic, which may cost the connection too.
                self.evidence.record_denial(now);
                self.keys.end_backoff(key);
                self.reject(index, outcome, cause, reason, now);
            }
            None => {
                // Other topics pass this message, and can write its key before it is dead-lettered.
                if let Some(values) = &self.values {
                    values.track(&self.entries[index].envelope);
                }
                self.retry(index, Some((WaitCause::Uncertain, reason)), now);
                // A route that stops at an undeliverable message must never pass one.
                if self.settings.dead_letter != DeadLetterTarget::Stop
                    && let Some(waiting) = self.keys.table.get_mut(&key)
                {
                    waiting.choose_probe(seq, self.spool.skipped(key), &self.evidence, now);
                }
            }
        }
    }

    /// Records an uncertain failure, and returns what is at fault if that is now known.
    fn find_fault(&mut self, index: usize, now: Instant) -> Option<Fault> {
        let is_repeated = self.entries[index].failures == Failures::Uncertain;
        self.entries[index].failures = Failures::Uncertain;
        let entry = &self.entries[index];
        if self.evidence.is_key_at_fault(entry.key) {
            return Some(Fault::Key);
        }
        let key = self.keys.table.get(&entry.key);
        let others = if self.spool.is_reader_stopped() {
            OtherKeys::AreNotRead
        } else if self.is_full()
            || self.shares.exceeds_share(entry.sender, self.usage())
            || key.is_some_and(|key| !self.head_of_line().may_spool(key))
        {
            OtherKeys::HaveNoRoom
        } else {
            OtherKeys::HaveRoom
        };
        let key = self.keys.get_or_add(entry.key, &self.entries, &self.window);
        let failure = UncertainFailure {
            key: entry.key,
            seq: entry.seq,
            sent_at: entry.sent_at.unwrap_or(now),
            is_repeated,
            overtaken: key.overtaken,
            others,
        };
        self.evidence
            .record_failure(failure, &mut key.evidence, now)
    }

    /// Requeues a message in front of the later ones of its key. The caller refreshes the key.
    pub(super) fn retry(&mut self, index: usize, wait: Option<(WaitCause, Reason)>, now: Instant) {
        let entry = &mut self.entries[index];
        // The source redelivers the message, so a retry would only be a duplicate.
        if entry.ownership.is_recalled() {
            return self.finish(index, Outcome::Unavailable, now);
        }
        entry.failures = entry.failures.max(Failures::Retried);
        let key_id = entry.key;
        let seq = entry.seq;
        let losses = entry.connection_losses;
        let is_probe = self.keys.is_probe_for_suspect(key_id, seq);
        let other_keys_delivering = self.keys.are_others_delivering();
        let others_had_consumers = self.sink.has_consumers.unwrap_or(other_keys_delivering);
        let is_connected = self.is_connected();
        let last_trial = self.keys.last_trial;
        let key = self.keys.get_or_add(key_id, &self.entries, &self.window);
        // Of the messages that were in flight together, only the first to fail extends the backoff.
        let starts_wait = !matches!(key.state, KeyState::Settling(Some(_)));
        key.state.settle();
        key.queue.insert(seq, index);
        let cause = wait
            .as_ref()
            .map_or(WaitCause::ConnectionLost, |(cause, _)| *cause);
        self.counters.retries[cause.retry_cause() as usize] += 1;
        // Without a wait, the message is sent again as soon as its key has nothing in flight.
        let Some((cause, reason)) = wait else {
            return;
        };
        // A single connection loss is no evidence against the destination, so it causes no backoff.
        let is_first_loss = cause == WaitCause::ConnectionLost && losses <= 1;
        if !is_probe {
            if starts_wait && !is_first_loss {
                self.start_backoff(index, cause, reason, others_had_consumers, now);
            }
            return;
        }
        // A probe that has only met the closed connection is repeated on the next one.
        let has_failed = cause != WaitCause::Unavailable || is_connected;
        // One that fails like its suspect looks like an outage, so such keys take turns at the
        // outage's backoff. Other messages do not wait for it.
        if has_failed && let Some(wait) = key.state.wait_mut() {
            if let Some(trial) = &mut wait.trial {
                trial.has_failed = true;
            }
            let previous = last_trial.map_or(now, |at| at.max(now));
            let turn = previous + backoff_delay(self.settings.backoff, wait.failures, key_id);
            if turn < wait.until {
                wait.until = turn;
                self.keys.last_trial = Some(turn);
            }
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
        let key_id = entry.key;
        // A route that carries only ticks writes no rows, so a row is from an earlier
        // configuration.
        let is_tick = entry.envelope.terms.is_tick && entry.row == Row::None;
        // A full destination may refuse one message and accept the next, which would reorder them.
        let may_be_full = matches!(cause, WaitCause::Unavailable | WaitCause::QueueFull)
            && self.is_connected()
            && !self.settings.refuses_in_order;
        let key = self.keys.get_or_add(key_id, &self.entries, &self.window);
        let failures = key.wait().map_or(0, |wait| wait.failures);
        let is_error_answer = matches!(cause, WaitCause::Unavailable | WaitCause::Uncertain);
        // A route that stops at an undeliverable message must never pass one.
        let sends_probes =
            cause == WaitCause::Suspect && self.settings.dead_letter != DeadLetterTarget::Stop;
        let delay = if sends_probes {
            let range = (self.settings.backoff.0, MAX_SUSPECT_BACKOFF);
            backoff_delay(range, entry.connection_losses, key_id)
        } else if self.settings.has_poll_backoff && is_tick && is_error_answer {
            poll_backoff(failures)
        } else {
            backoff_delay(self.settings.backoff, failures, key_id)
        };
        let mut until = now + delay;
        if cause == WaitCause::Uncertain {
            // A destination that fails for every key must not get all their retries at once.
            until = until.max(self.evidence.schedule_retry(now));
        }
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
            trial: sends_probes.then(|| Trial {
                suspect: entry.seq,
                probes: Probes::default(),
                has_failed: false,
            }),
            blocks_others: false,
            unloaded: None,
        };
        key.state.start_wait(wait);
        if cause == WaitCause::Suspect {
            self.keys.add_suspect(key_id);
        }
    }
}

/// Returns the exponential backoff of a key that has failed `failures` times before.
fn backoff_delay((first, longest): (Duration, Duration), failures: u32, key: u64) -> Duration {
    let delay = first.saturating_mul(1 << failures.min(20)).min(longest);
    // Spread the keys over the upper half of the delay, so that they do not all retry at once.
    let jitter = (delay / 512).saturating_mul(u32::from(key.to_be_bytes()[4]));
    (delay - jitter).max(Duration::from_millis(1))
}
