//! The [`Journal`] implementation that maps session changes to rows.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use weida_engine::BoxFuture;
use weida_engine::store::{Claims, StoreSpace};

use super::{AwaitedBy, FULL, HEALTHY, READ_ONLY, StoreWriter, write_time};
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{
    AtomicBatch, ContentRef, CopyKey, Journal, JournalToken, MessageCopy, RetainedChange,
    SessionRecord, StoreHealth, Subscription, will_to_publish,
};
use crate::broker::store::batch::message_row;
use crate::broker::store::changes::QueuedCopy;
use crate::broker::store::commit_tracker::PendingWakers;
use crate::broker::store::keys;
use crate::broker::store::read_queue::read_copies;
use crate::broker::store::rows::{
    FilterRow, MessageRow, PublisherRow, SessionRow, WillRow, encode_row,
};
use crate::codec::{PacketId, QoS, TopicFilter, Will};

impl Journal for StoreWriter {
    fn atomic_batch(&self) -> AtomicBatch<'_> {
        AtomicBatch::new(Some(self.batch_lock.read()))
    }

    fn is_fenced(&self) -> bool {
        self.store.is_fenced()
    }

    fn save_session(&self, session: StoredKey, record: &SessionRecord<'_>) -> JournalToken {
        let key = keys::session(session);
        let login = PublisherRow::new(&record.login);
        let row = SessionRow {
            group: record.group.into(),
            principal: login.principal,
            also: login.also,
            user: login.user,
            claims: login.claims,
            client_id: login.client_id,
            listener: Some(login.listener),
            expiry_secs: record.expiry_secs,
            left_at: record.disconnected.map(|(at, _)| self.clock.millis(at)),
            sent: record.disconnected.map(|(_, sent)| sent),
            has_lost_subscriptions: record.has_lost_subscriptions,
            created_at: Some(record.created_at),
            was_resumed: record.was_resumed,
            accepted_topics: Vec::new(),
        };
        let value = encode_row(&key, &row);
        if record.disconnected.is_some() {
            return self.put(key, Some(value), AwaitedBy::None, false);
        }
        self.put(key, Some(value), AwaitedBy::Session, false)
    }

    fn delete_session(&self, session: StoredKey) -> JournalToken {
        self.put(keys::session(session), None, AwaitedBy::Session, false)
    }

    fn save_will(&self, session: StoredKey, will: Option<&Will>) -> JournalToken {
        let key = keys::will(session);
        let Some(will) = will else {
            return self.put(key, None, AwaitedBy::None, false);
        };
        let message = will_to_publish(will.clone());
        let row = WillRow {
            delay_secs: will.properties.delay_secs.unwrap_or_default(),
            lifetime_secs: message.properties.message.message_expiry_secs,
            message: MessageRow::new(&message, None),
        };
        let value = encode_row(&key, &row);
        self.put(key, Some(value), AwaitedBy::Session, false)
    }

    fn save_subscription(
        &self,
        session: StoredKey,
        filter: &TopicFilter,
        subscription: &Subscription,
    ) -> JournalToken {
        let key = keys::filter(session, filter.as_bytes());
        let row = FilterRow::new(filter.as_str(), subscription.options, subscription.id);
        let value = encode_row(&key, &row);
        self.put(key, Some(value), AwaitedBy::Session, false)
    }

    fn delete_subscription(&self, session: StoredKey, filter: &[u8]) -> JournalToken {
        let key = keys::filter(session, filter);
        self.put(key, None, AwaitedBy::Session, false)
    }

    fn save_packet_id(&self, session: StoredKey, packet_id: PacketId) -> JournalToken {
        let key = keys::received(session, packet_id);
        let value = encode_row(&key, &());
        // The session tracks its stored identifiers, so this row does not exist yet.
        self.put(key, Some(value), AwaitedBy::Publisher, true)
    }

    fn delete_packet_id(&self, session: StoredKey, packet_id: PacketId) -> JournalToken {
        let key = keys::received(session, packet_id);
        self.put(key, None, AwaitedBy::Publisher, false)
    }

    fn save_copy(
        &self,
        to: QueueId,
        copy: &MessageCopy,
        from: Option<CopyKey>,
        online: bool,
    ) -> JournalToken {
        let queued = QueuedCopy {
            message: Arc::clone(&copy.message),
            qos: copy.qos,
            retain: copy.retain,
            subscription_ids: copy.subscription_ids.clone(),
            share: copy.share.as_ref().map(|share| share.store_key()),
            from: None,
        };
        let mut state = self.state.lock();
        let token = JournalToken::message(state.pending.commits.messages.next());
        state
            .pending
            .queue_copy((to, copy.seq), queued, from, token);
        // QoS 2 copies are sent only after the commit, so a delay gains nothing.
        let lazy = online && copy.qos == QoS::AtLeastOnce;
        self.schedule(state, write_time(lazy), PendingWakers::default());
        token
    }

    fn save_pubrec(&self, key: CopyKey, message: &Arc<Message>) -> JournalToken {
        let mut wakers = PendingWakers::default();
        let mut state = self.state.lock();
        let token = JournalToken::session(state.pending.commits.sessions.next());
        state
            .pending
            .record_pubrec(key, message, token, &mut wakers);
        self.schedule(state, write_time(false), wakers);
        token
    }

    fn delete_copy(&self, key: CopyKey, content: ContentRef) {
        let mut wakers = PendingWakers::default();
        let mut state = self.state.lock();
        if state.pending.finish(key, content, &mut wakers) {
            return self.schedule(state, write_time(true), wakers);
        }
        drop(state);
        wakers.wake();
    }

    fn save_retained(&self, change: &RetainedChange<'_>) -> JournalToken {
        let key = keys::retained(change.group, change.topic.as_bytes());
        let value = change.message.map(|message| {
            let mut row = message_row(message, &self.clock);
            row.publisher = change.publisher.map(PublisherRow::new).map(Box::new);
            encode_row(&key, &row)
        });
        // An earlier deletion at QoS 0 may not be synced yet, so the value can still be on disk.
        let is_acknowledged_deletion = change.is_acknowledged && value.is_none();
        let is_new = !change.replaces && !is_acknowledged_deletion;
        match value {
            _ if change.is_acknowledged => self.put(key, value, AwaitedBy::Publisher, is_new),
            Some(value) => self.put_lazily(key, value, is_new),
            None => self.put(key, None, AwaitedBy::None, is_new),
        }
    }

    fn space(&self) -> Option<StoreSpace> {
        self.store.space()
    }

    fn claims(&self) -> Option<Arc<Claims>> {
        self.store.claims()
    }

    fn flush(&self) -> JournalToken {
        self.put(keys::probe(), None, AwaitedBy::Session, false)
    }

    fn health(&self) -> StoreHealth {
        match self.health.load(Ordering::Relaxed) {
            HEALTHY => StoreHealth::Healthy,
            FULL | READ_ONLY => StoreHealth::Full,
            _ => StoreHealth::Failing,
        }
    }

    fn refusal_reason(&self) -> &'static str {
        if self.health.load(Ordering::Relaxed) == READ_ONLY {
            "store I/O error: the disk is read-only"
        } else {
            "the store is full"
        }
    }

    fn poll_committed(
        &self,
        token: JournalToken,
        waiter: u64,
        registered: &mut JournalToken,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut state = self.state.lock();
        let commits = &mut state.pending.commits;
        let messages = &mut commits.messages;
        if messages
            .poll(token.messages, waiter, &mut registered.messages, cx)
            .is_pending()
        {
            return Poll::Pending;
        }
        let sessions = &mut commits.sessions;
        sessions.poll(token.sessions, waiter, &mut registered.sessions, cx)
    }

    fn is_committed(&self, token: JournalToken) -> bool {
        let state = self.state.lock();
        let commits = &state.pending.commits;
        commits.messages.is_committed(token.messages)
            && commits.sessions.is_committed(token.sessions)
    }

    fn load_copies(
        &self,
        queue_id: QueueId,
        copies: RangeInclusive<u64>,
    ) -> BoxFuture<'static, Vec<MessageCopy>> {
        Box::pin(read_copies(
            Arc::clone(&self.store),
            self.clock.clone(),
            queue_id,
            copies,
        ))
    }

    fn remove_waiter(&self, waiter: u64, registered: JournalToken) {
        let mut state = self.state.lock();
        let commits = &mut state.pending.commits;
        commits.messages.remove_waiter(registered.messages, waiter);
        commits.sessions.remove_waiter(registered.sessions, waiter);
    }
}
