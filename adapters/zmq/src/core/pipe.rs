//! The pipe: the send and receive queues of one peer, with their high-water marks.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use smart_default::SmartDefault;
use tokio::sync::Notify;

use crate::error::Error;
use crate::message::PeerInfo;
use crate::options::SocketOptions;
use crate::zmtp::{Command, Frames};

/// Maximum number of PONG commands queued for one peer.
pub(crate) const MAX_PONGS: usize = 16;

/// Overhead charged per frame, so that `queue_bytes` also bounds empty frames.
const FRAME_COST: usize = 64;

/// Returns the size that a message counts toward `queue_bytes`.
#[inline]
pub(super) fn cost(frames: &Frames) -> usize {
    frames.bytes() + FRAME_COST * frames.len()
}

/// A send queue of fewer bytes is not charged to its account.
const FREE_SEND_BYTES: usize = 4 << 10;

/// The account that pays for the messages in a peer's send queue.
pub(crate) trait SendAccount: Debug + Send + Sync {
    /// Returns a number that is equal for peers with the same account.
    #[cfg(feature = "bridge")]
    fn id(&self) -> usize;

    /// Returns whether the account has room for a message of `bytes`, behind `queued` others.
    fn has_room(&self, bytes: usize, queued: usize) -> bool;

    /// Returns whether the account's send queues are too small to be why memory is scarce.
    #[cfg(feature = "bridge")]
    fn holds_little(&self) -> bool;

    /// Returns whether a sender that can wait must not queue anything for the account.
    fn is_exhausted(&self) -> bool;

    /// Charges `bytes` until the last clone of `frames` is dropped, even without room.
    fn charge(&self, frames: &mut Frames, bytes: usize);
}

/// The high-water marks of one queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimits {
    /// Maximum number of messages, or 0 for no limit.
    hwm: usize,
    max_bytes: usize,
    /// Whether the queue keeps only its newest message, and so is never full.
    conflate: bool,
}

impl QueueLimits {
    const fn is_reached(self, messages: usize, bytes: usize) -> bool {
        !self.conflate && ((self.hwm > 0 && messages >= self.hwm) || bytes >= self.max_bytes)
    }
}

impl SocketOptions {
    pub(super) const fn send_limits(&self) -> QueueLimits {
        QueueLimits {
            hwm: self.send_hwm,
            max_bytes: self.queue_bytes,
            conflate: self.conflate,
        }
    }

    pub(super) const fn recv_limits(&self) -> QueueLimits {
        QueueLimits {
            hwm: self.recv_hwm,
            ..self.send_limits()
        }
    }
}

/// An item in the receive queue.
#[derive(Debug)]
pub(crate) enum Inbound {
    Message(Frames),
    Subscribe(Bytes),
    /// A subscription that an earlier `Subscribe` covers, so it has no `Unsubscribe` of its own.
    Resubscribe(Bytes),
    Unsubscribe(Bytes),
}

impl Inbound {
    fn cost(&self) -> usize {
        match self {
            Self::Message(frames) => cost(frames),
            Self::Subscribe(prefix) | Self::Resubscribe(prefix) | Self::Unsubscribe(prefix) => {
                prefix.len() + FRAME_COST
            }
        }
    }
}

/// An item that is written ahead of queued messages, at a message boundary.
#[derive(Debug)]
pub(crate) enum Control {
    Command(Command),
    /// A message that does not count toward the high-water mark, such as a welcome or probe
    /// message.
    Message(Frames),
    /// The unwritten remainder of a partly written message.
    Remainder(Bytes),
}

/// The way in which a driver must close its connection.
#[derive(Debug, Clone)]
pub(crate) enum CloseAction {
    /// Send ERROR with `reason` after `delay`.
    Refuse { reason: String, delay: Duration },
    /// Detach immediately, because another peer has taken over the routing ID.
    Close,
}

/// The established connection of a pipe.
#[derive(Debug, Clone)]
pub(crate) struct PipeConnection {
    pub(crate) info: Arc<PeerInfo>,
    /// The handle for direct writes, if the transport supports them.
    pub(crate) direct_writer: Option<Weak<dyn DirectWriter>>,
}

impl PipeConnection {
    pub(crate) fn connection(&self) -> u64 {
        self.info.connection
    }
}

