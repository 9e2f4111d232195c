//! A client's outgoing QoS 1 and 2 messages, kept across connections until the server completes
//! them. [MQTT5 4.3] [MQTT5 4.4] [MQTT5 4.6]

use std::collections::VecDeque;

use smart_default::SmartDefault;

use crate::codec::{PacketId, Publish, QoS, ReasonCode};

/// Number of packet identifiers for messages. Higher ones are reserved for [`request_id`].
const MESSAGE_IDS: u16 = 65_279;
/// Number of packet identifiers for SUBSCRIBE and UNSUBSCRIBE, which share one space with PUBLISH.
/// [MQTT5 2.2.1]
const REQUEST_IDS: u16 = u16::MAX - MESSAGE_IDS;

/// Returns the packet identifier for a connection's `nth` SUBSCRIBE or UNSUBSCRIBE. At most 256 may
/// be outstanding.
#[must_use]
pub fn request_id(nth: u32) -> PacketId {
    let offset = nth.checked_rem(u32::from(REQUEST_IDS)).unwrap_or_default();
    u16::try_from(offset)
        .ok()
        .and_then(|offset| MESSAGE_IDS.checked_add(offset))
        .and_then(|below| below.checked_add(1))
        .and_then(PacketId::new)
        .expect("65280 + (n mod 256) is between 65280 and 65535")
}

/// Outgoing QoS 1 and 2 messages in their original order, each with caller data of type `T`.
///
/// ```text
///  QoS 1:  push -> Waiting -> Sent -- PUBACK ------------------------------> finished
///  QoS 2:  push -> Waiting -> Sent -- PUBREC < 0x80 -> Released -- PUBCOMP -> finished
///                                \--- PUBREC >= 0x80 -----------------------> finished
/// ```
///
/// If a session is resumed, `Sent` messages are resent with DUP and `Released` ones as PUBREL, with
/// their original order and identifiers. If it is not, all messages are sent as new. Nothing is
/// sent twice on one connection. [MQTT5 4.4]
///
/// Between two connections, [`interrupt`](Self::interrupt) can remove a message or hold it back.
///
/// # Limits
///
/// At most the server's Receive Maximum is in flight, and at most 65 279 messages are stored. A
/// message that is never acknowledged blocks the later message that needs its identifier.
#[derive(Debug, SmartDefault)]
pub struct Outbox<T> {
    /// Entry `n` has sequence number `first + n`. Finished entries are `None` until they reach the
    /// front.
    entries: VecDeque<Option<Entry<T>>>,
    first: u64,
    /// First sequence number assigned by this process. Lower ones were restored from the store.
    first_new_seq: u64,
    /// Position of the next entry that this connection has not sent.
    next: usize,
    /// Entries that this connection sent and that are not finished.
    on_wire: usize,
    window: usize,
    /// Sequence numbers of entries before `next` that [`Outbox::unhold`] has released, to be sent
    /// first.
    unheld: VecDeque<u64>,
    /// Sequence number of the newest message completed on this connection.
    last_finished: Option<u64>,
}

#[derive(Debug)]
struct Entry<T> {
    publish: Publish,
    stage: Stage,
    item: T,
    /// Whether the entry is held: it keeps its packet identifier, but is not sent until
    /// [`Outbox::unhold`].
    is_held: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No connection has sent it yet.
    Waiting,
    /// PUBLISH was sent.
    Sent,
    /// QoS 2: PUBREC was received and PUBREL was sent.
    Released,
}

/// The next packet that an [`Outbox`] has to send.
#[derive(Debug, PartialEq, Eq)]
pub enum NextPacket {
    /// A PUBLISH, with DUP set if an earlier connection sent it.
    Publish(Publish),
    /// The PUBREL for a message that the server has received.
    Release(PacketId),
}

/// A message that was unfinished when its connection ended.
#[derive(Debug)]
pub struct UnfinishedMessage<'a, T> {
    /// The message's sequence number.
    pub seq: u64,
    /// Whether the message was sent on the connection that ended.
    pub is_on_wire: bool,
    /// Whether this is a QoS 2 message that was sent, so that the server may keep its identifier
    /// until PUBREL.
    pub is_open_qos2: bool,
    /// The caller's data.
    pub item: &'a mut T,
}

/// How the next connection treats an [`UnfinishedMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resend {
    /// Send it, unless it is already held.
    Unchanged,
    /// Send it only after [`Outbox::unhold`].
    Hold,
    /// Remove it.
    Never,
}

