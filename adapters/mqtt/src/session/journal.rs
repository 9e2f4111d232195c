//! What a session promises must be kept first: the seam between session code and whatever keeps it. [mqtt 4.3]
//!
//! Session code hands every change of a session that outlives the process to a [`Journal`] and gets a [`Token`]. The packet
//! that promises the change waits until the token is kept; nothing else does. A [`Keeper`] is the journal as one session or
//! one shared subscription sees it.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLockReadGuard};
use std::task::{Context, Poll};

use tokio::time::Instant;
use weida_bridge::BoxFuture;

use super::MessageCopy;
use super::received::Print;
use crate::auth::Accepted;
use crate::codec::{PacketId, TopicFilter, TopicName, Will};
use crate::router::{Message, Stored, Subscription};
use crate::store::keys::{Lane, StoredKey};

/// Keeps changes of sessions, in the order it is told them. What is not overridden is not kept, and waits for nothing.
pub(crate) trait Journal: fmt::Debug + Send + Sync + 'static {
    /// What is told while this is held is kept whole or not at all.
    ///
    /// Taken where something begins: a pass of a connection, the end of a session. Never inside another one, and for a few
    /// lines only: nothing is written meanwhile.
    fn whole(&self) -> Whole<'_> {
        Whole::new(None)
    }

    /// The session as it is from now on. CONNACK waits for it.
    fn lives(&self, _: StoredKey, _: &Life<'_>) -> Token {
        Token::KEPT
    }

    /// The session is over. What it had is told one by one.
    fn ended(&self, _: StoredKey) -> Token {
        Token::KEPT
    }

    /// The will of the session's newest connection; `None` when it has none any more.
    fn will(&self, _: StoredKey, _: Option<&Will>) -> Token {
        Token::KEPT
    }

    /// A subscription is new or replaced. SUBACK waits for it.
    fn subscribed(&self, _: StoredKey, _: &TopicFilter, _: &Subscription) -> Token {
        Token::KEPT
    }

    /// A subscription is gone. UNSUBACK waits for it.
    fn unsubscribed(&self, _: StoredKey, _filter: &[u8]) -> Token {
        Token::KEPT
    }

    /// A QoS 2 message was handed out under this identifier. PUBREC waits for it. What tells it from others is kept where somebody may
    /// ask.
    fn received(&self, _: StoredKey, _: PacketId, _: Option<Print>) -> Token {
        Token::KEPT
    }

    /// The identifier is free. PUBCOMP waits for it: were it still there, the next message under it would be taken for a
    /// repeat.
    fn released(&self, _: StoredKey, _: PacketId) -> Token {
        Token::KEPT
    }

    /// A copy of QoS 1 or 2 waits in a lane, under its number. The publisher's acknowledgement waits for it. `soon`: its
    /// client is there and may have finished it before it is written.
    ///
    /// `from`: where it was kept until now. It is in one place, whatever happens to the process, and whoever waited for the
    /// old one waits for the new one.
    fn queued(&self, _: Lane, _: &MessageCopy, _from: Option<CopyKey>, _soon: bool) -> Token {
        Token::KEPT
    }

    /// The client has a copy of QoS 2. PUBREL waits for it: the client forgets the message with it.
    fn received_by_client(&self, _: CopyKey, _: &Arc<Message>) -> Token {
        Token::KEPT
    }

    /// A copy is finished and may be forgotten whenever it suits.
    fn finished(&self, _: CopyKey, _: Content) {}

    /// The retained message of a topic in a listener group is another one, or none.
    fn retained(&self, _: &RetainedChange<'_>) -> Token {
        Token::KEPT
    }

    /// How well changes are kept at the moment.
    fn condition(&self) -> Condition {
        Condition::Well
    }

    /// Ready once everything that `token` stands for is kept; wakes `cx` when that may have changed. `at` is what the journal
    /// knows of this waiter.
    fn poll_kept(&self, _: Token, _waiter: u64, _at: &mut Token, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Whether that is kept by now.
    fn is_kept(&self, _: Token) -> bool {
        true
    }

    /// Reads copies of a lane that are kept; those that are not there, or damaged, are missing. It tries until the medium
    /// answers.
    fn recall(&self, _: Lane, _: RangeInclusive<u64>) -> BoxFuture<'static, Vec<MessageCopy>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The waiter is gone.
    fn forget(&self, _waiter: u64, _at: Token) {}
}

