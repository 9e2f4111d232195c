//! The queue of one session toward its client: two lanes of copies, both bounded. [mqtt 8.2]
//!
//! QoS 0 copies wait for the socket only and make room for newer ones; copies of QoS 1 and 2 wait for the window, or for
//! the client to come back, and are bounded together with those in flight. Control packets never come here.

mod away;
mod backlog;
mod room;
mod routed;

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::Instant;

use self::backlog::Backlog;
pub(crate) use self::backlog::{Entry, StoredCopy};
use super::budget::QueueShare;
use super::patience::{Patience, Place, Room};
use super::{Keeper, MessageCopy, Row, Token};
use crate::codec::{QoS, Version};
use crate::config::{QueueFull, QueueLimits};
use crate::metrics::ListenerMetrics;

/// Copies more than the gauges know of, at most, for a client that does not read.
const REPORT_EVERY: usize = 64;

/// The client that reads a queue now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader {
    /// QoS 1 and 2 copies it takes at once.
    pub(crate) window: usize,
    /// What it reads.
    pub(crate) version: Version,
    /// Its Maximum Packet Size.
    pub(crate) max_packet_bytes: usize,
}

/// What became of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Enqueued {
    /// It waits; there is much room.
    Room,
    /// It waits; the lane is more than half full, so a source that can pause should.
    Tight,
    /// It was dropped and counted.
    Dropped,
    /// The policy ends the session.
    EndSession,
}

/// What [`Outbound::push`] did.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pushed {
    pub(super) enqueued: Enqueued,
    /// When the copy is kept.
    pub(super) kept: Token,
    /// The driver must be woken.
    pub(super) wake: bool,
    /// There is little room, so at once.
    pub(super) urgent: bool,
}

impl Pushed {
    const DROPPED: Self = Self {
        enqueued: Enqueued::Dropped,
        kept: Token::KEPT,
        wake: false,
        urgent: false,
    };
}

/// What the driver may take at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pull {
    /// Bytes of copies, roughly; at least one is given when there is one.
    pub(crate) bytes: usize,
    /// Free places of the window.
    pub(crate) window: usize,
}

/// Both lanes of one session.
#[derive(Debug)]
pub(crate) struct Outbound {
    limits: QueueLimits,
    metrics: Arc<ListenerMetrics>,
    keeper: Keeper,
    qos0: VecDeque<MessageCopy>,
    qos0_bytes: usize,
    waiting: Backlog,
    /// Some of them are being read from the store.
    recalling: bool,
    /// When the first of those expires, or earlier.
    next_expiry: Option<Instant>,
    next_seq: u64,
    /// What the last connection left in flight, in the order it was sent.
    unfinished: VecDeque<Row>,
    /// Copies of QoS 1 and 2 that wait or are in flight.
    held: usize,
    held_bytes: usize,
    /// As much of that as the listener's gauges know.
    reported: (usize, usize),
    /// Copies for which there was no room and whose publishers wait for it; behind all others, at most as many. They are kept
    /// like those: a publisher whose QoS 2 message is known sends it no second time.
    blocked: VecDeque<(MessageCopy, Place)>,
    /// Both lanes' part of what all sessions may hold.
    share: QueueShare,
    reader: Option<Reader>,
    /// The driver was woken and did not look yet.
    signalled: bool,
    /// It was woken again because there was little room.
    urged: bool,
    client: Client,
    /// The session ends: nothing is taken in any more.
    over: bool,
    /// The client has stopped acknowledging or reading.
    stalled: bool,
    /// A routed copy was turned back, and its route waits for room.
    route_waits: bool,
    /// The queue held more than twice its limit at a stall. It enforces the limit until it drains.
    is_overfull: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Here,
    Away,
    /// There is no session any more.
    Gone,
}

