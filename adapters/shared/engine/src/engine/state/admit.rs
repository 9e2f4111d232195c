//! Moves messages from each source's backlog into the route's memory or spool, as
//! [`AdmissionCheck`] decides, or gives them back.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::Instant;

use super::admission::{Admission, AdmissionCheck};
use super::entry::Timeout;
use super::sender::key_of;
use super::spool_policy::{KeyIsolation, SpoolReason};
use super::{
    Entry, OutcomeClass, PendingMessage, RouteCore, Row, SourceId, SourceOptions, State, classify,
};
use crate::engine::ack::AckAction;
use crate::engine::counters::MessageKind;
use crate::engine::settings::Spooling;
use crate::message::envelope::SourceMode;
use crate::message::outcome::{DropCause, Outcome};
use crate::message::terms::{Keeps, MaxWait, Terms};
use crate::metrics::RetryCause;

impl RouteCore {
    pub(crate) fn set_source_options(
        &mut self,
        id: SourceId,
        options: SourceOptions,
        now: Instant,
    ) {
        self.sources.set_options(id, options);
        // The route may have left out this source's messages when it last spilled.
        self.unspooled.invalidate();
        self.sources.prioritize(id);
        self.admit_backlogs(now);
    }

    /// Removes a source and discards its backlog. Its admitted messages are still delivered.
    pub(crate) fn remove_source(&mut self, id: SourceId, now: Instant) {
        self.store_backlog(id, now);
        let source = self.sources.remove(id);
        let lost = self.controls.abandoned_outcome();
        for PendingMessage { envelope, .. } in source.backlog {
            // The source redelivers the others, and they are counted then.
            if !envelope.is_kept_by_source() {
                let topic = envelope.topic.as_str().as_bytes();
                self.discard(topic, 1, envelope.payload.len(), &lost, now);
            }
        }
        for message in source.requests {
            self.count_finished(&message, &Outcome::Unavailable, now);
        }
        if source.entries > 0 {
            self.entries.detach_source(id);
        }
    }

    /// Moves `batch` to the end of a source's backlog, and admits what fits.
    pub(crate) fn append_to_backlog(
        &mut self,
        id: SourceId,
        batch: &mut VecDeque<PendingMessage>,
        now: Instant,
    ) {
        if batch.is_empty() {
            return;
        }
        self.advance_clock(now);
        self.activity.record_input(now);
        // The first configuration renews the terms of all messages that have arrived before it.
        if self.epoch != 0 {
            for message in &mut *batch {
                // The source may have the settings from before a reload.
                message.renew_terms(&self.settings);
                // The route does not keep such a message, but a reader of its path does.
                if let Some(readers) = self.sink.keeping_readers
                    && !message.is_request
                    && !message.guarantee().is_kept()
                    && self.settings.can_spool
                {
                    let terms = &mut Arc::make_mut(&mut message.envelope).terms;
                    terms.kept_as = Keeps::WhileRoom(readers.max_wait);
                    message.sender = message.sender.at_most_once();
                }
            }
        }
        // Backpressure does not stop a QoS 0 publisher. The messages in front of its own are
        // spooled too, to keep their order.
        let must_be_kept = |message: &PendingMessage| {
            message.envelope.is_adopted() && !message.envelope.is_kept_while_room()
        };
        let must_spool = self.is_stopped()
            && !self.settings.source_is_queue
            && (self.sources.has_backlog_to_spool(id) || batch.iter().any(must_be_kept));
        self.sources.set_must_spool(id, must_spool);
        self.sources.append(id, batch, now);
        self.sources.prioritize(id);
        self.admit_backlogs(now);
    }

    /// Counts messages that never became entries.
    pub(crate) fn discard(
        &mut self,
        topic: &[u8],
        messages: usize,
        bytes: usize,
        outcome: &Outcome,
        now: Instant,
    ) {
        self.activity.record_input(now);
        self.counters.receive_many(messages as u64, bytes as u64);
        self.losses.record(&self.name, topic, outcome, None, now);
        // The route's own time limits apply only to entries.
        let kind = if self.settings.tick_period.is_some() {
            MessageKind::Tick
        } else {
            MessageKind::WithSenderExpiry
        };
        self.counters
            .finish(messages as u64, bytes as u64, outcome, kind);
    }

