//! What a client sent, or is about to send, and its server has not finished; it outlives the connection.
//! [MQTT5 4.3] [MQTT5 4.4] [MQTT5 4.6] [mqtt 13]

use std::collections::VecDeque;

use crate::codec::{PacketId, Publish, QoS, ReasonCode};

/// Identifiers of messages: 1 to this one. Those above belong to [`request_id`].
const MESSAGE_IDS: u16 = 65_279;
/// Identifiers of SUBSCRIBE and UNSUBSCRIBE: a client's requests and messages share one space. [MQTT5 2.2.1]
const REQUEST_IDS: u16 = u16::MAX - MESSAGE_IDS;

/// The identifier of the nth SUBSCRIBE or UNSUBSCRIBE of a connection; at most 256 may wait for an answer.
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

/// Messages of QoS 1 and 2 in the order they were first sent, each with something that its sender wants back.
///
/// ```text
///  QoS 1:  push -> Waiting -> Sent -- PUBACK ------------------------------> finished
///  QoS 2:  push -> Waiting -> Sent -- PUBREC < 0x80 -> Released -- PUBCOMP -> finished
///                                \--- PUBREC >= 0x80 -----------------------> finished
///  resume, session present:  Sent goes again with DUP, Released as PUBREL, in the old order and under the old identifiers
///  resume, session gone:     everything goes again as new, under new identifiers
/// ```
///
/// Nothing is sent twice on one connection. [MQTT5 4.4]
///
/// Between two connections, [`interrupt`](Self::interrupt) can remove a message or hold it back.
///
/// # Limits
///
/// At most the server's Receive Maximum is on the wire, and at most 65 279 messages are held; a server that never answers
/// for one message holds up the message that would need its identifier.
#[derive(Debug)]
pub struct Outbox<T> {
    /// Entry `n` has sequence number `first + n`; finished ones leave from the front.
    entries: VecDeque<Option<Entry<T>>>,
    first: u64,
    /// Sequence numbers from here on were given by this outbox; those before it were brought along.
    born: u64,
    /// Position of the next entry that this connection has not sent.
    next: usize,
    /// Entries that this connection sent and that are not finished.
    on_wire: usize,
    window: usize,
    /// Held entries before `next` that are to be sent now.
    unheld: VecDeque<u64>,
    /// The newest entry that the server has finished on this connection.
    last_finished: Option<u64>,
}

#[derive(Debug)]
struct Entry<T> {
    publish: Publish,
    stage: Stage,
    item: T,
    /// Whether `next` passes over it.
    is_held: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No connection has sent it yet.
    Waiting,
    /// PUBLISH was sent.
    Sent,
    /// QoS 2: PUBREC came, PUBREL was sent.
    Released,
}

/// What goes out next.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// A message with its identifier, and DUP when an earlier connection sent it.
    Publish(Publish),
    /// The release of a message that the server has already.
    Release(PacketId),
}

/// A message that was unfinished when its connection ended.
#[derive(Debug)]
pub struct Unfinished<'a, T> {
    /// Its sequence number.
    pub seq: u64,
    /// Whether that connection sent it.
    pub is_on_wire: bool,
    /// Whether the server may hold its identifier until PUBREL.
    pub is_open_qos2: bool,
    /// The caller's data.
    pub item: &'a mut T,
}

/// What the next connection does with an [`Unfinished`] message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resend {
    /// It sends it, unless it is already held.
    Unchanged,
    /// It sends it only after [`Outbox::unhold`].
    Hold,
    /// The message is removed.
    Never,
}

/// What an acknowledgement did.
#[derive(Debug, PartialEq, Eq)]
pub enum Settled<T> {
    /// The message is finished, for better or worse.
    Finished(T, ReasonCode),
    /// Answer PUBREL.
    Release,
    /// Nothing with that identifier waits for this packet.
    Unknown,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            first: 0,
            born: 0,
            next: 0,
            on_wire: 0,
            window: 0,
            unheld: VecDeque::new(),
            last_finished: None,
        }
    }
}

impl<T> Outbox<T> {
    /// A connection opened: what is unfinished goes again. `window` is the server's Receive Maximum or our own cap for it.
    pub fn resume(&mut self, session_present: bool, window: u16) {
        self.window = usize::from(window.clamp(1, MESSAGE_IDS));
        self.next = 0;
        self.on_wire = 0;
        self.unheld.clear();
        self.last_finished = None;
        if session_present {
            return;
        }
        // The server knows nothing any more, so nothing can be a duplicate; fresh identifiers keep late answers apart.
        let taken = u64::try_from(self.entries.len()).unwrap_or_default();
        self.first = self.first.saturating_add(taken);
        self.entries.retain(Option::is_some);
        for entry in self.entries.iter_mut().flatten() {
            entry.stage = Stage::Waiting;
        }
    }

