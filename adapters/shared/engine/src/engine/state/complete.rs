//! Handles the sink's outcomes: acknowledges, retries or dead-letters each message.

use std::sync::Arc;

use tokio::time::Instant;

use super::entry::Awaits;
use super::history::UnconfirmedAttempt;
use super::replies::PendingReplies;
use super::ticks::OverdueTicks;
use super::turns::Turns;
use super::{Entry, Phase, RouteCore, Row, State};
use crate::engine::ack::{Ack, AckAction};
use crate::engine::call_limit::{CallResult, TimeoutCause};
use crate::engine::counters::MessageKind;
use crate::engine::sink::DeliveryId;
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Level, Outcome, Reason, Refusal, Reply};
use crate::message::remedy;
use crate::metrics::RouteState;

/// The failure classes of `docs/guides/delivery.md`, and the two kinds of outcome that are not
/// failures.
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

impl OutcomeClass {
    /// Returns whether the delivery counts as an attempt. Waiting for the destination does not.
    const fn spends_an_attempt(self) -> bool {
        !matches!(self, Self::Unavailable | Self::NoSubscriber)
    }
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

/// Maps a final outcome to the source's action, as specified in `docs/guides/delivery.md`.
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
        // The message may have arrived, so a redelivery could be a duplicate.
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
        self.entries.pending(id).is_some()
    }

    /// Records the first reply to a [pending](Self::is_pending) delivery, and returns its message.
    pub(crate) fn mark_answered(&mut self, id: DeliveryId, now: Instant) -> Option<Arc<Envelope>> {
        if !self.entries.awaits_sink(id) {
            return None;
        }
        self.replies.end(id, CallResult::Succeeded, now);
        let entry = &mut self.entries[id.index];
        if let State::InFlight { awaits, .. } = &mut entry.state {
            *awaits = Awaits::ReplyRoute;
        }
        Some(Arc::clone(&entry.envelope))
    }

    pub(crate) fn count_attempt(&mut self, id: DeliveryId) {
        if self.is_pending(id) {
            let attempts = &mut self.entries[id.index].attempts;
            *attempts = attempts.saturating_add(1);
        }
    }

    /// See [`Completer::record_timeout`](crate::Completer::record_timeout).
    pub(crate) fn record_timeout(&mut self, id: DeliveryId) {
        if let Some(entry) = self.entries.pending(id) {
            self.keys.health.record_timeout(entry.key);
        }
    }

    /// Stops counting a delivery toward the limits of the route and of its key.
    pub(crate) fn exempt_from_limits(&mut self, id: DeliveryId, now: Instant) {
        // Where a key has only one message in flight, an exemption would let the next overtake it.
        if !self.is_pending(id)
            || self.sink.allows_one_per_key(&self.settings)
            || self.entries[id.index].is_exempt_from_limits()
        {
            return;
        }
        let entry = &mut self.entries[id.index];
        if let State::InFlight { is_exempt, .. } = &mut entry.state {
            *is_exempt = true;
        }
        self.window.exempt(entry.size);
        let key_id = entry.key;
        let next = entry.order.next;
        if let Some(key) = self.keys.table.get_mut(&key_id) {
            key.in_flight = key.in_flight.saturating_sub(1);
            self.refresh_key(key_id, now);
        }
        // A stalled consumer can hold the message for hours, so no confirmation may wait for it.
        self.send_lists.unlink(id.index, &mut self.entries);
        self.complete_deferred(next, now);
    }

    /// Handles the sink's outcome for a delivery.
    pub(crate) fn complete(
        &mut self,
        id: DeliveryId,
        outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        // A sink gives up a call at the same deadline, and reports that like a lost connection.
        self.time_out_calls(now);
        self.complete_if_pending(id, outcome, reason, now);
    }

    /// Fails the calls that have got no reply in time.
    pub(super) fn time_out_calls(&mut self, now: Instant) {
        while let Some((id, cause)) = self.replies.pop_overdue(now) {
            self.record_timeout(id);
            let outcome = match cause {
                // The call may have run, which ends a message that must not be sent twice.
                _ if !self.entries[id.index].guarantee().resends() => Outcome::Indeterminate,
                // The cause may be the message, its key or the destination, so the evidence
                // decides.
                TimeoutCause::SlowCall => Outcome::Uncertain,
                // This is no evidence against the message, although the call may have run.
                TimeoutCause::Overload => {
                    self.count_attempt(id);
                    Outcome::Unavailable
                }
            };
            let remedy =
                cause.remedy("Check the responder, or raise the route's `attempt_timeout`.");
            let reason = Reason::advised("the destination did not reply in time", remedy);
            self.complete_if_pending(id, outcome, Some(reason), now);
        }
    }

    fn complete_if_pending(
        &mut self,
        id: DeliveryId,
        mut outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        // The route may have taken the delivery back, after a reload or a cancelled request.
        if !self.is_pending(id) {
            return;
        }
        self.advance_clock(now);
        self.clock.sink_active(now);
        let entry = &self.entries[id.index];
        // No sender waits for this reply, so only its status matters.
        if let Outcome::Reply(reply) = &outcome
            && entry.envelope.is_one_way
            && !self.settings.pass_through
        {
            outcome = without_reply(reply);
        }
        // The sink confirmed this message before an earlier one of its key. If that one fails, both
        // may be sent again, so this confirmation must not release the message yet.
        if entry.order.previous.is_some() && classify(&outcome) == OutcomeClass::Delivered {
            self.send_lists
                .defer(&mut self.entries[id.index], outcome, now);
            return;
        }
        let next = entry.order.next;
        self.handle_outcome(id.index, outcome, reason, now);
        if self.send_lists.has_deferred() {
            self.complete_deferred(next, now);
        }
    }

    /// Completes a batch. A duplicate is a success like any other, and differs only in its counter.
    pub(crate) fn complete_stored(
        &mut self,
        ids: impl IntoIterator<Item = DeliveryId>,
        duplicates: u64,
        now: Instant,
    ) {
        let delivered_before = self.counters.delivered;
        for id in ids {
            self.complete(id, Outcome::Stored, None, now);
        }
        // A message that has overtaken another one is not counted yet.
        let filtered = duplicates.min(self.counters.delivered - delivered_before);
        self.counters.delivered -= filtered;
        self.counters.filtered += filtered;
        self.counters.duplicates_suppressed += duplicates;
    }

    pub(super) fn handle_outcome(
        &mut self,
        index: usize,
        outcome: Outcome,
        reason: Option<Reason>,
        now: Instant,
    ) {
        let class = classify(&outcome);
        // `leave_sink` resets this.
        let was_alone = self.window.is_isolating();
        let Entry {
            key,
            state: State::InFlight { serial, .. },
            ..
        } = self.entries[index]
        else {
            return;
        };
        // An error is an answer too. `leave_sink` would record the call as unanswered.
        if matches!(class, OutcomeClass::Uncertain | OutcomeClass::Rejected(_)) {
            let id = DeliveryId { serial, index };
            self.replies.end(id, CallResult::Refused, now);
        }
        let is_call = self.sink.lowest_health.is_some() || self.settings.reply_timeout.is_some();
        if is_call && matches!(class, OutcomeClass::Delivered | OutcomeClass::Rejected(_)) {
            self.keys.health.record_answer(key);
        }
        self.leave_sink(index, class == OutcomeClass::Delivered, now);
        let entry = &mut self.entries[index];
        self.activity
            .attempt_time
            .record(entry.sent_at.unwrap_or(now), now);
        if class.spends_an_attempt() {
            entry.attempts += 1;
        }
        if class == OutcomeClass::Indeterminate {
            entry.unconfirmed = UnconfirmedAttempt::Last;
            self.counters.indeterminate += 1;
        }
        let reason = || reason.unwrap_or_else(|| describe(&outcome));
        match class {
            OutcomeClass::Delivered => self.handle_delivery(index, serial, outcome, now),
            OutcomeClass::Removed => self.finish(index, outcome, now),
            OutcomeClass::Rejected(cause) => {
                if cause == DropCause::NotAuthorized {
                    self.evidence.record_denial(now);
                }
                let reason = reason();
                // The fault was this message's, so the next one of its key need not wait.
                self.keys.end_backoff(key);
                self.reject(index, outcome, cause, reason.clone(), now);
                // Rare rejections, as of one part of a split tick, do not make a route failing.
                if self.settings.tick_period.is_some()
                    && self.activity.rates.failing_at(now).is_some()
                {
                    self.activity
                        .record_failed_tick(RouteState::Failing, &reason, now);
                }
            }
            OutcomeClass::Unavailable
            | OutcomeClass::NoSubscriber
            | OutcomeClass::Indeterminate
            | OutcomeClass::Uncertain => {
                let reason = reason();
                self.activity
                    .record_failed_tick(RouteState::Blocked, &reason, now);
                self.handle_failure(index, outcome, reason, was_alone, now);
            }
        }
        if !self.keys.table.is_empty() {
            self.refresh_key(key, now);
        }
    }

    fn handle_delivery(&mut self, index: usize, serial: u64, outcome: Outcome, now: Instant) {
        let Entry { key, seq, .. } = self.entries[index];
        self.activity.record_delivery(now);
        self.outage.record_progress();
        self.backlog.record_delivery();
        self.adopted_rows.record_delivery();
        let is_healthy = self.keys.record_delivery(key);
        self.evidence.record_delivery(key, seq, serial, is_healthy);
        // During an outage, the retries of many keys are spaced out beyond the longest backoff. The
        // destination works again, so they need not wait that long.
        let longest = self.settings.backoff.1;
        let scheduled_until = self.evidence.end_schedule();
        if scheduled_until.is_some_and(|at| at > now + longest) {
            self.shorten_waits(longest, now);
        }
        self.keys.end_backoff(key);
        self.finish_in_order(index, outcome, now);
        // Each success has one suspect retried, which is poison if it then ends the connection. For a
        // suspect of this key, the end of the backoff has done that.
        if !self.keys.suspects.remove(&key)
            && let Some(id) = self.keys.release_suspect(now)
        {
            self.refresh_key(id, now);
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
        for index in self.entries.select(is_abandoned) {
            // An earlier interruption may have completed this message's deferred confirmation.
            if let Some(State::InFlight { serial, .. }) = self.entries.get(index).map(|e| e.state) {
                self.interrupt(DeliveryId { serial, index }, now);
            }
        }
    }

    /// Takes back a delivery. The message may have arrived, but this does not count as a connection
    /// loss against it.
    pub(crate) fn interrupt(&mut self, id: DeliveryId, now: Instant) {
        if !self.entries.awaits_sink(id) {
            return;
        }
        let index = id.index;
        let key = self.entries[index].key;
        let next = self.entries[index].order.next;
        self.leave_sink(index, false, now);
        self.counters.indeterminate += 1;
        let entry = &mut self.entries[index];
        entry.attempts += 1;
        entry.unconfirmed = UnconfirmedAttempt::Last;
        let shutdown = self.controls.shutdown;
        if entry.is_ended_by(OutcomeClass::Indeterminate, shutdown, &self.settings) {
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
        self.send_lists.unlink(index, &mut self.entries);
        let entry = &mut self.entries[index];
        let State::InFlight {
            serial,
            epoch,
            dedup_id,
            is_exempt: was_exempt,
            ..
        } = std::mem::replace(&mut entry.state, State::Queued)
        else {
            return;
        };
        let id = DeliveryId { serial, index };
        self.replies.end(id, CallResult::Unanswered, now);
        if entry.ownership.is_recalled() {
            self.overdue_ticks.remove(&entry.envelope);
        }
        let exempt_size = was_exempt.then_some(entry.size);
        self.window.remove(exempt_size, epoch != self.epoch);
        // `exempt_from_limits` has already subtracted an exempt message from its key.
        if !was_exempt && let Some(key) = self.keys.table.get_mut(&entry.key) {
            key.in_flight = key.in_flight.saturating_sub(1);
        }
        if let Some((dedup, id)) = self.dedup.as_mut().zip(dedup_id) {
            dedup.record_completed(id, delivered, now);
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
        // A spooled message was timed when its row was written, and `count_finished` times a
        // request.
        if !entry.row.is_written() && !entry.is_request() {
            self.activity
                .latency
                .record(entry.envelope.received_at, now);
        }
        if let Some((id, tag)) = entry.ownership.release() {
            let ack = Ack {
                tag,
                action,
                outcome,
            };
            self.sources.acknowledge_entry(id, ack);
        }
    }

    /// Finishes an entry that is in no queue: counts it, reports to its source and deletes it from
    /// the spool.
    pub(super) fn finish(&mut self, index: usize, outcome: Outcome, now: Instant) {
        self.finish_with_reason(index, outcome, None, now);
    }

    /// Like [`finish`](Self::finish), with the `reason` that the log gives for a loss.
    pub(super) fn finish_with_reason(
        &mut self,
        index: usize,
        mut outcome: Outcome,
        reason: Option<&Reason>,
        now: Instant,
    ) {
        let entry = &mut self.entries[index];
        // A message that the destination has accepted counts as delivered, unless it returns to its
        // source together with the earlier ones of its key.
        if let Some(accepted) = entry.accepted.take()
            && !(entry.redelivers() && action(&outcome, false) == AckAction::Requeue)
        {
            outcome = accepted.outcome;
        }
        if classify(&outcome) == OutcomeClass::Delivered {
            if let Some(values) = &self.values {
                values.record_delivery(&entry.envelope);
            }
        } else if self.settings.report.is_some() {
            self.reports.forget_value(entry);
        }
        let action = action(&outcome, !entry.guarantee().resends());
        if entry.sent_at.is_some() && action != AckAction::Requeue {
            self.activity.record_movement(now);
        }
        // The entry of a request is only one attempt. `count_finished` counts the request.
        if !entry.is_request() {
            let is_returned = action == AckAction::Requeue && entry.redelivers();
            // Unless its source sends it again, a message that the route gives back is lost.
            let is_lost = matches!(outcome, Outcome::Unavailable) && !self.settings.pass_through;
            if is_lost && !is_returned {
                outcome = Outcome::Dropped(DropCause::Shutdown);
            }
            // A timer does not repeat a tick. The next one replaces it.
            let has_failed = is_returned || matches!(outcome, Outcome::Indeterminate);
            let counted = if has_failed && entry.envelope.terms.is_tick {
                &Outcome::Expired
            } else if is_returned {
                &Outcome::Unavailable
            } else {
                &outcome
            };
            let expires_at = entry.envelope.expires_at;
            let kind = if entry.envelope.terms.is_tick {
                MessageKind::Tick
            } else if expires_at.is_some() && entry.deadline() == expires_at {
                MessageKind::WithSenderExpiry
            } else {
                MessageKind::Other
            };
            let bytes = entry.envelope.payload.len() as u64;
            self.counters.finish(1, bytes, counted, kind);
            // The next tick replaces one that has expired, and a sender has chosen its own expiry.
            let is_expected = matches!(counted, Outcome::Expired) && kind != MessageKind::Other;
            if !is_expected {
                let topic = entry.envelope.topic.as_str().as_bytes();
                self.losses.record(&self.name, topic, counted, reason, now);
            }
        } else if reason.is_some() {
            let topic = entry.envelope.topic.as_str().as_bytes();
            self.losses.record(&self.name, topic, &outcome, reason, now);
        }
        self.acknowledge(index, action, outcome, now);
        let entry = self.remove(index);
        // A pending write may have created the row, even if it reported a failure.
        if entry.row != Row::None {
            self.adopted_rows.remove(&entry);
            self.calls.remove_row(entry.seq);
        }
    }

    /// Removes all messages from memory. Spooled messages stay on disk, and others return to their
    /// sources. With `reopen`, the route then starts again, as after a panic.
    pub(crate) fn close(&mut self, reopen: bool, now: Instant) {
        let mut first_row = u64::MAX;
        self.keys.clear();
        self.ready = Turns::default();
        self.shares.set_over_quota(Vec::new());
        if reopen {
            // The spool may lose rows or get others before the route continues.
            self.reports.clear();
        } else {
            let first_on_disk = (self.backlog.messages() > 0).then(|| self.spool.first_seq());
            self.reports.keep_delivered(&self.entries, first_on_disk);
        }
        self.send_lists.clear();
        self.dead_letters.clear();
        self.window.clear();
        self.replies = PendingReplies::default();
        self.overdue_ticks = OverdueTicks::default();
        self.controls.halted = false;
        if let Some(dedup) = &mut self.dedup {
            dedup.forget_in_flight();
        }
        for index in self.entries.select(|_| true) {
            let entry = &self.entries[index];
            if entry.row.is_written() {
                first_row = first_row.min(entry.seq);
                self.unload(index);
            } else if matches!(entry.state, State::InFlight { .. }) {
                self.counters.indeterminate += 1;
                self.finish(index, Outcome::Indeterminate, now);
            } else {
                self.finish(index, Outcome::Unavailable, now);
            }
        }
        // The reader is beyond the rows that were in memory, and has to read them again.
        self.spool.restart(first_row..0);
        self.calls.rewind();
        if !reopen {
            self.controls.phase = Phase::Closed;
        }
        self.sources.notify_all();
    }
}

/// Returns the outcome of a one-way message that a sink for requests has completed with a reply.
fn without_reply(reply: &Reply) -> Outcome {
    if reply.failure.is_some() {
        return Outcome::Refused(Refusal::Rejected);
    }
    match reply.achieved {
        None | Some(Level::Sent | Level::Receipt) => Outcome::Receipt,
        Some(Level::Accepted) => Outcome::Accepted,
        Some(Level::Stored) => Outcome::Stored,
        Some(Level::Processed) => Outcome::Processed,
    }
}

/// Describes an outcome that the sink gave no reason for.
fn describe(outcome: &Outcome) -> Reason {
    let text = match outcome {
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
    };
    Reason::new(text).or_remedy(remedy::for_outcome(outcome))
}
