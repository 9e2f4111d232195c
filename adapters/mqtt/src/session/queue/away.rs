//! A queue whose client comes and goes, and how it ends. [mqtt 4.2] [mqtt 4.6]

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{Client, Entry, MessageCopy, Outbound, Place, Row};
use crate::codec::QoS;
use crate::router::ShareGroup;
use crate::state::OutboundWindow;

impl Outbound {
    /// A queue as an earlier run of the process left it, with what its client had said it has; the client is away.
    ///
    /// Copies below `sent` were sent. When the process was cut nobody wrote that down, but it was no more than `window` of
    /// them.
    pub(crate) fn restore(&mut self, copies: Vec<(Entry, bool)>, sent: Option<u64>, window: usize) {
        self.client = Client::Away;
        self.metrics.sessions_away.add(1);
        let sent = sent.unwrap_or_else(|| {
            let behind = copies.get(window).or_else(|| copies.last());
            behind.map_or(0, |(copy, _)| {
                copy.seq() + u64::from(copies.len() <= window)
            })
        });
        self.next_seq = sent;
        for (entry, received) in copies {
            self.next_seq = self.next_seq.max(entry.seq() + 1);
            let mut copy = match entry {
                Entry::Here(copy) => copy,
                Entry::Stored(copy) => {
                    self.count(copy.cost);
                    self.keep(Entry::Stored(copy));
                    continue;
                }
            };
            copy.body = self.share.keep(&copy.message);
            self.count(copy.message.cost());
            if received || copy.seq < sent {
                self.unfinished.push_back(Row {
                    packet_id: OutboundWindow::packet_id(copy.seq),
                    copy,
                    received,
                });
            } else {
                self.keep(Entry::Here(copy));
            }
        }
        self.report();
    }

    /// The copies that the driver should read from the store now.
    pub(crate) fn recall(&mut self) -> Option<RangeInclusive<u64>> {
        if self.recalling || self.client != Client::Here {
            return None;
        }
        let wanted = self.waiting.wanted();
        self.recalling = wanted.is_some();
        wanted
    }

    /// Copies that the store was asked for up to `last` are here. What it did not have, and what `may` not be sent any more,
    /// is over.
    pub(crate) fn recalled(
        &mut self,
        last: u64,
        copies: Vec<MessageCopy>,
        may: impl Fn(&MessageCopy) -> bool,
    ) {
        self.recalling = false;
        let mut copies = copies.into_iter().peekable();
        while let Some(stored) = self.waiting.pop_stored(last) {
            while copies.next_if(|copy| copy.seq < stored.seq).is_some() {}
            match copies.next_if(|copy| copy.seq == stored.seq && may(copy)) {
                Some(mut copy) => {
                    copy.body = self.share.keep(&copy.message);
                    self.waiting.recalled(copy);
                }
                None => {
                    self.metrics.queue_dropped(self.limits.full).add(1);
                    self.lose(Entry::Stored(stored));
                }
            }
        }
        self.unblock();
        self.report();
    }

    /// Says which of the restored copies came from shared subscriptions, which ends the restoring. Those that were not sent are
    /// returned: any member may have them.
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn belong(
        &mut self,
        owner: impl Fn(&MessageCopy) -> Option<Arc<ShareGroup>>,
    ) -> Vec<MessageCopy> {
        for row in &mut self.unfinished {
            row.copy.share = owner(&row.copy);
        }
        for copy in self.waiting.here_mut() {
            copy.share = owner(copy);
        }
        let shared = self.take_shared();
        self.spill();
        self.report();
        shared
    }

    /// The connection ended: what it had not finished and what it had not sent come back, in order.
    ///
    /// Returned is what others may have at once: it came from shared subscriptions and was not sent, or is not waited for.
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn leave(
        &mut self,
        unfinished: VecDeque<Row>,
        unsent: VecDeque<MessageCopy>,
    ) -> Vec<MessageCopy> {
        if self.client != Client::Here {
            return Vec::new();
        }
        self.client = Client::Away;
        self.reader = None;
        self.recalling = false;
        self.metrics.sessions_away.add(1);
        let mut shared = Vec::new();
        for row in unfinished {
            let group = row.copy.share.as_ref();
            if group.is_some_and(|group| group.takes_back(&row.copy)) {
                self.discount(&row.copy);
                shared.push(row.copy);
            } else {
                self.unfinished.push_back(row);
            }
        }
        for mut copy in unsent.into_iter().rev() {
            match copy.qos {
                QoS::AtMostOnce if self.limits.qos0_offline => {
                    copy.body = self.share.keep(&copy.message);
                    self.qos0_bytes += copy.message.cost();
                    self.qos0.push_front(copy);
                }
                QoS::AtMostOnce => self.metrics.qos0_away.add(1),
                QoS::AtLeastOnce | QoS::ExactlyOnce => {
                    self.expect_expiry(copy.message.expires_at());
                    self.waiting.push_front(copy);
                }
            }
        }
        if !self.limits.qos0_offline {
            self.metrics.qos0_away.add(self.qos0.len() as u64);
            for copy in std::mem::take(&mut self.qos0) {
                self.share.give_back(&copy.message);
            }
            self.qos0_bytes = 0;
        }
        while self.qos0_bytes > self.limits.write_buffer_bytes && self.drop_oldest_qos0() {}
        shared.append(&mut self.take_shared());
        self.report();
        shared
    }

