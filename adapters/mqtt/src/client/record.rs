//! Persists the messages in flight to and from a broker, in the same row format as the listener's
//! sessions.
//!
//! | Direction | Stored | Reason |
//! | --- | --- | --- |
//! | in, QoS 2 | packet identifier, before PUBREC | the broker may resend it |
//! | out, source does not redeliver | the whole message | this is the only copy |
//! | out, source redelivers, QoS 2 | packet identifier, before PUBLISH | the broker awaits PUBREL |
//! | out, source redelivers, QoS 1 | nothing | the source redelivers it |

use std::sync::Arc;

use tokio::time::Instant;

use crate::broker::session::message::Message;
use crate::broker::session::{JournalToken, MessageCopy, Persister};
use crate::codec::{Publish, QoS};
use crate::routes::client::PendingDelivery;

/// Writes the outgoing messages of one broker session to the store. Without a store, all operations
/// are no-ops.
#[derive(Debug)]
pub(super) struct OutboxStore {
    persister: Persister,
    /// Placeholder content for messages of which only the identifier is stored.
    placeholder: Arc<Message>,
}

/// The bookkeeping of an outgoing message: the delivery to complete and the stored row.
#[derive(Debug)]
pub(super) struct OutboxItem {
    /// `None` for a reply, and for a message that was restored from the store.
    pub(super) pending: Option<PendingDelivery>,
    /// The number of disconnects that this message may have caused. Counted only if `pending` is
    /// `None`; otherwise the route detects poison messages.
    pub(super) suspected_disconnects: u8,
    pub(super) expires_at: Option<Instant>,
    pub(super) stored: Option<StoredOutgoing>,
}

/// The stored row of an outgoing message.
#[derive(Debug)]
pub(super) struct StoredOutgoing {
    copy: MessageCopy,
    /// Whether the row holds the whole message, or did so before PUBREC.
    has_content: bool,
}

impl OutboxItem {
    /// Returns when the message expires. For one that was stored before this boot, the first step
    /// of the system clock can make that earlier.
    pub(super) fn expiry(&self) -> Option<Instant> {
        self.restored()
            .and_then(|message| message.expires_at())
            .or(self.expires_at)
    }

    /// Returns the message, if it was restored from the store and so has no route.
    pub(super) fn restored(&self) -> Option<&Arc<Message>> {
        if self.pending.is_some() {
            return None;
        }
        self.stored.as_ref()?.message()
    }

    /// Returns whether this message was restored from a row that holds only its identifier.
    pub(super) fn is_id_only(&self) -> bool {
        self.pending.is_none()
            && self
                .stored
                .as_ref()
                .is_some_and(|stored| !stored.has_content)
    }
}

impl StoredOutgoing {
    /// Wraps a row that was read from the store.
    pub(super) const fn restored(copy: MessageCopy, has_content: bool) -> Self {
        Self { copy, has_content }
    }

    /// Returns the commit that PUBLISH or PUBREL must wait for.
    pub(super) const fn token(&self) -> JournalToken {
        self.copy.commit
    }

    /// Returns the message, if the row holds its content.
    pub(super) fn message(&self) -> Option<&Arc<Message>> {
        self.has_content.then_some(&self.copy.message)
    }
}

impl Default for OutboxStore {
    fn default() -> Self {
        Self::new(Persister::default())
    }
}

impl OutboxStore {
    pub(super) fn new(persister: Persister) -> Self {
        Self {
            persister,
            placeholder: Arc::new(Message::new(Publish::default(), Instant::now())),
        }
    }

    pub(super) const fn persister(&self) -> &Persister {
        &self.persister
    }

    /// Stores as much of a QoS 1 or 2 message as the module's table requires, under sequence number
    /// `seq`. `only_copy` is its delivery, if its source does not redeliver it.
    pub(super) fn store(
        &self,
        publish: &Publish,
        seq: u64,
        only_copy: Option<&PendingDelivery>,
        expires_at: Option<Instant>,
        now: Instant,
    ) -> Option<StoredOutgoing> {
        if !self.persister.is_durable() || (publish.qos == QoS::AtLeastOnce && only_copy.is_none())
        {
            return None;
        }
        let message = if let Some(pending) = only_copy {
            let message = Message::with_expiry(publish.clone(), now, expires_at);
            Arc::new(message.expiring_by(pending.timeout_at()))
        } else {
            Arc::clone(&self.placeholder)
        };
        Some(self.write(message, publish.qos, seq, only_copy.is_some()))
    }

    /// Stores a message from the rows of another session under sequence number `seq`.
    pub(super) fn adopt(&self, message: &Message, seq: u64) -> Option<StoredOutgoing> {
        if !self.persister.is_durable() {
            return None;
        }
        let qos = message.publish().qos;
        Some(self.write(Arc::new(message.duplicate()), qos, seq, true))
    }

    fn write(
        &self,
        message: Arc<Message>,
        qos: QoS,
        seq: u64,
        has_content: bool,
    ) -> StoredOutgoing {
        let mut copy = MessageCopy::new(message, qos);
        let token = if has_content {
            // The broker may acknowledge it before the write is committed.
            self.persister.store_copy(&mut copy, seq, true)
        } else {
            self.persister.store_seq_only(&mut copy, seq)
        };
        if qos == QoS::ExactlyOnce {
            copy.commit = token;
        }
        StoredOutgoing { copy, has_content }
    }

    /// Records PUBREC. PUBREL must wait for this write, so that a restart does not resend the
    /// message.
    pub(super) fn record_pubrec(&self, stored: &mut StoredOutgoing) {
        if stored.has_content {
            stored.copy.commit = self.persister.save_pubrec(&stored.copy);
        }
    }

    /// Moves the row to a new sequence number.
    pub(super) fn renumber(&self, stored: &mut StoredOutgoing, seq: u64) {
        if stored.copy.seq == seq {
            return;
        }
        let journal = Arc::clone(self.persister.journal());
        let _transaction = journal.atomic_batch();
        if !stored.has_content {
            self.delete(stored);
        }
        let token = if stored.has_content {
            self.persister.store_copy(&mut stored.copy, seq, true)
        } else {
            self.persister.store_seq_only(&mut stored.copy, seq)
        };
        if stored.copy.qos == QoS::ExactlyOnce {
            stored.copy.commit = token;
        }
    }

    /// Deletes the row of a completed message.
    pub(super) fn delete(&self, stored: &StoredOutgoing) {
        self.persister.delete_copy(&stored.copy, false);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weida_engine::store::StoreClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_step_of_the_clock_ages_a_restored_message() {
        const SHUTDOWN: u64 = 1_800_000_000_000;
        let before = StoreClock::boot_at(None, SHUTDOWN);
        let clock = StoreClock::boot_at(Some(before.reading()), SHUTDOWN);
        let restored = Message::restored(Publish::default(), Some(SHUTDOWN + 90_000), &clock);
        let copy = MessageCopy::new(Arc::new(restored.duplicate()), QoS::AtLeastOnce);
        let item = OutboxItem {
            pending: None,
            suspected_disconnects: 0,
            expires_at: restored.expires_at(),
            stored: Some(StoredOutgoing::restored(copy, true)),
        };
        assert!(clock.check_at(SHUTDOWN + 60_000).is_some());
        let expected = Instant::now() + Duration::from_secs(30);
        assert_eq!(item.expiry(), Some(expected));
    }
}