/// Where a copy is kept: its lane, and its number there.
pub(crate) type CopyKey = (Lane, u64);

/// What the row of a finished copy had of its message.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    /// Nothing any more: the client had said that it has it.
    Nothing,
    /// This message, wherever that is written.
    Of(Arc<Message>),
    /// What is written there.
    At(Stored),
}

/// A changed retained message.
#[derive(Debug)]
pub(crate) struct RetainedChange<'a> {
    /// The listener group.
    pub(crate) group: &'a str,
    pub(crate) topic: &'a TopicName,
    /// `None`: the topic has none any more.
    pub(crate) message: Option<&'a Message>,
    /// Who published it, when that is a client.
    pub(crate) publisher: Option<Publisher<'a>>,
    /// The topic had another one before.
    pub(crate) replaces: bool,
}

/// The client that published something, as grants judge it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Publisher<'a> {
    pub(crate) login: &'a Accepted,
    pub(crate) client_id: &'a str,
    /// The listener that took it.
    pub(crate) listener: &'a str,
}

/// How well a journal keeps what it is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Everything is kept soon.
    Well,
    /// There is no room: what is finished makes some, what is new waits.
    Full,
    /// Nothing is kept until the medium works again.
    Failing,
}

/// Held while changes are told that belong together.
#[derive(Debug)]
#[must_use = "the batch ends when the guard is dropped"]
pub(crate) struct Whole<'a> {
    _held: Option<RwLockReadGuard<'a, ()>>,
}

impl<'a> Whole<'a> {
    pub(crate) fn new(held: Option<RwLockReadGuard<'a, ()>>) -> Self {
        Self { _held: held }
    }
}

/// Positions in the journal; later ones are greater.
///
/// There are two lines of them. Messages may wait long, when there is no room for them; a client that comes to take some
/// away must not wait behind them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Token {
    /// In the line of messages and of what publishers are told.
    pub(crate) messages: u64,
    /// In the line of sessions and of what subscribers are told.
    pub(crate) sessions: u64,
}

impl Token {
    /// Nothing has to be waited for.
    pub(crate) const KEPT: Self = Self {
        messages: 0,
        sessions: 0,
    };

    pub(crate) const fn message(position: u64) -> Self {
        Self {
            messages: position,
            sessions: 0,
        }
    }

    pub(crate) const fn session(position: u64) -> Self {
        Self {
            messages: 0,
            sessions: position,
        }
    }

    /// Kept when both are.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            messages: self.messages.max(other.messages),
            sessions: self.sessions.max(other.sessions),
        }
    }
}

/// Somebody who waits until things are kept. Dropped, it waits no longer, and leaves nothing behind.
#[derive(Debug)]
pub(crate) struct Waiter {
    journal: Arc<dyn Journal>,
    number: u64,
    /// The earliest positions at which the journal wakes it.
    at: Token,
}

impl Waiter {
    pub(crate) fn new(journal: &Arc<dyn Journal>) -> Self {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        Self {
            journal: Arc::clone(journal),
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            at: Token::KEPT,
        }
    }

    /// Ready when there is nothing to wait for any more; asks the journal only when there was something. Whoever is woken
    /// asks again for everything it waits for.
    pub(crate) fn poll(&mut self, token: Token, cx: &mut Context<'_>) -> Poll<()> {
        if token == Token::KEPT {
            return Poll::Ready(());
        }
        self.journal.poll_kept(token, self.number, &mut self.at, cx)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.at != Token::KEPT {
            self.journal.forget(self.number, self.at);
        }
    }
}

/// What is kept of a session itself.
#[derive(Debug)]
pub(crate) struct Life<'a> {
    pub(crate) group: &'a str,
    pub(crate) client_id: &'a str,
    /// Whoever logged in, with all spellings that grants may have.
    pub(crate) login: &'a Accepted,
    /// Seconds that it outlives a connection.
    pub(crate) expiry_secs: u32,
    /// Since when its client is away, and below which number its copies were sent.
    pub(crate) left: Option<(Instant, u64)>,
}

/// The journal of a process whose sessions live as long as itself: the sessions are all there is to keep.
#[derive(Debug)]
pub(crate) struct InMemory;

impl Journal for InMemory {}

