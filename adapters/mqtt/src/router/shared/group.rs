//! One shared subscription: who takes the next message. [mqtt 5.5]

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::member::{Ready, is_connected, is_too_large, offer};
use super::{Line, ShareTerms};
use crate::codec::{QoS, TopicFilter};
use crate::config::{Reassign, ShareStrategy};
use crate::metrics::ListenerMetrics;
use crate::router::{Message, Placement, Publication, Recipient, Subscription, Ticket, Tracker};
use crate::session::{Keeper, MessageCopy, Session, Token};
use crate::store::keys::{Lane, StoredKey};

/// Members whose load is compared for one message; of more, the next ones in turn.
const COMPARED: usize = 8;
/// Messages that a member may not have and that it looks behind for others.
const PASSED_OVER: usize = 64;

/// The members of one share name and filter, and what waits for one of them.
#[derive(Debug)]
pub(crate) struct ShareGroup {
    /// Names it in the trie; never reused.
    number: u64,
    /// What topics are matched against, without the share name.
    pattern: Box<[u8]>,
    strategy: ShareStrategy,
    reassign: Reassign,
    hasher: RandomState,
    metrics: Arc<ListenerMetrics>,
    /// Names what waits in the store.
    stored: StoredKey,
    state: Mutex<State>,
    /// Something waits; a member that has room looks here before it locks.
    waits: AtomicBool,
}

#[derive(Debug)]
struct State {
    members: Vec<Subscription>,
    /// The member whose turn it is.
    next: usize,
    line: Line,
    /// A routed message was turned back because the line was full.
    route_waits: bool,
}

/// What became of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handed {
    /// This session has it.
    To(u64),
    /// It waits for a member with room.
    Waits,
    /// A bound cost it.
    Dropped,
    /// It exceeds the Maximum Packet Size of every connected member.
    TooLarge,
    /// No member could ever have it now.
    Nobody,
}

impl ShareGroup {
    pub(super) fn new(filter: &TopicFilter, terms: &ShareTerms) -> Self {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let stored = StoredKey::shared(&terms.group, filter.as_bytes());
        let keeper = Keeper::new(Arc::clone(&terms.journal), Some(Lane::Shared(stored)));
        Self {
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            pattern: filter.pattern().into(),
            strategy: terms.strategy,
            reassign: terms.reassign,
            hasher: RandomState::new(),
            metrics: Arc::clone(&terms.metrics),
            state: Mutex::new(State {
                members: Vec::new(),
                next: 0,
                line: Line::new(terms, keeper),
                route_waits: false,
            }),
            stored,
            waits: AtomicBool::new(false),
        }
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) const fn pattern(&self) -> &[u8] {
        &self.pattern
    }

    /// Names its rows in the store.
    pub(crate) const fn stored(&self) -> StoredKey {
        self.stored
    }

    /// Whether what waits here outlives the process.
    pub(in crate::router) fn keeps(&self) -> bool {
        outlives(&self.lock())
    }

    /// Takes what an earlier run of the process kept, in its order.
    pub(super) fn restore(self: &Arc<Self>, line: Vec<(u64, Arc<Message>)>) {
        let mut state = self.lock();
        for (number, message) in line {
            let qos = message.publish().qos;
            state.line.restore(MessageCopy {
                share: Some(Arc::clone(self)),
                lane: Some(Lane::Shared(self.stored)),
                seq: number,
                ..MessageCopy::new(message, qos)
            });
        }
        self.settle(&state);
    }

    /// Replaces how a session is a member; false when it is none.
    pub(super) fn replace(&self, subscription: &Subscription) -> bool {
        let mut state = self.lock();
        let number = subscription.session.number();
        let mut members = state.members.iter_mut();
        let known = members.find(|it| it.session.number() == number);
        known.map(|it| it.clone_from(subscription)).is_some()
    }

    pub(super) fn join(&self, subscription: Subscription) {
        self.lock().members.push(subscription);
    }

    /// Members that are left, or `None` when the session was none.
    pub(super) fn leave(&self, number: u64) -> Option<usize> {
        let mut state = self.lock();
        let at = state
            .members
            .iter()
            .position(|it| it.session.number() == number)?;
        state.members.remove(at);
        if at < state.next {
            state.next -= 1;
        }
        if state.members.is_empty() {
            while let Some(copy) = state.line.pop_front() {
                state.line.lose(copy);
            }
        }
        if !has_responsive_member(&state) {
            state.line.mark_overdue();
        }
        self.settle(&state);
        Some(state.members.len())
    }

