//! The queue, and the source that consumes it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;

use super::{BrokerState, Consumer, Fault, Kind, Message, World};
use crate::engine::state::PendingMessage;
use crate::engine::tests::simulation::history::{Event, MessageNo, Settlement, SourceEvent};
use crate::message::reserved::PEER_NAME_HEADER;
use crate::{
    AckAction, DropCause, Envelope, Outcome, Principal, SessionRef, SourceMode, Topic, WEIDA,
};

impl World {
    pub(super) fn publish(&mut self) {
        for _ in 0..self.random.random_range(1..8) {
            let (kind, may_expire) = match self.random.random_range(0..150) {
                0..2 => (Kind::Unconvertible, false),
                2..5 => (Kind::Malformed, false),
                5 => (Kind::Poison, false),
                6..9 => (Kind::Normal, true),
                9..13 if self.is_broker => (Kind::Unexplained, false),
                13..19 if self.is_default => (Kind::Filtered, false),
                _ => (Kind::Normal, false),
            };
            let key = self.random.random_range(0..self.keys + 2).saturating_sub(2);
            // One key has only such messages, and the others have some.
            let is_at_most_once = self.is_default
                && kind == Kind::Normal
                && (key == 2 || self.random.random_bool(0.15));
            self.enqueue(key, kind, may_expire, is_at_most_once);
        }
    }

    /// Publishes a good message for each key with a waiting one that needs it as evidence.
    pub(super) fn publish_behind_waiting(&mut self) {
        for key in 0..self.keys {
            let needs_evidence = |message: &Message| message.key == key && message.needs_evidence;
            if self.consumers[key] == Consumer::Present && self.messages.iter().any(needs_evidence)
            {
                self.enqueue(key, Kind::Normal, false, false);
            }
        }
    }

    fn enqueue(&mut self, key: usize, kind: Kind, may_expire: bool, is_at_most_once: bool) {
        // Most topics belong to one sender.
        let sender = if self.senders > 1 && self.random.random_bool(0.2) {
            self.random.random_range(0..self.senders)
        } else {
            key % self.senders
        };
        self.messages.push(Message {
            key,
            sender,
            is_at_most_once,
            kind,
            may_expire,
            ..Message::default()
        });
        let is_convertible = kind != Kind::Unconvertible;
        self.record(Event::Source(SourceEvent::Published {
            key,
            sender: self
                .site_of(key)
                .map_or(sender, |site| 1 + usize::from(site == "x")),
            is_convertible,
            is_filtered: kind == Kind::Filtered,
            is_at_most_once,
        }));
    }

    fn site_of(&self, key: usize) -> Option<&'static str> {
        self.sites.get(key).copied().flatten()
    }

    fn unacked(&self) -> usize {
        let messages = self.messages.iter();
        messages
            .filter(|message| message.broker_state == BrokerState::Unacked)
            .count()
    }

    pub(super) fn run_source(&mut self) {
        self.receive_acks();
        if self.core.is_suspended() && self.is_source_a_queue() && self.recalled_at.is_none() {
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
            sender,
            kind,
            may_expire,
            is_at_most_once,
            ..
        } = self.messages[message];
        let topic = Topic::new(&WEIDA, key.to_string());
        let mut envelope = Envelope::new(topic, copy.to_be_bytes().to_vec().into(), self.now);
        envelope.source_mode = if is_at_most_once {
            SourceMode::Unacknowledged
        } else {
            SourceMode::Redelivers
        };
        if is_at_most_once {
            self.messages[message].broker_state = BrokerState::Settled;
        }
        if self.senders > 1 {
            let is_wrong = self.fault == Some(Fault::SenderIsTheTopic);
            let login = if is_wrong { key } else { sender };
            envelope.session = Some(Arc::new(SessionRef {
                adapter: "mqtt",
                listener: "devices".into(),
                principal: Some(Principal::user(&login.to_string())),
                claims: None,
                client_id: "".into(),
                address: None,
            }));
        }
        let deliver_by = self.deadline.map(|timeout| self.now + timeout);
        if self.fault != Some(Fault::DeadlineIsIgnored) {
            envelope.deliver_by = deliver_by;
        }
        if let Some(site) = self.site_of(key) {
            envelope.stored_peer_id = Some(site.into());
            envelope.headers.push(PEER_NAME_HEADER, site).unwrap();
        }
        envelope.expires_at = may_expire.then(|| self.now + Duration::from_secs(1));
        let expires_at = envelope.expires_at.map(|at| at - self.started_at);
        self.record(Event::Source(SourceEvent::Offered {
            copy,
            message,
            expires_at,
            deliver_by: deliver_by.map(|at| at - self.started_at),
        }));
        let tag = (!is_at_most_once).then_some(copy as u64);
        let mut pending = PendingMessage::new(tag, envelope);
        let verdict = match kind {
            Kind::Unconvertible => Some(Outcome::Dropped(DropCause::BadPayload)),
            Kind::Filtered => Some(Outcome::Filtered),
            Kind::Normal | Kind::Malformed | Kind::Poison | Kind::Unexplained => None,
        };
        pending.verdict = verdict.map(|outcome| Box::new((outcome, "".into())));
        pending
    }

    /// Records the route's output to the source, and returns whether it has settled any copy.
    pub(super) fn poll_acks(&mut self) -> bool {
        let mut acks = Vec::new();
        self.core
            .sources
            .poll(self.source, &mut acks, &mut Vec::new());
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
            .recall(self.source, &mut VecDeque::new(), false, self.now);
        self.settle();
    }

    pub(super) fn reset_source(&mut self) {
        self.recall();
        self.core.remove_source(self.source, self.now);
        self.source = self.core.sources.add(self.options);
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
