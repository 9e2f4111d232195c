//! QoS 2 messages that the client sent and has not released: the memory that makes a repeat harmless. [mqtt 4.5]
//!
//! A message is handed out at its first PUBLISH and its identifier is remembered, across connections. An
//! exchange whose answer is still awaited when its connection ends is decided later, by whoever sees the routes through.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::{Keeper, Share, Strays, Token};
use crate::codec::{PacketId, Publish, ReasonCode};
use crate::store::keys::{Lane, StoredKey};

/// Open identifiers of one session.
#[derive(Debug, Default)]
pub(crate) struct Received {
    open: HashMap<PacketId, Exchange>,
    /// Those that the journal knows.
    kept: HashSet<PacketId>,
    /// When the newest change is kept.
    changed: Token,
    keeper: Keeper,
    /// Its part of what all sessions may hold, whether the client is there or not.
    share: Option<Share>,
    /// What the last session of the client left open: a message under one of them is new, unless it says that it is a repeat, and is.
    repeats: HashMap<PacketId, Option<Print>>,
    /// What stands under the open identifiers, where they may outlive the session.
    prints: HashMap<PacketId, Print>,
    /// Where this session leaves them when it ends.
    strays: Option<(Arc<Strays>, StoredKey)>,
}

/// Tells the messages apart that come under one identifier. A client that forgot what it had sent begins with the same identifiers
/// again, and a new message whose first sending got lost says that it is a repeat too.
pub(crate) type Print = u64;

/// Reads the whole payload: not for where others wait.
pub(crate) fn print(publish: &Publish) -> Print {
    let text = Sha256::new()
        .chain_update(publish.topic.as_bytes())
        .chain_update(b"\0")
        .chain_update(&publish.payload);
    let start = text.finalize().into_iter().take(8);
    start.fold(0, |print, byte| print << 8 | Print::from(byte))
}

/// What remembering one identifier costs.
const OPEN_BYTES: usize = 16;

/// Where an exchange stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exchange {
    /// Handed out; the answer is awaited.
    Deciding,
    /// Handed to the sessions here, but what a route did is unknown: a repeat goes to the routes only.
    Unsure,
    /// PUBREC with this code; PUBREL ends it.
    Accepted(ReasonCode),
    /// Refused after its connection had ended: the repeat hears it, and the identifier is free.
    Refused(ReasonCode),
}

/// The session holds as many identifiers as it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooMany;

impl Received {
    pub(crate) fn new(keeper: Keeper, share: Share) -> Self {
        Self {
            keeper,
            share: Some(share),
            ..Self::default()
        }
    }

    /// Takes over what the last session of the client left open, and leaves it to the next one: neither outlives its connection.
    pub(super) fn inherit(&mut self, strays: &Arc<Strays>, key: StoredKey) {
        self.keeper = Keeper::new(Arc::clone(self.keeper.journal()), Some(Lane::Session(key)));
        self.repeats.extend(strays.take(key));
        self.kept.extend(self.repeats.keys());
        self.strays = Some((Arc::clone(strays), key));
    }

    /// Identifiers of what a broker sends us: its window bounds them.
    pub(crate) fn of_broker(keeper: Keeper) -> Self {
        Self {
            keeper,
            ..Self::default()
        }
    }

    /// Identifiers that an earlier run of the process had handed out. What it answered is unknown.
    pub(crate) fn restore(&mut self, ids: impl IntoIterator<Item = PacketId>) {
        self.kept.extend(ids);
        let open = self.kept.iter().map(|id| (*id, Exchange::Unsure));
        self.open.extend(open);
        self.account();
    }

    fn account(&mut self) {
        if let Some(share) = &mut self.share {
            share.set(self.open.len() * OPEN_BYTES);
        }
    }

    /// Whether it may hold no further one, because all sessions together hold too much.
    fn is_starved(&self) -> bool {
        self.share.as_ref().is_some_and(Share::is_starved)
    }

    /// The message goes out to sessions now; a repeat must find its identifier, whatever happens to the process.
    pub(crate) fn keep(&mut self, packet_id: PacketId) -> Token {
        if self.keeper.keeps() {
            self.kept.insert(packet_id);
            let print = self.prints.get(&packet_id).copied();
            self.changed = self.keeper.received(packet_id, print);
        }
        self.changed
    }