/// The effect of an acknowledgement on an [`Outbox`].
#[derive(Debug, PartialEq, Eq)]
pub enum OutboxAck<T> {
    /// The message is complete, with this reason code.
    Finished(T, ReasonCode),
    /// Reply with PUBREL.
    Release,
    /// No message with this identifier expects this packet.
    Unknown,
}

impl<T> Outbox<T> {
    /// Starts a new connection, which resends all unfinished messages. `window` is the maximum
    /// number in flight.
    pub fn resume(&mut self, session_present: bool, window: u16) {
        self.window = usize::from(window.clamp(1, MESSAGE_IDS));
        self.next = 0;
        self.on_wire = 0;
        self.unheld.clear();
        self.last_finished = None;
        if session_present {
            return;
        }
        // Without a session nothing is a duplicate. New identifiers cannot be confused with late
        // acknowledgements.
        let len = u64::try_from(self.entries.len()).unwrap_or_default();
        self.first = self.first.saturating_add(len);
        self.entries.retain(Option::is_some);
        for entry in self.entries.iter_mut().flatten() {
            entry.stage = Stage::Waiting;
        }
    }

    /// Restores an unfinished message from the store. Call it in sequence order, before the first
    /// connection.
    ///
    /// `released` means that only PUBREL is outstanding. Returns `false` if `seq` is out of order
    /// or out of range.
    pub fn restore(&mut self, seq: u64, publish: Publish, released: bool, item: T) -> bool {
        if self.entries.is_empty() {
            self.first = seq;
        }
        let index = seq
            .checked_sub(self.first)
            .and_then(|index| usize::try_from(index).ok());
        let Some(index) =
            index.filter(|index| (self.entries.len()..MESSAGE_IDS.into()).contains(index))
        else {
            return false;
        };
        self.entries.resize_with(index, || None);
        self.entries.push_back(Some(Entry {
            publish,
            // The message may have been sent before, so it is resent with DUP.
            stage: if released {
                Stage::Released
            } else {
                Stage::Sent
            },
            item,
            is_held: false,
        }));
        self.first_new_seq = seq.saturating_add(1);
        true
    }