    /// Takes out what came from shared subscriptions and was not sent. It is kept here until it is kept there.
    fn take_shared(&mut self) -> Vec<MessageCopy> {
        let mut shared = Vec::new();
        if self.waiting.here().any(|copy| copy.share.is_some()) {
            for entry in self.waiting.take().into_entries() {
                match entry {
                    Entry::Here(copy) if copy.share.is_some() => {
                        self.discount(&copy);
                        shared.push(copy);
                    }
                    entry => self.waiting.push_back(entry),
                }
            }
            self.unblock();
        }
        shared
    }

    /// The number that the next copy gets.
    pub(crate) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    pub(crate) fn start_at(&mut self, seq: u64) {
        self.next_seq = seq;
    }

    /// Copies below this number were sent, of a client that is away.
    pub(crate) fn sent(&self) -> u64 {
        let blocked = self.blocked.front().map(|(copy, _)| copy.seq);
        let next = self.waiting.next_seq().or(blocked);
        next.unwrap_or(self.next_seq)
    }

    /// A connection begins; what the last one left in flight has to be sent again, in this order. [mqtt 4.6]
    pub(crate) fn arrive(&mut self) -> VecDeque<Row> {
        (self.signalled, self.urged, self.stalled) = (false, false, false);
        if self.client == Client::Away {
            self.client = Client::Here;
            self.metrics.sessions_away.sub(1);
        }
        std::mem::take(&mut self.unfinished)
    }

    /// Whether the session ended, or does so soon.
    pub(crate) fn is_over(&self) -> bool {
        self.over || self.client == Client::Gone
    }

    /// The session ended: everything goes, and nothing is taken in any more.
    ///
    /// Returned is what another client may have, in order, and kept until it is kept there. A QoS 2 message that was sent is
    /// none of it. [MQTT-4.8.2-5]
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn close(&mut self) -> Closed {
        if self.client == Client::Away {
            self.metrics.sessions_away.sub(1);
        }
        self.client = Client::Gone;
        self.reader = None;
        (self.held, self.held_bytes, self.qos0_bytes) = (0, 0, 0);
        self.report();
        self.share.clear();
        let mut closed = Closed {
            for_others: Vec::new(),
            lost: Vec::new(),
            blocked: std::mem::take(&mut self.blocked),
        };
        for row in std::mem::take(&mut self.unfinished) {
            let shared = row.copy.share.as_ref();
            let may_go = row.copy.qos == QoS::AtLeastOnce;
            if let Some(group) = shared.filter(|_| !may_go) {
                closed.lost.push(Arc::clone(group));
            }
            if shared.is_some() && may_go {
                closed.for_others.push(row.copy);
            } else {
                self.keeper.finished(&row.copy, row.received);
            }
        }
        for entry in self.waiting.take().into_entries() {
            match entry {
                Entry::Here(copy) if copy.share.is_some() => closed.for_others.push(copy),
                Entry::Here(copy) => self.keeper.finished(&copy, false),
                Entry::Stored(copy) => self.keeper.finished_at(copy.seq, copy.content),
            }
        }
        for (copy, _) in &closed.blocked {
            self.keeper.finished(copy, false);
        }
        self.qos0.clear();
        closed
    }
}

/// What a session held when it ended. Whoever waits for any of the rest has heard that it is lost.
#[derive(Debug)]
pub(crate) struct Closed {
    for_others: Vec<MessageCopy>,
    /// The shared subscriptions of messages that nobody else may have.
    lost: Vec<Arc<ShareGroup>>,
    /// Whoever waited for their room hears that it is over when they are dropped.
    blocked: VecDeque<(MessageCopy, Place)>,
}

impl Closed {
    /// What another client may have. Not to be asked under the lock of the queue.
    pub(crate) fn for_others(self) -> Vec<MessageCopy> {
        drop(self.blocked);
        for group in self.lost {
            group.count_lost();
        }
        self.for_others
    }
}
