//! The parts of the state machine that only a forwarding engine uses.
//!
//! Such an engine has no spool, retry delays or dead letters, so all queued messages are in
//! `ready`.

use std::sync::Arc;

use tokio::time::Instant;

use super::admit::Admission;
use super::{Entry, PendingMessage, RouteCore, SourceId, SourceOptions, State};
use crate::engine::settings::Overflow;
use crate::engine::{
    AckAction, ConnectionState, DeliveryId, DiscardedMessages, ForwardHeader, ForwardedItem,
};
use crate::message::outcome::{DropCause, Outcome, Refusal};

impl RouteCore {
    pub(super) fn forward_admission(
        &mut self,
        options: SourceOptions,
        size: usize,
        now: Instant,
    ) -> Admission {
        // The route on shard 0 spools such a source's messages even while it is full or paused, so
        // they get space that the waiting messages of other sources cannot occupy.
        let has_reserve = options.spool_when_slow
            && self.entries.len() / 2 < self.settings.buffer_messages
            && (self.bytes + size) / 2 <= self.settings.buffer_bytes;
        let overflow = self.settings.overflow;
        match overflow {
            _ if options.replay => Admission::Queue,
            _ if self.paused => Admission::Wait,
            _ if has_reserve || self.has_capacity(size) => Admission::Queue,
            _ if self.is_connected() => Admission::Wait,
            Overflow::Block | Overflow::Spill => Admission::Wait,
            Overflow::Reject => Admission::Finish(Outcome::Refused(Refusal::QueueFull)),
            Overflow::DropOldest if self.drop_oldest(size, now) => Admission::Queue,
            Overflow::DropNewest | Overflow::DropOldest => {
                Admission::Finish(Outcome::Dropped(DropCause::QueueFull))
            }
        }
    }

    pub(super) fn admit_forwarded(
        &mut self,
        id: SourceId,
        mut message: PendingMessage,
        admission: Admission,
        now: Instant,
    ) {
        let requests = self.settings.requests;
        message.deadline = requests.map(|limits| message.envelope.received_at + limits.timeout);
        let (verdict, seq) = (message.verdict.take(), self.take_seq(false));
        let index = self.insert(message, Some(id), seq, now);
        let entry = &mut self.entries[index];
        (entry.verdict, entry.is_replay) = (verdict, self.sources[id].options.replay);
        match admission {
            Admission::Finish(outcome) => self.finish(index, outcome, now),
            Admission::Wait | Admission::Queue | Admission::Spill { .. } => {
                self.enqueue(index, now);
            }
        }
    }

    /// Records messages that have ended without a result from the route on shard 0.
    pub(super) fn forward_count(&mut self, count: u64, payload_bytes: u64, ended: &Outcome) {
        for notice in &mut self.notices {
            if let ForwardedItem::Discarded(discarded) = notice
                && discarded.outcome == *ended
            {
                discarded.messages += count;
                discarded.bytes += payload_bytes;
                return;
            }
        }
        let discarded = DiscardedMessages {
            outcome: ended.clone(),
            messages: count,
            bytes: payload_bytes,
        };
        self.notices.push(ForwardedItem::Discarded(discarded));
    }

    pub(crate) fn lost_unforwarded(&self) -> u64 {
        let lost = self.notices.iter().map(|notice| match notice {
            ForwardedItem::Discarded(discarded) => match discarded.outcome {
                Outcome::Dropped(DropCause::Shutdown) | Outcome::Indeterminate => {
                    discarded.messages
                }
                _ => 0,
            },
            ForwardedItem::Message(..) | ForwardedItem::SpoolWhenSlow(_) => 0,
        });
        lost.sum()
    }

    /// Extends `spool_when_slow` to the messages that a source already has in flight.
    pub(super) fn forward_options(&mut self, id: SourceId) {
        let source = &self.sources[id];
        if source.entries == 0 || !source.options.spool_when_slow {
            return;
        }
        let is_in_flight = |entry: &&Entry| {
            matches!(entry.state, State::InFlight { .. })
                && entry.source.is_some_and(|(source, _)| source == id)
        };
        let mut entries = self.entries.iter().map(|(_, entry)| entry);
        if let Some(entry) = entries.find(is_in_flight) {
            let notice = ForwardedItem::SpoolWhenSlow(Arc::clone(&entry.envelope));
            self.notices.push(notice);
        }
    }

    pub(crate) fn has_forwarded(&self) -> bool {
        self.settings.forwards && !(self.ready.is_empty() && self.notices.is_empty())
    }

    pub(crate) fn take_forwarded(
        &mut self,
        out: &mut Vec<ForwardedItem>,
        max: usize,
        now: Instant,
    ) {
        out.append(&mut self.notices);
        let end = out.len().saturating_add(max);
        while out.len() < end
            && let Some((_, index)) = self.ready.front()
        {
            if self.may_expire && self.expire(index, now) {
                continue;
            }
            self.ready.pop_front();
            let serial = self.next_serial;
            self.next_serial += 1;
            self.in_flight += 1;
            let entry = &mut self.entries[index];
            entry.state = State::InFlight {
                serial,
                epoch: self.epoch,
                dedup_id: None,
            };
            let source = entry.source.map(|(id, _)| &self.sources[id]);
            let header = ForwardHeader {
                id: DeliveryId { serial, index },
                rejection: match entry.verdict.as_deref() {
                    Some((Outcome::Dropped(cause), reason)) => Some((*cause, reason.clone())),
                    Some(_) | None => None,
                },
                is_replay: entry.is_replay,
                spool_when_slow: source.is_some_and(|source| source.options.spool_when_slow),
            };
            out.push(ForwardedItem::Message(header, Arc::clone(&entry.envelope)));
        }
    }

    pub(crate) fn complete_forwarded(
        &mut self,
        id: DeliveryId,
        action: AckAction,
        outcome: Outcome,
        now: Instant,
    ) {
        if self.is_pending(id) {
            self.leave_sink(id.index, false, now);
            self.note_progress();
            self.acknowledge(id.index, action, outcome, now);
            self.remove(id.index);
        }
    }

    pub(crate) fn refuse_forwarded(&mut self, now: Instant) {
        let has_publisher = |entry: &Entry| entry.envelope.redeliverable && !entry.is_replay;
        for index in self.select(|entry| entry.state == State::Queued && has_publisher(entry)) {
            self.dequeue(index, now);
            self.finish(index, Outcome::Refused(Refusal::QueueFull), now);
        }
    }

    pub(crate) fn set_forward_state(&mut self, connection: ConnectionState, now: Instant) {
        let mut sink = self.sink.clone();
        sink.connection = connection;
        self.set_sink(sink, now);
    }

    pub(crate) fn requeue_forwarded(&mut self, may_have_arrived: bool, now: Instant) {
        let in_flight = self.select(|entry| matches!(entry.state, State::InFlight { .. }));
        for index in in_flight.into_iter().rev() {
            self.leave_sink(index, false, now);
            let entry = &self.entries[index];
            if may_have_arrived && self.is_expendable(&entry.envelope) {
                self.finish(index, Outcome::Indeterminate, now);
            } else if entry.recalled {
                self.finish(index, Outcome::Unavailable, now);
            } else {
                self.enqueue(index, now);
            }
        }
    }
}