    /// Returns how many more messages fit into the window.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        let waiting = self.entries.len().saturating_sub(self.next);
        let used = self
            .on_wire
            .saturating_add(waiting)
            .saturating_add(self.unheld.len());
        let free_ids = usize::from(MESSAGE_IDS).saturating_sub(self.entries.len());
        self.window.saturating_sub(used).min(free_ids)
    }

    /// Decides, after a connection has ended, what happens to each unfinished message. Returns
    /// those that are removed.
    pub fn interrupt(
        &mut self,
        mut decide: impl FnMut(UnfinishedMessage<'_, T>) -> Resend,
    ) -> Vec<T> {
        let mut removed = Vec::new();
        for ((index, seq), slot) in (self.first..).enumerate().zip(&mut self.entries) {
            let Some(entry) = slot else { continue };
            let is_on_wire = index < self.next && !entry.is_held;
            entry.is_held &= !self.unheld.contains(&seq);
            let message = UnfinishedMessage {
                seq,
                is_on_wire,
                is_open_qos2: entry.publish.qos == QoS::ExactlyOnce
                    && entry.stage != Stage::Waiting,
                item: &mut entry.item,
            };
            match decide(message) {
                Resend::Unchanged => {}
                Resend::Hold => entry.is_held = true,
                Resend::Never => removed.extend(slot.take().map(|entry| entry.item)),
            }
        }
        self.unheld.clear();
        self.next = 0;
        self.on_wire = 0;
        self.pop_finished();
        removed
    }

    /// Allows a held message to be sent again under its old identifier, and returns its caller
    /// data.
    pub fn unhold(&mut self, seq: u64) -> Option<&mut T> {
        self.unhold_entry(seq).map(|entry| &mut entry.item)
    }

    /// Ends the exchange of a held message with PUBREL, without sending the message again.
    pub fn release(&mut self, seq: u64) {
        if let Some(entry) = self.unhold_entry(seq) {
            entry.stage = Stage::Released;
        }
    }

    fn unhold_entry(&mut self, seq: u64) -> Option<&mut Entry<T>> {
        let index = self.index_of(seq)?;
        let entry = self.entries.get_mut(index)?.as_mut()?;
        if index < self.next {
            self.unheld.push_back(seq);
        } else {
            entry.is_held = false;
        }
        Some(entry)
    }

    fn index_of(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.first)?).ok()
    }

    /// Returns the position of the entry to send next.
    fn cursor(&mut self) -> usize {
        let is_skipped = |slot: &Option<Entry<T>>| slot.as_ref().is_none_or(|entry| entry.is_held);
        while self.entries.get(self.next).is_some_and(is_skipped) {
            self.next = self.next.saturating_add(1);
        }
        let unheld = self.unheld.front().and_then(|seq| self.index_of(*seq));
        unheld.unwrap_or(self.next)
    }

    /// Moves past the entry at the cursor, and returns its position.
    fn advance(&mut self) -> usize {
        let index = self.cursor();
        if self.unheld.pop_front().is_none() && index < self.entries.len() {
            self.next = index.saturating_add(1);
        }
        index
    }

    /// Returns whether the server has completed a message while an earlier one is outstanding.
    #[must_use]
    pub fn has_skipped(&self) -> bool {
        let before = self.last_finished.and_then(|seq| self.index_of(seq));
        let entries = self.entries.iter().take(before.unwrap_or_default());
        entries.flatten().any(|entry| !entry.is_held)
    }

    /// Removes matching messages that no connection has sent.
    pub fn discard_unsent(&mut self, unwanted: impl Fn(&T) -> bool) -> Vec<T> {
        let unwanted =
            |entry: &mut Entry<T>| entry.stage == Stage::Waiting && unwanted(&entry.item);
        let unsent = self.entries.iter_mut().skip(self.next);
        let removed = unsent.filter_map(|slot| slot.take_if(unwanted));
        let removed = removed.map(|entry| entry.item).collect();
        self.pop_finished();
        removed
    }

    /// Returns the sequence number of the next message.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        let len = u64::try_from(self.entries.len()).unwrap_or_default();
        self.first.saturating_add(len)
    }

    /// Iterates over the unfinished messages and their sequence numbers.
    pub fn iter_with_seq(&mut self) -> impl Iterator<Item = (u64, &mut T)> + '_ {
        let entries = (self.first..).zip(&mut self.entries);
        entries.filter_map(|(seq, entry)| entry.as_mut().map(|entry| (seq, &mut entry.item)))
    }

    /// Removes held messages and those that match `unwanted`. Call it before
    /// [`resume`](Self::resume).
    pub fn discard(&mut self, unwanted: impl Fn(&T) -> bool) -> Vec<T> {
        let unwanted = |entry: &mut Entry<T>| entry.is_held || unwanted(&entry.item);
        let slots = self.entries.iter_mut();
        slots
            .filter_map(|entry| entry.take_if(unwanted))
            .map(|entry| entry.item)
            .collect()
    }

    /// Appends a QoS 1 or 2 message. Check [`free_slots`](Self::free_slots) first.
    pub fn push(&mut self, publish: Publish, item: T) {
        self.entries.push_back(Some(Entry {
            publish,
            stage: Stage::Waiting,
            item,
            is_held: false,
        }));
    }

    /// Returns the next packet to write, if the window allows one. Call
    /// [`mark_sent`](Self::mark_sent) after writing it.
    #[must_use]
    pub fn next_packet(&mut self) -> Option<NextPacket> {
        if self.on_wire >= self.window {
            return None;
        }
        let index = self.cursor();
        let packet_id = self.id_at(index);
        let entry = self.entries.get(index)?.as_ref()?;
        if entry.stage == Stage::Released {
            return Some(NextPacket::Release(packet_id));
        }
        let mut publish = entry.publish.clone();
        publish.packet_id = Some(packet_id);
        publish.dup = entry.stage == Stage::Sent;
        Some(NextPacket::Publish(publish))
    }

    /// Returns whether this process has not used the next packet's identifier yet. If so, an
    /// earlier process may have left a QoS 2 exchange with that identifier unfinished at the
    /// server.
    #[must_use]
    pub fn is_first_use(&self) -> bool {
        let seq = u64::try_from(self.next).map_or(u64::MAX, |next| self.first.saturating_add(next));
        seq.saturating_sub(self.first_new_seq) < u64::from(MESSAGE_IDS)
    }

    /// Returns the caller data of the packet that [`next_packet`](Self::next_packet) returns next.
    #[must_use]
    pub fn next_item(&mut self) -> Option<&T> {
        let index = self.cursor();
        let entry = self.entries.get(index)?.as_ref()?;
        Some(&entry.item)
    }

    /// Marks the packet from [`next_packet`](Self::next_packet) as sent and returns its caller
    /// data.
    pub fn mark_sent(&mut self) -> Option<&mut T> {
        let index = self.advance();
        let entry = self.entries.get_mut(index)?.as_mut()?;
        entry.is_held = false;
        if entry.stage == Stage::Waiting {
            entry.stage = Stage::Sent;
        }
        self.on_wire = self.on_wire.saturating_add(1);
        Some(&mut entry.item)
    }

    /// Removes the packet from [`next_packet`](Self::next_packet), which cannot be sent, and
    /// returns its caller data.
    pub fn take_next(&mut self) -> Option<T> {
        let index = self.advance();
        let entry = self.entries.get_mut(index)?.take()?;
        self.pop_finished();
        Some(entry.item)
    }

    /// Handles a PUBACK. Any reason code completes a QoS 1 message.
    pub fn on_puback(&mut self, packet_id: PacketId, reason: ReasonCode) -> OutboxAck<T> {
        self.finish(packet_id, reason, |entry| {
            entry.stage == Stage::Sent && entry.publish.qos == QoS::AtLeastOnce
        })
    }

    /// Handles a PUBREC, including a repeated one. An error code completes the message.
    pub fn on_pubrec(&mut self, packet_id: PacketId, reason: ReasonCode) -> OutboxAck<T> {
        let is_open = |entry: &Entry<T>| {
            entry.stage != Stage::Waiting && entry.publish.qos == QoS::ExactlyOnce
        };
        if reason.is_error() {
            return self.finish(packet_id, reason, is_open);
        }
        match self
            .position(packet_id)
            .and_then(|index| self.entries.get_mut(index))
        {
            Some(Some(entry)) if is_open(entry) => {
                entry.stage = Stage::Released;
                OutboxAck::Release
            }
            _ => OutboxAck::Unknown,
        }
    }

    /// Handles a PUBCOMP. Any reason code completes a released QoS 2 message.
    pub fn on_pubcomp(&mut self, packet_id: PacketId) -> OutboxAck<T> {
        // 0x92 (Packet Identifier not found) also means that the identifier is free.
        self.finish(packet_id, ReasonCode::Success, |entry| {
            entry.stage == Stage::Released
        })
    }

    /// Returns the caller data of the message that this connection sent with `packet_id`.
    pub fn item(&mut self, packet_id: PacketId) -> Option<&mut T> {
        let index = self.position(packet_id)?;
        let entry = self.entries.get_mut(index)?.as_mut()?;
        Some(&mut entry.item)
    }

    /// Returns the number of messages in flight on this connection.
    #[must_use]
    pub const fn on_wire(&self) -> usize {
        self.on_wire
    }

    /// Returns the number of unfinished messages, sent or not, excluding held ones.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        let entries = self.entries.iter().flatten();
        let active = entries.filter(|entry| !entry.is_held).count();
        active.saturating_add(self.unheld.len())
    }

    /// Removes all messages, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = T> + '_ {
        self.next = 0;
        self.on_wire = 0;
        self.unheld.clear();
        self.entries.drain(..).flatten().map(|entry| entry.item)
    }

    fn finish(
        &mut self,
        packet_id: PacketId,
        reason: ReasonCode,
        expects_ack: impl FnOnce(&Entry<T>) -> bool,
    ) -> OutboxAck<T> {
        let Some(index) = self.position(packet_id) else {
            return OutboxAck::Unknown;
        };
        let Some(slot) = self.entries.get_mut(index) else {
            return OutboxAck::Unknown;
        };
        match slot.take_if(|entry| !entry.is_held && expects_ack(entry)) {
            Some(entry) => {
                let seq = self
                    .first
                    .saturating_add(u64::try_from(index).unwrap_or_default());
                self.last_finished = self.last_finished.max(Some(seq));
                self.on_wire = self.on_wire.saturating_sub(1);
                self.pop_finished();
                OutboxAck::Finished(entry.item, reason)
            }
            None => OutboxAck::Unknown,
        }
    }

    /// Returns the index of the entry that this connection sent with `packet_id`.
    fn position(&self, packet_id: PacketId) -> Option<usize> {
        let first = self.id_at(0).get();
        let id = packet_id.get();
        let ids = MESSAGE_IDS;
        if id > ids {
            return None;
        }
        let distance = if id >= first {
            id.saturating_sub(first)
        } else {
            id.saturating_add(ids).saturating_sub(first)
        };
        Some(usize::from(distance)).filter(|index| *index < self.next)
    }

    fn id_at(&self, index: usize) -> PacketId {
        let seq = self
            .first
            .saturating_add(u64::try_from(index).unwrap_or_default());
        let offset = seq.checked_rem(u64::from(MESSAGE_IDS)).unwrap_or_default();
        u16::try_from(offset.saturating_add(1))
            .ok()
            .and_then(PacketId::new)
            .expect("1 + (n mod 65279) is between 1 and 65279")
    }

    /// Removes finished entries from the front.
    fn pop_finished(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first = self.first.saturating_add(1);
            self.next = self.next.saturating_sub(1);
        }
    }
}
