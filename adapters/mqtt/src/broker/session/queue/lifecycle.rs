//! Queue handling on restore, connect, disconnect and session end.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use weida_engine::metrics::LossCause;

use super::lazy_deque::LazyDeque;
use super::{
    BacklogEntry, BlockedCopy, ClientState, InFlightCopy, MessageCopy, OutboundQueue, StoredCopy,
};
use crate::broker::session::Reservation;
use crate::broker::session::copy::SharedQueue;
use crate::codec::QoS;
use crate::state::OutboundWindow;

impl OutboundQueue {
    /// Restores the queue of an offline client from the copies that stay in the store, and those
    /// that are `loaded`. Each of the latter has a flag for whether PUBREC was received.
    ///
    /// Copies below sequence number `sent` were in flight. After a crash that number is unknown,
    /// and the first `window` copies are assumed to have been.
    pub(crate) fn restore(
        &mut self,
        stored: Vec<StoredCopy>,
        mut loaded: Vec<(MessageCopy, bool)>,
        sent: Option<u64>,
        window: usize,
    ) {
        self.client = ClientState::Offline;
        self.metrics.sessions_offline.add(1);
        for (mut copy, _) in loaded.extract_if(.., |(copy, _)| copy.qos == QoS::AtMostOnce) {
            // With a row, a crash could make the copy arrive twice.
            self.persister.unstore_copy(&mut copy);
            self.push(copy, None);
        }
        let mut seqs = Vec::from_iter(stored.iter().map(|copy| copy.seq));
        seqs.extend(loaded.iter().map(|(copy, _)| copy.seq));
        seqs.sort_unstable();
        let end = seqs.last().map_or(0, |last| last + 1);
        let presumed = seqs.get(window).copied().unwrap_or(end);
        self.sent_below = sent.unwrap_or(presumed);
        self.next_seq = end.max(self.sent_below);
        for copy in &stored {
            self.add_usage(copy.cost);
            if copy.seq >= self.sent_below {
                self.track_expiry(copy.expires_at, copy.provisional_expiry.clone());
            }
        }
        self.unsent.restore(stored);
        for (mut copy, pubrec_received) in loaded {
            copy.payload_reservation = self.reservation.force_reserve(&copy.message);
            self.add_usage(copy.message.cost());
            if pubrec_received || copy.seq < self.sent_below {
                self.unfinished.push_back(InFlightCopy {
                    packet_id: OutboundWindow::packet_id(copy.seq),
                    copy,
                    pubrec_received,
                });
            } else {
                self.push_backlog(BacklogEntry::InMemory(copy));
            }
        }
        self.update_gauges();
    }

    /// Stores the QoS 0 copies of an offline client at shutdown. They have rows only until the next
    /// start.
    pub(crate) fn store_qos0(&mut self) {
        if !self.limits.qos0_offline || !self.persister.is_durable() {
            return;
        }
        self.qos0_bytes = 0;
        for mut copy in self.qos0.take() {
            self.reservation.release(&copy.message);
            copy.share = None;
            self.assign_seq(&mut copy);
        }
    }

    /// Starts a read from the store if one is needed and has room. Returns the sequence numbers to
    /// load, and the memory to hold until they have arrived.
    pub(crate) fn start_load(&mut self) -> Option<(RangeInclusive<u64>, Reservation)> {
        if self.client != ClientState::Online || !self.needs_load() {
            return None;
        }
        let (range, bytes) = self.unsent.range_to_load()?;
        let load = match self.reservation.try_reserve_read(bytes, false) {
            Some(memory) => (range, memory),
            None => {
                let next = self.awaited()?.clone();
                // Newer copies cannot be sent first, so they must not keep the room for this one.
                while self.spill_one() {}
                let memory = self.reservation.try_reserve_read(next.cost, true)?;
                (next.seq..=next.seq, memory)
            }
        };
        self.is_loading = true;
        Some(load)
    }

    /// Returns the next copy if the client has room for it, and it has to be read from the store.
    pub(crate) fn awaited(&self) -> Option<&StoredCopy> {
        if self.is_window_full {
            return None;
        }
        self.unsent.peek_stored()
    }

