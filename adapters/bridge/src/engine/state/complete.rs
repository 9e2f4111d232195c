//! Handles the sink's outcomes: acknowledges, retries or dead-letters each message.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{error, warn};

use super::keys::{Keys, Queue, RetryWait, WaitCause};
use super::order::Confirmation;
use super::report::Reports;
use super::{DeadLetterStep, Entry, PendingDeadLetter, Phase, RouteCore, Row, State};
use crate::engine::SpanEvent;
use crate::engine::ack::{Ack, AckAction};
use crate::engine::settings::{DeadLetterTarget, Unroutable};
use crate::engine::sink::DeliveryId;
use crate::engine::store::{DeadLetter, StoreUnavailable};
use crate::message::outcome::{DropCause, Outcome, Reason, Refusal};
use crate::metrics::RetryCause;

/// A message that was in flight at this many connection losses is sent alone.
pub(super) const SUSPECT_AFTER: u32 = 2;
/// A message is poison once this many connections were lost with it in flight, the last time alone.
const POISON_AFTER: u32 = 4;
/// Replaces [`POISON_AFTER`] while nothing has been delivered since the last poison message,
/// because a broken link is then the more likely cause.
const POISON_AGAIN_AFTER: u32 = 8;
/// How long a key sends one message at a time after its destination was full.
const SERIAL_SEND_PERIOD: Duration = Duration::from_secs(5);
/// The delay before retrying a full dead-letter store.
const DEAD_LETTER_RETRY: Duration = Duration::from_millis(250);

/// The failure classes of `docs/delivery.md`, and the two kinds of outcome that are not failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutcomeClass {
    Delivered,
    Removed,
    Unavailable,
    NoSubscriber,
    Rejected(DropCause),
    Indeterminate,
    Uncertain,
}

pub(crate) const fn classify(outcome: &Outcome) -> OutcomeClass {
    match outcome {
        Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_)
        | Outcome::Published { copies: 1.., .. } => OutcomeClass::Delivered,
        Outcome::Filtered | Outcome::Expired | Outcome::DeadLettered(_) => OutcomeClass::Removed,
        Outcome::Unavailable
        | Outcome::Published { dropped: 1.., .. }
        | Outcome::Dropped(DropCause::Shutdown)
        | Outcome::Refused(Refusal::QueueFull | Refusal::LimitExceeded(_))
        | Outcome::Refused(Refusal::RateLimited) => OutcomeClass::Unavailable,
        Outcome::Published { .. }
        | Outcome::Dropped(DropCause::NoSubscriber | DropCause::Unroutable)
        | Outcome::Refused(Refusal::UnknownEndpoint) => OutcomeClass::NoSubscriber,
        Outcome::Refused(
            refusal @ (Refusal::Rejected
            | Refusal::Unsupported
            | Refusal::NotAuthorized
            | Refusal::TooLarge
            | Refusal::BadName),
        ) => OutcomeClass::Rejected(refusal.cause()),
        Outcome::Dropped(cause) => OutcomeClass::Rejected(*cause),
        Outcome::Indeterminate => OutcomeClass::Indeterminate,
        Outcome::Uncertain => OutcomeClass::Uncertain,
    }
}

/// Maps a final outcome to the source's action, as specified in `docs/delivery.md`.
pub(crate) const fn action(outcome: &Outcome, at_most_once: bool) -> AckAction {
    match outcome {
        Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_)
        | Outcome::Published { .. }
        | Outcome::Filtered
        | Outcome::DeadLettered(_) => AckAction::Acknowledge,
        Outcome::Refused(_) | Outcome::Expired => AckAction::Reject,
        Outcome::Indeterminate if at_most_once => AckAction::Acknowledge,
        Outcome::Unavailable | Outcome::Indeterminate | Outcome::Uncertain => AckAction::Requeue,
        Outcome::Dropped(cause) => match cause {
            // A drop policy that the operator configured.
            DropCause::QueueFull
            | DropCause::RateLimited
            | DropCause::NoSubscriber
            | DropCause::Qos0Disconnected => AckAction::Acknowledge,
            DropCause::Shutdown => AckAction::Requeue,
            DropCause::TooLarge
            | DropCause::BadName
            | DropCause::NameTooLong
            | DropCause::BadPayload
            | DropCause::Unroutable
            | DropCause::RefusedByDestination
            | DropCause::NotAuthorized
            | DropCause::Expired
            | DropCause::AttemptsExhausted
            | DropCause::Loop
            | DropCause::HeadersTooLarge
            | DropCause::StoreFull
            | DropCause::Internal => AckAction::Reject,
        },
    }
}

