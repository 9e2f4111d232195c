//! Keeps a queue in the gateway's store, and hands its dead letters to a route.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use weida_broker::{
    DeadLetterCause, IndexEntry, ProducerRecord, QueueStore, StoreFuture, SubscriptionRecord,
};
use weida_engine::adapter::QueueStorage;
use weida_engine::engine::{DeadLetterTarget, Rows, StoreUnavailable};
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::store::{Batch, record};
use weida_engine::{Ack, DropCause, Envelope, Original, Outcome, SourceMode};

use crate::errors::SendFailure;
use crate::origin::{SEQUENCE_HEADER, parse_sequence, parse_subscription};
use crate::routes::headers::gateway_required_failure;
use crate::routes::route::WeidaRoute;
use crate::routes::topic::shorten;

/// The format version of a stored [`SubscriptionRecord`] or [`ProducerRecord`].
const VERSION: u8 = 1;

/// A row of a queue's records. The two kinds have different fields, and random IDs.
#[derive(Deserialize)]
#[serde(untagged)]
enum Record {
    Subscription(SubscriptionRecord),
    Producer(ProducerRecord),
}

/// The gateway's store, scoped to one queue.
pub(super) struct GatewayStore {
    pub(super) path: Arc<str>,
    pub(super) storage: Box<dyn QueueStorage>,
    /// Limits the reads of all queues, which would otherwise all read at once at a start.
    pub(super) reads: Arc<Semaphore>,
    /// The routes that fill the queue. The first that stores dead letters keeps those of the queue.
    pub(super) routes: Mutex<Vec<Arc<WeidaRoute>>>,
    /// Whether a message has had the `timeout` of a route, at this gateway or an earlier one.
    pub(super) has_timeouts: AtomicBool,
}

impl GatewayStore {
    fn save<T: Serialize>(&self, changes: &[(u64, Option<T>)], sync: bool) -> StoreFuture<'_, ()> {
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

    /// Returns the route that keeps the queue's dead letters. Another route's choice to discard its
    /// own, or to stop at one, is not meant for these.
    fn dead_letter_route(&self) -> Option<Arc<WeidaRoute>> {
        let routes = self.routes.lock();
        let storing = routes.iter().find(|route| stores(route));
        storing.or_else(|| routes.first()).cloned()
    }

    /// Turns a stored message into a dead letter that is replayed as it is.
    fn mark(&self, envelope: &mut Envelope, subscription: Option<u64>) {
        envelope.source_mode = SourceMode::Redelivers;
        envelope.original = Original::Unavailable;
        // With its number, the replay would count as a resend.
        let headers = &mut envelope.headers;
        headers.retain(|name, _| name != SEQUENCE_HEADER && name != SUBSCRIPTION_HEADER);
        // At the size limit, the message's own headers take precedence.
        let _: Result<(), _> = headers.push(QUEUE_HEADER, &*self.path);
        if let Some(id) = subscription {
            let _: Result<(), _> = headers.push(SUBSCRIPTION_HEADER, format!("/{id:016x}"));
        }
    }
}

impl QueueStore<Envelope> for GatewayStore {
    fn is_durable(&self) -> bool {
        self.storage.is_durable()
    }

