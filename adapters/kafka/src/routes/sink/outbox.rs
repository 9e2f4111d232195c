//! Queues a sink's messages by partition, forms batches, and reports their outcomes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::metrics::Gauge;
use weida_engine::{Completer, Delivery, DeliveryClass, Outcome, Reason, Refusal, Route};
use weida_net::{Disconnect, DisconnectKind, Upload, Uploads};

use crate::client::inspect::{Layout, Request};
use crate::client::producer::{check, classify, describe, java_partition, may_have_arrived};
use crate::client::{ClientError, Record};
use crate::routes::headers::{RecordEncoder, ordering_key};

/// The size of a batch before compression, unless the topic's limit is lower.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The size of a batch if the topic's limit is unknown. It is the Java client's default.
///
/// The library splits a batch that is too large only twice, and sends the later parts even if an
/// earlier one fails. So batches must not exceed the limit in the first place.
const CAUTIOUS_BATCH_BYTES: usize = 16 << 10;
/// How long a topic's size limit is used, and how long an idle topic is remembered.
const TOPIC_LIFETIME: Duration = Duration::from_secs(30);
/// How long a batch may be unconfirmed before the sink looks for the reason.
const OVERDUE: Duration = Duration::from_secs(2);

/// The size above which a record may outlast the usual timeout of a request on a slow line.
const LARGE_RECORD_BYTES: usize = 48 << 10;

/// The records to send to a partition.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) topic: Arc<str>,
    pub(super) partition: usize,
    pub(super) records: Vec<Record>,
    pub(super) upload: Upload,
    /// Whether the batch is one record that the line is not known to carry in time.
    pub(super) needs_more_time: bool,
}

/// The outcome of a partition's batch.
#[derive(Debug)]
pub(super) struct BatchResult {
    pub(super) topic: Arc<str>,
    pub(super) partition: usize,
    pub(super) upload: Upload,
    /// The records that failed, by ascending index in the batch.
    pub(super) errors: Vec<(usize, ClientError)>,
}

#[derive(Debug)]
struct TopicQueues {
    name: Arc<str>,
    id: [u8; 16],
    batch_bytes: usize,
    limit_requested_at: Instant,
    used_at: Instant,
    partitions: Vec<PartitionQueue>,
}

#[derive(Debug, Default)]
struct PartitionQueue {
    waiting: VecDeque<Delivery>,
    /// The batch that the producer holds, and since when.
    sent: Option<(Vec<Delivery>, Instant)>,
    /// The number of records in each of the next batches, last first, while one that was refused is
    /// being split.
    parts: Vec<usize>,
}

/// The messages that a sink holds. The route's `max_in_flight` bounds them.
#[derive(Debug)]
pub(super) struct Outbox {
    completer: Completer,
    is_at_most_once: bool,
    has_total_order: bool,
    encoder: RecordEncoder,
    topics: HashMap<Arc<str>, TopicQueues>,
    /// The messages for topics that have yet to be looked up.
    unknown: HashMap<Arc<str>, Vec<Delivery>>,
    /// The partitions that have waiting messages and no batch.
    ready: VecDeque<(Arc<str>, usize)>,
    /// The library sends all batches for a broker in one request, which has a fixed timeout.
    uploads: Uploads,
    batches: usize,
    /// The broker's gauge of unconfirmed messages.
    in_flight: Gauge,
}