impl RouteCore {
    pub(crate) fn is_pending(&self, id: DeliveryId) -> bool {
        self.entries.get(id.index).is_some_and(|entry| {
            matches!(entry.state, State::InFlight { serial, .. } if serial == id.serial)
                && entry.accepted.is_none()
        })
    }

    pub(crate) fn count_attempt(&mut self, id: DeliveryId) {
        if self.is_pending(id) {
            let attempts = &mut self.entries[id.index].attempts;
            *attempts = attempts.saturating_add(1);
        }
    }

    /// Stops counting a delivery toward the limits of the route and of its key.
    pub(crate) fn exempt_from_limits(&mut self, id: DeliveryId, now: Instant) {
        if !self.is_pending(id)
            || self.is_one_in_flight_per_key()
            || self.entries[id.index].is_exempt_from_limits
        {
            return;
        }
        let entry = &mut self.entries[id.index];
        entry.is_exempt_from_limits = true;
        self.exempt_count += 1;
        self.exempt_bytes += entry.size;
        let key = entry.key;
        if let Some(state) = self.keys.states.get_mut(&key) {
            state.in_flight = state.in_flight.saturating_sub(1);
            self.refresh_key(key, now);
        }
    }

    /// Handles the sink's outcome for a delivery.
    pub(crate) fn complete(
        &mut self,
        id: DeliveryId,
        outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        if !self.is_pending(id) {
            return;
        }
        self.advance_clock(now);
        self.clock.sink_active(now);
        let entry = &mut self.entries[id.index];
        if entry.order.previous.is_some() && classify(&outcome) == OutcomeClass::Delivered {
            entry.accepted = Some(Box::new(Confirmation { outcome, at: now }));
            self.has_deferred = true;
            return;
        }
        let next = entry.order.next;
        self.handle_outcome(id.index, outcome, reason, now);
        if self.has_deferred {
            self.complete_deferred(next, now);
        }
    }

    pub(super) fn handle_outcome(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        let class = classify(&outcome);
        let was_alone = self.isolating;
        let Entry {
            key,
            seq,
            state: State::InFlight { serial, .. },
            ..
        } = self.entries[index]
        else {
            return;
        };
        self.leave_sink(index, class == OutcomeClass::Delivered, now);
        let entry = &mut self.entries[index];
        self.attempt_time.record(entry.sent_at.unwrap_or(now), now);
        entry.attempts += u32::from(!matches!(
            class,
            OutcomeClass::Unavailable | OutcomeClass::NoSubscriber
        ));
        entry.may_have_arrived = class == OutcomeClass::Indeterminate;
        entry.was_unconfirmed |= entry.may_have_arrived;
        let reason = || reason.unwrap_or_else(|| describe(&outcome));
        match class {
            OutcomeClass::Delivered => {
                self.last_delivery = Some(now);
                self.after_poison = false;
                self.note_progress();
                self.newest_delivered = self.newest_delivered.max(seq);
                self.spool.at_last_delivery = (self.spool.messages, self.spool.bytes);
                self.record_success(key, serial, now);
                self.end_backoff(key);
                self.finish_in_order(index, outcome, now);
            }
            OutcomeClass::Removed => self.finish(index, outcome, now),
            OutcomeClass::Rejected(cause) => {
                let reason = reason();
                self.end_backoff(key);
                self.reject(index, outcome, cause, reason, now);
            }
            OutcomeClass::Unavailable
            | OutcomeClass::NoSubscriber
            | OutcomeClass::Indeterminate
            | OutcomeClass::Uncertain => {
                let reason = reason();
                self.counters.indeterminate += u64::from(class == OutcomeClass::Indeterminate);
                self.handle_failure(index, outcome, reason, was_alone, now);
            }
        }
        if !self.keys.states.is_empty() {
            self.refresh_key(key, now);
        }
    }

