//! A session's bounded outbound queue.
//!
//! QoS 0 copies wait only for the socket, and the oldest are dropped on overflow. QoS 1 and 2
//! copies wait for the send window or for the client to reconnect, and count against the limits
//! until they are acknowledged. Control packets bypass the queue.
//!
//! In a stored session, memory is only a cache: a QoS 1 or 2 copy that does not fit is kept in the
//! store alone, whether it is queued or in flight.

mod backlog;
mod lazy_deque;
mod lifecycle;
mod missed;
mod overflow;
mod pacing;
mod room;
mod routed;
mod spill;

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::store::ProvisionalTime;

use self::backlog::Backlog;
use self::backlog::BacklogEntry;
pub(crate) use self::backlog::StoredCopy;
use self::lazy_deque::LazyDeque;
use self::missed::{MissedRetained, RetainedVersion};
pub(crate) use self::pacing::Line;
pub(crate) use self::room::Shortage;
use super::blocked::{BlockedCopy, BlockedPublish, BlockedPublishSlot};
use super::queue_reservation::QueueReservation;
use super::{
    InFlightCopy, JournalToken, MessageCopy, PayloadReservation, Persister, Reader, TableKey,
};
use crate::codec::{QoS, Version};
use crate::config::{QueueFull, QueueLimits};
use crate::metrics::ListenerMetrics;

/// Number of queued copies after which the gauges are updated even if the client does not read.
const REPORT_EVERY: usize = 64;
/// The size of queued QoS 0 copies above which senders that can wait add no more. The rest of
/// `write_buffer` absorbs the bursts of senders that cannot.
const QOS0_BACKPRESSURE_BYTES: usize = 128 << 10;
/// An empty queue with room for more copies than this is freed.
const MAX_IDLE_COPIES: usize = 4096;

/// The limits of the client that is connected to a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceiverLimits {
    /// Maximum number of QoS 1 and 2 copies in flight.
    pub(crate) window: usize,
    /// Protocol version.
    pub(crate) version: Version,
    /// The client's Maximum Packet Size.
    pub(crate) max_packet_bytes: usize,
}

/// The result of queueing a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnqueueResult {
    /// Queued.
    Queued,
    /// Queued, and the queue is filling up. The publisher should yield.
    Congested,
    /// Queued beyond the memory budget. The publisher must pause until the copy is committed.
    AwaitsStore,
    /// Dropped and counted.
    Dropped,
    /// The overflow policy ends the session.
    EndSession,
}

/// The result of [`OutboundQueue::push`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PushResult {
    pub(super) enqueued: EnqueueResult,
    /// Commits when the copy is persisted.
    pub(super) commit: JournalToken,
    /// The driver must be woken.
    pub(super) wake: bool,
    /// The queue is filling up, so the wake-up must not be deferred.
    pub(super) urgent: bool,
    /// The copy must be spilled when it is committed.
    pub(super) needs_spill: bool,
}

impl PushResult {
    const DROPPED: Self = Self {
        enqueued: EnqueueResult::Dropped,
        commit: JournalToken::COMMITTED,
        wake: false,
        urgent: false,
        needs_spill: false,
    };
}

/// Limits for one call of [`OutboundQueue::pull`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct PullLimits {
    /// Soft limit on the size of the copies. The last copy may exceed it.
    pub(crate) bytes: usize,
    /// Free slots in the send window.
    pub(crate) window: usize,
}