    /// Returns whether copies should be read from the store.
    pub(super) fn needs_load(&self) -> bool {
        if self.is_loading || self.unsent.range_to_load().is_none() {
            return false;
        }
        // Reading ahead of a full window only saves time.
        !self.is_window_full || !(self.stalled || self.reservation.budget().is_scarce())
    }

    /// Finishes a read from the store up to `last`. Drops copies that were missing or are no longer
    /// `allowed`.
    pub(crate) fn finish_load(
        &mut self,
        last: u64,
        copies: Vec<MessageCopy>,
        allowed: impl Fn(&MessageCopy) -> bool,
    ) {
        self.is_loading = false;
        let mut copies = copies.into_iter().peekable();
        while let Some(stored) = self.unsent.pop_stored(last) {
            while copies.next_if(|copy| copy.seq < stored.seq).is_some() {}
            match copies.next_if(|copy| copy.seq == stored.seq && allowed(copy)) {
                Some(mut copy) => {
                    copy.payload_reservation = self.reservation.force_reserve(&copy.message);
                    self.unsent.push_loaded(copy);
                }
                None => {
                    self.metrics.queue_dropped(self.limits.full).add(1);
                    self.discard(BacklogEntry::Stored(stored));
                }
            }
        }
        self.unblock();
        self.update_gauges();
    }

    /// Completes a restore by linking copies to their shared subscriptions. Returns the unsent
    /// ones, which must go back to their groups.
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn link_shared(
        &mut self,
        owner: impl Fn(&MessageCopy) -> Option<Arc<dyn SharedQueue>>,
    ) -> Vec<MessageCopy> {
        for in_flight in &mut *self.unfinished {
            in_flight.copy.share = owner(&in_flight.copy);
        }
        for copy in self.unsent.in_memory_mut() {
            copy.share = owner(copy);
        }
        let shared = self.take_shared();
        self.spill();
        self.spill_unread();
        self.update_gauges();
        shared
    }

    /// Takes back the in-flight and unsent copies of a closed connection.
    ///
    /// Returns the unsent copies from shared subscriptions, which other members should get.
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn on_disconnect(
        &mut self,
        unfinished: VecDeque<InFlightCopy>,
        unsent: VecDeque<MessageCopy>,
    ) -> Vec<MessageCopy> {
        if self.client != ClientState::Online {
            return Vec::new();
        }
        self.client = ClientState::Offline;
        self.receiver = None;
        self.resume_publishers();
        self.is_loading = false;
        self.metrics.sessions_offline.add(1);
        for mut copy in unsent.into_iter().rev() {
            match copy.qos {
                QoS::AtMostOnce if self.limits.qos0_offline => {
                    copy.payload_reservation = self.reservation.force_reserve(&copy.message);
                    self.qos0_bytes += copy.message.cost();
                    self.qos0.push_front(copy);
                }
                QoS::AtMostOnce => self.metrics.qos0_offline.add(1),
                QoS::AtLeastOnce | QoS::ExactlyOnce => {
                    self.track_expiry(copy.message.expires_at(), copy.message.provisional_expiry());
                    self.unsent.push_front(copy);
                }
            }
        }
        if !self.limits.qos0_offline {
            self.metrics.qos0_offline.add(self.qos0.len() as u64);
            for copy in self.qos0.take() {
                self.reservation.release(&copy.message);
            }
            self.qos0_bytes = 0;
        }
        while self.qos0_bytes > self.limits.write_buffer_bytes && self.drop_oldest_qos0() {}
        let shared = self.take_shared();
        self.take_back(unfinished);
        self.spill_unread();
        self.update_gauges();
        shared
    }

    /// Keeps the copies that were in flight for the next connection.
    fn take_back(&mut self, in_flight: VecDeque<InFlightCopy>) {
        if !self.persister.is_durable() {
            self.unfinished.extend(in_flight);
            return;
        }
        for mut entry in in_flight.into_iter().rev() {
            self.sent_below = self.sent_below.max(entry.copy.seq + 1);
            if entry.pubrec_received || entry.copy.share.is_some() {
                self.spill_in_flight(&mut entry);
                self.unfinished.push_front(entry);
            } else {
                self.requeue_sent(entry.copy);
            }
        }
    }

