//! Admission control: moves messages from each source's backlog into the route's memory or spool,
//! and applies the `overflow` policy when the route is full.

use std::collections::{BTreeSet, VecDeque};

use tokio::time::Instant;

use super::sender::key_of;
use super::spill::{SPOOL_AFTER, SpoolReason};
use super::{
    ENTRY_OVERHEAD, Entry, OutcomeClass, PendingMessage, RouteCore, Row, SourceId, SourceOptions,
    State, classify,
};
use crate::engine::ack::AckAction;
use crate::engine::counters::MessageKind;
use crate::engine::guarantee::Guarantee;
use crate::engine::settings::Overflow;
use crate::message::outcome::{DropCause, Outcome, Refusal};
use crate::metrics::RetryCause;

/// The admission decision for the first message of a backlog.
pub(super) enum Admission {
    /// Leave it in the backlog.
    Wait,
    /// Leave it in the backlog, and try the other sources. See [`BufferShares`](super::BufferShares).
    PassTurn,
    /// Queue it in memory.
    Queue,
    /// Write it to the spool.
    Spill(SpoolReason),
    /// Queue it ahead of the backlog, without a row.
    Pass,
    /// Finish it at once.
    Finish(Outcome),
    /// Queue it if dropping the oldest messages makes room for this size.
    Displace(usize),
}

/// The next one-way message of a backlog, and the room that the route has for it.
#[derive(Clone, Copy)]
pub(super) struct Applicant<'a> {
    pub(super) message: &'a PendingMessage,
    pub(super) options: SourceOptions,
    size: usize,
    exceeds_share: bool,
    /// Whether memory can take the message without it overtaking a row.
    pub(super) can_queue: bool,
}

impl RouteCore {
    pub(crate) fn set_source_options(
        &mut self,
        id: SourceId,
        options: SourceOptions,
        now: Instant,
    ) {
        self.sources.set_options(id, options);
        // The route may have left out this source's messages when it last spilled.
        self.has_unspooled_entries = true;
        self.sources.prioritize(id);
        self.admit_backlogs(now);
    }