    /// Interrupts the deliveries of the sinks of all configurations up to `up_to`.
    pub(crate) fn abandon_deliveries(&mut self, up_to: u64, now: Instant) {
        let is_abandoned =
            |entry: &Entry| matches!(entry.state, State::InFlight { epoch, .. } if epoch <= up_to);
        // The handle of a configuration that was never activated has no deliveries.
        if up_to > self.epoch {
            return;
        }
        for index in self.select(is_abandoned) {
            if let Some(State::InFlight { serial, .. }) = self.entries.get(index).map(|e| e.state) {
                self.interrupt(DeliveryId { serial, index }, now);
            }
        }
    }

    /// Takes back a delivery. The message may have arrived, but this does not count as a connection
    /// loss against it.
    pub(crate) fn interrupt(&mut self, id: DeliveryId, now: Instant) {
        if !self.is_pending(id) {
            return;
        }
        let index = id.index;
        let key = self.entries[index].key;
        let next = self.entries[index].order.next;
        self.leave_sink(index, false, now);
        self.counters.indeterminate += 1;
        let entry = &mut self.entries[index];
        entry.attempts += 1;
        entry.may_have_arrived = true;
        entry.was_unconfirmed = true;
        if self.is_final(index, OutcomeClass::Indeterminate) {
            self.finish(index, Outcome::Indeterminate, now);
        } else {
            self.retry(index, None, now);
        }
        self.refresh_key(key, now);
        self.complete_deferred(next, now);
    }

    /// Updates the counters for an entry that is no longer in flight. The caller requeues or
    /// finishes the entry and refreshes its key.
    pub(super) fn leave_sink(&mut self, index: usize, delivered: bool, now: Instant) {
        self.unlink(index);
        let entry = &mut self.entries[index];
        let State::InFlight {
            epoch, dedup_id, ..
        } = std::mem::replace(&mut entry.state, State::Queued)
        else {
            return;
        };
        self.in_flight -= 1;
        self.isolating = false;
        if std::mem::take(&mut entry.is_exempt_from_limits) {
            self.exempt_count -= 1;
            self.exempt_bytes -= entry.size;
        } else if let Some(state) = self.keys.states.get_mut(&entry.key) {
            state.in_flight = state.in_flight.saturating_sub(1);
        }
        if let Some((dedup, id)) = self.dedup.as_mut().zip(dedup_id) {
            dedup.record_completed(id, delivered, now);
        }
        if epoch != self.epoch {
            let remaining = |(left, until): (usize, _)| (left > 1).then(|| (left - 1, until));
            self.handover = self.handover.and_then(remaining);
        }
    }

    /// Ends a key's retry backoff, unless the outcome belongs to a message sent before the failure.
    fn end_backoff(&mut self, key: u64) {
        if let Some(state) = self.keys.states.get_mut(&key)
            && !state.awaits_in_flight
        {
            state.wait = None;
            state.is_spooling = false;
        }
    }

    /// Returns whether a failure ends a message that would otherwise be retried.
    fn is_final(&self, index: usize, class: OutcomeClass) -> bool {
        let envelope = &self.entries[index].envelope;
        self.settings.pass_through
            || self.settings.requests.is_some()
            || (class == OutcomeClass::Indeterminate && self.is_at_most_once(envelope))
    }

