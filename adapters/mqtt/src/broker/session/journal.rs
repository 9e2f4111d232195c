//! The interface between sessions and persistence.
//!
//! A durable session reports each change to a [`Journal`] and receives a [`JournalToken`]. Only the
//! packet that acknowledges the change waits for the token to commit. A [`Persister`] binds the
//! journal to one session or shared subscription.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use parking_lot::RwLockReadGuard;
use tokio::time::Instant;
use weida_engine::BoxFuture;
use weida_engine::store::{Claims, StoreSpace};

use super::MessageCopy;
use super::copy::CopyKey;
use super::journal_token::JournalToken;
use super::message::{ContentLocation, Message};
use super::stored_key::{QueueId, StoredKey};
use super::subscriptions::Subscription;
use crate::broker::auth::ClientLogin;
use crate::codec::{Packet, PacketId, QoS, TopicFilter, TopicName, Will};

/// Persists session changes in order. The default methods store nothing and return committed
/// tokens.
pub(crate) trait Journal: fmt::Debug + Send + Sync + 'static {
    /// Returns a guard under which all changes are committed atomically.
    ///
    /// Do not nest guards, and hold one only briefly, because it blocks the writer.
    fn atomic_batch(&self) -> AtomicBatch<'_> {
        AtomicBatch::new(None)
    }

    /// Returns whether another gateway may own the sessions. See `Store::is_fenced`.
    fn is_fenced(&self) -> bool {
        false
    }

    /// Saves the session record. CONNACK waits for the token.
    fn save_session(&self, _: StoredKey, _: &SessionRecord<'_>) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Deletes the session record. Its other rows are deleted by separate calls.
    fn delete_session(&self, _: StoredKey) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Saves the session's will, or deletes it for `None`.
    fn save_will(&self, _: StoredKey, _: Option<&Will>) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Saves a subscription. SUBACK waits for the token.
    fn save_subscription(&self, _: StoredKey, _: &TopicFilter, _: &Subscription) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Deletes a subscription. UNSUBACK waits for the token.
    fn delete_subscription(&self, _: StoredKey, _filter: &[u8]) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Saves the identifier of a forwarded QoS 2 message. PUBREC waits for the token.
    fn save_packet_id(&self, _: StoredKey, _: PacketId) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Deletes a QoS 2 identifier. PUBCOMP waits for the token, or the next message with this
    /// identifier could be mistaken for a duplicate.
    fn delete_packet_id(&self, _: StoredKey, _: PacketId) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Saves a queued QoS 1 or 2 copy. The publisher's acknowledgement waits for the token.
    ///
    /// `from` is the copy's previous key. The move is atomic, and tokens for the old row follow the
    /// copy. `online` means that the client may acknowledge the copy before it is written.
    fn save_copy(
        &self,
        _: QueueId,
        _: &MessageCopy,
        _from: Option<CopyKey>,
        _online: bool,
    ) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Records PUBREC for an outgoing copy. PUBREL waits for the token, because the client then
    /// forgets the message.
    fn save_pubrec(&self, _: CopyKey, _: &Arc<Message>) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Deletes a completed copy. The deletion may be delayed.
    fn delete_copy(&self, _: CopyKey, _: ContentRef) {}

    /// Saves or deletes the retained message of a topic.
    fn save_retained(&self, _: &RetainedChange<'_>) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Returns the size and the limits of the underlying store, if they are known.
    fn space(&self) -> Option<StoreSpace> {
        None
    }

    /// See [`Store::claims`](weida_engine::Store::claims).
    fn claims(&self) -> Option<Arc<Claims>> {
        None
    }

    /// Returns a token that commits when all earlier changes are written, or the store is full.
    fn flush(&self) -> JournalToken {
        JournalToken::COMMITTED
    }

    /// Returns the health of the underlying store.
    fn health(&self) -> StoreHealth {
        StoreHealth::Healthy
    }

    /// Returns why the store takes no message while it is [`StoreHealth::Full`].
    fn refusal_reason(&self) -> &'static str {
        "the store is full"
    }

    /// Polls whether the token is committed. `registered` tracks where this waiter's waker is
    /// stored.
    fn poll_committed(
        &self,
        _: JournalToken,
        _waiter: u64,
        _registered: &mut JournalToken,
        _: &mut Context<'_>,
    ) -> Poll<()> {
        Poll::Ready(())
    }

    /// Returns whether the token is committed.
    fn is_committed(&self, _: JournalToken) -> bool {
        true
    }

    /// Loads stored copies of a queue, skipping missing or corrupt ones. Retries until the store
    /// responds.
    fn load_copies(
        &self,
        _: QueueId,
        _: RangeInclusive<u64>,
    ) -> BoxFuture<'static, Vec<MessageCopy>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Removes a waiter's waker.
    fn remove_waiter(&self, _waiter: u64, _registered: JournalToken) {}
}