impl Outbound {
    pub(crate) fn new(
        limits: QueueLimits,
        metrics: Arc<ListenerMetrics>,
        share: QueueShare,
        keeper: Keeper,
    ) -> Self {
        Self {
            limits,
            share,
            metrics,
            keeper,
            qos0: VecDeque::new(),
            qos0_bytes: 0,
            waiting: Backlog::new(limits.cache),
            recalling: false,
            next_expiry: None,
            next_seq: 0,
            unfinished: VecDeque::new(),
            held: 0,
            held_bytes: 0,
            reported: (0, 0),
            blocked: VecDeque::new(),
            reader: None,
            signalled: false,
            urged: false,
            client: Client::Here,
            over: false,
            stalled: false,
            route_waits: false,
            is_overfull: false,
        }
    }

    /// Takes a copy in, or applies the policy. With a `room` the publisher can wait.
    pub(super) fn push(&mut self, copy: MessageCopy, room: Option<&Room>) -> Pushed {
        match self.client {
            _ if self.over => return Pushed::DROPPED,
            Client::Here => {}
            Client::Away => {
                if copy.qos == QoS::AtMostOnce && !self.limits.qos0_offline {
                    self.metrics.qos0_away.add(1);
                    return Pushed::DROPPED;
                }
            }
            Client::Gone => return Pushed::DROPPED,
        }
        let (enqueued, kept) = match copy.qos {
            QoS::AtMostOnce => (self.push_qos0(copy), Token::KEPT),
            QoS::AtLeastOnce | QoS::ExactlyOnce => self.push_kept(copy, room),
        };
        self.pushed(enqueued, kept)
    }

    fn pushed(&mut self, enqueued: Enqueued, kept: Token) -> Pushed {
        if self.client != Client::Here || self.held >= self.reported.0 + REPORT_EVERY {
            self.report();
        }
        Pushed {
            enqueued,
            kept,
            wake: !std::mem::replace(&mut self.signalled, true),
            urgent: enqueued != Enqueued::Room && !std::mem::replace(&mut self.urged, true),
        }
    }

    /// Takes a copy in as it is, or gives it back: for whoever has others to ask, or can come again.
    pub(super) fn accept(&mut self, mut copy: MessageCopy) -> Result<Pushed, MessageCopy> {
        if self.over || self.reader.is_none() {
            return Err(copy);
        }
        let qos0 = copy.qos == QoS::AtMostOnce;
        let fits = self.blocked.is_empty() && self.fits(copy.message.cost());
        if !qos0 && !fits {
            return Err(copy);
        }
        let Some(body) = self.share.take(&copy.message) else {
            return Err(copy);
        };
        copy.body = body;
        if self.stalled {
            copy.mark_overdue();
        }
        let kept = if qos0 {
            if let Some(ticket) = copy.ticket.take() {
                ticket.sent();
            }
            self.keeper.let_go(&mut copy);
            self.qos0_bytes += copy.message.cost();
            self.qos0.push_back(copy);
            while self.qos0_bytes > self.limits.write_buffer_bytes
                && self.qos0.len() > 1
                && self.drop_oldest_qos0()
            {}
            Token::KEPT
        } else {
            self.append(copy)
        };
        Ok(Pushed {
            enqueued: Enqueued::Room,
            kept,
            wake: !std::mem::replace(&mut self.signalled, true),
            urgent: false,
        })
    }

    fn push_qos0(&mut self, mut copy: MessageCopy) -> Enqueued {
        let bytes = copy.message.cost();
        let max = self.limits.write_buffer_bytes;
        while self.qos0_bytes + bytes > max && self.drop_oldest_qos0() {}
        copy.body = loop {
            if let Some(body) = self.share.take(&copy.message) {
                break body;
            }
            if !self.drop_oldest_qos0() {
                self.metrics.qos0_dropped.add(1);
                return Enqueued::Dropped;
            }
        };
        self.qos0_bytes += bytes;
        self.qos0.push_back(copy);
        if self.qos0_bytes * 2 > max {
            Enqueued::Tight
        } else {
            Enqueued::Room
        }
    }

    fn drop_oldest_qos0(&mut self) -> bool {
        let Some(oldest) = self.qos0.pop_front() else {
            return false;
        };
        self.qos0_bytes -= oldest.message.cost();
        self.share.give_back(&oldest.message);
        self.metrics.qos0_dropped.add(1);
        true
    }

