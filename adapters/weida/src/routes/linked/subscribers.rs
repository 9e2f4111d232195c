//! The gateways that subscribe at one path.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida::relay::{ByteBudget, MessageSize, QueuedCopy};
use weida::{ConnectionId, PeerIdentity, codes};
use weida_core::{Filter, Fingerprint};
use weida_engine::adapter::TopicDrops;
use weida_engine::{Delivery, Resent};

use crate::errors::NOT_AUTHORIZED;
use crate::link::frame::{Frame, RefusalCode};
use crate::link::message::{self, Encoded};
use crate::link::sender::{LinkSender, SendOptions, SenderEvent};
use crate::link::stream::LinkStream;
use crate::mqtt_filter;
use crate::routes::sent_state::{Digest, SentState, SentValue};

/// The most values for whose confirmation a stream waits.
const MAX_UNCONFIRMED: usize = 8192;

/// The bytes that a stream may have taken from its queue and not sent, whatever its budget.
const MIN_UNSENT_BYTES: usize = 128 << 10;

/// How long a stopping hub keeps sending what is queued.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stream may take to send what was published before its successor opened.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The subscribers of a path. They stay across reloads.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    list: Mutex<Vec<Arc<Subscriber>>>,
    buffer: Mutex<BytesMut>,
    /// Asks each route of the path for its state.
    resyncs: Mutex<Vec<Weak<Notify>>>,
    dropped: AtomicU64,
    /// The key of the subscriber that last missed a copy.
    slow: Mutex<Option<Fingerprint>>,
    sent: SentState,
}

#[derive(Clone, Debug)]
struct Published {
    encoded: Encoded,
    digest: Digest,
    size: MessageSize,
}

/// An entry of a subscriber's queue. Its charge bounds the queue.
type Entry = (Arc<Published>, QueuedCopy);

#[derive(Debug)]
struct Subscriber {
    connection: ConnectionId,
    /// The peer, and the number that it gives to the successive streams of one route.
    id: (Option<PeerIdentity>, u64),
    replaced: CancellationToken,
    filters: Mutex<Vec<Filter>>,
    queue: mpsc::UnboundedSender<Entry>,
    budget: Arc<ByteBudget>,
    /// Signals that a value was dropped that a resynchronization would send again.
    missed_state: Notify,
    /// The token of its last request for state.
    resync: Mutex<Option<u64>>,
}

impl Subscriber {
    fn wants(&self, topic: &str) -> bool {
        let filters = self.filters.lock();
        filters.iter().any(|filter| filter.matches(topic))
    }
}

impl Subscribers {
    /// Passes the subscribers' requests for state to a route, for as long as it keeps `resync`.
    pub(crate) fn add_route(&self, resync: &Arc<Notify>) {
        let mut resyncs = self.resyncs.lock();
        let resync = Arc::downgrade(resync);
        resyncs.retain(|known| known.strong_count() > 0 && !known.ptr_eq(&resync));
        resyncs.push(resync);
    }