    fn handle_failure(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Reason,
        was_alone: bool,
        now: Instant,
    ) {
        self.record_event(index, SpanEvent::Failed(&reason));
        let class = classify(&outcome);
        let entry = &self.entries[index];
        // A fan-out never waits for one slow subscriber if the message may be lost.
        let is_lost = matches!(outcome, Outcome::Published { dropped: 1.., .. })
            && self.is_at_most_once(&entry.envelope);
        if is_lost || self.is_final(index, class) {
            if self.settings.requests.is_some() && class == OutcomeClass::NoSubscriber {
                self.note_failure(reason, now);
            }
            let outcome = match outcome {
                Outcome::Uncertain if self.settings.pass_through => outcome,
                Outcome::Uncertain if self.settings.requests.is_some() => {
                    Outcome::Refused(Refusal::Rejected)
                }
                Outcome::Uncertain => Outcome::Unavailable,
                outcome => outcome,
            };
            return self.finish(index, outcome, now);
        }
        let cause = match class {
            OutcomeClass::NoSubscriber => {
                let is_spooled = entry.row != Row::None && !entry.has_row_for_report;
                let must_deliver = is_spooled || entry.retried;
                let must_deliver = must_deliver && !self.is_at_most_once(&entry.envelope);
                let outcome = match self.settings.on_unroutable {
                    Unroutable::Retry => None,
                    Unroutable::Filter if must_deliver => None,
                    Unroutable::Filter | Unroutable::Drop => Some(Outcome::Published {
                        copies: 0,
                        dropped: 0,
                    }),
                    Unroutable::DeadLetter => {
                        self.end_backoff(entry.key);
                        return self.reject(index, outcome, DropCause::Unroutable, reason, now);
                    }
                };
                if let Some(outcome) = outcome {
                    self.end_backoff(entry.key);
                    return self.finish(index, outcome, now);
                }
                WaitCause::NoSubscriber
            }
            OutcomeClass::Indeterminate => {
                let limit = if self.after_poison {
                    POISON_AGAIN_AFTER
                } else {
                    POISON_AFTER
                };
                let entry = &mut self.entries[index];
                entry.connection_losses += 1;
                if was_alone && entry.connection_losses >= limit.min(self.settings.max_attempts) {
                    let cause = DropCause::AttemptsExhausted;
                    let reason = format!(
                        "the connection ended {} times with this message in flight: {reason}",
                        entry.connection_losses
                    );
                    self.after_poison = true;
                    return self.reject(index, Outcome::Dropped(cause), cause, reason.into(), now);
                }
                WaitCause::ConnectionLost
            }
            OutcomeClass::Uncertain => {
                let key = entry.key;
                let seq = entry.seq;
                if let Some(reason) = self.find_fault(index, &reason, now) {
                    self.end_backoff(key);
                    let refusal = Refusal::Rejected;
                    let cause = refusal.cause();
                    return self.reject(index, Outcome::Refused(refusal), cause, reason, now);
                }
                self.retry(index, Some((WaitCause::Uncertain, reason)), now);
                return self.choose_probe(key, seq, now);
            }
            OutcomeClass::Unavailable if outcome == Outcome::Refused(Refusal::QueueFull) => {
                WaitCause::QueueFull
            }
            OutcomeClass::Unavailable
            | OutcomeClass::Delivered
            | OutcomeClass::Removed
            | OutcomeClass::Rejected(_) => WaitCause::Unavailable,
        };
        self.retry(index, Some((cause, reason)), now);
    }