    fn push_kept(&mut self, mut copy: MessageCopy, room: Option<&Room>) -> (Enqueued, Token) {
        let bytes = copy.message.cost();
        let full = self.limits.full;
        loop {
            let own = self.blocked.is_empty() && self.fits(bytes);
            if own && let Some(body) = self.share.take(&copy.message) {
                copy.body = body;
                break;
            }
            if own && self.squeeze() {
                continue;
            }
            // Whoever comes now finds no place taken by what nobody will be sent any more.
            if self.drop_expired(copy.message.received_at()) {
                continue;
            }
            let away = self.client == Client::Away;
            match full {
                QueueFull::DropNewest => {
                    self.metrics.queue_dropped(full).add(1);
                    return (dropped(copy), Token::KEPT);
                }
                QueueFull::Block => return (self.block(copy, room), Token::KEPT),
                // What promises nothing goes first, when that helps.
                QueueFull::DropOldestQos0First if (own || away) && self.drop_oldest_qos0() => {}
                QueueFull::DropOldest | QueueFull::DropOldestQos0First => {
                    self.metrics.queue_dropped(full).add(1);
                    // All in flight: nothing older can be taken back.
                    let Some(oldest) = self.waiting.pop() else {
                        return (dropped(copy), Token::KEPT);
                    };
                    self.lose(oldest);
                }
                QueueFull::EndSession => {
                    self.metrics.queue_dropped(full).add(1);
                    dropped(copy);
                    // Before anybody else may have the session's key.
                    self.over = true;
                    return (Enqueued::EndSession, self.keeper.ended());
                }
            }
        }
        let kept = self.append(copy);
        let tight = self.held * 2 > self.limits.messages || self.held_bytes * 2 > self.limits.bytes;
        let enqueued = if tight {
            Enqueued::Tight
        } else {
            Enqueued::Room
        };
        (enqueued, kept)
    }

    /// Whether the session's own bounds leave room for a further copy.
    fn fits(&self, bytes: usize) -> bool {
        // What QoS 0 left for a client that is away counts with the rest.
        let (others, other_bytes) = match self.client {
            Client::Away => (self.qos0.len(), self.qos0_bytes),
            Client::Here | Client::Gone => (0, 0),
        };
        let held = self.held + others;
        held < self.limits.messages
            && (held == 0 || self.held_bytes + other_bytes + bytes <= self.limits.bytes)
    }

    fn append(&mut self, mut copy: MessageCopy) -> Token {
        self.count(copy.message.cost());
        let kept = self.number(&mut copy);
        self.keep(Entry::Here(copy));
        self.spill();
        kept
    }

    /// Gives the copy its place behind all others, and says when it is kept there.
    fn number(&mut self, copy: &mut MessageCopy) -> Token {
        let seq = self.next_seq;
        self.next_seq += 1;
        let soon = self.client == Client::Here;
        copy.kept = self.keeper.take(copy, seq, soon);
        copy.kept
    }

    fn count(&mut self, bytes: usize) {
        self.held += 1;
        self.held_bytes += bytes;
    }

    /// Brings the gauges up to date: when the reader looks, and with every copy while there is none. All sessions share them, so
    /// not for each copy that is on its way through.
    fn report(&mut self) {
        let Self {
            metrics,
            held,
            held_bytes,
            reported,
            ..
        } = self;
        let now = (*held, *held_bytes);
        let (messages, bytes) = std::mem::replace(reported, now);
        metrics
            .queue_messages
            .add(now.0.saturating_sub(messages) as u64);
        metrics
            .queue_messages
            .sub(messages.saturating_sub(now.0) as u64);
        metrics.queue_bytes.add(now.1.saturating_sub(bytes) as u64);
        metrics.queue_bytes.sub(bytes.saturating_sub(now.1) as u64);
    }

    fn keep(&mut self, entry: Entry) {
        self.expect_expiry(entry.expires_at());
        self.waiting.push_back(entry);
    }