/// The outbound queue of one session.
#[derive(Debug)]
pub(crate) struct OutboundQueue {
    limits: QueueLimits,
    metrics: Arc<ListenerMetrics>,
    /// The session, for the alarm about a full queue.
    owner: Option<TableKey>,
    persister: Persister,
    qos0: LazyDeque<MessageCopy>,
    qos0_bytes: usize,
    unsent: Backlog,
    /// The copies in `unsent` with a lower sequence number were sent by an earlier connection.
    sent_below: u64,
    /// Whether `unsent` may have a copy that [lacks memory](MessageCopy::lacks_memory).
    is_over_budget: bool,
    /// Whether the last pull has filled the client's window.
    is_window_full: bool,
    /// What the queue has run short of for a copy of which size, until others are asked to give way.
    shortage: Cell<Option<(Shortage, u32)>>,
    /// Whether a read from the store is in progress.
    is_loading: bool,
    /// Whether the session is listed for a spill after the next commit.
    is_spill_pending: bool,
    /// Lower bound on the earliest expiry in `unsent`.
    next_expiry: Option<Instant>,
    /// Like `next_expiry`, for the copies that were stored before this boot.
    next_provisional_expiry: Option<Arc<ProvisionalTime>>,
    next_seq: u64,
    /// Copies that were in flight when the last connection closed, in send order. A stored session
    /// has only those here that await PUBCOMP or are from a shared subscription.
    unfinished: LazyDeque<InFlightCopy>,
    /// Number of QoS 1 and 2 copies that are queued or in flight.
    unacked: usize,
    unacked_bytes: usize,
    /// The count and size last added to the listener's gauges.
    reported: (usize, usize),
    /// Copies whose publishers wait for space, bounded by the message limit. They are already
    /// persisted, because a QoS 2 publisher does not resend a message whose identifier is stored.
    blocked: LazyDeque<(MessageCopy, BlockedCopy)>,
    /// The queue's part of the memory budget.
    reservation: QueueReservation,
    receiver: Option<ReceiverLimits>,
    /// Whether the driver was woken and has not pulled yet.
    was_woken: bool,
    /// Whether the driver was woken a second time because the queue is filling up.
    was_woken_urgently: bool,
    client: ClientState,
    /// The session is ending and the queue accepts no more copies.
    is_closing: bool,
    /// The client has stopped acknowledging or reading.
    stalled: bool,
    /// Whether a route waits for space because its copy was rejected.
    is_route_waiting: bool,
    /// Whether the queue held more than twice its limit when the client stalled. Until the queue
    /// drains, routes may then no longer exceed the limit.
    is_overfull: bool,
    /// Cancelled to resume the publishers that have paused for this client.
    caught_up: Option<CancellationToken>,
    /// Whether the client failed to catch up in time. No publisher pauses for it until it does.
    is_lagging: bool,
    /// The publishers that wait for memory in this queue.
    line: Weak<Line>,
    /// Whether such a wait has timed out. No publisher waits again until the queue is empty.
    has_waited_out: bool,
    missed: Option<Box<MissedRetained>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Online,
    Offline,
    /// The session has ended.
    Ended,
}

impl OutboundQueue {
    pub(crate) fn new(
        limits: QueueLimits,
        metrics: Arc<ListenerMetrics>,
        reservation: QueueReservation,
        persister: Persister,
    ) -> Self {
        Self {
            limits,
            reservation,
            metrics,
            persister,
            owner: None,
            qos0: LazyDeque::default(),
            qos0_bytes: 0,
            unsent: Backlog::new(limits.cache),
            sent_below: 0,
            is_over_budget: false,
            is_window_full: false,
            shortage: Cell::new(None),
            is_loading: false,
            is_spill_pending: false,
            next_expiry: None,
            next_provisional_expiry: None,
            next_seq: 0,
            unfinished: LazyDeque::default(),
            unacked: 0,
            unacked_bytes: 0,
            reported: (0, 0),
            blocked: LazyDeque::default(),
            receiver: None,
            was_woken: false,
            was_woken_urgently: false,
            client: ClientState::Online,
            is_closing: false,
            stalled: false,
            is_route_waiting: false,
            is_overfull: false,
            caught_up: None,
            is_lagging: false,
            line: Weak::new(),
            has_waited_out: false,
            missed: None,
        }
    }

    pub(super) fn with_owner(mut self, owner: TableKey) -> Self {
        self.owner = Some(owner);
        self
    }

    fn record_full(&self) {
        if let Some(owner) = &self.owner {
            let client_id = &owner.session().client_id;
            self.metrics.slow_subscriber.record(client_id);
        }
    }

    fn count_overflow(&self, policy: QueueFull) {
        self.record_full();
        self.metrics.queue_dropped(policy).add(1);
    }

    /// Queues a copy or applies the overflow policy. The publisher can only block if it passes a
    /// `blocked_slot`.
    pub(super) fn push(
        &mut self,
        copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
    ) -> PushResult {
        self.push_or_return(copy, blocked_slot, false)
            .unwrap_or(PushResult::DROPPED)
    }