    /// Removes the unsent copies from shared subscriptions. Their rows remain until the group
    /// stores them again.
    fn take_shared(&mut self) -> Vec<MessageCopy> {
        let mut shared = Vec::new();
        if self.unsent.in_memory().any(|copy| copy.share.is_some()) {
            for entry in self.unsent.take().into_entries() {
                match entry {
                    BacklogEntry::InMemory(copy) if copy.share.is_some() => {
                        self.release_usage(&copy);
                        shared.push(copy);
                    }
                    entry => self.unsent.push_back(entry),
                }
            }
            self.unblock();
        }
        shared
    }

    /// Returns the sequence number of the next copy.
    pub(crate) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    pub(crate) fn start_at(&mut self, seq: u64) {
        self.next_seq = seq;
    }

    /// Returns the first sequence number that was not sent to an offline client.
    pub(crate) fn first_unsent_seq(&self) -> u64 {
        let blocked = self.blocked.front().map(|(copy, _)| copy.seq);
        let next = self.unsent.next_seq().or(blocked);
        next.unwrap_or(self.next_seq).max(self.sent_below)
    }

    /// Marks the client as online and returns the in-flight copies that are not back in the queue, in
    /// order.
    pub(crate) fn on_connect(&mut self) -> VecDeque<InFlightCopy> {
        self.was_woken = false;
        self.was_woken_urgently = false;
        self.stalled = false;
        self.is_window_full = false;
        if self.client == ClientState::Offline {
            self.client = ClientState::Online;
            self.metrics.sessions_offline.sub(1);
        }
        self.unfinished.take()
    }

    /// Returns whether the session has ended or is about to.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_closing || self.client == ClientState::Ended
    }

    /// Empties and closes the queue when the session ends. Its queued copies are lost for `cause`.
    ///
    /// Returns the copies to reassign within their shared subscriptions. These exclude QoS 2
    /// messages that were already sent. [MQTT-4.8.2-5]
    #[must_use = "the copies must be returned to their groups"]
    pub(crate) fn close(&mut self, cause: LossCause) -> ClosedQueue {
        if self.client == ClientState::Offline {
            self.metrics.sessions_offline.sub(1);
        }
        self.client = ClientState::Ended;
        self.receiver = None;
        self.unacked = 0;
        self.unacked_bytes = 0;
        self.qos0_bytes = 0;
        self.update_gauges();
        self.reservation.clear();
        self.missed = None;
        let mut closed = ClosedQueue {
            reassigned: Vec::new(),
            lost: Vec::new(),
            blocked: self.blocked.take(),
        };
        for in_flight in self.unfinished.take() {
            if let Some(group) = &in_flight.copy.share {
                if in_flight.copy.qos == QoS::AtLeastOnce {
                    closed.reassigned.push(in_flight.copy);
                    continue;
                }
                closed.lost.push(Arc::clone(group));
            }
            self.persister
                .delete_copy(&in_flight.copy, in_flight.pubrec_received);
        }
        let mut lost = self.qos0.len() as u64;
        for entry in self.unsent.take().into_entries() {
            match entry {
                BacklogEntry::InMemory(copy) if copy.share.is_some() => {
                    closed.reassigned.push(copy)
                }
                BacklogEntry::InMemory(copy) => {
                    lost += copy.losses_if_discarded();
                    self.persister.delete_copy(&copy, false);
                }
                BacklogEntry::Stored(copy) => {
                    lost += 1;
                    self.persister.delete_stored_copy(copy.seq, copy.content);
                }
            }
        }
        self.metrics.count_lost(cause, lost);
        for (copy, _) in &closed.blocked {
            self.persister.delete_copy(copy, false);
        }
        self.qos0 = LazyDeque::default();
        closed
    }
}

/// The remains of a closed queue that must be handled outside its lock.
#[derive(Debug)]
pub(crate) struct ClosedQueue {
    reassigned: Vec<MessageCopy>,
    /// The shared subscription of each copy that cannot be reassigned.
    lost: Vec<Arc<dyn SharedQueue>>,
    /// Dropping these unblocks their publishers.
    blocked: VecDeque<(MessageCopy, BlockedCopy)>,
}

impl ClosedQueue {
    /// Returns the copies to reassign. Must not be called with the queue locked.
    pub(crate) fn into_reassigned(self) -> Vec<MessageCopy> {
        drop(self.blocked);
        for group in self.lost {
            group.count_lost();
        }
        self.reassigned
    }
}