    fn index(&self, from: u64) -> StoreFuture<'_, Vec<IndexEntry>> {
        Box::pin(async move {
            let _turn = self.reads.acquire().await?;
            let page = self.storage.index(from).await?;
            if page.iter().any(|message| message.has_timeout) {
                self.has_timeouts.store(true, Relaxed);
            }
            let entries = page.into_iter().map(|message| {
                let header = |wanted: &str| {
                    let mut headers = message.headers.iter();
                    headers.find_map(|(name, value)| (name == wanted).then_some(value.as_str()))
                };
                let topic = shorten(&message.topic).into_owned();
                let size = u32::try_from(message.size).unwrap_or(u32::MAX);
                let mut entry = IndexEntry::new(message.seq, topic, size, message.received_at);
                entry.expires_at = message.expires_at;
                entry.subscription = header(SUBSCRIPTION_HEADER).and_then(parse_subscription);
                entry.producer_sequence = header(SEQUENCE_HEADER).and_then(parse_sequence);
                entry
            });
            Ok(entries.collect())
        })
    }

    fn has_provisional_times(&self) -> bool {
        self.storage.has_provisional_times()
    }

    fn append(&self, mut messages: Vec<(u64, Arc<Envelope>)>) -> StoreFuture<'_, ()> {
        // The next process would derive a slightly different time. A route has pinned it already.
        for (_, message) in &mut messages {
            if message.arrival.is_none() {
                Arc::make_mut(message).pin_arrival();
            }
        }
        if messages
            .iter()
            .any(|(_, message)| message.deliver_by.is_some())
        {
            self.has_timeouts.store(true, Relaxed);
        }
        Box::pin(async { Ok(self.storage.spool().append(messages).await?) })
    }

    fn read(&self, seqs: Vec<u64>) -> StoreFuture<'_, Vec<(u64, Arc<Envelope>)>> {
        Box::pin(async {
            let _turn = self.reads.acquire().await?;
            let rows = self.storage.spool().read(Rows::List(seqs), usize::MAX);
            let rows = rows.await?.into_iter();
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
            let _turn = self.reads.acquire().await?;
            let mut subscriptions = Vec::new();
            let damaged = self
                .storage
                .read_records(&mut |id, key, value| {
                    if let Record::Subscription(row) = record::decode(key, VERSION, value)? {
                        subscriptions.push(Some((id, row)));
                    }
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
        self.save(changes, sync)
    }

    fn producers(&self) -> StoreFuture<'_, Vec<(u64, ProducerRecord)>> {
        Box::pin(async {
            let _turn = self.reads.acquire().await?;
            let mut producers = Vec::new();
            self.storage
                .read_records(&mut |id, key, value| {
                    if let Record::Producer(row) = record::decode(key, VERSION, value)? {
                        producers.push((id, row));
                    }
                    Ok(())
                })
                .await?;
            Ok(producers)
        })
    }

    fn save_producers<'a>(
        &'a self,
        changes: &'a [(u64, Option<ProducerRecord>)],
    ) -> StoreFuture<'a, ()> {
        self.save(changes, false)
    }

    fn dead_letter(
        &self,
        messages: Vec<Arc<Envelope>>,
        cause: DeadLetterCause,
        subscription: Option<u64>,
    ) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let route = self.dead_letter_route().ok_or(StoreUnavailable)?;
            let mut source = route.replay_source();
            let mut acks = Vec::new();
            for (tag, envelope) in (0..).zip(messages) {
                let (cause, reason) = describe(cause, &envelope);
                let mut envelope = Arc::unwrap_or_clone(envelope);
                self.mark(&mut envelope, subscription);
                source.reject(
                    Some(tag),
                    envelope,
                    cause,
                    format!("{}: {reason}", self.path),
                );
            }
            while source.outstanding() > 0 {
                source.acks(&mut acks).await;
            }
            // Only a route that does not store dead letters may drop one.
            let is_kept = |ack: &Ack| match ack.outcome {
                Outcome::DeadLettered(_) => false,
                Outcome::Dropped(cause) => cause == DropCause::Shutdown || stores(&route),
                _ => true,
            };
            if acks.iter().any(is_kept) {
                Err(StoreUnavailable.into())
            } else {
                Ok(())
            }
        })
    }

    fn keeps_dead_letters(&self) -> bool {
        let route = self.dead_letter_route();
        route.is_none_or(|route| route.settings().dead_letter != DeadLetterTarget::Discard)
    }

    fn overflow_room(&self) -> (usize, u64) {
        let room = self
            .dead_letter_route()
            .and_then(|route| route.overflow_room());
        room.unwrap_or((usize::MAX, u64::MAX))
    }

    fn set_stored_bytes(&self, bytes: u64) {
        self.storage.spool().set_spooled_bytes(bytes);
    }
}

/// Returns whether a route stores the dead letters of a queue.
fn stores(route: &WeidaRoute) -> bool {
    let target = route.settings().dead_letter;
    matches!(target, DeadLetterTarget::Store | DeadLetterTarget::Source)
}

/// Returns the cause and the reason that a route records with a dead letter.
fn describe(cause: DeadLetterCause, envelope: &Envelope) -> (DropCause, String) {
    let failure = match cause {
        DeadLetterCause::Rejected(code) => SendFailure::from_code(code),
        DeadLetterCause::Unencodable => gateway_required_failure(envelope),
        // The dead-letter queue recognizes overflow by this cause, and evicts it first.
        DeadLetterCause::SubscriptionFull => return (DropCause::StoreFull, cause.to_string()),
        // Consumers have requeued the message, or lost their connections with it.
        _ => return (DropCause::AttemptsExhausted, cause.to_string()),
    };
    match failure {
        SendFailure::Final(Outcome::Refused(refusal), reason) => (refusal.cause(), reason),
        SendFailure::Final(Outcome::Dropped(cause), reason) => (cause, reason),
        // The codec dead-letters no other failure.
        _ => (DropCause::Internal, cause.to_string()),
    }
}