/// The queues of one peer. The pipe of a connect endpoint outlives its connections.
#[derive(Debug, SmartDefault)]
pub(crate) struct Pipe {
    pub(crate) out: VecDeque<Frames>,
    pub(crate) out_cost: usize,
    /// Size of the queued frames, without the per-frame overhead.
    pub(crate) out_payload_bytes: usize,
    pub(crate) out_full: bool,
    /// Messages that wait for room in `out`, with their position in the socket's burst window.
    pub(crate) overflow: VecDeque<(u64, Frames)>,
    pub(crate) account: Option<Arc<dyn SendAccount>>,
    pub(crate) control: VecDeque<Control>,
    pub(crate) pongs: usize,
    pub(crate) inbox: VecDeque<Inbound>,
    pub(crate) in_bytes: usize,
    /// Number of messages in the prefetch buffer. They count toward the high-water mark until
    /// `finish_prefetch`.
    pub(crate) prefetched: usize,
    pub(crate) prefetched_bytes: usize,
    pub(crate) in_full: bool,
    /// The connection from which receiving is paused.
    pub(crate) paused: Option<u64>,
    /// Whether the pipe is in the fair queue.
    pub(crate) in_fair_queue: bool,
    pub(crate) conn: Option<PipeConnection>,
    /// The most recent peer, kept after it disconnects.
    pub(crate) info: Option<Arc<PeerInfo>>,
    /// Whether the pipe belongs to a connect endpoint and survives reconnects.
    pub(crate) is_outbound: bool,
    /// Whether the pipe is closed and only kept for its unread messages.
    pub(crate) closed: bool,
    /// Whether the driver is idle and waiting for data to send.
    pub(crate) writer_idle: bool,
    /// Whether a direct write is in progress.
    pub(crate) direct_write_active: bool,
    /// Whether the driver must be woken when the direct write finishes.
    pub(crate) wake_after_direct_write: bool,
    pub(crate) writer: Arc<Notify>,
    pub(crate) reader: Arc<Notify>,
    /// Notified when `close_action` is set, so that it can interrupt a blocked write.
    pub(crate) closing: Arc<Notify>,
    /// The peer's active subscriptions.
    pub(crate) prefixes: BTreeSet<Bytes>,
    /// The subscriptions that the peer requested from a manual XPUB and has not cancelled.
    pub(crate) requested_prefixes: BTreeSet<Bytes>,
    pub(crate) close_action: Option<CloseAction>,
    /// The routing ID assigned to the connect endpoint (`ZMQ_CONNECT_ROUTING_ID`).
    pub(crate) connect_routing_id: Option<Bytes>,
    /// The peer's maximum message size. Only known for `inproc` peers.
    #[default(usize::MAX)]
    pub(crate) peer_max_message_bytes: usize,
    /// Whether the send queue holds replies, which must not reach a later connection.
    pub(crate) holds_replies: bool,
    pub(crate) traffic: Traffic,
}

/// Message counters of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Traffic {
    /// Messages passed to the connection for writing.
    pub sent: u64,
    /// Total size of the sent messages in bytes.
    pub sent_bytes: u64,
    /// Messages received and queued.
    pub received: u64,
    /// Total size of the received messages in bytes.
    pub received_bytes: u64,
    /// Messages dropped because the queue to this peer was full.
    pub dropped_hwm: u64,
}

impl Pipe {
    pub(crate) fn new(is_outbound: bool) -> Self {
        Self {
            is_outbound,
            ..Self::default()
        }
    }

    /// Returns whether receiving from this pipe is paused.
    pub(crate) fn is_paused(&self) -> bool {
        let connection = self.info.as_ref().map(|info| info.connection);
        self.paused.is_some() && self.paused == connection
    }

    /// Returns whether the last peer announced a routing ID. A generated ID is only valid for one
    /// connection.
    pub(crate) fn has_announced_id(&self) -> bool {
        let routing_id = self.info.as_ref().map(|info| &info.routing_id);
        routing_id.is_some_and(|routing_id| routing_id.first().is_some_and(|first| *first != 0))
    }

    /// Returns an error if a message of this size exceeds the peer's limit.
    #[inline]
    pub(crate) fn check_size(&self, size: impl FnOnce() -> usize) -> Option<Error> {
        if self.peer_max_message_bytes == usize::MAX {
            return None;
        }
        let size = size();
        (size > self.peer_max_message_bytes).then_some(Error::MessageTooLarge {
            got_bytes: size as u64,
            max_bytes: self.peer_max_message_bytes as u64,
        })
    }

    /// Returns whether new messages may be queued, regardless of the high-water mark.
    pub(crate) fn accepts_messages(&self, immediate: bool) -> bool {
        !self.closed
            && self.close_action.is_none()
            && (self.conn.is_some() || (self.is_outbound && !immediate))
    }

    /// Returns whether a sender that can wait must not queue a message.
    #[inline]
    pub(super) fn is_blocked(&self) -> bool {
        let account = self.account.as_deref();
        self.out_full || account.is_some_and(SendAccount::is_exhausted)
    }