    /// Requeues a message in front of the later ones of its key.
    fn retry(&mut self, index: usize, wait: Option<(WaitCause, Reason)>, now: Instant) {
        let entry = &mut self.entries[index];
        if entry.recalled {
            return self.finish(index, Outcome::Unavailable, now);
        }
        entry.retried = true;
        let key = entry.key;
        let seq = entry.seq;
        let losses = entry.connection_losses;
        let backoff = self.settings.backoff;
        let is_connected = self.is_connected();
        let other_keys_delivering = self.keys.other_keys_delivering && !self.keys.states.is_empty();
        let others_had_consumers = self.sink.has_consumers.unwrap_or(other_keys_delivering);
        let state = self.key_state(key);
        let is_first_failure = !std::mem::replace(&mut state.awaits_in_flight, true);
        let starts_wait = is_first_failure || state.wait.is_none();
        state.queue.insert(seq, index);
        let wait_cause = wait.as_ref().map(|(cause, _)| *cause);
        let retry_cause = match wait_cause.unwrap_or(WaitCause::ConnectionLost) {
            WaitCause::Unavailable
            | WaitCause::QueueFull
            | WaitCause::NoSubscriber
            | WaitCause::Uncertain => RetryCause::Refused,
            WaitCause::ConnectionLost => RetryCause::Disconnected,
        };
        // A single connection loss is no evidence against the destination, so it causes no backoff.
        let wait = wait.filter(|(cause, _)| *cause != WaitCause::ConnectionLost || losses > 1);
        if let Some((cause, reason)) = wait
            && starts_wait
        {
            let earliest = if cause == WaitCause::Uncertain {
                self.evidence.schedule_retry(now)
            } else {
                now
            };
            let next_serial = self.next_serial;
            let state = self.key_state(key);
            let previous = state.wait.take();
            let failures = previous.as_ref().map_or(0, |wait| wait.failures);
            let delay = backoff
                .0
                .saturating_mul(1 << failures.min(20))
                .min(backoff.1);
            // Spread the keys over the upper half of the delay, so that they do not all retry at
            // once.
            let jitter = (delay / 512).saturating_mul(u32::from(key.to_be_bytes()[0]));
            let until = now + (delay - jitter).max(Duration::from_millis(1));
            let until = until.max(earliest);
            if matches!(cause, WaitCause::Unavailable | WaitCause::QueueFull) && is_connected {
                state.serial_until = Some(until + SERIAL_SEND_PERIOD);
            }
            state.wait = Some(RetryWait {
                cause,
                reason,
                since: previous.as_ref().map_or(now, |wait| wait.since),
                first_serial: previous.map_or(next_serial, |wait| wait.first_serial),
                failed_at: now,
                others_had_consumers,
                until,
                failures: failures.saturating_add(1),
            });
        }
        self.counters.retries[retry_cause as usize] += 1;
    }

    /// Finishes or dead-letters a message that the filter or the source's adapter has rejected.
    pub(super) fn finish_unsent(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Reason,
        now: Instant,
    ) {
        match classify(&outcome) {
            OutcomeClass::Rejected(DropCause::QueueFull)
            | OutcomeClass::Delivered
            | OutcomeClass::Removed
            | OutcomeClass::Unavailable
            | OutcomeClass::NoSubscriber
            | OutcomeClass::Indeterminate
            | OutcomeClass::Uncertain => self.finish(index, outcome, now),
            OutcomeClass::Rejected(cause) => self.reject(index, outcome, cause, reason, now),
        }
    }

    /// Sends a message that is in no queue to the route's dead-letter target.
    pub(super) fn reject(
        &mut self,
        index: usize,
        outcome: Outcome,
        cause: DropCause,
        reason: Reason,
        now: Instant,
    ) {
        if self.entries[index].accepted.is_some() {
            return self.finish(index, outcome, now);
        }
        self.record_event(index, SpanEvent::Failed(&reason));
        self.note_failure(reason.clone(), now);
        let entry = &self.entries[index];
        let timed_out = self.settings.requests.is_some() && cause == DropCause::Expired;
        // A replayed message has no broker that could keep it.
        let is_at_broker = |(id, _): (usize, _)| !self.sources[id].options.replay;
        let can_return = entry.row == Row::None && entry.source.is_some_and(is_at_broker);
        let step = match self.settings.dead_letter {
            _ if entry.envelope.at_most_once || timed_out => None,
            DeadLetterTarget::Discard => None,
            DeadLetterTarget::Source if can_return => {
                let outcome = Outcome::DeadLettered(cause);
                self.acknowledge(index, AckAction::Reject, outcome.clone(), now);
                return self.finish(index, outcome, now);
            }
            // The source is about to redeliver the message, and it can be rejected then.
            DeadLetterTarget::Source if entry.recalled => {
                return self.finish(index, Outcome::Unavailable, now);
            }
            DeadLetterTarget::Source | DeadLetterTarget::Store => {
                self.spool.exists.then_some(DeadLetterStep::New)
            }
            DeadLetterTarget::Stop => {
                if !std::mem::replace(&mut self.halted, true) {
                    error!(code = "RTE009", route = %self.name, %cause, %reason,
                        "route stopped at an undeliverable message");
                }
                if entry.sent_at.is_some() || cause == DropCause::Expired {
                    let entry = &mut self.entries[index];
                    entry.connection_losses = 0;
                    entry.clock = self.clock.elapsed;
                    let key = entry.key;
                    self.retry(index, None, now);
                    return self.refresh_key(key, now);
                }
                Some(DeadLetterStep::Halted)
            }
        };
        let Some(step) = step else {
            return self.finish(index, outcome, now);
        };
        let entry = &mut self.entries[index];
        entry.state = State::DeadLettering;
        let letter = DeadLetter {
            envelope: Arc::clone(&entry.envelope),
            cause,
            reason,
            attempts: entry.attempts,
            row: (entry.row == Row::Written).then_some(entry.seq),
        };
        let pending = PendingDeadLetter {
            index,
            letter,
            step,
        };
        self.dead_letters.insert(entry.seq, pending);
    }

