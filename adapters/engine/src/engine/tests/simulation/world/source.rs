//! The queue, and the source that consumes it.

use std::collections::VecDeque;
use std::time::Duration;

use rand::Rng;

use super::{BrokerState, Consumer, Kind, Message, World};
use crate::engine::state::PendingMessage;
use crate::engine::tests::simulation::history::{Event, KEYS, MessageNo, Settlement, SourceEvent};
use crate::message::reserved::PEER_NAME_HEADER;
use crate::{AckAction, DropCause, Envelope, Outcome, Topic, WEIDA};

impl World {
    pub(super) fn publish(&mut self) {
        for _ in 0..self.random.random_range(1..8) {
            let (kind, may_expire) = match self.random.random_range(0..150) {
                0..2 => (Kind::Unconvertible, false),
                2..5 => (Kind::Malformed, false),
                5 => (Kind::Poison, false),
                6..9 => (Kind::Normal, true),
                9..13 if self.is_broker => (Kind::Unexplained, false),
                _ => (Kind::Normal, false),
            };
            let key = self.random.random_range(0..KEYS + 2).saturating_sub(2);
            self.enqueue(key, kind, may_expire);
        }
    }

    /// Publishes a good message for each key with a waiting one that needs it as evidence.
    pub(super) fn publish_behind_waiting(&mut self) {
        for key in 0..KEYS {
            let needs_evidence = |message: &Message| message.key == key && message.needs_evidence;
            if self.consumers[key] == Consumer::Present && self.messages.iter().any(needs_evidence)
            {
                self.enqueue(key, Kind::Normal, false);
            }
        }
    }

    fn enqueue(&mut self, key: usize, kind: Kind, may_expire: bool) {
        self.messages.push(Message {
            key,
            kind,
            may_expire,
            ..Message::default()
        });
        let is_convertible = kind != Kind::Unconvertible;
        self.record(Event::Source(SourceEvent::Published {
            key,
            is_convertible,
        }));
    }

    fn unacked(&self) -> usize {
        let messages = self.messages.iter();
        messages
            .filter(|message| message.broker_state == BrokerState::Unacked)
            .count()
    }

    pub(super) fn run_source(&mut self) {
        self.receive_acks();
        // A source with `spool_when_slow` models a session at an MQTT broker, which cannot stop
        // consuming.
        if self.core.is_suspended() && !self.options.spool_when_slow && self.recalled_at.is_none() {
            self.recalled_at = Some(self.now);
            self.recall();
            self.receive_acks();
        }
        if let Some(at) = self.recalled_at {
            if self.unacked() > 0 && self.now < at + Duration::from_secs(2) {
                return;
            }
            self.reset_source();
            if self.core.is_suspended() {
                return;
            }
            self.recalled_at = None;
        }
        let credit = self.prefetch.saturating_sub(self.unacked());
        let mut batch = VecDeque::new();
        for message in 0..self.messages.len() {
            if batch.len() < credit && self.messages[message].broker_state == BrokerState::Ready {
                batch.push_back(self.offer(message));
            }
        }
        if !batch.is_empty() {
            self.core
                .append_to_backlog(self.source, &mut batch, self.now);
            self.settle();
        }
    }

    /// Makes a new copy of a message. Its payload is its number, so that observers can identify it.
    fn offer(&mut self, message: MessageNo) -> PendingMessage {
        let copy = self.copies.len();
        self.copies.push(message);
        self.messages[message].broker_state = BrokerState::Unacked;
        let Message {
            key,
            kind,
            may_expire,
            ..
        } = self.messages[message];
        let topic = Topic::new(&WEIDA, ["a", "b", "c"][key]);
        let mut envelope = Envelope::new(topic, copy.to_be_bytes().to_vec().into(), self.now);
        envelope.redeliverable = true;
        if let Some(site) = self.sites[key] {
            envelope.stored_peer_id = Some(site.into());
            envelope.headers.push(PEER_NAME_HEADER, site).unwrap();
        }
        envelope.expires_at = may_expire.then(|| self.now + Duration::from_secs(1));
        let expires_at = envelope.expires_at.map(|at| at - self.started_at);
        self.record(Event::Source(SourceEvent::Offered {
            copy,
            message,
            expires_at,
        }));
        let mut pending = PendingMessage::new(Some(copy as u64), envelope);
        let verdict = (Outcome::Dropped(DropCause::BadPayload), "".into());
        pending.verdict = (kind == Kind::Unconvertible).then(|| Box::new(verdict));
        pending
    }

    /// Records the route's output to the source, and returns whether it has settled any copy.
    pub(super) fn poll_acks(&mut self) -> bool {
        let mut acks = Vec::new();
        self.core
            .poll_source(self.source, &mut acks, &mut Vec::new());
        for ack in &acks {
            let settlement = match (ack.action, &ack.outcome) {
                (AckAction::Requeue, _) => Settlement::Returned,
                (AckAction::Reject, Outcome::DeadLettered(cause)) => Settlement::Rejected(*cause),
                (AckAction::Reject, _) => Settlement::Expired,
                (AckAction::Acknowledge, Outcome::Dropped(_)) => Settlement::Dropped,
                (AckAction::Acknowledge, _) => Settlement::Acknowledged,
            };
            let copy = usize::try_from(ack.tag).unwrap();
            self.record(Event::Source(SourceEvent::Settled(copy, settlement)));
        }
        if self.core.is_suspended() && !self.is_asked_to_stop {
            self.record(Event::Source(SourceEvent::AskedToStop));
        }
        self.is_asked_to_stop = self.core.is_suspended();
        let has_settled = !acks.is_empty();
        self.acks.append(&mut acks);
        has_settled
    }

    pub(super) fn receive_acks(&mut self) {
        for ack in self.acks.drain(..) {
            let message = &mut self.messages[self.copies[usize::try_from(ack.tag).unwrap()]];
            message.broker_state = match ack.action {
                AckAction::Requeue => BrokerState::Returned,
                AckAction::Acknowledge | AckAction::Reject => BrokerState::Settled,
            };
            if ack.action == AckAction::Reject {
                message.is_done = true;
                message.needs_evidence = false;
            }
        }
    }

    fn recall(&mut self) {
        self.record(Event::Source(SourceEvent::Cancelled));
        self.core
            .recall(self.source, &mut VecDeque::new(), self.now);
        self.settle();
    }

    pub(super) fn reset_source(&mut self) {
        self.recall();
        self.core.remove_source(self.source, self.now);
        self.source = self.core.add_source(self.options);
        self.close_consumer();
    }

    pub(super) fn close_consumer(&mut self) {
        self.record(Event::Source(SourceEvent::Closed));
        self.acks.clear();
        for message in &mut self.messages {
            if message.broker_state != BrokerState::Settled {
                message.broker_state = BrokerState::Ready;
            }
        }
    }
}
