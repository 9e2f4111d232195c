//! Queues copies that come from a route.
//!
//! Unlike a publishing client, a route can wait. A responsive subscriber applies backpressure to
//! the route once its queue is half full, and loses nothing. An offline or stalled subscriber
//! applies none: when its queue is full, the copy is rejected and stays with the route.

use super::{ClientState, EnqueueResult, JournalToken, MessageCopy, OutboundQueue, PushResult};
use crate::broker::settlement::{FanOutTracker, QueueOutcome, Recipient};
use crate::codec::QoS;
use crate::config::QueueFull;

impl OutboundQueue {
    /// Queues a routed copy and records the result in `tracker`.
    pub(in crate::broker::session) fn push_routed(
        &mut self,
        mut copy: MessageCopy,
        tracker: &FanOutTracker<'_>,
        recipient: Recipient,
        persistent: bool,
    ) -> PushResult {
        let qos0 = copy.qos == QoS::AtMostOnce;
        let cost = copy.message.cost();
        let offline = self.client != ClientState::Online;
        let queues_offline = persistent && (!qos0 || self.limits.qos0_offline);
        if self.has_ended() || (offline && !queues_offline) {
            self.metrics
                .qos0_offline
                .add(u64::from(qos0 && !tracker.backpressure));
            self.is_route_waiting = true;
            return PushResult::DROPPED;
        }
        if tracker.defers(recipient, || self.counts_as_subscriber()) {
            return PushResult::DROPPED;
        }
        let placement = match qos0 {
            false if persistent => QueueOutcome::Stored,
            false if tracker.confirm => QueueOutcome::Confirming,
            false | true => QueueOutcome::Sent,
        };
        let backpressure = tracker.backpressure || (!qos0 && self.limits.full == QueueFull::Block);
        let congested = !self.has_room(copy.qos, cost);
        let delays = congested && backpressure && self.is_responsive();
        // The route does not retry a message that is queued for one of the session's subscriptions,
        // so the copies for the others must fit too.
        let follows_copy = tracker.last_queued.get() == Some(recipient);
        let is_reserved = loop {
            // A copy that delays its route may exceed the queue limits, because the route's
            // in-flight limit bounds the number of such copies.
            let may_exceed_limits = delays && !self.is_overfull;
            if qos0 {
                let is_admitted = may_exceed_limits || !congested || self.fits_qos0(cost);
                if is_admitted && let Some(reserved) = self.try_reserve(&copy) {
                    copy.payload_reservation = reserved;
                    break true;
                }
                break false;
            }
            if self.blocked.is_empty() {
                let fits = follows_copy || self.fits(cost);
                if (fits || may_exceed_limits) && self.reserve_or_spill(&mut copy) {
                    break true;
                }
                if fits && self.overdraw(&mut copy, tracker.confirm) {
                    break true;
                }
            }
            if !self.drop_expired(copy.message.received_at()) {
                break false;
            }
        };
        let evicts = match self.limits.full {
            _ if qos0 => !backpressure,
            QueueFull::DropNewest | QueueFull::Block => false,
            QueueFull::DropOldest | QueueFull::DropOldestQos0First | QueueFull::EndSession => true,
        };
        if !is_reserved && !evicts {
            self.record_full();
            tracker.record(QueueOutcome::Full);
            self.is_route_waiting = true;
            // The route does not retry a retained message.
            let dropped = self.reject(copy);
            return self.pushed(dropped, JournalToken::COMMITTED);
        }
        if placement == QueueOutcome::Confirming {
            copy.ticket = Some(tracker.confirmation(recipient, delays));
        } else if delays && !copy.lacks_memory {
            copy.ticket = Some(tracker.delay());
        }
        if self.stalled {
            copy.mark_overdue();
        }
        if !is_reserved {
            let pushed = self.push(copy, None);
            tracker.record(match pushed.enqueued {
                EnqueueResult::Queued | EnqueueResult::Congested | EnqueueResult::AwaitsStore => {
                    placement
                }
                EnqueueResult::Dropped | EnqueueResult::EndSession => QueueOutcome::Dropped,
            });
            return pushed;
        }
        tracker.record(placement);
        let commit = if qos0 {
            self.qos0_bytes += cost;
            self.qos0.push_back(copy);
            JournalToken::COMMITTED
        } else {
            tracker.last_queued.set(Some(recipient));
            self.append(copy)
        };
        self.pushed(
            if congested {
                EnqueueResult::Congested
            } else {
                EnqueueResult::Queued
            },
            commit,
        )
    }

    /// Returns whether the session satisfies a message that waits for a subscriber. If not, the client's
    /// return ends that wait.
    pub(crate) fn counts_as_subscriber(&mut self) -> bool {
        let counts = self.client == ClientState::Online || self.limits.counts_while_offline;
        self.is_route_waiting |= !counts;
        counts
    }

    /// Returns whether a client is connected and makes progress.
    pub(crate) fn is_responsive(&self) -> bool {
        self.client == ClientState::Online && !self.stalled
    }

    /// Stops routes from waiting for this client until [`resume`](Self::resume).
    pub(crate) fn stall(&mut self) {
        // Each stall lets the route add another window of copies beyond the limits.
        self.is_overfull |= self.unacked / 2 > self.limits.messages
            || self.unacked_bytes / 2 > self.limits.bytes
            || self.qos0_bytes / 2 > self.limits.write_buffer_bytes;
        self.stalled = true;
        let queued = self.unsent.in_memory_mut().chain(&mut *self.qos0);
        let sent = self.unfinished.iter_mut().map(|entry| &mut entry.copy);
        queued.chain(sent).for_each(MessageCopy::mark_overdue);
        self.spill_unread();
    }

    /// Records that a stalled client makes progress again.
    pub(crate) fn resume(&mut self) {
        self.stalled = false;
    }

    /// Returns true, once, when the queue has space for a routed copy that it rejected.
    pub(crate) fn take_room_for_routes(&mut self) -> bool {
        let has_room = (self.is_route_waiting || self.is_overfull)
            && self.has_room(QoS::AtMostOnce, 0)
            && self.has_room(QoS::AtLeastOnce, 0);
        self.is_overfull &= !has_room;
        has_room && std::mem::take(&mut self.is_route_waiting)
    }
}