    /// Returns the account that has to pay for queuing `frames`, if any.
    #[inline]
    pub(super) fn account_for(&self, frames: &Frames) -> Option<&dyn SendAccount> {
        let account = self.account.as_deref()?;
        let is_free = !self.out_full && self.out_cost + cost(frames) < FREE_SEND_BYTES;
        (!is_free).then_some(account)
    }

    /// Charges a message that is about to be queued. Without room, the queue is full after it.
    #[inline]
    pub(super) fn charge_out(&mut self, frames: &mut Frames) {
        if let Some(account) = self.account_for(frames) {
            let bytes = cost(frames);
            let has_room = account.has_room(bytes, self.out.len() + 1);
            account.charge(frames, bytes);
            self.out_full |= !has_room;
        }
    }

    #[inline]
    pub(crate) fn push_out(&mut self, frames: Frames, limits: QueueLimits) {
        self.queue_out(frames, limits);
        self.wake_writer();
    }

    /// Like `push_out`, but does not wake the driver.
    #[inline]
    pub(crate) fn queue_out(&mut self, frames: Frames, limits: QueueLimits) {
        if limits.conflate {
            self.out.clear();
            self.out_cost = 0;
            self.out_payload_bytes = 0;
        }
        let size = frames.bytes();
        self.out_payload_bytes += size;
        self.out_cost += size + FRAME_COST * frames.len();
        self.out.push_back(frames);
        self.out_full |= limits.is_reached(self.out.len(), self.out_cost);
    }

    pub(crate) fn pop_out(&mut self) -> Option<Frames> {
        let frames = self.out.pop_front()?;
        self.out_cost -= cost(&frames);
        self.out_payload_bytes -= frames.bytes();
        Some(frames)
    }

    /// Returns a message to the front of the send queue.
    pub(crate) fn return_out(&mut self, frames: Frames) {
        self.out_cost += cost(&frames);
        self.out_payload_bytes += frames.bytes();
        self.out.push_front(frames);
    }

    /// Moves messages into an empty batch until it reaches either limit, and returns their size in
    /// bytes. If all messages fit, the queues are swapped.
    pub(crate) fn move_out(
        &mut self,
        batch: &mut VecDeque<Frames>,
        max_messages: usize,
        max_bytes: usize,
    ) -> usize {
        if self.out.len() <= max_messages && self.out_payload_bytes <= max_bytes {
            std::mem::swap(&mut self.out, batch);
            self.out_cost = 0;
            return std::mem::take(&mut self.out_payload_bytes);
        }
        let before = self.out_payload_bytes;
        while batch.len() < max_messages
            && before - self.out_payload_bytes < max_bytes
            && let Some(frames) = self.pop_out()
        {
            batch.push_back(frames);
        }
        before - self.out_payload_bytes
    }

    /// Refills the queue from the overflow at the low-water mark. Returns whether `out_full` was
    /// cleared.
    pub(crate) fn update_out_full(&mut self, limits: QueueLimits) -> bool {
        let QueueLimits { hwm, max_bytes, .. } = limits;
        let low = hwm.div_ceil(2);
        let cleared =
            self.out_full && (hwm == 0 || self.out.len() <= low) && self.out_cost <= max_bytes / 2;
        if cleared {
            self.out_full = false;
            while !self.out_full
                && let Some((_, frames)) = self.overflow.pop_front()
            {
                self.queue_out(frames, limits);
            }
            if self.overflow.is_empty() {
                self.overflow.shrink_to_fit();
            }
        }
        cleared && !self.out_full
    }

    pub(crate) fn push_control(&mut self, control: Control) {
        self.control.push_back(control);
        self.wake_writer();
    }

    pub(crate) fn wake_writer(&mut self) {
        if self.writer_idle {
            self.writer_idle = false;
            self.writer.notify_one();
        } else if self.direct_write_active {
            self.wake_after_direct_write = true;
        }
    }

    #[inline]
    pub(crate) fn push_in(&mut self, item: Inbound, limits: QueueLimits) {
        if limits.conflate {
            self.inbox.clear();
            self.in_bytes = 0;
        }
        self.in_bytes += item.cost();
        self.inbox.push_back(item);
        self.update_in_full(limits);
    }