impl Outbox {
    pub(super) fn new(
        completer: Completer,
        route: &Route,
        has_total_order: bool,
        in_flight: Gauge,
    ) -> Self {
        Self {
            completer,
            is_at_most_once: route.delivery == DeliveryClass::AtMostOnce,
            has_total_order,
            encoder: RecordEncoder::default(),
            topics: HashMap::new(),
            unknown: HashMap::new(),
            ready: VecDeque::new(),
            uploads: Uploads::new(Instant::now()),
            batches: 0,
            in_flight,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches == 0 && self.ready.is_empty() && self.unknown.is_empty()
    }

    pub(super) const fn has_batches(&self) -> bool {
        self.batches > 0
    }

    pub(super) fn has_unknown_topics(&self) -> bool {
        !self.unknown.is_empty()
    }

    pub(super) fn push(&mut self, name: &str, delivery: Delivery) {
        let Some(topic) = self.topics.get_mut(name) else {
            return self.unknown.entry(name.into()).or_default().push(delivery);
        };
        let index = if self.has_total_order {
            0
        } else {
            java_partition(ordering_key(&delivery.envelope), topic.partitions.len())
        };
        let queue = &mut topic.partitions[index];
        if queue.waiting.is_empty() && queue.sent.is_none() {
            self.ready.push_back((Arc::clone(&topic.name), index));
        }
        queue.waiting.push_back(delivery);
    }

    /// Returns what to ask the cluster: about the unknown topics, and about all others if they are
    /// `due`. Idle topics other than the route's `fixed` one are forgotten.
    pub(super) fn inspection(&mut self, is_due: bool, fixed: Option<&Arc<str>>) -> Request {
        let now = Instant::now();
        let mut request = Request::default();
        self.topics.retain(|name, topic| {
            let mut is_used = now < topic.used_at + TOPIC_LIFETIME || fixed.is_some();
            for (index, queue) in (0..).zip(&topic.partitions) {
                is_used |= queue.sent.is_some() || !queue.waiting.is_empty();
                if (queue.sent.as_ref()).is_some_and(|(_, since)| *since + OVERDUE <= now) {
                    request.stalled = Some((Arc::clone(name), index));
                }
            }
            if is_used && is_due {
                let wants_limit = topic.limit_requested_at + TOPIC_LIFETIME <= now;
                if wants_limit {
                    topic.limit_requested_at = now;
                }
                request.topics.push((Arc::clone(name), wants_limit));
            }
            is_used
        });
        let is_new = |name: &&Arc<str>| {
            !self.topics.contains_key(*name) && !self.unknown.contains_key(*name)
        };
        let unknown = self.unknown.keys().chain(fixed.filter(is_new));
        (request.topics).extend(unknown.map(|name| (Arc::clone(name), true)));
        request
    }

    /// Applies the result of a lookup. Fails if the producer holds batches for a topic that was
    /// created again, whose partitions they may never find.
    pub(super) fn set_layout(
        &mut self,
        name: Arc<str>,
        layout: Result<Layout, Disconnect>,
    ) -> Result<(), Disconnect> {
        let known = self.topics.get(&name).map(|topic| topic.id);
        let layout = match (layout, known) {
            (Ok(layout), Some(id)) if layout.id != id => {
                let reason = "the topic was created again";
                return Err(Disconnect::new(DisconnectKind::Requested, reason).route_only());
            }
            (Ok(layout), _) => layout,
            (Err(problem), Some(_)) => return Err(problem),
            (Err(problem), None) => {
                let waiting = self.unknown.remove(&name).unwrap_or_default();
                self.fail_all(waiting, &problem.to_string().into());
                return Ok(());
            }
        };
        let now = Instant::now();
        let topic = self.topics.entry(Arc::clone(&name));
        let topic = topic.or_insert_with(|| TopicQueues {
            name: Arc::clone(&name),
            id: layout.id,
            batch_bytes: CAUTIOUS_BATCH_BYTES,
            limit_requested_at: now,
            used_at: now,
            partitions: Vec::new(),
        });
        if let Some(limit) = layout.max_batch_bytes {
            // Compression can add a little, and a batch has a header.
            topic.batch_bytes = (limit - limit / 8).saturating_sub(128).min(MAX_BATCH_BYTES);
        }
        let partitions = layout.partitions.max(topic.partitions.len());
        (topic.partitions).resize_with(partitions, PartitionQueue::default);
        for delivery in self.unknown.remove(&name).unwrap_or_default() {
            self.push(&name, delivery);
        }
        Ok(())
    }

    /// Takes the next batch of a partition that has none in flight.
    pub(super) fn next_batch(&mut self) -> Option<Batch> {
        let now = Instant::now();
        let room = self.uploads.room(now);
        if room == 0 {
            return None;
        }
        loop {
            let (name, index) = self.ready.pop_front()?;
            let topic = self.topics.get_mut(&name)?;
            let queue = &mut topic.partitions[index];
            let max_records = queue.parts.pop().unwrap_or(usize::MAX);
            let capacity = queue.waiting.len().min(max_records);
            let mut sent = Vec::with_capacity(capacity);
            let mut records = Vec::with_capacity(capacity);
            let mut bytes = 0;
            while records.len() < max_records
                && let Some(delivery) = queue.waiting.pop_front()
            {
                let mut record = self.encoder.encode(&name, &delivery.envelope);
                record.partition = i32::try_from(index).ok();
                // The library's estimate includes an allowance for a batch of its own.
                let size = record.estimated_size().saturating_sub(name.len() + 64);
                if let Err((outcome, reason)) = check(&record, size) {
                    self.completer.fail(delivery.id, outcome, reason);
                    continue;
                }
                if bytes + size > topic.batch_bytes.min(room) && !records.is_empty() {
                    queue.waiting.push_front(delivery);
                    break;
                }
                bytes += size;
                sent.push(delivery);
                records.push(record);
            }
            if !records.is_empty() {
                topic.used_at = now;
                self.in_flight.inc_by(gauge_value(sent.len()));
                queue.sent = Some((sent, topic.used_at));
                self.batches += 1;
                return Some(Batch {
                    topic: name,
                    partition: index,
                    records,
                    upload: self.uploads.start(bytes, now),
                    needs_more_time: bytes > LARGE_RECORD_BYTES.max(self.uploads.window()),
                });
            }
        }
    }

    /// Reports the outcomes of a batch to the route, or splits the batch to find them out.
    pub(super) fn finish(&mut self, result: BatchResult) {
        self.uploads.finish(result.upload, Instant::now());
        let Some(topic) = self.topics.get_mut(&result.topic) else {
            return;
        };
        let queue = &mut topic.partitions[result.partition];
        let Some((sent, _)) = queue.sent.take() else {
            return;
        };
        let size = sent.len();
        self.batches -= 1;
        self.in_flight.dec_by(gauge_value(size));
        let has_failed =
            |index| (result.errors.binary_search_by_key(&index, |(at, _)| *at)).is_ok();
        let mut failed = Vec::new();
        let accepted = sent
            .into_iter()
            .enumerate()
            .filter_map(|(index, delivery)| {
                if has_failed(index) {
                    failed.push(delivery);
                    return None;
                }
                Some((delivery.id, Outcome::Accepted))
            });
        self.completer.complete(accepted);

        if let Some((_, error)) = result.errors.first() {
            let outcome = classify(error);
            if size > 1 && outcome != Outcome::Unavailable {
                if outcome == Outcome::Refused(Refusal::TooLarge) {
                    topic.batch_bytes /= 2;
                }
                let half = failed.len() / 2;
                let parts = [half, failed.len() - half];
                queue.parts.extend(parts.iter().filter(|part| **part > 0));
                for delivery in failed.into_iter().rev() {
                    queue.waiting.push_front(delivery);
                }
            } else {
                let reason = Reason::from(describe(error, &outcome));
                let is_retried = matches!(outcome, Outcome::Unavailable | Outcome::Uncertain);
                let keys: HashSet<u64> = failed.iter().map(|delivery| delivery.key).collect();
                for delivery in failed {
                    let is_final = self.is_at_most_once || delivery.envelope.at_most_once;
                    if is_final && may_have_arrived(error) {
                        self.completer.interrupt([delivery.id])
                    } else {
                        (self.completer).fail(delivery.id, outcome.clone(), reason.clone())
                    }
                }
                // The later messages of these keys must not overtake them.
                queue.waiting.retain(|later| {
                    let must_wait = is_retried && keys.contains(&later.key);
                    if must_wait {
                        (self.completer).fail(later.id, Outcome::Unavailable, reason.clone());
                    }
                    !must_wait
                });
            }
        }
        if queue.waiting.is_empty() {
            queue.parts.clear()
        } else {
            self.ready.push_back((result.topic, result.partition))
        }
    }

    /// Returns all messages to the route, after the producer was closed.
    pub(super) fn abandon(mut self, cause: &Disconnect) {
        let reason = Reason::from(cause.to_string());
        let topics = std::mem::take(&mut self.topics).into_values();
        for queue in topics.flat_map(|topic| topic.partitions) {
            let (sent, _) = queue.sent.unzip();
            let sent = sent.unwrap_or_default();
            self.in_flight.dec_by(gauge_value(sent.len()));
            // No record can end a connection, so none must be suspected of it.
            (self.completer).interrupt(sent.iter().map(|delivery| delivery.id));
            self.fail_all(queue.waiting, &reason);
        }
        let unknown = std::mem::take(&mut self.unknown).into_values();
        self.fail_all(unknown.flatten(), &reason);
    }

    fn fail_all(&self, deliveries: impl IntoIterator<Item = Delivery>, reason: &Reason) {
        for delivery in deliveries {
            (self.completer).fail(delivery.id, Outcome::Unavailable, reason.clone());
        }
    }
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