/// The message content that the row of a completed copy refers to.
#[derive(Debug, Clone)]
pub(crate) enum ContentRef {
    /// No content, because PUBREC has already released it.
    Released,
    /// This message, wherever it is stored.
    Message(Arc<Message>),
    /// The content at this location.
    Stored(ContentLocation),
}

/// A changed retained message.
#[derive(Debug)]
pub(crate) struct RetainedChange<'a> {
    /// The listener group.
    pub(crate) group: &'a str,
    pub(crate) topic: &'a TopicName,
    /// The new message, or `None` to delete it.
    pub(crate) message: Option<&'a Message>,
    /// The publisher, if it is a client.
    pub(crate) publisher: Option<&'a ClientLogin>,
    /// Whether the store may hold a previous message for the topic.
    pub(crate) replaces: bool,
    /// Whether a publisher's acknowledgement waits for the change.
    pub(crate) is_acknowledged: bool,
}

/// The health of a journal's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreHealth {
    /// Writes succeed.
    Healthy,
    /// The store is full. Deletions proceed and new rows wait. The session part of a token may
    /// commit before its row is written.
    Full,
    /// All writes fail.
    Failing,
}

/// A guard that makes a group of journal changes atomic.
#[derive(Debug)]
#[must_use = "the batch ends when the guard is dropped"]
pub(crate) struct AtomicBatch<'a> {
    _guard: Option<RwLockReadGuard<'a, ()>>,
}

impl<'a> AtomicBatch<'a> {
    pub(crate) fn new(guard: Option<RwLockReadGuard<'a, ()>>) -> Self {
        Self { _guard: guard }
    }
}

/// Waits for tokens to commit. Deregisters its waker on drop.
#[derive(Debug)]
pub(crate) struct CommitWaiter {
    journal: Arc<dyn Journal>,
    number: u64,
    /// The positions at which the waker is registered.
    registered: JournalToken,
}

impl CommitWaiter {
    pub(crate) fn new(journal: &Arc<dyn Journal>) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        Self {
            journal: Arc::clone(journal),
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            registered: JournalToken::COMMITTED,
        }
    }

    /// Polls whether `token` is committed. After a wake-up, poll every outstanding token again.
    pub(crate) fn poll(&mut self, token: JournalToken, cx: &mut Context<'_>) -> Poll<()> {
        if token == JournalToken::COMMITTED {
            return Poll::Ready(());
        }
        self.journal
            .poll_committed(token, self.number, &mut self.registered, cx)
    }

    /// Removes the next packet whose token is committed.
    ///
    /// Packets keep their order, except while the store is full. Then the acknowledgements of the
    /// peer's own messages do not hold up the packets that it needs in order to receive.
    pub(crate) fn next_committed(
        &mut self,
        deferred: &mut VecDeque<(JournalToken, Packet)>,
        cx: &mut Context<'_>,
    ) -> Option<Packet> {
        let mut index = 0;
        if self.poll(deferred.front()?.0, cx).is_pending() {
            if self.journal.health() != StoreHealth::Full {
                return None;
            }
            index = deferred.iter().position(|(_, packet)| {
                !matches!(
                    packet,
                    Packet::PubAck(_) | Packet::PubRec(_) | Packet::PubComp(_)
                )
            })?;
            if self.poll(deferred[index].0, cx).is_pending() {
                return None;
            }
        }
        deferred.remove(index).map(|(_, packet)| packet)
    }
}

impl Drop for CommitWaiter {
    fn drop(&mut self) {
        if self.registered != JournalToken::COMMITTED {
            self.journal.remove_waiter(self.number, self.registered);
        }
    }
}

/// The persisted attributes of a session.
#[derive(Debug)]
pub(crate) struct SessionRecord<'a> {
    pub(crate) group: &'a str,
    pub(crate) login: ClientLogin,
    /// Session Expiry Interval in seconds.
    pub(crate) expiry_secs: u32,
    /// For an offline client: the disconnect time and the first sequence number that was not sent.
    pub(crate) disconnected: Option<(Instant, u64)>,
    pub(crate) has_lost_subscriptions: bool,
    /// A timestamp of the store's clock.
    pub(crate) created_at: u64,
    pub(crate) was_resumed: bool,
}

/// A journal that persists nothing.
#[derive(Debug)]
pub(crate) struct NoopJournal;

impl Journal for NoopJournal {}

/// A journal bound to the queue of one session or shared subscription.
#[derive(Debug, Clone)]
pub(crate) struct Persister(Arc<BoundJournal>);

#[derive(Debug)]
struct BoundJournal {
    journal: Arc<dyn Journal>,
    /// `None` if the queue is not durable.
    queue_id: Option<QueueId>,
}

impl Default for Persister {
    fn default() -> Self {
        Self::new(Arc::new(NoopJournal), None)
    }
}

impl Persister {
    pub(crate) fn new(journal: Arc<dyn Journal>, queue_id: Option<QueueId>) -> Self {
        Self(Arc::new(BoundJournal { journal, queue_id }))
    }