/// Where the changes of one lane of copies are kept, and those of the session it belongs to.
#[derive(Debug, Clone)]
pub(crate) struct Keeper {
    journal: Arc<dyn Journal>,
    /// `None`: it ends with the process.
    lane: Option<Lane>,
}

impl Default for Keeper {
    fn default() -> Self {
        Self::new(Arc::new(InMemory), None)
    }
}

impl Keeper {
    pub(crate) fn new(journal: Arc<dyn Journal>, lane: Option<Lane>) -> Self {
        Self { journal, lane }
    }

    pub(crate) fn journal(&self) -> &Arc<dyn Journal> {
        &self.journal
    }

    /// Whether anything is kept.
    pub(crate) const fn keeps(&self) -> bool {
        self.lane.is_some()
    }

    fn session(&self) -> Option<StoredKey> {
        match self.lane {
            Some(Lane::Session(key)) => Some(key),
            Some(Lane::Shared(_)) | None => None,
        }
    }

    fn told(&self, tell: impl FnOnce(&dyn Journal, StoredKey) -> Token) -> Token {
        self.session()
            .map_or(Token::KEPT, |session| tell(&*self.journal, session))
    }

    pub(crate) fn lives(&self, life: &Life<'_>) -> Token {
        self.told(|journal, session| journal.lives(session, life))
    }

    pub(crate) fn ended(&self) -> Token {
        self.told(|journal, session| journal.ended(session))
    }

    pub(crate) fn will(&self, will: Option<&Will>) -> Token {
        self.told(|journal, session| journal.will(session, will))
    }

    pub(crate) fn subscribed(&self, filter: &TopicFilter, kept: &Subscription) -> Token {
        self.told(|journal, session| journal.subscribed(session, filter, kept))
    }

    pub(crate) fn unsubscribed(&self, filter: &[u8]) -> Token {
        self.told(|journal, session| journal.unsubscribed(session, filter))
    }

    pub(crate) fn received(&self, packet_id: PacketId, print: Option<Print>) -> Token {
        self.told(|journal, session| journal.received(session, packet_id, print))
    }

    pub(crate) fn released(&self, packet_id: PacketId) -> Token {
        self.told(|journal, session| journal.released(session, packet_id))
    }

    /// Keeps a copy here, under `seq`. Where it was kept before it is not any more.
    pub(crate) fn take(&self, copy: &mut MessageCopy, seq: u64, soon: bool) -> Token {
        let from = copy.key();
        copy.seq = seq;
        copy.lane = self.lane;
        match (self.lane, from) {
            (Some(lane), from) => self.journal.queued(lane, copy, from, soon),
            (None, Some(from)) => {
                let content = Content::Of(Arc::clone(&copy.message));
                self.journal.finished(from, content);
                Token::KEPT
            }
            (None, None) => Token::KEPT,
        }
    }

    /// Keeps of a copy only that its number is taken, as if its client had the message already.
    pub(crate) fn take_number(&self, copy: &mut MessageCopy, seq: u64) -> Token {
        copy.seq = seq;
        copy.lane = self.lane;
        self.received_by_client(copy)
    }

    /// The copy is in a place that is not kept, or in none.
    pub(crate) fn let_go(&self, copy: &mut MessageCopy) {
        self.finished(copy, false);
        copy.lane = None;
    }

    pub(crate) fn received_by_client(&self, copy: &MessageCopy) -> Token {
        copy.key().map_or(Token::KEPT, |key| {
            self.journal.received_by_client(key, &copy.message)
        })
    }

    /// Reads copies of this lane.
    pub(crate) fn recall(
        &self,
        copies: RangeInclusive<u64>,
    ) -> Option<BoxFuture<'static, Vec<MessageCopy>>> {
        self.lane.map(|lane| self.journal.recall(lane, copies))
    }

    /// As [`finished`](Self::finished), for a copy that is in the store only.
    pub(crate) fn finished_at(&self, seq: u64, content: Stored) {
        if let Some(lane) = self.lane {
            self.journal.finished((lane, seq), Content::At(content));
        }
    }

    /// `received`: the client had said that it has the copy.
    pub(crate) fn finished(&self, copy: &MessageCopy, received: bool) {
        if let Some(key) = copy.key() {
            let content = if received {
                Content::Nothing
            } else {
                Content::Of(Arc::clone(&copy.message))
            };
            self.journal.finished(key, content);
        }
    }
}
