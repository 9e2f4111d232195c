//! The [`Journal`] implementation that maps session changes to rows.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use weida_bridge::BoxFuture;

use super::batch::message_row;
use super::keys::{self, QueueId, StoredKey};
use super::read_queue::read_copies;
use super::rows::{FilterRow, MessageRow, PublisherRow, SessionRow, WillRow, seal};
use super::writer::{AwaitedBy, StoreWriter};
use crate::codec::{PacketId, QoS, TopicFilter, Will};
use crate::router::{Message, Subscription};
use crate::session::{
    AtomicBatch, ContentRef, CopyKey, Journal, JournalToken, MessageCopy, PayloadDigest,
    RetainedChange, SessionRecord, StoreHealth, will_to_publish,
};

impl Journal for StoreWriter {
    fn atomic_batch(&self) -> AtomicBatch<'_> {
        AtomicBatch::new(Some(
            self.batch_lock
                .read()
                .unwrap_or_else(PoisonError::into_inner),
        ))
    }

    fn save_session(&self, session: StoredKey, record: &SessionRecord<'_>) -> JournalToken {
        let key = keys::session(session);
        let login = record.login;
        let row = SessionRow {
            group: record.group.into(),
            principal: login.principal.as_str().into(),
            also: login
                .aliases
                .iter()
                .map(|alias| Cow::from(&**alias))
                .collect(),
            user: login.user.as_deref().map(Cow::from),
            client_id: record.client_id.into(),
            expiry_secs: record.expiry_secs,
            left_at: record
                .disconnected
                .map(|(registered, _)| self.clock().millis(registered)),
            sent: record.disconnected.map(|(_, sent)| sent),
        };
        let value = seal(&key, &row);
        if record.disconnected.is_some() {
            return self.put(key, Some(value), AwaitedBy::None, false);
        }
        self.adjust_heartbeat(Duration::from_secs(record.expiry_secs.into()));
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
        let value = seal(&key, &row);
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
        let value = seal(&key, &row);
        self.put(key, Some(value), AwaitedBy::Session, false)
    }

    fn delete_subscription(&self, session: StoredKey, filter: &[u8]) -> JournalToken {
        let key = keys::filter(session, filter);
        self.put(key, None, AwaitedBy::Session, false)
    }

    fn save_packet_id(
        &self,
        session: StoredKey,
        packet_id: PacketId,
        digest: Option<PayloadDigest>,
    ) -> JournalToken {
        let key = keys::received(session, packet_id);
        let value = seal(&key, &digest);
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
        self.queue_copy((to, copy.seq), copy, from, online)
    }

    fn save_pubrec(&self, key: CopyKey, message: &Arc<Message>) -> JournalToken {
        self.record_pubrec(key, message)
    }

    fn delete_copy(&self, key: CopyKey, content: ContentRef) {
        self.finish_copy(key, content);
    }

    fn save_retained(&self, change: &RetainedChange<'_>) -> JournalToken {
        let key = keys::retained(change.group, change.topic.as_bytes());
        let value = change.message.map(|message| {
            let mut row = message_row(message, self.clock());
            row.publisher = change.publisher.map(|publisher| {
                Box::new(PublisherRow {
                    listener: publisher.listener.into(),
                    principal: publisher.login.principal.as_str().into(),
                    also: publisher
                        .login
                        .aliases
                        .iter()
                        .map(|alias| Cow::from(&**alias))
                        .collect(),
                    user: publisher.login.user.as_deref().map(Cow::from),
                    client_id: publisher.client_id.into(),
                })
            });
            seal(&key, &row)
        });
        let qos = change.message.map(|message| message.publish().qos);
        // QoS 0 is not acknowledged, so nothing waits for the write.
        let awaited_by = if qos == Some(QoS::AtMostOnce) {
            AwaitedBy::None
        } else {
            AwaitedBy::Publisher
        };
        self.put(key, value, awaited_by, !change.replaces)
    }

    fn health(&self) -> StoreHealth {
        self.health()
    }

    fn poll_committed(
        &self,
        token: JournalToken,
        waiter: u64,
        registered: &mut JournalToken,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        self.poll(token, waiter, registered, cx)
    }

    fn is_committed(&self, token: JournalToken) -> bool {
        self.is_committed(token)
    }

    fn load_copies(
        &self,
        queue_id: QueueId,
        copies: RangeInclusive<u64>,
    ) -> BoxFuture<'static, Vec<MessageCopy>> {
        Box::pin(read_copies(
            Arc::clone(self.store()),
            *self.clock(),
            queue_id,
            copies,
        ))
    }

    fn remove_waiter(&self, waiter: u64, registered: JournalToken) {
        self.remove_waiter(waiter, registered);
    }
}