    /// Drops the at-most-once messages in a backlog, which the source's flow control does not
    /// limit, except the first `keep`.
    pub(crate) fn shed(&mut self, id: SourceId, keep: usize, now: Instant) -> usize {
        // A source that keeps nothing is about to end.
        let outcome = if keep == 0 {
            self.store_backlog(id, now);
            self.controls.abandoned_outcome()
        } else {
            Outcome::Dropped(DropCause::QueueFull)
        };
        let mut seen = 0;
        let shed = self.sources.remove_from_backlog(id, |message| {
            let may_drop = match message.tag {
                // A request has a tag for its reply, even if it is not acknowledged.
                Some(_) => message.is_request && message.envelope.is_best_effort(),
                None => message.envelope.may_be_shed(),
            };
            if !may_drop {
                return false;
            }
            seen += 1;
            seen > keep
        });
        for message in &shed {
            let topic = message.envelope.topic.as_str().as_bytes();
            self.discard(topic, 1, message.envelope.payload.len(), &outcome, now);
            self.sources
                .report(id, message, AckAction::Acknowledge, outcome.clone());
        }
        shed.len()
    }

    /// Returns to a source the messages that it can redeliver. `batch` holds those that the source
    /// has not handed to the route yet. A source that `has_copies` gets its whole backlog back.
    pub(crate) fn recall(
        &mut self,
        id: SourceId,
        batch: &mut VecDeque<PendingMessage>,
        has_copies: bool,
        now: Instant,
    ) {
        self.sources.append(id, batch, now);

        let is_recalled =
            |entry: &Entry| entry.redelivers() && entry.ownership.source() == Some(id);
        // Only a retry can show that the stall has ended. A timer's next tick is such a retry.
        let kept = if self.outage.is_stalled() && self.settings.tick_period.is_none() {
            self.keys.kept_during_stall(&self.entries)
        } else {
            Vec::new()
        };
        for index in self.entries.select(is_recalled) {
            let entry = &self.entries[index];
            match entry.state {
                // The source gets its copy back, and the route keeps retrying its own.
                State::Queued | State::DeadLettering if kept.contains(&index) => {
                    self.acknowledge(index, AckAction::Requeue, Outcome::Unavailable, now);
                }
                // Later messages of its key may already be in the spool, and would overtake it.
                State::Queued if entry.row.is_pending() => {}
                State::Queued => {
                    self.dequeue(index, now);
                    self.finish(index, Outcome::Unavailable, now);
                }
                State::InFlight { .. } => {
                    if entry.envelope.terms.is_tick {
                        self.overdue_ticks.insert(&entry.envelope);
                    }
                    // The sink still has the message, so it returns only if this attempt fails. One
                    // with a row stays, because the spool takes it over from the source.
                    if entry.row == Row::None {
                        self.entries[index].ownership.recall();
                    }
                }
                State::Spilling | State::Held | State::DeadLettering => {}
            }
        }
        let is_redeliverable =
            |message: &PendingMessage| has_copies || message.envelope.is_kept_by_source();
        for message in self.sources.remove_from_backlog(id, is_redeliverable) {
            self.sources
                .report(id, &message, AckAction::Requeue, Outcome::Unavailable);
        }
    }

    /// Admits messages until one has to wait. Sources are served round-robin, one message each.
    pub(super) fn admit_backlogs(&mut self, now: Instant) {
        // Once every source has been skipped in a row, none has a message that fits.
        let mut skipped = 0;
        while skipped < self.sources.blocked_count() {
            let admission = match self.next_admission(now) {
                Admission::Displace(size) if self.drop_oldest(size, now) => Admission::Queue,
                Admission::Displace(_) => Admission::Finish(Outcome::Dropped(DropCause::QueueFull)),
                admission => admission,
            };
            if matches!(admission, Admission::NextSource) {
                self.sources.skip_turn();
                skipped += 1;
                continue;
            }
            skipped = 0;
            if matches!(admission, Admission::Wait) {
                return;
            }
            let Some((id, message)) = self.sources.pop(now) else {
                return;
            };
            self.admit(id, message, admission, now);
        }
    }

    /// Decides on the next message of the backlogs.
    fn next_admission(&self, now: Instant) -> Admission {
        let Some((message, options)) = self.sources.peek() else {
            return Admission::Wait;
        };
        // Adapters get their handles before the first configuration is activated.
        if self.epoch == 0 {
            return Admission::Wait;
        }
        let settings = &self.settings;
        if self.controls.is_closed() || self.controls.shutdown.returns(message, settings) {
            return Admission::Finish(Outcome::Unavailable);
        }
        // The holder of a lock may renumber the rows, so no sequence number may be assigned.
        if self.controls.is_spool_locked() {
            return Admission::Wait;
        }
        // Where routes choose by content, most messages end here.
        if self.needs_no_entry(message) && !self.is_stopped() {
            return Admission::Queue;
        }
        let usage = self.usage();
        let check = AdmissionCheck {
            message,
            options,
            key: self.key_isolation(message),
            exceeds_share: self.shares.exceeds_share(message.sender, usage),
            follows_open_tick: self.overdue_ticks.has_predecessor_of(&message.envelope)
                && message.envelope.terms.is_tick,
            settings,
            controls: &self.controls,
            shares: &self.shares,
            policy: &self.spool_policy,
            spool: &self.spool,
            backlog: &self.backlog,
            adopted_rows: &self.adopted_rows,
            activity: &self.activity,
            sources: &self.sources,
            usage,
            is_store_failing: self.calls.is_failing(),
            is_connected: self.is_connected(),
            is_draining_source: self.is_draining_source(now),
            is_stopped: self.is_stopped(),
            open_requests: self.open_requests.messages,
            pending_dead_letters: self.dead_letters.len(),
            now,
        };
        check.decide()
    }