    /// Moves messages from `batch` until the receive queue is full. Returns their number and size
    /// in bytes.
    pub(crate) fn push_in_batch(
        &mut self,
        batch: &mut VecDeque<Frames>,
        limits: QueueLimits,
    ) -> (usize, usize) {
        if self.in_full {
            return (0, 0);
        }
        let capacity = match limits.hwm {
            0 => batch.len(),
            hwm => hwm.saturating_sub(self.unread_len()).max(1),
        };
        let mut count = 0;
        let mut total_bytes = 0;
        for frames in batch.iter().take(capacity) {
            count += 1;
            let bytes = frames.bytes();
            total_bytes += bytes;
            self.in_bytes += bytes + FRAME_COST * frames.len();
            if self.in_bytes >= limits.max_bytes {
                break;
            }
        }
        self.inbox
            .extend(batch.drain(..count).map(Inbound::Message));
        self.update_in_full(limits);
        (count, total_bytes)
    }

    /// Moves messages from the front of the queue into an empty prefetch buffer, within both
    /// limits. They count as queued until `finish_prefetch`.
    pub(crate) fn prefetch(
        &mut self,
        buffer: &mut VecDeque<Inbound>,
        max_messages: usize,
        max_cost: usize,
    ) {
        if self.inbox.len() <= max_messages && self.in_bytes <= max_cost {
            // The buffer is empty, so `in_bytes` covers exactly the inbox.
            std::mem::swap(&mut self.inbox, buffer);
            self.prefetched_bytes = self.in_bytes;
        } else {
            let mut budget = max_cost;
            while buffer.len() < max_messages
                && let Some(item) = self.inbox.pop_front_if(|item| item.cost() <= budget)
            {
                budget -= item.cost();
                buffer.push_back(item);
            }
            self.prefetched_bytes = max_cost - budget;
        }
        self.prefetched = buffer.len();
    }

    /// Sets `in_full` if a high-water mark is reached.
    pub(crate) fn update_in_full(&mut self, limits: QueueLimits) {
        self.in_full |= limits.is_reached(self.unread_len(), self.in_bytes);
    }

    /// Returns the number of unread messages, including prefetched ones.
    pub(crate) fn unread_len(&self) -> usize {
        self.inbox.len() + self.prefetched
    }

    /// Ends a prefetch, and returns the `unread` messages to the front of the queue.
    pub(crate) fn finish_prefetch(&mut self, unread: &mut VecDeque<Inbound>, limits: QueueLimits) {
        self.in_bytes = self.in_bytes.saturating_sub(self.prefetched_bytes);
        self.prefetched = 0;
        self.prefetched_bytes = 0;
        while let Some(item) = unread.pop_back() {
            self.in_bytes += item.cost();
            self.inbox.push_front(item);
        }
        self.resume_reading(limits);
    }

    /// Discards the receive queue and returns the number of messages in it.
    pub(crate) fn discard_in(&mut self) -> u64 {
        let is_message = |item: &Inbound| matches!(item, Inbound::Message(_));
        let lost = self.inbox.drain(..).filter(is_message).count();
        self.in_bytes = self.prefetched_bytes;
        if std::mem::take(&mut self.in_full) {
            self.reader.notify_one();
        }
        lost as u64
    }

    /// Clears `in_full` at the low-water mark and wakes the reader.
    fn resume_reading(&mut self, limits: QueueLimits) {
        let QueueLimits { hwm, max_bytes, .. } = limits;
        if self.in_full
            && (hwm == 0 || self.unread_len() <= hwm / 2)
            && self.in_bytes <= max_bytes / 2
        {
            self.in_full = false;
            self.reader.notify_one();
        }
    }

    pub(crate) fn pop_in(&mut self, limits: QueueLimits) -> Option<Inbound> {
        let item = self.inbox.pop_front()?;
        self.in_bytes -= item.cost();
        self.resume_reading(limits);
        Some(item)
    }

    /// Applies new high-water marks to the queued messages. Returns whether the pipe became
    /// writable.
    pub(crate) fn set_limits(&mut self, send: QueueLimits, recv: QueueLimits) -> bool {
        let was_out_full = self.out_full;
        let was_in_full = self.in_full;
        self.out_full = send.is_reached(self.out.len(), self.out_cost);
        self.in_full = recv.is_reached(self.unread_len(), self.in_bytes);
        if was_in_full && !self.in_full {
            self.reader.notify_one();
        }
        was_out_full && !self.out_full
    }

    /// Discards the send queue and returns the number of messages in it.
    pub(crate) fn discard_out(&mut self) -> u64 {
        let count = (self.out.len() + std::mem::take(&mut self.overflow).len()) as u64;
        self.out.clear();
        self.out_cost = 0;
        self.out_payload_bytes = 0;
        self.out_full = false;
        count
    }
}

/// The write half of a connection, for non-blocking writes.
pub(crate) trait DirectWriter: Debug + Send + Sync {
    /// Writes as much as possible without blocking and returns the number of bytes. Returns 0 on an
    /// error, which the driver then detects.
    fn try_write(&self, bytes: &[u8]) -> usize;
}
