//! Queues copies that come from a route.
//!
//! Unlike a publishing client, a route can wait. A responsive subscriber slows the route down
//! once its queue is half full, and loses nothing. A subscriber that is offline or stalled delays
//! nobody: when its queue is full, the copy is left with the route.

use super::{Client, Enqueued, MessageCopy, Outbound, Pushed, Token};
use crate::codec::QoS;
use crate::config::QueueFull;
use crate::router::{Placement, Recipient, Tracker};

impl Outbound {
    /// Queues a routed copy and records the result in `tracker`.
    pub(in crate::session) fn push_routed(
        &mut self,
        mut copy: MessageCopy,
        tracker: &Tracker<'_>,
        recipient: Recipient,
        persistent: bool,
    ) -> Pushed {
        let (qos0, cost) = (copy.qos == QoS::AtMostOnce, copy.message.cost());
        let offline = self.client != Client::Here;
        let queues_offline = persistent && (!qos0 || self.limits.qos0_offline);
        if self.is_over() || (offline && !queues_offline) {
            self.metrics
                .qos0_away
                .add(u64::from(qos0 && !tracker.backpressure));
            self.route_waits = true;
            return Pushed::DROPPED;
        }
        let placement = match qos0 {
            false if persistent => Placement::Stored,
            false if tracker.confirm => Placement::Confirming,
            false | true => Placement::Sent,
        };
        let backpressure = tracker.backpressure || (!qos0 && self.limits.full == QueueFull::Block);
        let tight = !self.has_room(copy.qos, cost);
        let delays = tight && backpressure && self.is_responsive();
        let body = loop {
            // The route's in-flight limit bounds the copies that delay it.
            let overflows = delays && !self.is_overfull;
            let admitted = if qos0 {
                overflows || !tight || self.qos0_bytes + cost <= self.limits.write_buffer_bytes
            } else {
                self.blocked.is_empty() && (overflows || self.fits(cost))
            };
            if admitted && let Some(body) = self.share.take(&copy.message) {
                break Some(body);
            }
            let now = copy.message.received_at();
            if qos0 || !((admitted && self.squeeze()) || self.drop_expired(now)) {
                break None;
            }
        };
        let evicts = match self.limits.full {
            _ if qos0 => !backpressure,
            QueueFull::DropNewest | QueueFull::Block => false,
            QueueFull::DropOldest | QueueFull::DropOldestQos0First | QueueFull::EndSession => true,
        };
        if body.is_none() && !evicts {
            tracker.record(Placement::Full);
            self.route_waits = true;
            return Pushed::DROPPED;
        }
        if placement == Placement::Confirming {
            copy.ticket = Some(tracker.confirmation(recipient, delays));
        } else if delays {
            copy.ticket = Some(tracker.delay());
        }
        if self.stalled {
            copy.mark_overdue();
        }
        let Some(body) = body else {
            let pushed = self.push(copy, None);
            tracker.record(match pushed.enqueued {
                Enqueued::Room | Enqueued::Tight => placement,
                Enqueued::Dropped | Enqueued::EndSession => Placement::Dropped,
            });
            return pushed;
        };
        tracker.record(placement);
        copy.body = body;
        let kept = if qos0 {
            self.qos0_bytes += cost;
            self.qos0.push_back(copy);
            Token::KEPT
        } else {
            self.append(copy)
        };
        self.pushed(
            if tight {
                Enqueued::Tight
            } else {
                Enqueued::Room
            },
            kept,
        )
    }

    /// Returns whether a client is connected and makes progress.
    pub(crate) fn is_responsive(&self) -> bool {
        self.client == Client::Here && !self.stalled
    }

    /// Stops routes from waiting for this client until [`resume`](Self::resume).
    pub(crate) fn stall(&mut self) {
        // Each stall lets the route add another window of copies beyond the limits.
        self.is_overfull |= self.held / 2 > self.limits.messages
            || self.held_bytes / 2 > self.limits.bytes
            || self.qos0_bytes / 2 > self.limits.write_buffer_bytes;
        self.stalled = true;
        let queued = self.waiting.here_mut().chain(&mut self.qos0);
        let sent = self.unfinished.iter_mut().map(|row| &mut row.copy);
        queued.chain(sent).for_each(MessageCopy::mark_overdue);
    }

    /// Records that a stalled client makes progress again.
    pub(crate) fn resume(&mut self) {
        self.stalled = false;
    }

    /// Returns true, once, when the queue has room for a routed copy that it turned back.
    pub(crate) fn take_room_for_routes(&mut self) -> bool {
        let has_room = (self.route_waits || self.is_overfull)
            && self.has_room(QoS::AtMostOnce, 0)
            && self.has_room(QoS::AtLeastOnce, 0);
        self.is_overfull &= !has_room;
        has_room && std::mem::take(&mut self.route_waits)
    }
}
