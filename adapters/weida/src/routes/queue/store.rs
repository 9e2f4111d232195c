//! Keeps a queue in the gateway's store, and hands its dead letters to a route.

use std::sync::Arc;

use parking_lot::Mutex;
use weida_bridge::adapter::QueueStorage;
use weida_bridge::engine::{Rows, StoreUnavailable};
use weida_bridge::store::{Batch, record};
use weida_bridge::{Ack, DropCause, Envelope, Original, Outcome};
use weida_broker::{DeadLetterCause, IndexEntry, QueueStore, StoreFuture, SubscriptionRecord};

use super::sink::QUEUE_HEADER;
use crate::errors::SendFailure;
use crate::routes::headers::gateway_required_failure;
use crate::routes::route::WeidaRoute;
use crate::routes::topic::shorten;

/// The format version of a stored [`SubscriptionRecord`].
const VERSION: u8 = 1;

/// The gateway's store, scoped to one queue.
pub(super) struct GatewayStore {
    pub(super) path: Arc<str>,
    pub(super) storage: Box<dyn QueueStorage>,
    /// The routes that fill the queue. The first one keeps its dead letters.
    pub(super) routes: Mutex<Vec<Arc<WeidaRoute>>>,
}

impl QueueStore<Envelope> for GatewayStore {
    fn is_durable(&self) -> bool {
        self.storage.is_durable()
    }

    fn index(&self, from: u64) -> StoreFuture<'_, Vec<IndexEntry>> {
        Box::pin(async move {
            let page = self.storage.index(from).await?;
            let entries = page.into_iter().map(|message| IndexEntry {
                seq: message.seq,
                topic: shorten(&message.topic).into_owned(),
                size: u32::try_from(message.size).unwrap_or(u32::MAX),
                received_at: message.received_at,
            });
            Ok(entries.collect())
        })
    }

    fn append(&self, messages: Vec<(u64, Arc<Envelope>)>) -> StoreFuture<'_, ()> {
        Box::pin(async { Ok(self.storage.spool().append(messages).await?) })
    }

    fn read(&self, seqs: Vec<u64>) -> StoreFuture<'_, Vec<(u64, Arc<Envelope>)>> {
        Box::pin(async {
            let rows = self.storage.spool().read(Rows::List(seqs)).await?;
            let rows = rows.into_iter();
            Ok(rows
                .filter_map(|row| Some((row.seq, Arc::new(row.envelope?))))
                .collect())
        })
    }

    fn remove(&self, seqs: Vec<u64>) -> StoreFuture<'_, ()> {
        // This retries until it succeeds or the store closes.
        Box::pin(async { Ok(self.storage.spool().remove(seqs).await?) })
    }

    fn subscriptions(&self) -> StoreFuture<'_, Vec<Option<(u64, SubscriptionRecord)>>> {
        Box::pin(async {
            let mut subscriptions = Vec::new();
            let damaged = self
                .storage
                .read_records(&mut |id, key, value| {
                    subscriptions.push(Some((id, record::decode(key, VERSION, value)?)));
                    Ok(())
                })
                .await?;
            subscriptions.extend(std::iter::repeat_n(None, damaged));
            Ok(subscriptions)
        })
    }

    fn save_subscriptions<'a>(
        &'a self,
        changes: &'a [(u64, Option<SubscriptionRecord>)],
        sync: bool,
    ) -> StoreFuture<'a, ()> {
        // Consumers must be able to record their progress while they empty a full store.
        let mut batch = Batch::new().with_reserve();
        if !sync {
            batch = batch.with_deferred_sync();
        }
        for (id, row) in changes {
            let key = self.storage.record_key(*id);
            batch = match row {
                Some(row) => batch.put(key.clone(), record::encode(&key, VERSION, row)),
                None => batch.delete(key),
            };
        }
        Box::pin(async { Ok(self.storage.write_records(batch).await?) })
    }

    fn dead_letter(&self, envelope: Arc<Envelope>, cause: DeadLetterCause) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let route = self.routes.lock().first().cloned();
            let (mut source, mut acks) =
                (route.ok_or(StoreUnavailable)?.replay_source(), Vec::new());
            let (cause, reason) = describe(cause, &envelope);
            let mut envelope = Arc::unwrap_or_clone(envelope);
            (envelope.at_most_once, envelope.redeliverable) = (false, true);
            // The message arrived at the queue in this form, so a replay must not change it.
            envelope.original = Original::Unavailable;
            // At the size limit, the message's own headers take precedence.
            let _: Result<(), _> = envelope.headers.push(QUEUE_HEADER, &*self.path);
            source.reject(Some(0), envelope, cause, format!("{}: {reason}", self.path));
            while source.outstanding() > 0 {
                source.acks(&mut acks).await;
            }
            let is_kept = |ack: &Ack| {
                matches!(
                    ack.outcome,
                    Outcome::Unavailable | Outcome::Dropped(DropCause::StoreFull)
                )
            };
            match acks.iter().any(is_kept) {
                true => Err(StoreUnavailable.into()),
                false => Ok(()),
            }
        })
    }

    fn set_stored_bytes(&self, bytes: u64) {
        self.storage.spool().set_spooled_bytes(bytes);
    }
}

/// Returns the cause and the reason that a route records with a dead letter.
fn describe(cause: DeadLetterCause, envelope: &Envelope) -> (DropCause, String) {
    let failure = match cause {
        DeadLetterCause::Rejected(code) => SendFailure::from_code(code),
        DeadLetterCause::Unencodable => gateway_required_failure(envelope),
        DeadLetterCause::Requeued(_) | DeadLetterCause::ConnectionsLost(_) => {
            return (DropCause::AttemptsExhausted, cause.to_string());
        }
    };
    match failure {
        SendFailure::Final(Outcome::Refused(refusal), reason) => (refusal.cause(), reason),
        SendFailure::Final(Outcome::Dropped(cause), reason) => (cause, reason),
        // The codec dead-letters no other failure.
        _ => (DropCause::Internal, cause.to_string()),
    }
}