    /// Removes a source and discards its backlog. Its admitted messages are still delivered.
    pub(crate) fn remove_source(&mut self, id: SourceId, now: Instant) {
        self.store_backlog(id, now);
        let source = self.sources.remove(id);
        let lost = self.controls.abandoned_outcome();
        for message in source.backlog {
            if !message.envelope.is_kept_by_source() {
                self.discard(1, message.envelope.payload.len() as u64, &lost, now);
            }
        }
        for message in source.requests {
            self.finish_request(&message, &Outcome::Unavailable, now);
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
        // Backpressure does not stop a QoS 0 publisher. The messages in front of its own are spooled
        // too, to keep their order.
        let must_spool = self.is_stopped()
            && !self.settings.source_is_queue
            && batch.iter().any(|message| message.envelope.is_adopted());
        self.sources.set_must_spool(id, must_spool);
        self.sources.append(id, batch);
        self.sources.prioritize(id);
        self.admit_backlogs(now);
    }

    /// Counts messages that never became entries.
    pub(crate) fn discard(&mut self, messages: u64, bytes: u64, outcome: &Outcome, now: Instant) {
        self.activity.record_input(now);
        self.counters.receive_many(messages, bytes);
        // The route's own time limits apply only to entries.
        let kind = if self.settings.tick_period.is_some() {
            MessageKind::Tick
        } else {
            MessageKind::WithSenderExpiry
        };
        self.counters.finish(messages, bytes, outcome, kind);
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
        let plan = self.settings.plan;
        let mut seen = 0;
        let shed = self.sources.remove_from_backlog(id, |message| {
            let may_drop = match message.tag {
                // A request has a tag for its reply, even if it is not acknowledged.
                Some(_) => message.is_request && message.envelope.is_best_effort(),
                None => plan.may_shed(&message.envelope),
            };
            if !may_drop {
                return false;
            }
            seen += 1;
            seen > keep
        });
        for message in &shed {
            self.discard(1, message.envelope.payload.len() as u64, &outcome, now);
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
        self.sources.append(id, batch);

        let is_recalled = |entry: &Entry| {
            entry.redelivers() && entry.source.is_some_and(|(source, _)| source == id)
        };
        let probes = self.probes();
        for index in self.entries.select(is_recalled) {
            let entry = &self.entries[index];
            match entry.state {
                State::Queued | State::DeadLettering if probes.contains(&index) => {
                    self.acknowledge(index, AckAction::Requeue, Outcome::Unavailable, now);
                }
                // Later messages of its key may already be in the spool, and would overtake it.
                State::Queued if entry.row == Row::Pending => {}
                State::Queued => {
                    self.dequeue(index, now);
                    self.finish(index, Outcome::Unavailable, now);
                }
                State::InFlight { .. } => {
                    if self.settings.is_tick(&entry.envelope) {
                        self.overdue_ticks.insert(&entry.envelope);
                    }
                    self.entries[index].recalled = entry.row == Row::None;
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

    /// Returns the messages that the route keeps as probes while it is suspended because the
    /// destination stalled. Retrying them is the only way to detect that the stall has ended, which
    /// justifies a possible duplicate.
    fn probes(&self) -> Vec<usize> {
        if !self.outage.is_stalled() || self.settings.tick_period.is_some() {
            return Vec::new();
        }
        let mut seen = BTreeSet::new();
        let mut probes = self.entries.select(|_| true);
        probes.retain(|index| {
            let entry = &self.entries[*index];
            entry.state == State::DeadLettering
                || (seen.insert(entry.key) && self.keys.table.contains_key(&entry.key))
        });
        probes
    }

    /// Admits messages until one has to wait. Sources are served round-robin, one message each.
    pub(super) fn admit_backlogs(&mut self, now: Instant) {
        let mut passed = 0;
        while passed < self.sources.blocked_count() {
            let admission = match self.next_admission(now) {
                Admission::Displace(size) if self.drop_oldest(size, now) => Admission::Queue,
                Admission::Displace(_) => Admission::Finish(Outcome::Dropped(DropCause::QueueFull)),
                admission => admission,
            };
            if matches!(admission, Admission::PassTurn) {
                self.sources.pass_turn();
                passed += 1;
                continue;
            }
            passed = 0;
            if matches!(admission, Admission::Wait) {
                return;
            }
            let Some((id, message)) = self.sources.pop() else {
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
        if self.controls.is_closed() || self.controls.shutdown.returns(message, &self.settings) {
            return Admission::Finish(Outcome::Unavailable);
        }
        // The holder of a lock may renumber the rows, so no sequence number may be assigned.
        if self.controls.is_spool_locked() {
            return Admission::Wait;
        }
        let is_held = self.holds_back(options);
        let size = message.size + ENTRY_OVERHEAD;
        let exceeds_share = self.shares.exceeds_share(message.sender, self.usage());
        let has_room = !exceeds_share && self.shares.has_capacity(size, self.usage());
        let applicant = Applicant {
            message,
            options,
            size,
            exceeds_share,
            can_queue: has_room && !is_held && self.spool.is_drained(),
        };
        let admission = match message.guarantee(&self.settings) {
            Guarantee::Request => self.admit_request(message, is_held),
            _ if is_held && !self.must_not_wait(message, options) => Admission::Wait,
            _ if message.verdict.is_some() => self.admit_decided(applicant),
            _ if self.overdue_ticks.has_predecessor_of(&message.envelope)
                && self.settings.is_tick(&message.envelope) =>
            {
                Admission::Finish(Outcome::Expired)
            }
            Guarantee::AtLeastOnce | Guarantee::UntilSent => self.admit_kept(applicant, now),
            Guarantee::AtMostOnce => self.admit_at_most_once(applicant, now),
            Guarantee::BestEffort => self.admit_best_effort(applicant, now),
        };
        let is_left_out = match admission {
            Admission::Wait | Admission::PassTurn => true,
            Admission::Finish(Outcome::Dropped(_)) => self.settings.overflow == Overflow::Block,
            _ => false,
        };
        // A source that has to wait would drop its next messages.
        if is_left_out
            && self
                .controls
                .shutdown
                .stores_pending(message, &self.settings)
        {
            return match message.verdict {
                Some(_) => self.admit_decided(applicant),
                None => self.spill_if_room(SpoolReason::Shutdown, applicant),
            };
        }
        // A source that waits by choice must not keep the others from the spool.
        let others_spool = self.settings.spool.takes_late() && !options.when_slow.follows_plan();
        match admission {
            Admission::Wait if others_spool => Admission::PassTurn,
            admission => admission,
        }
    }

    /// Decides on a message whose outcome is known. It needs memory only for its dead letter.
    fn admit_decided(&self, applicant: Applicant<'_>) -> Admission {
        let bytes = self.usage().bytes + applicant.size;
        let fits = applicant.options.replay || bytes <= self.settings.buffer_bytes;
        let max_writes = if fits { self.settings.max_in_flight } else { 1 };
        if self.dead_letters.len() >= max_writes.max(1) {
            return Admission::Wait;
        }
        Admission::Queue
    }

    /// Decides on a message that must outlast a crash.
    fn admit_kept(&self, applicant: Applicant<'_>, now: Instant) -> Admission {
        let Applicant {
            message, options, ..
        } = applicant;
        // Any other policy is applied instead of waiting.
        let would_wait = self.settings.blocks(&message.envelope) || self.holds_back(options);
        let spools_late = self.plans_to_spool(options.when_slow)
            || (would_wait && self.must_not_wait(message, options));
        let reason = self.reason_on_arrival(applicant, spools_late, now);
        // Ahead of unread rows, the message would overtake them. If it then got a row itself, the
        // reader would load it a second time.
        let may_overflow = self.spool.is_drained();
        self.spill_for(reason, applicant)
            .unwrap_or_else(|| self.queue_or_overflow(applicant, may_overflow))
    }

    /// Decides on a message that a crash may lose. It is spooled only if the plan says so.
    fn admit_at_most_once(&self, applicant: Applicant<'_>, now: Instant) -> Admission {
        let spools_late = self.plans_to_spool(applicant.options.when_slow);
        let reason = self.reason_on_arrival(applicant, spools_late, now);
        self.spill_for(reason, applicant)
            .unwrap_or_else(|| self.queue_or_overflow(applicant, true))
    }

    /// Decides on a message whose sender accepts a loss. Where the route spools by default, it goes
    /// to disk only behind a row of its key.
    fn admit_best_effort(&self, applicant: Applicant<'_>, now: Instant) -> Admission {
        if !self.settings.spool.lets_pass(Guarantee::BestEffort) {
            return self.admit_at_most_once(applicant, now);
        }
        let reason = self.reason_on_arrival(applicant, false, now);
        let key = || key_of(&applicant.message.envelope, &self.settings);
        if !self.spool.is_drained() && self.spool.may_have_key(key()) {
            return self.spill_if_room(reason.unwrap_or(SpoolReason::Late), applicant);
        }
        match self.spill_for(reason, applicant) {
            Some(admission) => admission,
            None if applicant.can_queue => Admission::Queue,
            None => self.pass_backlog(applicant, now),
        }
    }

    /// Returns `None` unless the message goes to the spool for `reason`.
    fn spill_for(
        &self,
        reason: Option<SpoolReason>,
        applicant: Applicant<'_>,
    ) -> Option<Admission> {
        match reason? {
            // The other sites would wait for each row of a site's waiting key. So that message is
            // queued, and written at the next tick.
            SpoolReason::BlocksOthers if applicant.message.sender.is_site() => None,
            reason @ (SpoolReason::BlocksOthers | SpoolReason::Late | SpoolReason::Shutdown) => {
                Some(self.spill_if_room(reason, applicant))
            }
        }
    }

    fn spill_if_room(&self, reason: SpoolReason, applicant: Applicant<'_>) -> Admission {
        let max_bytes = self.settings.spool_write_bytes();
        if !self.spool.has_capacity(applicant.size, max_bytes) {
            return Admission::Wait;
        }
        if self.shares.is_over_quota(applicant.message.sender) {
            return Admission::PassTurn;
        }
        Admission::Spill(reason)
    }

    /// Queues a message in order, or else applies the `overflow` policy if it `may_overflow`.
    fn queue_or_overflow(&self, applicant: Applicant<'_>, may_overflow: bool) -> Admission {
        let options = applicant.options;
        let overflow = self.settings.overflow;
        if applicant.exceeds_share && (options.replay || overflow == Overflow::Block) {
            return Admission::PassTurn;
        }
        if applicant.can_queue {
            return Admission::Queue;
        }
        if self.holds_back(options) || options.replay || !may_overflow {
            return Admission::Wait;
        }
        match overflow {
            Overflow::Block | Overflow::Spill => Admission::Wait,
            // An at-most-once message does not wait for the spool.
            _ if !applicant.exceeds_share
                && self.shares.has_capacity(applicant.size, self.usage()) =>
            {
                Admission::Queue
            }
            Overflow::Reject => Admission::Finish(Outcome::Refused(Refusal::QueueFull)),
            _ if self.settings.is_protected(&applicant.message.envelope) => Admission::Wait,
            Overflow::DropOldest => Admission::Displace(applicant.size),
            Overflow::DropNewest => Admission::Finish(Outcome::Dropped(DropCause::QueueFull)),
        }
    }

    /// Decides on a request. It passes the spool, and has slots of its own.
    fn admit_request(&self, request: &PendingMessage, is_held: bool) -> Admission {
        let refusal = Admission::Finish(Outcome::Refused(Refusal::QueueFull));
        if is_held {
            // It must not keep the one-way messages behind it from the spool.
            let is_in_the_way =
                self.settings.spool.while_stopped && self.sources.has_reliable_backlog();
            return if is_in_the_way {
                refusal
            } else {
                Admission::Wait
            };
        }
        let open = self.open_requests.messages;
        let bytes = self.usage().bytes + request.size + ENTRY_OVERHEAD;
        let fits = open < self.shares.slots() && (open == 0 || bytes <= self.settings.buffer_bytes);
        if fits || request.verdict.is_some() {
            return Admission::Queue;
        }
        match self.settings.overflow {
            Overflow::Block | Overflow::Spill => Admission::Wait,
            Overflow::Reject => refusal,
            Overflow::DropNewest | Overflow::DropOldest => {
                Admission::Finish(Outcome::Dropped(DropCause::QueueFull))
            }
        }
    }

    /// Decides on a best-effort message that cannot be queued, on a route that spools the others.
    /// It passes a backlog. Otherwise it waits, unless that would keep the others from the spool.
    fn pass_backlog(&self, applicant: Applicant<'_>, now: Instant) -> Admission {
        let Applicant { message, size, .. } = applicant;
        let has_rows = self.backlog.messages() > 0 || !self.spool.is_drained();
        let is_running = self.is_connected() && !self.is_stopped();
        // The messages behind a part are still in the splitter, and may need the spool.
        let is_in_the_way = self.sources.has_reliable_backlog()
            || (message.envelope.is_part && (has_rows || !is_running));
        if (is_in_the_way || has_rows)
            && self
                .shares
                .can_pass(message.sender.at_most_once(), size, self.usage())
        {
            return Admission::Pass;
        }
        let may_get_room =
            is_running && !self.is_behind(now) && now < message.envelope.received_at + SPOOL_AFTER;
        if is_in_the_way && !may_get_room {
            return Admission::Finish(Outcome::Dropped(DropCause::QueueFull));
        }
        if applicant.exceeds_share {
            Admission::PassTurn
        } else {
            Admission::Wait
        }
    }

    /// Returns whether the route is stopped for a source with these options.
    pub(super) fn holds_back(&self, options: SourceOptions) -> bool {
        self.is_stopped() && !options.replay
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
        self.track_value(&mut message, now);
        let verdict = message.verdict.take();
        let passes = matches!(admission, Admission::Pass);
        // Such a message does not wait for the reliable ones of its sender that are in memory either.
        let may_pass = self
            .settings
            .spool
            .lets_pass(message.guarantee(&self.settings));
        if may_pass && (passes || self.is_behind(now)) {
            message.sender = message.sender.at_most_once();
        }
        let index = self.insert(message, Some(id), self.spool.next_seq(), now);
        if !matches!(admission, Admission::Spill(_)) {
            self.spool.bypass();
        }
        match (admission, verdict) {
            (Admission::Finish(outcome), _) => self.finish(index, outcome, now),
            (_, Some(verdict)) => {
                let (outcome, reason) = *verdict;
                if let OutcomeClass::Rejected(cause) = classify(&outcome)
                    && cause != DropCause::QueueFull
                {
                    self.reject(index, outcome, cause, reason, now);
                } else {
                    self.finish(index, outcome, now);
                }
            }
            (Admission::Spill(reason), None) => {
                if !self.sources.options(id).when_slow.follows_plan() {
                    self.backlog.use_shared_row();
                }
                if reason == SpoolReason::Shutdown {
                    self.entries[index].limit_stored_lifetime(now);
                }
                self.spill(index, reason);
            }
            (Admission::Pass, None) => {
                self.entries[index].has_passed_backlog = true;
                self.shares.add_passed(self.entries[index].size);
                self.enqueue_new(index, now);
            }
            (
                Admission::Queue | Admission::Wait | Admission::PassTurn | Admission::Displace(_),
                None,
            ) => {
                self.has_unspooled_entries = true;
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
            if self.settings.is_protected(&self.entries[index].envelope) {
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
        if self.is_behind(now) || !self.spool.is_drained() {
            message.sender = message.sender.at_most_once();
        }
        let id = self.sources.add(SourceOptions::default());
        let index = self.insert(message, Some(id), self.spool.next_seq(), now);
        self.spool.bypass();
        let entry = &mut self.entries[index];
        // Such a sink would send the requests of one key one at a time.
        entry.key = if self.sink.is_one_per_key {
            !entry.seq
        } else {
            !entry.key
        };
        entry.timeout_at = Some(deadline);
        self.may_expire = true;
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

    /// Counts the outcome of an admitted request.
    pub(crate) fn finish_request(
        &mut self,
        message: &PendingMessage,
        outcome: &Outcome,
        now: Instant,
    ) {
        self.open_requests.remove(message.size);
        self.counters.finish(
            1,
            message.envelope.payload.len() as u64,
            outcome,
            MessageKind::Other,
        );
        self.latency.record(message.envelope.received_at, now);
    }
}