    pub(crate) fn journal(&self) -> &Arc<dyn Journal> {
        &self.0.journal
    }

    /// Returns whether changes are persisted.
    pub(crate) fn is_durable(&self) -> bool {
        self.0.queue_id.is_some()
    }

    fn session(&self) -> Option<StoredKey> {
        match self.0.queue_id {
            Some(QueueId::Session(key)) => Some(key),
            Some(QueueId::Shared(_)) | None => None,
        }
    }

    fn with_session(
        &self,
        write: impl FnOnce(&dyn Journal, StoredKey) -> JournalToken,
    ) -> JournalToken {
        self.session().map_or(JournalToken::COMMITTED, |session| {
            write(&*self.0.journal, session)
        })
    }

    pub(crate) fn save_session(&self, record: &SessionRecord<'_>) -> JournalToken {
        self.with_session(|journal, session| journal.save_session(session, record))
    }

    pub(crate) fn delete_session(&self) -> JournalToken {
        self.with_session(|journal, session| journal.delete_session(session))
    }

    pub(crate) fn save_will(&self, will: Option<&Will>) -> JournalToken {
        self.with_session(|journal, session| journal.save_will(session, will))
    }

    pub(crate) fn save_subscription(
        &self,
        filter: &TopicFilter,
        subscription: &Subscription,
    ) -> JournalToken {
        self.with_session(|journal, session| {
            journal.save_subscription(session, filter, subscription)
        })
    }

    pub(crate) fn delete_subscription(&self, filter: &[u8]) -> JournalToken {
        self.with_session(|journal, session| journal.delete_subscription(session, filter))
    }

    pub(crate) fn save_packet_id(&self, packet_id: PacketId) -> JournalToken {
        self.with_session(|journal, session| journal.save_packet_id(session, packet_id))
    }

    pub(crate) fn delete_packet_id(&self, packet_id: PacketId) -> JournalToken {
        self.with_session(|journal, session| journal.delete_packet_id(session, packet_id))
    }

    /// Persists a copy in this queue under `seq`, replacing any previous row.
    ///
    /// A queue that is not durable leaves a QoS 1 copy in the stored queue of its shared
    /// subscription, so that another member gets it after a crash.
    pub(crate) fn store_copy(
        &self,
        copy: &mut MessageCopy,
        seq: u64,
        online: bool,
    ) -> JournalToken {
        copy.seq = seq;
        let Some(queue_id) = self.0.queue_id else {
            let is_shared = matches!(copy.queue_id, Some(QueueId::Shared(_)));
            if !(is_shared && copy.qos == QoS::AtLeastOnce) {
                self.unstore_copy(copy);
            }
            return JournalToken::COMMITTED;
        };
        let from = copy.key();
        copy.queue_id = Some(queue_id);
        copy.stored_seq = seq;
        self.0.journal.save_copy(queue_id, copy, from, online)
    }

    /// Persists only the copy's sequence number, as if PUBREC had been received.
    pub(crate) fn store_seq_only(&self, copy: &mut MessageCopy, seq: u64) -> JournalToken {
        copy.seq = seq;
        copy.queue_id = self.0.queue_id;
        copy.stored_seq = seq;
        self.save_pubrec(copy)
    }

    /// Deletes the copy's row, if any, and marks the copy as not persisted.
    pub(crate) fn unstore_copy(&self, copy: &mut MessageCopy) {
        self.delete_copy(copy, false);
        copy.queue_id = None;
    }

    pub(crate) fn save_pubrec(&self, copy: &MessageCopy) -> JournalToken {
        copy.key().map_or(JournalToken::COMMITTED, |key| {
            self.0.journal.save_pubrec(key, &copy.message)
        })
    }

    /// Loads stored copies of this queue.
    pub(crate) fn load_copies(
        &self,
        copies: RangeInclusive<u64>,
    ) -> Option<BoxFuture<'static, Vec<MessageCopy>>> {
        self.0
            .queue_id
            .map(|queue_id| self.0.journal.load_copies(queue_id, copies))
    }

    /// Like [`delete_copy`](Self::delete_copy), for a copy that is not in memory.
    pub(crate) fn delete_stored_copy(&self, seq: u64, content: ContentLocation) {
        if let Some(queue_id) = self.0.queue_id {
            self.0
                .journal
                .delete_copy((queue_id, seq), ContentRef::Stored(content));
        }
    }

    /// Deletes a completed copy.
    pub(crate) fn delete_copy(&self, copy: &MessageCopy, pubrec_received: bool) {
        copy.delete_from(&*self.0.journal, pubrec_received);
    }
}

impl MessageCopy {
    /// Deletes the copy's row from `journal`, if it has one.
    pub(crate) fn delete_from(&self, journal: &dyn Journal, pubrec_received: bool) {
        if let Some(key) = self.key() {
            let content = if pubrec_received {
                ContentRef::Released
            } else {
                ContentRef::Message(Arc::clone(&self.message))
            };
            journal.delete_copy(key, content);
        }
    }
}