    pub(super) fn record_event(&mut self, index: usize, event: SpanEvent<'_>) {
        if let Some(span) = &mut self.entries[index].span {
            span.record(event);
        }
    }

    fn note_failure(&mut self, reason: Reason, now: Instant) {
        if self.current_failure(now).is_none() {
            warn!(code = "RTE001", route = %self.name, %reason, "destination is rejecting messages");
        }
        self.last_failure = Some((now, reason));
    }

    pub(super) fn dead_letter_written(
        &mut self,
        seq: u64,
        result: Result<(), StoreUnavailable>,
        now: Instant,
    ) {
        let Some(pending) = self.dead_letters.get_mut(&seq) else {
            return;
        };
        let index = pending.index;
        let cause = pending.letter.cause;
        let entry = &self.entries[index];
        // A sender that gets no acknowledgements cannot be notified, but must not stop the route
        // either.
        let is_unacknowledged = self.settings.at_most_once && !entry.envelope.redeliverable;
        let can_refuse = entry.row == Row::None && (entry.source.is_some() || is_unacknowledged);
        let outcome = match result {
            Ok(()) => Outcome::DeadLettered(cause),
            Err(_) if can_refuse && self.settings.refuse_when_dead_letters_full => {
                Outcome::Dropped(DropCause::StoreFull)
            }
            Err(_) => {
                pending.step = DeadLetterStep::Refused;
                self.dead_letters_retry_at
                    .get_or_insert(now + DEAD_LETTER_RETRY);
                return;
            }
        };
        self.dead_letters.remove(&seq);
        self.note_progress();
        self.finish(index, outcome, now);
    }

    /// Resumes a halted route, and retries the message that halted it if possible.
    pub(crate) fn resume(&mut self, now: Instant) {
        self.advance_clock(now);
        self.halted = false;
        let is_halted =
            |_: &u64, letter: &mut PendingDeadLetter| letter.step == DeadLetterStep::Halted;
        let halted: Vec<_> = self.dead_letters.extract_if(.., is_halted).collect();
        for (_, PendingDeadLetter { index, letter, .. }) in halted {
            match letter.cause {
                // The adapter still has the message and can try again.
                DropCause::AttemptsExhausted | DropCause::RefusedByDestination => {
                    self.finish(index, Outcome::Unavailable, now);
                }
                cause if self.settings.dead_letter == DeadLetterTarget::Stop => {
                    self.finish(index, Outcome::Dropped(cause), now);
                }
                // A reload has configured a dead-letter target.
                cause => self.reject(index, Outcome::Dropped(cause), cause, letter.reason, now),
            }
        }
    }

    /// Reports the outcome to an entry's source, if the source still waits for it.
    pub(super) fn acknowledge(
        &mut self,
        index: usize,
        action: AckAction,
        outcome: Outcome,
        now: Instant,
    ) {
        let entry = &mut self.entries[index];
        if let Some(span) = entry.span.take() {
            span.end(&outcome, entry.attempts, entry.sent_at);
        }
        if entry.row != Row::Written && self.settings.requests.is_none() {
            self.latency.record(entry.envelope.received_at, now);
        }
        if let Some((id, tag)) = entry.source.take() {
            let source = &mut self.sources[id];
            source.entries -= 1;
            source.acks.push(Ack {
                tag,
                action,
                outcome,
            });
            self.notify(id);
        }
    }