    fn expect_expiry(&mut self, expires_at: Option<Instant>) {
        let expiries = [self.next_expiry, expires_at];
        self.next_expiry = expiries.into_iter().flatten().min();
    }

    /// Moves copies to the driver, QoS 1 and 2 first, and re-arms the wake-up. True when the store should be asked for the
    /// next ones.
    pub(crate) fn pull(&mut self, pull: Pull, into: &mut VecDeque<MessageCopy>) -> bool {
        (self.signalled, self.urged) = (false, false);
        self.report();
        let mut taken = 0;
        for _ in 0..pull.window {
            if taken >= pull.bytes {
                break;
            }
            let Some(copy) = self.waiting.pop_here() else {
                break;
            };
            taken += copy.message.cost();
            into.push_back(copy);
        }
        while taken < pull.bytes {
            let Some(copy) = self.qos0.pop_front() else {
                break;
            };
            let bytes = copy.message.cost();
            self.qos0_bytes -= bytes;
            taken += bytes;
            self.share.give_back(&copy.message);
            into.push_back(copy);
        }
        !self.recalling && self.waiting.wanted().is_some()
    }

    /// Names the client that reads from now on.
    pub(crate) fn read_by(&mut self, reader: Reader) {
        self.reader = Some(reader);
    }

    /// The client that reads, when one is connected.
    pub(crate) fn reader(&self) -> Option<Reader> {
        self.reader
    }

    /// QoS 1 copies that wait or are in flight; `None` when the client could not be sent a further one now.
    pub(crate) fn load(&self) -> Option<usize> {
        self.reader
            .filter(|reader| self.held < reader.window)
            .map(|_| self.held)
    }

    /// Copies that wait or are in flight, and their bytes.
    pub(super) fn backlog(&self) -> (usize, usize) {
        let copies = self.qos0.len() + self.held + self.blocked.len();
        (copies, self.qos0_bytes + self.held_bytes)
    }

    /// Whether the client could be sent a copy at once.
    pub(crate) fn is_open(&self, qos: QoS, bytes: usize) -> bool {
        match qos {
            QoS::AtMostOnce => self.reader.is_some() && self.has_room(qos, bytes),
            QoS::AtLeastOnce | QoS::ExactlyOnce => {
                self.load().is_some() && self.blocked.is_empty() && self.fits(bytes)
            }
        }
    }

    /// Whether a copy fits while its lane stays no more than half full: for whoever can wait with it.
    pub(crate) fn has_room(&self, qos: QoS, bytes: usize) -> bool {
        match qos {
            QoS::AtMostOnce => {
                let max_bytes = self.limits.write_buffer_bytes / 2;
                self.qos0.is_empty() || self.qos0_bytes + bytes <= max_bytes
            }
            QoS::AtLeastOnce | QoS::ExactlyOnce => {
                let QueueLimits {
                    messages,
                    bytes: max_bytes,
                    ..
                } = self.limits;
                self.held == 0
                    || (self.held < messages / 2 && self.held_bytes + bytes <= max_bytes / 2)
            }
        }
    }

    /// Copies of QoS 1 or 2 are finished: acknowledged, expired or too large for the client. Beside each: whether it had said
    /// before that it has it.
    pub(crate) fn settled(&mut self, copies: &[(MessageCopy, bool)]) {
        if self.client == Client::Gone {
            return;
        }
        for (copy, received) in copies {
            self.forget(copy, *received);
        }
        self.unblock();
        self.report();
    }

    fn forget(&mut self, copy: &MessageCopy, received: bool) {
        self.discount(copy);
        self.keeper.finished(copy, received);
    }

    fn discount(&mut self, copy: &MessageCopy) {
        self.share.give_back(&copy.message);
        self.uncount(copy.message.cost());
    }

    fn uncount(&mut self, bytes: usize) {
        self.held -= 1;
        self.held_bytes -= bytes;
    }
}

fn dropped(mut copy: MessageCopy) -> Enqueued {
    if let Some(ticket) = copy.ticket.take() {
        ticket.refused();
    }
    Enqueued::Dropped
}

#[cfg(test)]
mod tests;