    /// Returns whether a message is filtered, and neither `report` nor a requester waits for it.
    fn needs_no_entry(&self, message: &PendingMessage) -> bool {
        matches!(message.verdict.as_deref(), Some((Outcome::Filtered, _)))
            && !message.is_request
            && self.settings.report.is_none()
    }

    fn key_isolation(&self, message: &PendingMessage) -> KeyIsolation {
        // The table is usually empty, which saves hashing the key.
        if self.keys.table.is_empty() {
            return KeyIsolation::None;
        }
        let key = self
            .keys
            .table
            .get(&key_of(&message.envelope, &self.settings));
        match key.filter(|key| key.blocks_others() || key.first_skipped().is_some()) {
            None => KeyIsolation::None,
            Some(key) if key.is_busy() => KeyIsolation::Backlog,
            // Such a source is slowed again as soon as the outage is over.
            Some(key) if key.wait().is_none() && self.settings.spool.when == Spooling::InOutage => {
                KeyIsolation::Backlog
            }
            Some(key) if self.head_of_line().may_spool(key) => KeyIsolation::WithRoom,
            Some(_) => KeyIsolation::Full,
        }
    }

    /// Returns whether the route takes no messages until an operator acts.
    pub(super) fn is_stopped(&self) -> bool {
        self.controls.is_paused() || self.controls.halted || self.dead_letters.is_store_full()
    }

    pub(super) fn admit(
        &mut self,
        id: SourceId,
        mut message: PendingMessage,
        admission: Admission,
        now: Instant,
    ) {
        self.counters.receive(message.envelope.payload.len());
        self.activity.record_check(message.verdict.as_deref(), now);
        if message.is_request {
            if let Admission::Finish(outcome) = admission {
                message.verdict = Some(Box::new((outcome, "".into())));
            }
            self.open_requests.add(message.size);
            self.sources.push_request(id, message);
            return;
        }
        if matches!(admission, Admission::Queue) && self.needs_no_entry(&message) {
            let outcome = Outcome::Filtered;
            if let Some(span) = message.span.take() {
                span.end(&outcome, 0, None);
            }
            self.count_finished(&message, &outcome, now);
            return self
                .sources
                .report(id, &message, AckAction::Acknowledge, outcome);
        }
        self.track_value(&mut message, now);
        let verdict = message.verdict.take();
        let passes = matches!(admission, Admission::PassBacklog);
        // The spool has no room for this message, so it must not get a row later either.
        if passes && message.envelope.is_kept_while_room() {
            let envelope = Arc::make_mut(&mut message.envelope);
            envelope.source_mode = SourceMode::Unacknowledged;
            envelope.terms = Terms {
                from_writer: envelope.terms.from_writer,
                ..Terms::NONE
            };
            message.renew_terms(&self.settings);
        }
        // Such a message does not wait for the reliable ones of its sender that are in memory
        // either.
        let may_pass = self.settings.spool.lets_pass(message.guarantee());
        if may_pass && (passes || self.spool_policy.is_behind(now)) {
            message.sender = message.sender.at_most_once();
        }
        let index = self.insert(message, Some(id), self.spool.next_seq(), now);
        // The message has used a sequence number, for which the reader must expect no row.
        if !matches!(admission, Admission::Spill(_)) {
            self.spool.use_number_without_row();
        }
        match (admission, verdict) {
            (Admission::Finish(outcome), _) => self.finish(index, outcome, now),
            (_, Some(verdict)) => {
                let (outcome, reason) = *verdict;
                // A full queue is not the fault of the message, so that makes no dead letter.
                if let OutcomeClass::Rejected(cause) = classify(&outcome)
                    && cause != DropCause::QueueFull
                {
                    self.reject(index, outcome, cause, reason, now);
                } else {
                    self.finish(index, outcome, now);
                }
            }
            (Admission::Spill(reason), None) => {
                // A source that would rather wait gets one row for every second delivery.
                if !self
                    .spool_policy
                    .plans_to_spool(self.sources.options(id).when_slow)
                {
                    self.backlog.use_shared_row();
                }
                let kept_as = self.entries[index].envelope.terms.kept_as;
                if kept_as == Keeps::WhileRoom(MaxWait::WhileMoving) {
                    self.adopted_rows.add_lead(self.settings.buffer_messages);
                }
                if reason == SpoolReason::Shutdown {
                    self.entries[index].limit_stored_lifetime(now);
                }
                self.spill(index, reason);
            }
            (Admission::PassBacklog, None) => {
                self.entries[index].has_passed_backlog = true;
                self.shares.add_passed(self.entries[index].size);
                self.enqueue_new(index, now);
            }
            (
                Admission::Queue | Admission::Wait | Admission::NextSource | Admission::Displace(_),
                None,
            ) => {
                self.unspooled.invalidate();
                self.enqueue_new(index, now);
            }
        }
    }