    /// Gives a message to the member whose turn it is, or keeps it until one has room.
    pub(in crate::router) fn take(
        self: &Arc<Self>,
        message: &Arc<Message>,
        publication: &Publication<'_>,
    ) -> (Handed, Token) {
        let mut state = self.lock();
        match publication.tracker {
            Some(tracker) => self.take_routed(&mut state, message, publication, tracker),
            None => self.place(&mut state, message, publication, None),
        }
    }

    /// Takes a routed message, under the same rules as the queue of a session.
    fn take_routed(
        self: &Arc<Self>,
        state: &mut State,
        message: &Arc<Message>,
        publication: &Publication<'_>,
        tracker: &Tracker<'_>,
    ) -> (Handed, Token) {
        let recipient = Recipient::SharedGroup;
        let qos0 = message.publish().qos == QoS::AtMostOnce;
        // The line outlives connections if any member does.
        let mut members = state.members.iter();
        let placement = match qos0 {
            false if members.any(|member| member.session.is_persistent()) => Placement::Stored,
            false if tracker.confirm => Placement::Confirming,
            false | true => Placement::Sent,
        };
        // An evicted copy that the route still waits for would become a dead letter.
        let may_evict = !(placement == Placement::Confirming && tracker.backpressure);
        if !qos0 && state.line.rejects(message.cost(), may_evict) {
            tracker.record(Placement::Full);
            state.route_waits = true;
            return (Handed::Dropped, Token::KEPT);
        }
        let mut ticket = match placement {
            Placement::Confirming => Some(tracker.confirmation(recipient, false)),
            _ if !qos0 && tracker.backpressure && state.line.is_tight() => Some(tracker.delay()),
            _ => None,
        };
        if ticket.is_some() && !has_responsive_member(state) {
            ticket = ticket.and_then(Ticket::into_overdue);
        }
        let (handed, kept) = self.place(state, message, publication, ticket);
        match handed {
            Handed::To(_) | Handed::Waits => tracker.record(placement),
            Handed::Dropped => tracker.record(Placement::Dropped),
            Handed::TooLarge => tracker.confirmation(recipient, false).refused(),
            Handed::Nobody => {}
        }
        (handed, kept)
    }

    /// Stops routes from waiting for the line if no member is responsive.
    pub(super) fn release_routes(&self) {
        let mut state = self.lock();
        if !state.line.is_empty() && !has_responsive_member(&state) {
            state.line.mark_overdue();
        }
    }

    fn place(
        self: &Arc<Self>,
        state: &mut State,
        message: &Arc<Message>,
        publication: &Publication<'_>,
        ticket: Option<Ticket>,
    ) -> (Handed, Token) {
        let qos = message.publish().qos;
        let copy = MessageCopy {
            ticket,
            share: Some(Arc::clone(self)),
            ..MessageCopy::new(Arc::clone(message), qos)
        };
        let first = self.first(state, message, publication.origin);
        // What waits was here before; QoS 0 has no order with it.
        let mut copy = if state.line.is_empty() || qos == QoS::AtMostOnce {
            match offer(&state.members, first, copy, Ready::Now) {
                Ok((at, kept)) => return (self.handed(state, at), kept),
                Err(copy) => copy,
            }
        } else {
            copy
        };
        let waits = qos != QoS::AtMostOnce && publication.receivers.is_none();
        if is_too_large(&state.members, &copy) {
            self.metrics.too_large_for_peer.add(1);
            if let Some(ticket) = copy.ticket.take() {
                ticket.refused();
            }
            return (Handed::TooLarge, Token::KEPT);
        }
        if !waits {
            // It cannot wait here, so it waits at somebody who is connected.
            return match offer(&state.members, first, copy, Ready::Connected) {
                Ok((at, kept)) => (self.handed(state, at), kept),
                Err(copy) if is_connected(&state.members) => {
                    state.line.lose(copy);
                    (Handed::Dropped, Token::KEPT)
                }
                Err(_) => (Handed::Nobody, Token::KEPT),
            };
        }
        if state.members.is_empty() {
            return (Handed::Nobody, Token::KEPT);
        }
        let was_empty = state.line.is_empty();
        let mut members = state.members.iter();
        // What stands in front may be for others only, or there was no room in what all sessions may hold together. Then
        // nothing else would make this member look.
        let idle = members.find(|it| it.is_ready(&copy, Ready::Now));
        let idle = idle.map(|it| Arc::clone(&it.session));
        let outlives = outlives(state);
        let (taken, kept) = state.line.push_back(copy, outlives);
        self.waits.store(true, Ordering::Release);
        if was_empty {
            // A member that got room since it was asked may have looked before something waited.
            self.hand_on(state);
        }
        if let Some(idle) = idle.filter(|_| !state.line.is_empty()) {
            idle.waker().wake();
        }
        let handed = if taken {
            Handed::Waits
        } else {
            Handed::Dropped
        };
        (handed, kept)
    }