    /// Finishes an entry that is in no queue: counts it, reports to its source and deletes it from
    /// the spool.
    pub(super) fn finish(&mut self, index: usize, mut outcome: Outcome, now: Instant) {
        let entry = &mut self.entries[index];
        // A message that the destination has accepted counts as delivered, unless it returns to its
        // source together with the earlier ones of its key.
        if let Some(accepted) = entry.accepted.take()
            && !(entry.envelope.redeliverable && action(&outcome, false) == AckAction::Requeue)
        {
            outcome = accepted.outcome;
        }
        if self.settings.report.is_some() && classify(&outcome) != OutcomeClass::Delivered {
            self.forget_value(index);
        }
        let envelope = &self.entries[index].envelope;
        let action = action(&outcome, self.is_at_most_once(envelope));
        if self.settings.requests.is_none() {
            let is_returned = action == AckAction::Requeue && envelope.redeliverable;
            let is_lost = matches!(outcome, Outcome::Unavailable) && !self.settings.pass_through;
            if is_lost && !is_returned {
                outcome = Outcome::Dropped(DropCause::Shutdown);
            }
            let counted = if is_returned {
                &Outcome::Unavailable
            } else {
                &outcome
            };
            self.counters.finish(envelope.payload.len(), counted);
        }
        self.acknowledge(index, action, outcome, now);
        let entry = self.remove(index);
        if entry.row != Row::None {
            self.spool.remove_row(entry.seq);
        }
    }

    pub(super) fn remove(&mut self, index: usize) -> Entry {
        let entry = self.entries.remove(index);
        self.bytes -= entry.size;
        entry
    }

    /// Removes all messages from memory. Spooled messages stay on disk, and others return to their
    /// sources. With `reopen`, the route then starts again, as after a panic.
    pub(crate) fn close(&mut self, reopen: bool, now: Instant) {
        let keys = std::mem::take::<Keys>(&mut self.keys);
        let skipped = keys.states.values().filter_map(|key| key.skipped.first());
        let mut first_row = skipped.min().copied().unwrap_or(u64::MAX);
        self.ready = Queue::default();
        self.reports = Reports::default();
        self.last_sent.clear();
        self.dead_letters.clear();
        self.in_flight = 0;
        self.handover = None;
        self.exempt_count = 0;
        self.exempt_bytes = 0;
        self.isolating = false;
        self.halted = false;
        if let Some(dedup) = &mut self.dedup {
            dedup.forget_in_flight();
        }
        for index in self.select(|_| true) {
            let entry = &self.entries[index];
            if entry.row == Row::Written {
                first_row = first_row.min(entry.seq);
                self.unload(index);
            } else if matches!(entry.state, State::InFlight { .. }) {
                self.counters.indeterminate += 1;
                self.finish(index, Outcome::Indeterminate, now);
            } else {
                self.finish(index, Outcome::Unavailable, now);
            }
        }
        self.spool.rewind(first_row);
        if !reopen {
            self.phase = Phase::Closed;
        }
        self.notify_all();
    }
}

/// Describes an outcome that the sink gave no reason for.
fn describe(outcome: &Outcome) -> Reason {
    Reason::Borrowed(match outcome {
        Outcome::Refused(Refusal::LimitExceeded(Some(phrase))) => {
            return format!("destination limit exceeded: {phrase}").into();
        }
        Outcome::Refused(Refusal::Rejected) => "the destination rejected the message",
        Outcome::Refused(Refusal::Unsupported) => "the destination does not support this operation",
        Outcome::Refused(Refusal::UnknownEndpoint) | Outcome::Dropped(DropCause::Unroutable) => {
            "the destination has no matching path, queue or stream"
        }
        _ => match classify(outcome) {
            OutcomeClass::Rejected(cause) => cause.as_str(),
            OutcomeClass::NoSubscriber => "the destination has no matching subscriber",
            OutcomeClass::Uncertain => "the destination refused the message without saying why",
            OutcomeClass::Indeterminate => "the connection to the destination was lost",
            OutcomeClass::Unavailable | OutcomeClass::Delivered | OutcomeClass::Removed => {
                "the destination is not accepting messages"
            }
        },
    })
}