    /// Like [`push`](Self::push), but returns the copy if its publisher should wait for memory.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn offer(
        &mut self,
        copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
    ) -> Result<PushResult, MessageCopy> {
        self.push_or_return(copy, blocked_slot, true)
    }

    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn push_or_return(
        &mut self,
        copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
        can_wait: bool,
    ) -> Result<PushResult, MessageCopy> {
        match self.client {
            _ if self.is_closing => return Ok(PushResult::DROPPED),
            ClientState::Online => {}
            ClientState::Offline => {
                if copy.qos == QoS::AtMostOnce && !self.limits.qos0_offline {
                    self.metrics.qos0_offline.add(1);
                    return Ok(PushResult::DROPPED);
                }
            }
            ClientState::Ended => return Ok(PushResult::DROPPED),
        }
        let (enqueued, commit) = match copy.qos {
            QoS::AtMostOnce => (self.push_qos0(copy, can_wait)?, JournalToken::COMMITTED),
            QoS::AtLeastOnce | QoS::ExactlyOnce => {
                self.push_qos1_or_2(copy, blocked_slot, can_wait)?
            }
        };
        Ok(self.pushed(enqueued, commit))
    }

    /// Reserves memory for a copy, within the share of a queue in this state.
    fn try_reserve(&mut self, copy: &MessageCopy) -> Option<PayloadReservation> {
        self.reservation.try_reserve(&copy.message, self.reader())
    }

    const fn reader(&self) -> Reader {
        match self.client {
            ClientState::Online if self.stalled => Reader::Stalled,
            ClientState::Online => Reader::Reading,
            ClientState::Offline | ClientState::Ended => Reader::Absent,
        }
    }

    fn pushed(&mut self, enqueued: EnqueueResult, commit: JournalToken) -> PushResult {
        if self.client != ClientState::Online || self.unacked >= self.reported.0 + REPORT_EVERY {
            self.update_gauges();
        }
        PushResult {
            enqueued,
            commit,
            wake: !std::mem::replace(&mut self.was_woken, true),
            urgent: enqueued != EnqueueResult::Queued
                && !std::mem::replace(&mut self.was_woken_urgently, true),
            needs_spill: self.request_spill(),
        }
    }

    /// Queues a copy, or returns it instead of applying the overflow policy.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn try_push(&mut self, mut copy: MessageCopy) -> Result<PushResult, MessageCopy> {
        if self.is_closing || self.receiver.is_none() {
            return Err(copy);
        }
        let qos0 = copy.qos == QoS::AtMostOnce;
        let fits = self.blocked.is_empty() && self.fits(copy.message.cost());
        if !qos0 && !fits {
            return Err(copy);
        }
        let Some(payload_reservation) = self.try_reserve(&copy) else {
            return Err(copy);
        };
        copy.payload_reservation = payload_reservation;
        if self.stalled {
            copy.mark_overdue();
        }
        let commit = if qos0 {
            if let Some(ticket) = copy.ticket.take() {
                ticket.sent();
            }
            self.persister.unstore_copy(&mut copy);
            while !self.fits_qos0(copy.message.cost()) && self.drop_oldest_qos0() {}
            self.qos0_bytes += copy.message.cost();
            self.qos0.push_back(copy);
            JournalToken::COMMITTED
        } else {
            self.append(copy)
        };
        Ok(PushResult {
            enqueued: EnqueueResult::Queued,
            commit,
            wake: !std::mem::replace(&mut self.was_woken, true),
            urgent: false,
            needs_spill: false,
        })
    }

    /// Queues a QoS 1 or 2 copy in a stored session, whether or not its client is connected. Returns
    /// the copy instead of applying the overflow policy.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn try_store(
        &mut self,
        mut copy: MessageCopy,
        sender_waits: bool,
    ) -> Result<PushResult, MessageCopy> {
        let fits = !self.has_ended() && self.blocked.is_empty() && self.fits(copy.message.cost());
        if !fits || !(self.reserve_or_spill(&mut copy) || self.overdraw(&mut copy, sender_waits)) {
            return Err(copy);
        }
        // Without its state in memory, the copy can be spilled. No other member gets it any more.
        copy.share = None;
        copy.mark_overdue();
        let enqueued = if copy.lacks_memory {
            EnqueueResult::AwaitsStore
        } else {
            EnqueueResult::Queued
        };
        let commit = self.append(copy);
        Ok(self.pushed(enqueued, commit))
    }

    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn push_qos0(
        &mut self,
        mut copy: MessageCopy,
        can_wait: bool,
    ) -> Result<EnqueueResult, MessageCopy> {
        let bytes = copy.message.cost();
        while !self.fits_qos0(bytes) && self.drop_oldest_qos0() {}
        copy.payload_reservation = loop {
            if let Some(payload_reservation) = self.try_reserve(&copy) {
                break payload_reservation;
            }
            if can_wait && self.is_worth_a_wait(&copy) {
                return Err(copy);
            }
            if !self.drop_oldest_qos0() {
                self.record_full();
                self.metrics.qos0_dropped.add(1);
                return Ok(self.reject(copy));
            }
        };
        self.qos0_bytes += bytes;
        self.qos0.push_back(copy);
        if self.qos0_bytes > self.qos0_backpressure_bytes() {
            Ok(EnqueueResult::Congested)
        } else {
            Ok(EnqueueResult::Queued)
        }
    }

    /// Returns whether the limits allow another QoS 0 copy. A queue that is at most half full takes
    /// a copy of any size.
    fn fits_qos0(&self, bytes: usize) -> bool {
        let max = self.limits.write_buffer_bytes;
        self.qos0.len() < self.limits.qos0_messages()
            && (self.qos0_bytes + bytes <= max || self.qos0_bytes <= max / 2)
    }

    fn qos0_backpressure_bytes(&self) -> usize {
        QOS0_BACKPRESSURE_BYTES.min(self.limits.write_buffer_bytes / 2)
    }

    fn drop_oldest_qos0(&mut self) -> bool {
        let Some(oldest) = self.qos0.pop_front() else {
            return false;
        };
        self.qos0_bytes -= oldest.message.cost();
        self.reservation.release(&oldest.message);
        self.record_full();
        self.metrics.qos0_dropped.add(1);
        self.reject(oldest);
        true
    }

    #[expect(clippy::result_large_err, reason = "returns the argument")]
    fn push_qos1_or_2(
        &mut self,
        mut copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
        can_wait: bool,
    ) -> Result<(EnqueueResult, JournalToken), MessageCopy> {
        let bytes = copy.message.cost();
        let full = self.limits.full;
        let max_bytes = self.unacked_bytes;
        loop {
            // A full share stays full until the store has deleted the rows, and other queues may
            // have filled it. So a copy may always take the place of those that were dropped for it.
            let replaces_others = self.unacked_bytes + bytes <= max_bytes;
            let fits_queue = self.blocked.is_empty() && self.fits_queue(bytes);
            let within_limits = fits_queue && (replaces_others || self.fits_account(bytes));
            if within_limits && (self.reserve_or_spill(&mut copy) || self.overdraw(&mut copy, true))
            {
                break;
            }
            // Drop expired messages before live ones.
            if self.drop_expired(copy.message.received_at()) {
                continue;
            }
            let offline = self.client == ClientState::Offline;
            if can_wait && fits_queue && self.is_worth_a_wait(&copy) {
                return Err(copy);
            }
            match full {
                QueueFull::DropNewest => {
                    self.count_overflow(full);
                    return Ok((self.reject(copy), JournalToken::COMMITTED));
                }
                // The publisher of a held copy is waiting already.
                QueueFull::Block if can_wait && blocked_slot.is_none() => return Err(copy),
                QueueFull::Block => return Ok(self.block(copy, blocked_slot)),
                // Drop QoS 0 copies first if that frees the exhausted resource.
                QueueFull::DropOldestQos0First
                    if (within_limits || offline) && self.drop_oldest_qos0() => {}
                QueueFull::DropOldest | QueueFull::DropOldestQos0First => {
                    self.count_overflow(full);
                    // Copies in flight cannot be evicted.
                    let Some(oldest) = self.unsent.remove_first_from(self.sent_below) else {
                        return Ok((self.reject(copy), JournalToken::COMMITTED));
                    };
                    if let Some(version) = oldest.retained_version() {
                        self.miss_version(version);
                    }
                    self.discard(oldest);
                }
                QueueFull::EndSession => {
                    self.count_overflow(full);
                    reject_ticket(copy);
                    // Delete the session before another connection can acquire its key.
                    self.is_closing = true;
                    return Ok((EnqueueResult::EndSession, self.persister.delete_session()));
                }
            }
        }
        let lacks_memory = copy.lacks_memory;
        let commit = self.append(copy);
        let congested =
            self.unacked * 2 > self.limits.messages || self.unacked_bytes * 2 > self.limits.bytes;
        let enqueued = if lacks_memory {
            EnqueueResult::AwaitsStore
        } else if congested {
            EnqueueResult::Congested
        } else {
            EnqueueResult::Queued
        };
        Ok((enqueued, commit))
    }

    /// Drops a copy for lack of room.
    fn reject(&mut self, copy: MessageCopy) -> EnqueueResult {
        if copy.share.is_none() {
            self.miss(&copy.message);
        }
        reject_ticket(copy);
        EnqueueResult::Dropped
    }

    /// Returns whether the queue and its login have room for another copy of this size.
    fn fits(&self, bytes: usize) -> bool {
        self.fits_queue(bytes) && self.fits_account(bytes)
    }

    /// Returns whether the queue limits allow another copy of this size.
    fn fits_queue(&self, bytes: usize) -> bool {
        // While the client is offline, QoS 0 copies count against the same limits.
        let (others, other_bytes) = match self.client {
            ClientState::Offline => (self.qos0.len(), self.qos0_bytes),
            ClientState::Online | ClientState::Ended => (0, 0),
        };
        let count = self.unacked + others;
        let used = self.unacked_bytes + other_bytes;
        let max = self.limits.bytes;
        // A client that keeps up does not miss a large message because small ones are ahead of it.
        let fits_size = count == 0 || used + bytes <= max || (used <= max / 2 && self.keeps_up());
        let is_unlimited = !self.limits.is_size_limited && self.persister.is_durable();
        let fits_count = !self.limits.is_count_limited || count < self.limits.messages;
        (fits_size || is_unlimited) && fits_count
    }

    fn append(&mut self, mut copy: MessageCopy) -> JournalToken {
        self.add_usage(copy.message.cost());
        let commit = self.assign_seq(&mut copy);
        // The new copy is not committed, and would keep those ahead of it in memory.
        self.spill_unread();
        self.push_backlog(BacklogEntry::InMemory(copy));
        self.spill();
        commit
    }

    /// Assigns the next sequence number to the copy and persists it.
    fn assign_seq(&mut self, copy: &mut MessageCopy) -> JournalToken {
        let seq = self.next_seq;
        self.next_seq += 1;
        let online = self.client == ClientState::Online;
        copy.commit = self.persister.store_copy(copy, seq, online);
        copy.commit
    }

    fn add_usage(&mut self, bytes: usize) {
        self.unacked += 1;
        self.unacked_bytes += bytes;
        self.update_stored_usage();
    }

    /// Updates the gauges. They are shared by all sessions, so updates are batched while a client
    /// is connected.
    fn update_gauges(&mut self) {
        let Self {
            metrics,
            unacked: unacked_count,
            unacked_bytes,
            reported,
            ..
        } = self;
        let now = (*unacked_count, *unacked_bytes);
        if now == *reported {
            return;
        }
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

    fn push_backlog(&mut self, entry: BacklogEntry) {
        if entry.seq() >= self.sent_below {
            self.track_expiry(entry.expires_at(), entry.provisional_expiry());
        }
        self.unsent.push_back(entry);
    }

    fn track_expiry(
        &mut self,
        expires_at: Option<Instant>,
        provisional: Option<Arc<ProvisionalTime>>,
    ) {
        if let Some(new) = provisional {
            // A step of the clock moves all of these alike, so their order stays.
            let earliest = &mut self.next_provisional_expiry;
            if earliest
                .as_ref()
                .is_none_or(|old| new.instant() < old.instant())
            {
                *earliest = Some(new);
            }
        }
        let expiries = [self.next_expiry, expires_at];
        self.next_expiry = expiries.into_iter().flatten().min();
    }

    /// Moves copies to the driver, QoS 1 and 2 first, and re-arms the wake-up. Returns whether more
    /// copies should be loaded from the store.
    pub(crate) fn pull(&mut self, pull: PullLimits, into: &mut VecDeque<MessageCopy>) -> bool {
        self.was_woken = false;
        self.was_woken_urgently = false;
        self.update_gauges();
        let mut pulled_bytes = 0;
        let mut window = pull.window;
        while window > 0 && pulled_bytes < pull.bytes && !self.awaits_store() {
            let Some(mut copy) = self.unsent.pop_in_memory() else {
                break;
            };
            copy.is_resend = copy.seq < self.sent_below;
            copy.lacks_memory = false;
            window -= 1;
            pulled_bytes += copy.message.cost();
            into.push_back(copy);
        }
        self.is_window_full = window == 0;
        while pulled_bytes < pull.bytes {
            let Some(copy) = self.qos0.pop_front() else {
                break;
            };
            let bytes = copy.message.cost();
            self.qos0_bytes -= bytes;
            pulled_bytes += bytes;
            self.reservation.release(&copy.message);
            into.push_back(copy);
        }
        if self.qos0.capacity() > MAX_IDLE_COPIES {
            self.qos0.free_if_empty();
        }
        if self.unsent.capacity() > MAX_IDLE_COPIES {
            self.unsent.shrink();
        }
        self.check_caught_up();
        self.needs_load()
    }

    /// Frees the parts of the queue that are empty.
    pub(crate) fn shrink(&mut self) {
        self.qos0.free_if_empty();
        self.unsent.shrink();
        self.unfinished.free_if_empty();
        self.blocked.free_if_empty();
    }

    /// Sets the limits of the connected client.
    pub(crate) fn set_receiver(&mut self, receiver: ReceiverLimits) {
        self.receiver = Some(receiver);
    }

    /// Returns the limits of the connected client, if any.
    pub(crate) fn receiver(&self) -> Option<ReceiverLimits> {
        self.receiver
    }

    /// Returns the number of unacknowledged copies, or `None` if the client is offline or its
    /// window is full.
    pub(crate) fn load(&self) -> Option<usize> {
        self.receiver
            .filter(|receiver| self.unacked < receiver.window)
            .map(|_| self.unacked)
    }

    /// Returns the number and size of the copies that are queued or in flight.
    pub(crate) fn backlog(&self) -> (usize, usize) {
        let copies = self.qos0.len() + self.unacked + self.blocked.len();
        (copies, self.qos0_bytes + self.unacked_bytes)
    }

    /// Returns whether a copy could be sent to the client immediately.
    pub(crate) fn can_send_now(&self, qos: QoS, bytes: usize) -> bool {
        match qos {
            QoS::AtMostOnce => self.receiver.is_some() && self.has_room(qos, bytes),
            QoS::AtLeastOnce | QoS::ExactlyOnce => {
                self.load().is_some() && self.blocked.is_empty() && self.fits(bytes)
            }
        }
    }

    /// Returns whether a sender that can wait should add another copy. The queue is then at most
    /// half full.
    pub(crate) fn has_room(&self, qos: QoS, bytes: usize) -> bool {
        match qos {
            QoS::AtMostOnce => {
                self.qos0.is_empty() || self.qos0_bytes + bytes <= self.qos0_backpressure_bytes()
            }
            QoS::AtLeastOnce | QoS::ExactlyOnce => {
                let QueueLimits {
                    messages,
                    bytes: max_bytes,
                    ..
                } = self.limits;
                self.unacked == 0
                    || (self.unacked < messages / 2 && self.unacked_bytes + bytes <= max_bytes / 2)
            }
        }
    }

    /// Removes QoS 1 and 2 copies that were acknowledged, expired or too large. The flag is whether
    /// PUBREC was received.
    pub(crate) fn complete(&mut self, copies: &[(MessageCopy, bool)]) {
        if self.client == ClientState::Ended {
            return;
        }
        for (copy, pubrec_received) in copies {
            self.remove(copy, *pubrec_received);
        }
        self.unblock();
        self.check_caught_up();
        self.update_gauges();
    }

    fn remove(&mut self, copy: &MessageCopy, pubrec_received: bool) {
        self.release_usage(copy);
        self.persister.delete_copy(copy, pubrec_received);
    }

    fn release_usage(&mut self, copy: &MessageCopy) {
        self.reservation.release(&copy.message);
        self.sub_usage(copy.message.cost());
    }

    fn sub_usage(&mut self, bytes: usize) {
        self.unacked -= 1;
        self.unacked_bytes -= bytes;
        self.update_stored_usage();
    }
}

/// Tells the route of a copy, if it has one, that the copy is not delivered.
fn reject_ticket(mut copy: MessageCopy) {
    if let Some(ticket) = copy.ticket.take() {
        ticket.rejected();
    }
}

#[cfg(test)]
mod tests;