    /// Puts back what an earlier process had not finished, under its old sequence number: before the first connection, in
    /// order. `released`: the server has the message, and only its identifier is to be freed. False when there is no place
    /// for it.
    pub fn restore(&mut self, seq: u64, publish: Publish, released: bool, item: T) -> bool {
        if self.entries.is_empty() {
            self.first = seq;
        }
        let at = seq
            .checked_sub(self.first)
            .and_then(|at| usize::try_from(at).ok());
        let Some(at) = at.filter(|at| (self.entries.len()..MESSAGE_IDS.into()).contains(at)) else {
            return false;
        };
        self.entries.resize_with(at, || None);
        self.entries.push_back(Some(Entry {
            publish,
            // Whether it was sent is not known. DUP says just that.
            stage: match released {
                true => Stage::Released,
                false => Stage::Sent,
            },
            item,
            is_held: false,
        }));
        self.born = seq.saturating_add(1);
        true
    }

    /// Returns whether [`room`](Self::room) is not zero.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.room() > 0
    }

    /// Returns how many more messages fit into the window.
    #[must_use]
    pub fn room(&self) -> usize {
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
    pub fn interrupt(&mut self, mut decide: impl FnMut(Unfinished<'_, T>) -> Resend) -> Vec<T> {
        let mut removed = Vec::new();
        for ((at, seq), slot) in (self.first..).enumerate().zip(&mut self.entries) {
            let Some(entry) = slot else { continue };
            let is_on_wire = at < self.next && !entry.is_held;
            entry.is_held &= !self.unheld.contains(&seq);
            let message = Unfinished {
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
        (self.next, self.on_wire) = (0, 0);
        self.shorten();
        removed
    }

    /// Lets a held message continue under its old identifier.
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
        let at = self.index_of(seq)?;
        let entry = self.entries.get_mut(at)?.as_mut()?;
        match at < self.next {
            true => self.unheld.push_back(seq),
            false => entry.is_held = false,
        }
        Some(entry)
    }

    fn index_of(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.first)?).ok()
    }

    /// Returns the position of the entry to send next.
    fn cursor(&mut self) -> usize {
        let is_passed = |slot: &Option<Entry<T>>| slot.as_ref().is_none_or(|entry| entry.is_held);
        while self.entries.get(self.next).is_some_and(is_passed) {
            self.next = self.next.saturating_add(1);
        }
        let unheld = self.unheld.front().and_then(|seq| self.index_of(*seq));
        unheld.unwrap_or(self.next)
    }

    /// Moves past the entry at the cursor, and returns its position.
    fn advance(&mut self) -> usize {
        let at = self.cursor();
        if self.unheld.pop_front().is_none() && at < self.entries.len() {
            self.next = at.saturating_add(1);
        }
        at
    }

    /// Returns whether the server has finished a message and not an earlier one.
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
        self.shorten();
        removed
    }

    /// The sequence number that the next message gets.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        let taken = u64::try_from(self.entries.len()).unwrap_or_default();
        self.first.saturating_add(taken)
    }

    /// Every unfinished message with its sequence number.
    pub fn numbered(&mut self) -> impl Iterator<Item = (u64, &mut T)> + '_ {
        let entries = (self.first..).zip(&mut self.entries);
        entries.filter_map(|(seq, entry)| entry.as_mut().map(|entry| (seq, &mut entry.item)))
    }

    /// Takes out held messages and what must not go again; before [`resume`](Self::resume).
    pub fn discard(&mut self, unwanted: impl Fn(&T) -> bool) -> Vec<T> {
        let unwanted = |entry: &mut Entry<T>| entry.is_held || unwanted(&entry.item);
        let taken = self.entries.iter_mut();
        taken
            .filter_map(|entry| entry.take_if(unwanted))
            .map(|entry| entry.item)
            .collect()
    }

    /// Takes a message of QoS 1 or 2 in; [`due`](Self::due) hands it out when its turn comes. Ask
    /// [`has_room`](Self::has_room) first.
    pub fn push(&mut self, publish: Publish, item: T) {
        self.entries.push_back(Some(Entry {
            publish,
            stage: Stage::Waiting,
            item,
            is_held: false,
        }));
    }

    /// What this connection should write now, if the window allows. Say [`sent`](Self::sent) when it was written.
    #[must_use]
    pub fn due(&mut self) -> Option<Next> {
        if self.on_wire >= self.window {
            return None;
        }
        let at = self.cursor();
        let packet_id = self.id_at(at);
        let entry = self.entries.get(at)?.as_ref()?;
        if entry.stage == Stage::Released {
            return Some(Next::Release(packet_id));
        }
        let mut publish = entry.publish.clone();
        publish.packet_id = Some(packet_id);
        publish.dup = entry.stage == Stage::Sent;
        Some(Next::Publish(publish))
    }

    /// Whether the identifier of what [`due`](Self::due) gave was never used by this outbox: an earlier process may have
    /// left it open at the server.
    #[must_use]
    pub fn is_first_use(&self) -> bool {
        let seq = u64::try_from(self.next).map_or(u64::MAX, |next| self.first.saturating_add(next));
        seq.saturating_sub(self.born) < u64::from(MESSAGE_IDS)
    }

    /// Who waits for what [`due`](Self::due) gives next.
    #[must_use]
    pub fn next_item(&mut self) -> Option<&T> {
        let at = self.cursor();
        let entry = self.entries.get(at)?.as_ref()?;
        Some(&entry.item)
    }

    /// What [`due`](Self::due) gave is on its way: gives who waits for it.
    pub fn sent(&mut self) -> Option<&mut T> {
        let at = self.advance();
        let entry = self.entries.get_mut(at)?.as_mut()?;
        entry.is_held = false;
        if entry.stage == Stage::Waiting {
            entry.stage = Stage::Sent;
        }
        self.on_wire = self.on_wire.saturating_add(1);
        Some(&mut entry.item)
    }

    /// What [`due`](Self::due) gave cannot be sent on this connection: it comes back.
    pub fn take_next(&mut self) -> Option<T> {
        let at = self.advance();
        let entry = self.entries.get_mut(at)?.take()?;
        self.shorten();
        Some(entry.item)
    }

    /// PUBACK: any code finishes a QoS 1 message.
    pub fn on_puback(&mut self, packet_id: PacketId, reason: ReasonCode) -> Settled<T> {
        self.finish(packet_id, reason, |entry| {
            entry.stage == Stage::Sent && entry.publish.qos == QoS::AtLeastOnce
        })
    }

    /// PUBREC: a refusal finishes the exchange, anything else moves it on. Repeats are answered again.
    pub fn on_pubrec(&mut self, packet_id: PacketId, reason: ReasonCode) -> Settled<T> {
        let is_open = |entry: &Entry<T>| {
            entry.stage != Stage::Waiting && entry.publish.qos == QoS::ExactlyOnce
        };
        if reason.is_error() {
            return self.finish(packet_id, reason, is_open);
        }
        match self
            .position(packet_id)
            .and_then(|at| self.entries.get_mut(at))
        {
            Some(Some(entry)) if is_open(entry) => {
                entry.stage = Stage::Released;
                Settled::Release
            }
            _ => Settled::Unknown,
        }
    }

    /// PUBCOMP: any code finishes a released QoS 2 message.
    pub fn on_pubcomp(&mut self, packet_id: PacketId) -> Settled<T> {
        // 0x92 says that the server forgot it, which is what a release asks for.
        self.finish(packet_id, ReasonCode::Success, |entry| {
            entry.stage == Stage::Released
        })
    }

    /// Who waits for the message that this connection sent under an identifier.
    pub fn item(&mut self, packet_id: PacketId) -> Option<&mut T> {
        let at = self.position(packet_id)?;
        let entry = self.entries.get_mut(at)?.as_mut()?;
        Some(&mut entry.item)
    }

    /// Messages of this connection that the server has not finished.
    #[must_use]
    pub const fn on_wire(&self) -> usize {
        self.on_wire
    }

    /// Unfinished messages, sent or not, except those that are held.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        let entries = self.entries.iter().flatten();
        let active = entries.filter(|entry| !entry.is_held).count();
        active.saturating_add(self.unheld.len())
    }

    /// Takes everything out, in order.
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
        waits: impl FnOnce(&Entry<T>) -> bool,
    ) -> Settled<T> {
        let Some(at) = self.position(packet_id) else {
            return Settled::Unknown;
        };
        let Some(slot) = self.entries.get_mut(at) else {
            return Settled::Unknown;
        };
        match slot.take_if(|entry| !entry.is_held && waits(entry)) {
            Some(entry) => {
                let seq = self
                    .first
                    .saturating_add(u64::try_from(at).unwrap_or_default());
                self.last_finished = self.last_finished.max(Some(seq));
                self.on_wire = self.on_wire.saturating_sub(1);
                self.shorten();
                Settled::Finished(entry.item, reason)
            }
            None => Settled::Unknown,
        }
    }

    /// Where the identifier stands among what this connection has sent.
    fn position(&self, packet_id: PacketId) -> Option<usize> {
        let first = self.id_at(0).get();
        let (id, ids) = (packet_id.get(), MESSAGE_IDS);
        if id > ids {
            return None;
        }
        let distance = if id >= first {
            id.saturating_sub(first)
        } else {
            id.saturating_add(ids).saturating_sub(first)
        };
        Some(usize::from(distance)).filter(|at| *at < self.next)
    }

    fn id_at(&self, at: usize) -> PacketId {
        let seq = self
            .first
            .saturating_add(u64::try_from(at).unwrap_or_default());
        let offset = seq.checked_rem(u64::from(MESSAGE_IDS)).unwrap_or_default();
        u16::try_from(offset.saturating_add(1))
            .ok()
            .and_then(PacketId::new)
            .expect("1 + (n mod 65279) is between 1 and 65279")
    }

    /// Gives up the places of finished messages at the front.
    fn shorten(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first = self.first.saturating_add(1);
            self.next = self.next.saturating_sub(1);
        }
    }
}