    /// Drops the oldest queued messages until `size` fits, and returns whether it does.
    pub(super) fn drop_oldest(&mut self, size: usize, now: Instant) -> bool {
        while !self.shares.has_capacity(size, self.usage()) {
            let waiting = self.keys.table.values().filter_map(|key| {
                // Keep an accepted message while an earlier one of its key may be in flight. An
                // earlier one that is only in the spool does not keep it.
                let may_drop =
                    |index: &usize| key.in_flight == 0 || self.entries[*index].may_be_removed();
                let index = key.queue.indices().find(may_drop)?;
                Some((self.entries[index].seq, index))
            });
            let Some((_, index)) = waiting.chain(self.ready.oldest()).min() else {
                break;
            };
            if !self.entries[index].envelope.terms.overflow.drops() {
                break;
            }
            self.dequeue(index, now);
            self.finish(index, Outcome::Dropped(DropCause::QueueFull), now);
        }
        self.shares.has_capacity(size, self.usage())
    }

    /// Queues one attempt of an admitted request. The returned source receives its outcome.
    pub(crate) fn start_attempt(
        &mut self,
        mut message: PendingMessage,
        deadline: Instant,
        now: Instant,
    ) -> (SourceId, usize) {
        // A request waits neither for the one-way backlog of its sender, nor for that of its key.
        if self.spool_policy.is_behind(now) || !self.spool.is_drained() {
            message.sender = message.sender.at_most_once();
        }
        message.renew_terms(&self.settings);
        let id = self.sources.add(SourceOptions::default());
        let index = self.insert(message, Some(id), self.spool.next_seq(), now);
        self.spool.use_number_without_row();
        let entry = &mut self.entries[index];
        // Inverting the key separates requests from the one-way messages of their topic. A sink
        // that has one message per key in flight would still send them one at a time.
        entry.key = if self.sink.is_one_per_key {
            !entry.seq
        } else {
            !entry.key
        };
        entry.timeout = Timeout::At(deadline);
        self.may_expire = true;
        // The route has changed since it admitted the request.
        if self.controls.is_closed()
            || self.controls.is_spool_locked()
            || self.settings.requests.is_none()
        {
            self.finish(index, Outcome::Unavailable, now);
        } else {
            self.enqueue(index, now);
        }
        (id, index)
    }

    /// Returns whether an unfinished attempt has reached the sink.
    pub(crate) fn is_attempt_sent(&self, (id, index): (SourceId, usize)) -> bool {
        self.sources[id].entries == 0 || self.entries[index].state != State::Queued
    }

    /// Ends an attempt, whether or not it has finished. The caller then removes its source.
    pub(crate) fn cancel_attempt(&mut self, (id, index): (SourceId, usize), now: Instant) {
        // The attempt has finished, so `index` may belong to another message by now.
        if self.sources[id].entries == 0 {
            return;
        }
        match self.entries[index].state {
            State::Queued => self.dequeue(index, now),
            State::InFlight { .. } => self.leave_sink(index, false, now),
            State::Spilling | State::Held | State::DeadLettering => return,
        }
        let key = self.entries[index].key;
        self.finish(index, Outcome::Unavailable, now);
        self.refresh_key(key, now);
    }

    pub(crate) fn count_request_retry(&mut self, class: OutcomeClass, timed_out: bool) {
        let is_unknown = class == OutcomeClass::Indeterminate;
        let cause = if timed_out {
            RetryCause::Timeout
        } else if is_unknown {
            RetryCause::Disconnected
        } else {
            RetryCause::Refused
        };
        self.counters.retries[cause as usize] += 1;
        if is_unknown {
            self.counters.duplicates_possible += 1;
        }
        if timed_out {
            self.counters.indeterminate += 1;
        }
    }

    /// Counts and times an admitted request, or another admitted message that has no entry.
    pub(crate) fn count_finished(
        &mut self,
        message: &PendingMessage,
        outcome: &Outcome,
        now: Instant,
    ) {
        if message.is_request {
            self.open_requests.remove(message.size);
        }
        let envelope = &message.envelope;
        let bytes = envelope.payload.len() as u64;
        self.counters.finish(1, bytes, outcome, MessageKind::Other);
        self.activity.latency.record(envelope.received_at, now);
    }
}