    /// Whether the journal knows the identifier.
    pub(crate) fn is_kept(&self, packet_id: PacketId) -> bool {
        self.kept.contains(&packet_id)
    }

    /// When everything that was done to identifiers is kept. PUBREC and PUBCOMP wait for it.
    pub(crate) fn changed(&self) -> Token {
        self.changed
    }

    /// The session is over.
    pub(crate) fn end(&mut self) {
        if let Some((strays, key)) = &self.strays {
            self.open.clear();
            let (mut repeats, mut prints) = (
                std::mem::take(&mut self.repeats),
                std::mem::take(&mut self.prints),
            );
            let print = |id| {
                let inherited = || repeats.remove(&id).flatten();
                (id, prints.remove(&id).or_else(inherited))
            };
            strays.leave(*key, self.kept.drain().map(print).collect());
            return self.account();
        }
        for packet_id in std::mem::take(&mut self.open).into_keys() {
            self.forget(packet_id);
        }
    }

    fn forget(&mut self, packet_id: PacketId) {
        self.open.remove(&packet_id);
        self.prints.remove(&packet_id);
        self.account();
        self.unkeep(packet_id);
    }

    fn unkeep(&mut self, packet_id: PacketId) {
        if self.kept.remove(&packet_id) {
            self.changed = self.keeper.released(packet_id);
        }
    }

    /// Whether identifiers outlive the session, and [`is_repeat`](Self::is_repeat) needs the prints of messages.
    pub(crate) fn tells_apart(&self) -> bool {
        self.strays.is_some()
    }

    /// Whether a message that says so repeats the one that its identifier stands for. Where identifiers end with their session they are
    /// all there is to go by.
    pub(crate) fn is_repeat(
        &mut self,
        packet_id: PacketId,
        dup: bool,
        print: Option<Print>,
    ) -> bool {
        let Some(print) = print else { return dup };
        // What an earlier version wrote down says nothing of the message.
        let left = self.repeats.get(&packet_id);
        let same = left.is_none_or(|left| left.is_none_or(|left| left == print));
        if !self.open.contains_key(&packet_id) {
            self.prints.insert(packet_id, print);
        }
        dup && same
    }

    /// Opens an exchange; `Some` tells how an open one stands, and then nothing is handed to sessions again.
    pub(crate) fn begin(
        &mut self,
        packet_id: PacketId,
        repeat: bool,
        max: usize,
    ) -> Result<Option<Exchange>, TooMany> {
        if self.repeats.remove(&packet_id).is_some() {
            if repeat {
                self.open.insert(packet_id, Exchange::Unsure);
                self.account();
            } else {
                self.unkeep(packet_id);
            }
        }
        let stands = self.open.get(&packet_id).copied();
        match stands {
            Some(Exchange::Unsure) => drop(self.open.insert(packet_id, Exchange::Deciding)),
            Some(Exchange::Refused(_)) => self.forget(packet_id),
            Some(Exchange::Deciding | Exchange::Accepted(_)) => {}
            None if self.open.len() >= max || self.is_starved() => return Err(TooMany),
            None => {
                self.open.insert(packet_id, Exchange::Deciding);
                self.account();
            }
        }
        Ok(stands)
    }

    /// The answer is there: `to` is how the exchange stands from now on, `None` that its refusal was told.
    pub(crate) fn decide(&mut self, packet_id: PacketId, to: Option<Exchange>) {
        match to {
            Some(to) => drop(self.open.insert(packet_id, to)),
            None => self.forget(packet_id),
        }
    }

    /// An answer that came after its connection had ended. A repeat may have had its own meanwhile, and then nothing changes:
    /// the next message under the identifier would be taken for a repeat.
    pub(crate) fn decide_late(&mut self, packet_id: PacketId, to: Exchange) {
        if let Some(open @ Exchange::Deciding) = self.open.get_mut(&packet_id) {
            *open = to;
        }
    }

    /// No answer will come.
    pub(crate) fn give_up(&mut self, packet_id: PacketId) {
        self.decide_late(packet_id, Exchange::Unsure);
    }

    /// How an exchange stands that somebody else decides; `None` while it is not decided. A refusal is told once.
    pub(crate) fn decided(&mut self, packet_id: PacketId) -> Option<Exchange> {
        match self.open.get(&packet_id).copied() {
            Some(Exchange::Deciding) => None,
            Some(refused @ Exchange::Refused(_)) => {
                self.forget(packet_id);
                Some(refused)
            }
            Some(decided) => Some(decided),
            None => Some(Exchange::Unsure),
        }
    }