    pub(crate) fn count_filters(&self, counts: &mut HashMap<ConnectionId, usize>) {
        for subscriber in self.list.lock().iter() {
            *counts.entry(subscriber.connection).or_default() += subscriber.filters.lock().len();
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.list.lock().len()
    }

    pub(crate) fn has_filters(&self) -> bool {
        self.list
            .lock()
            .iter()
            .any(|subscriber| !subscriber.filters.lock().is_empty())
    }

    /// Returns a filter of a subscriber for which `predicate` is true.
    pub(crate) fn find_filter(&self, predicate: fn(&str) -> bool) -> Option<String> {
        self.list.lock().iter().find_map(|subscriber| {
            let filters = subscriber.filters.lock();
            let found = filters.iter().find(|filter| predicate(filter));
            found.map(ToString::to_string)
        })
    }

    /// Returns whether no subscriber has room for a payload, or `None` without subscribers.
    pub(crate) fn is_full(&self, bytes: usize) -> Option<bool> {
        let list = self.list.lock();
        (!list.is_empty()).then(|| {
            !list
                .iter()
                .any(|subscriber| subscriber.budget.has_room(bytes))
        })
    }

    /// Returns whether a subscriber of `topic` would miss a payload only because memory is short.
    pub(crate) fn lacks_memory(&self, topic: &str, bytes: usize) -> bool {
        let list = self.list.lock();
        let mut matching = list.iter().filter(|subscriber| subscriber.wants(topic));
        matching.any(|subscriber| subscriber.budget.lacks_memory(bytes))
    }

    fn request_resync(&self) {
        for resync in self.resyncs.lock().iter().filter_map(Weak::upgrade) {
            resync.notify_one();
        }
    }

    pub(crate) fn slow_subscriber(&self) -> Option<Fingerprint> {
        *self.slow.lock()
    }

    /// Returns the dropped copies, as one entry for all topics.
    pub(crate) fn drops(&self) -> Option<TopicDrops> {
        let subscriber_budget = self.dropped.load(Relaxed);
        (subscriber_budget > 0).then(|| TopicDrops {
            topic: "#".to_owned(),
            subscriber_budget,
            ..TopicDrops::default()
        })
    }

    /// Returns the number of copies that were queued, and of those that were dropped.
    pub(crate) fn publish(&self, delivery: &Delivery, topic: &str) -> (usize, usize) {
        let is_resent = Resent::of(&delivery.envelope).is_some();
        let mut encoded = None;
        let mut copies = 0;
        let mut dropped = 0;
        for subscriber in self.list.lock().iter() {
            if is_resent && subscriber.resync.lock().is_none() || !subscriber.wants(topic) {
                continue;
            }
            let message = encoded.get_or_insert_with(|| {
                let envelope = &delivery.envelope;
                let buffer = &mut self.buffer.lock();
                let encoded = message::encode(envelope, topic, delivery.key, buffer);
                let payload_bytes = envelope.payload.len();
                Arc::new(Published {
                    size: MessageSize::new(payload_bytes, encoded.len() - payload_bytes),
                    encoded,
                    digest: self.sent.digest(envelope, topic),
                })
            });
            if let Some(charge) = subscriber.budget.try_queue(&message.size)
                && subscriber.queue.send((Arc::clone(message), charge)).is_ok()
            {
                copies += 1;
            } else {
                if message::is_state(&delivery.envelope) && subscriber.resync.lock().is_some() {
                    subscriber.missed_state.notify_one();
                }
                *self.slow.lock() = subscriber.id.0.as_ref().and_then(PeerIdentity::key);
                dropped += 1;
            }
        }
        self.dropped.fetch_add(dropped as u64, Relaxed);
        (copies, dropped)
    }

    /// Serves a subscriber until its stream ends, or `revoked` gives the code to close it with.
    pub(super) async fn serve(
        &self,
        mut stream: LinkStream,
        path: &str,
        id: u64,
        compress: bool,
        revoked: impl Future<Output = RefusalCode>,
    ) {
        let mut revoked = pin!(revoked);
        let filters = tokio::select! {
            frame = stream.next_frame() => match frame {
                Ok(Frame::Filters(filters)) => filters,
                Ok(_) | Err(_) => return,
            },
            _ = &mut revoked => return,
        };
        for filter in &filters {
            mqtt_filter::warn_if_suspect(path, stream.connection().peer().as_ref(), filter);
        }
        #[expect(clippy::disallowed_methods, reason = "the budget bounds the queue")]
        let (queue, mut queued) = mpsc::unbounded_channel();
        let subscriber = Arc::new(Subscriber {
            connection: stream.connection().id(),
            id: (stream.connection().peer(), id),
            replaced: CancellationToken::new(),
            filters: Mutex::new(filters),
            queue,
            budget: Arc::new(stream.connection().subscriber_budget()),
            missed_state: Notify::new(),
            resync: Mutex::default(),
        });
        self.add(Arc::clone(&subscriber));
        stream.accept();
        let mut sender = LinkSender::new(
            stream,
            SendOptions {
                compress,
                ..SendOptions::default()
            },
        );
        let code = tokio::select! {
            biased;
            code = revoked => Some(code),
            () = subscriber.replaced.cancelled() => Some(codes::NO_ERROR),
            () = self.send(&subscriber, &mut queued, &mut sender) => None,
        };
        self.list
            .lock()
            .retain(|other| !Arc::ptr_eq(other, &subscriber));
        let Some(code) = code else { return };
        if code != NOT_AUTHORIZED {
            queued.close();
            let limit = if subscriber.replaced.is_cancelled() {
                HANDOVER_TIMEOUT
            } else {
                FLUSH_TIMEOUT
            };
            let flush = self.send(&subscriber, &mut queued, &mut sender);
            let _: Result<(), _> = timeout(limit, flush).await;
            self.dropped.fetch_add(queued.len() as u64, Relaxed);
        }
        sender.stream.close(code).await;
    }

    /// Adds a subscriber in place of its predecessor, so that each message goes to one of the two.
    fn add(&self, subscriber: Arc<Subscriber>) {
        let mut list = self.list.lock();
        for old in list.extract_if(.., |old| old.id == subscriber.id) {
            old.replaced.cancel();
        }
        list.push(subscriber);
    }

    fn push(
        &self,
        subscriber: &Subscriber,
        Published {
            encoded, digest, ..
        }: Published,
        sender: &mut LinkSender<SentValue>,
    ) {
        let Some(token) = *subscriber.resync.lock() else {
            return sender.push(encoded, None);
        };
        let id = (
            sender
                .stream
                .connection()
                .peer()
                .and_then(|peer| peer.key()),
            token,
        );
        if self.sent.is_redundant(id, digest) {
            return;
        }
        let sent = self.sent.record(id, digest);
        // A subscriber that confirms nothing must not make these pile up.
        let has_room = sender.pending() < MAX_UNCONFIRMED;
        sender.push(encoded, if has_room { sent } else { None });
    }

    /// Sends until the stream ends, or `queued` is closed and empty.
    async fn send(
        &self,
        subscriber: &Subscriber,
        queued: &mut mpsc::UnboundedReceiver<Entry>,
        sender: &mut LinkSender<SentValue>,
    ) {
        while !(queued.is_closed() && queued.is_empty() && sender.is_idle()) {
            let has_caught_up = queued.is_empty();
            let unsent = sender.unsent_bytes();
            let budget = &subscriber.budget;
            let may_hold_more = unsent < MIN_UNSENT_BYTES
                || (budget.has_room(unsent) && !budget.lacks_memory(unsent));
            let has_room = sender.has_room() && may_hold_more;
            tokio::select! {
                biased;
                Some((message, _charge)) = queued.recv(), if has_room => {
                    self.push(subscriber, Arc::unwrap_or_clone(message), sender);
                }
                // The source sends all its values again, and `push` skips those that the subscriber has.
                () = subscriber.missed_state.notified(), if has_caught_up => self.request_resync(),
                event = sender.next() => match event {
                    Ok(SenderEvent::Filters(filters)) => *subscriber.filters.lock() = filters,
                    Ok(SenderEvent::Settled(_, arrived, Ok(_))) => self.sent.confirm(arrived),
                    Ok(SenderEvent::Resync(token)) => {
                        *subscriber.resync.lock() = Some(token);
                        self.request_resync();
                    }
                    Ok(_) => {}
                    Err(_) => return,
                },
            }
        }
    }
}