    /// Lets a member take what waits, as far as its window goes. True when it could have more, but all sessions together hold
    /// too much now.
    pub(super) fn draw(&self, session: &Session) -> bool {
        if !self.waits.load(Ordering::Acquire) {
            return false;
        }
        let mut state = self.lock();
        let number = session.number();
        let found = state
            .members
            .iter()
            .position(|it| it.session.number() == number);
        let Some(at) = found else { return false };
        let member = state.members[at].clone();
        // Messages it may not have stay for the others, in their order.
        let mut passed = Vec::new();
        let mut starved = false;
        while passed.len() < PASSED_OVER
            && let Some(copy) = state.line.pop_front()
        {
            match member.offer(copy, Ready::Now) {
                Ok(_) => {}
                Err(copy) if member.may_have(&copy) => {
                    starved = member.is_ready(&copy, Ready::Now);
                    state.line.put_back(copy);
                    break;
                }
                Err(copy) => passed.push(copy),
            }
        }
        for copy in passed.into_iter().rev() {
            state.line.put_back(copy);
        }
        self.settle(&state);
        if !state.line.is_tight() && std::mem::take(&mut state.route_waits) {
            session.notify_routes();
        }
        starved
    }

    /// Takes back what a session that ended did not finish, in its order.
    pub(crate) fn take_back(&self, copies: Vec<MessageCopy>) {
        let mut state = self.lock();
        let outlives = outlives(&state);
        for copy in copies.into_iter().rev() {
            state.line.push_front(copy, outlives);
        }
        self.hand_on(&mut state);
        drop(state);
        self.release_routes();
    }

    /// Whether others get a copy that a member was sent and did not acknowledge before its connection ended.
    pub(crate) fn takes_back(&self, copy: &MessageCopy) -> bool {
        self.reassign == Reassign::OnDisconnect && copy.qos == QoS::AtLeastOnce
    }

    /// Counts a message that a member had and nobody else may have.
    pub(crate) fn count_lost(&self) {
        self.lock().line.count_lost();
    }

    /// Gives what waits to whoever has room.
    fn hand_on(&self, state: &mut State) {
        while let Some(copy) = state.line.pop_front() {
            let first = self.first(state, &copy.message, None);
            match offer(&state.members, first, copy, Ready::Now) {
                Ok((at, _)) => {
                    self.handed(state, at);
                }
                Err(copy) if state.members.is_empty() => state.line.lose(copy),
                Err(copy) => {
                    state.line.put_back(copy);
                    break;
                }
            }
        }
        self.settle(state);
    }

    /// The member that is asked first.
    fn first(&self, state: &State, message: &Message, origin: Option<u64>) -> usize {
        let count = state.members.len().max(1);
        let hash = |hash: u64| usize::try_from(hash % count as u64).unwrap_or(0);
        match self.strategy {
            ShareStrategy::RoundRobin | ShareStrategy::Sticky => state.next % count,
            ShareStrategy::Random => hash(rand::random()),
            ShareStrategy::HashTopic => hash(self.hasher.hash_one(message.topic())),
            ShareStrategy::HashClient => hash(self.hasher.hash_one(origin)),
            ShareStrategy::LeastInflight => (0..state.members.len().min(COMPARED))
                .map(|step| (state.next + step) % count)
                .filter_map(|at| {
                    let load = state.members[at].session.outbound().load()?;
                    Some((load, at))
                })
                .min_by_key(|(load, _)| *load)
                .map_or(state.next % count, |(_, at)| at),
        }
    }

    fn handed(&self, state: &mut State, at: usize) -> Handed {
        state.next = match self.strategy {
            ShareStrategy::Sticky => at,
            _ => at + 1,
        };
        Handed::To(state.members[at].session.number())
    }

    /// Says whether something waits, before the lock is given back.
    fn settle(&self, state: &State) {
        self.waits.store(!state.line.is_empty(), Ordering::Release);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_responsive_member(state: &State) -> bool {
    let mut members = state.members.iter();
    members.any(|member| member.session.outbound().is_responsive())
}

/// Whether a member outlives the process, and what waits with it.
fn outlives(state: &State) -> bool {
    let mut members = state.members.iter();
    members.any(|member| member.session.keeper().keeps())
}