    /// PUBREL: whether the identifier stood for a message. Who releases it was answered, by an earlier run perhaps.
    pub(crate) fn release(&mut self, packet_id: PacketId) -> bool {
        let answered = matches!(
            self.open.get(&packet_id),
            Some(Exchange::Accepted(_) | Exchange::Unsure)
        ) || self.repeats.remove(&packet_id).is_some();
        if answered {
            self.forget(packet_id);
        }
        answered
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u16) -> PacketId {
        PacketId::new(id).unwrap()
    }

    /// The rows of the inbound table, and what a lost connection adds to them.
    #[test]
    fn mqtt_4_5_inbound_qos_2_walks_its_table() {
        let accepted = Exchange::Accepted(ReasonCode::Success);
        let mut received = Received::default();
        assert_eq!(received.begin(id(1), false, 64), Ok(None), "new");
        assert!(!received.release(id(1)), "no PUBREC went out yet");
        assert_eq!(
            received.begin(id(1), false, 64),
            Ok(Some(Exchange::Deciding))
        );
        received.decide(id(1), Some(accepted));
        assert_eq!(
            received.begin(id(1), false, 64),
            Ok(Some(accepted)),
            "a repeat"
        );
        assert!(received.release(id(1)));
        assert!(!received.release(id(1)), "unknown now");
        assert_eq!(
            received.begin(id(1), false, 64),
            Ok(None),
            "the next message"
        );
        received.decide(id(1), None);
        assert_eq!(
            received.begin(id(1), false, 64),
            Ok(None),
            "a rejection frees the identifier"
        );
        received.give_up(id(1));
        assert_eq!(received.begin(id(1), false, 64), Ok(Some(Exchange::Unsure)));
        assert_eq!(received.decided(id(1)), None, "pending again");
    }

    /// An answer that never comes opens nothing that was closed meanwhile.
    #[test]
    fn giving_up_touches_only_what_is_open() {
        let accepted = Exchange::Accepted(ReasonCode::Success);
        let mut received = Received::default();
        for n in 1..=3 {
            received.begin(id(n), false, 64).unwrap();
        }
        received.decide(id(1), Some(accepted));
        received.release(id(1));
        received.give_up(id(1));
        assert_eq!(received.begin(id(1), false, 64), Ok(None));
        received.decide(id(2), Some(accepted));
        received.give_up(id(2));
        assert_eq!(received.begin(id(2), false, 64), Ok(Some(accepted)));
        received.give_up(id(3));
        assert_eq!(received.begin(id(3), false, 64), Ok(Some(Exchange::Unsure)));
    }

    /// A client that never releases anything does not grow memory. [mqtt 18 #45]
    #[test]
    fn identifiers_are_bounded_and_repeats_are_free() {
        let mut received = Received::default();
        for n in 1..=64 {
            assert_eq!(received.begin(id(n), false, 64), Ok(None));
        }
        assert_eq!(received.begin(id(65), false, 64), Err(TooMany));
        assert!(received.begin(id(64), false, 64).is_ok());
        assert_eq!(received.len(), 64);
    }

    /// A 3.1.1 client is announced no bound. What it leaves open is charged to all sessions, also while it is away.
    /// [mqtt 8.1]
    #[test]
    fn mqtt_8_1_open_identifiers_are_charged_for_as_long_as_they_are_open() {
        let budget = crate::session::Budget::new(1 << 10);
        let mut received = Received::new(Keeper::default(), budget.share());
        let most = (1..=u16::MAX).find(|n| received.begin(id(*n), false, usize::MAX).is_err());
        assert_eq!(
            most,
            Some(1090),
            "1024 in the free allowance, 64 in the budget, and one above it"
        );
        received.end();
        assert!(!budget.is_over());
    }

    /// A refusal that came after the connection had ended is told to the repeat, once.
    #[test]
    fn a_late_refusal_is_told_once() {
        let refused = Exchange::Refused(ReasonCode::QuotaExceeded);
        let mut received = Received::default();
        received.begin(id(3), false, 64).unwrap();
        received.decide_late(id(3), refused);
        assert_eq!(received.begin(id(3), false, 64), Ok(Some(refused)));
        assert_eq!(received.len(), 0);
    }
}
