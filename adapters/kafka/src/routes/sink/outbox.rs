//! Queues a sink's messages by partition, forms batches, and reports their outcomes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_engine::metrics::Gauge;
use weida_engine::{Completer, Delivery, DeliveryPlan, Outcome, Reason, Refusal, Route};
use weida_net::{Disconnect, DisconnectKind, Retry, Upload, Uploads};

use crate::client::inspect::{Layout, Limits, Request};
use crate::client::producer::{
    MAX_USUAL_BATCH_BYTES, check, classify, describe, java_partition, may_have_arrived,
    refuses_compression, refuses_time,
};
use crate::client::{ClientError, Record};
use crate::routes::headers::{RecordEncoder, ordering_key, record_time, restamp, source_partition};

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
/// How long it may be unconfirmed before that reason makes its partition unavailable.
const STUCK: Duration = Duration::from_secs(15);

/// The size above which a record may outlast the usual timeout of a request on a slow line.
const LARGE_RECORD_BYTES: usize = 48 << 10;

/// The end of a producer whose batches may hold a poison message. The cluster is not down.
pub(super) const CLOSED_AT_BATCH: Disconnect = Disconnect::new(
    DisconnectKind::Lost,
    "the broker closes the connection instead of confirming a record",
)
.with_remedy("Compare the record's size with the broker's `socket.request.max.bytes`.")
.with_retry(Retry::Now)
.route_only();

/// How a message gets its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Partitioning {
    /// All messages go to partition 0.
    Single,
    /// The hash of the key selects it.
    ByKey,
    /// A copied record keeps it if both topics have equally many. Otherwise the key selects it.
    AsSource,
}

/// A message in the queue of a partition.
#[derive(Debug)]
struct Queued {
    delivery: Delivery,
    /// Whether Kafka has refused the message's time, so that it is sent with the current one.
    is_restamped: bool,
}

/// The records to send to a partition.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) topic: Arc<str>,
    pub(super) partition: usize,
    pub(super) records: Vec<Record>,
    /// Whether the batch is one record that exceeds a usual request, or that the line is not known
    /// to carry in time.
    pub(super) is_large: bool,
}

/// The outcome of a partition's batch.
#[derive(Debug)]
pub(super) struct BatchResult {
    pub(super) topic: Arc<str>,
    pub(super) partition: usize,
    /// The records that failed, by ascending index in the batch.
    pub(super) errors: Vec<(usize, ClientError)>,
}

#[derive(Debug)]
struct TopicQueues {
    name: Arc<str>,
    id: [u8; 16],
    batch_bytes: usize,
    limits: Option<Limits>,
    limit_requested_at: Instant,
    used_at: Instant,
    partitions: Vec<PartitionQueue>,
}

#[derive(Debug, Default)]
struct PartitionQueue {
    waiting: VecDeque<Queued>,
    /// The batch that the producer holds, and since when.
    sent: Option<(Vec<Queued>, Instant)>,
    /// That batch's share of the line.
    upload: Option<Upload>,
    /// Why the partition takes no records. Its messages then wait in the route, and not in the
    /// window that all partitions share.
    outage: Option<Reason>,
    /// The number of records in each of the next batches, last first, while one that was refused is
    /// being split.
    parts: Vec<usize>,
}

impl PartitionQueue {
    fn put_back(&mut self, batch: Vec<Queued>) {
        for queued in batch.into_iter().rev() {
            self.waiting.push_front(queued);
        }
    }
}

/// The messages that a sink holds. The route's `max_in_flight` bounds them.
#[derive(Debug)]
pub(super) struct Outbox {
    completer: Completer,
    plan: DeliveryPlan,
    partitioning: Partitioning,
    /// Whether the producer has the default compression, which the sink gives up if it is refused.
    pub(super) has_default_compression: bool,
    /// Whether the broker has refused that compression. The refused messages wait in their queues.
    pub(super) is_compression_refused: bool,
    encoder: RecordEncoder,
    topics: HashMap<Arc<str>, TopicQueues>,
    /// The messages for topics that have yet to be looked up.
    unknown: HashMap<Arc<str>, Vec<Delivery>>,
    /// The partitions that have waiting messages and no batch.
    ready: VecDeque<(Arc<str>, usize)>,
    /// The library sends all batches for a broker in one request, which has a fixed timeout.
    uploads: Uploads,
    /// The upload of a record that exceeds a usual request. Nothing else starts meanwhile, because
    /// it could share that request.
    large_upload: Option<Upload>,
    batches: usize,
    /// The broker's gauge of unconfirmed messages.
    in_flight: Gauge,
}

impl Outbox {
    pub(super) fn new(
        completer: Completer,
        route: &Route,
        partitioning: Partitioning,
        in_flight: Gauge,
    ) -> Self {
        Self {
            completer,
            plan: route.plan,
            partitioning,
            has_default_compression: false,
            is_compression_refused: false,
            encoder: RecordEncoder::default(),
            topics: HashMap::new(),
            unknown: HashMap::new(),
            ready: VecDeque::new(),
            uploads: Uploads::new(Instant::now()),
            large_upload: None,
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

    /// Returns whether the producer holds a message whose route's timeout has ended.
    pub(super) fn has_timed_out_batch(&self, now: Instant) -> bool {
        let queues = self.topics.values().flat_map(|topic| &topic.partitions);
        let batches = queues.filter_map(|queue| queue.sent.as_ref());
        let mut sent = batches.flat_map(|(sent, _)| sent);
        sent.any(|queued| queued.delivery.timeout_at().is_some_and(|at| at <= now))
    }

    pub(super) fn has_unknown_topics(&self) -> bool {
        !self.unknown.is_empty()
    }

    /// Keeps the route from showing as blocked while a large record may still be on the line.
    ///
    /// The library does not reveal how much it has sent. So this is called when the record starts,
    /// and whenever the cluster has answered without a reason for the delay.
    pub(super) fn report_upload(&self) {
        if self.uploads.has_long_upload(Instant::now()) {
            self.completer.report_progress();
        }
    }

    pub(super) fn push(&mut self, name: &str, delivery: Delivery) {
        let Some(topic) = self.topics.get_mut(name) else {
            return self.unknown.entry(name.into()).or_default().push(delivery);
        };
        let count = topic.partitions.len();
        let envelope = &delivery.envelope;
        let by_key = || java_partition(&ordering_key(envelope), count);
        let prior = envelope.prior_guarantee.unwrap_or_default();
        let index = match self.partitioning {
            // The route's path had a writer with this ordering when the message was stored.
            _ if prior.ordering == weida_engine::engine::Ordering::Total => 0,
            Partitioning::Single => 0,
            Partitioning::ByKey => by_key(),
            Partitioning::AsSource => source_partition(envelope, count).unwrap_or_else(by_key),
        };
        let queue = &mut topic.partitions[index];
        if let Some(reason) = &queue.outage {
            return self
                .completer
                .fail(delivery.id, Outcome::Unavailable, reason.clone());
        }
        if queue.waiting.is_empty() && queue.sent.is_none() {
            self.ready.push_back((Arc::clone(&topic.name), index));
        }
        queue.waiting.push_back(Queued {
            delivery,
            is_restamped: false,
        });
    }

    /// Returns what to ask the cluster: about the unknown topics, and about all others if they are
    /// `due`. Idle topics other than the route's `fixed` one are forgotten.
    pub(super) fn inspection(&mut self, is_due: bool, fixed: Option<&Arc<str>>) -> Request {
        let now = Instant::now();
        let mut request = Request::default();
        let is_line_busy = self.uploads.has_long_upload(now);
        self.topics.retain(|name, topic| {
            let mut is_used = now < topic.used_at + TOPIC_LIFETIME || fixed.is_some();
            for (index, queue) in (0..).zip(&topic.partitions) {
                is_used |= queue.sent.is_some() || !queue.waiting.is_empty();
                let waited = queue.sent.as_ref().map(|(_, since)| now - *since);
                if waited >= Some(OVERDUE) {
                    request.stalled = Some((Arc::clone(name), index));
                }
                if waited >= Some(STUCK) && !is_line_busy {
                    request.stuck.push((Arc::clone(name), index));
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
            limits: None,
            limit_requested_at: now,
            used_at: now,
            partitions: Vec::new(),
        });
        if let Some(limits) = layout.limits {
            topic.limits = Some(limits);
            let limit = limits.max_batch_bytes;
            // Compression can add a little, and a batch has a header.
            topic.batch_bytes = (limit - limit / 8).saturating_sub(128).min(MAX_BATCH_BYTES);
        }
        let partitions = layout.partitions.max(topic.partitions.len());
        (topic.partitions).resize_with(partitions, PartitionQueue::default);
        self.set_outages(&name, layout.unavailable);
        for delivery in self.unknown.remove(&name).unwrap_or_default() {
            self.push(&name, delivery);
        }
        Ok(())
    }

    /// Returns the messages of `unavailable` partitions to the route, which isolates their keys.
    fn set_outages(&mut self, name: &Arc<str>, mut unavailable: HashMap<i32, Reason>) {
        let Some(topic) = self.topics.get_mut(name) else {
            return;
        };
        let mut has_recovered = false;
        for (index, queue) in (0..).zip(&mut topic.partitions) {
            let previous = std::mem::replace(&mut queue.outage, unavailable.remove(&index));
            let Some(reason) = &queue.outage else {
                has_recovered |= previous.is_some();
                continue;
            };
            // A batch cannot be taken back from the producer. Nothing overtakes it, because the
            // partition's next batch waits for its outcome.
            if let Some((sent, _)) = &queue.sent
                && let Some(upload) = queue.upload.take()
            {
                self.uploads.finish(upload, Instant::now());
                self.large_upload.take_if(|large| *large == upload);
                let ids = Vec::from_iter(sent.iter().map(|queued| queued.delivery.id));
                self.completer.exempt_from_limits(&ids);
            }
            for queued in queue.waiting.drain(..) {
                self.completer
                    .fail(queued.delivery.id, Outcome::Unavailable, reason.clone());
            }
        }
        self.ready
            .retain(|(other, index)| other != name || !topic.partitions[*index].waiting.is_empty());
        if has_recovered {
            self.completer.retry_now();
        }
    }

    /// Returns whether the keys of some partition wait in the route.
    pub(super) fn has_outage(&self) -> bool {
        let mut queues = self.topics.values().flat_map(|topic| &topic.partitions);
        queues.any(|queue| queue.outage.is_some())
    }

    /// Takes the next batch of a partition that has none in flight.
    pub(super) fn next_batch(&mut self) -> Option<Batch> {
        let now = Instant::now();
        let room = self.uploads.room(now);
        if room == 0 || self.large_upload.is_some() {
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
            let mut estimated_bytes = 0;
            while records.len() < max_records
                && let Some(queued) = queue.waiting.pop_front()
            {
                if self.completer.end_if_unwanted(&queued.delivery) {
                    continue;
                }
                let mut record = self.encoder.encode(&name, &queued.delivery.envelope);
                if queued.is_restamped {
                    restamp(&mut record, unix_millis());
                }
                record.partition = i32::try_from(index).ok();
                // The library's estimate includes an allowance for a batch of its own.
                let estimate = record.estimated_size();
                let size = estimate.saturating_sub(name.len() + 64);
                if let Err((outcome, reason)) = check(&record, size) {
                    self.completer.fail(queued.delivery.id, outcome, reason);
                    continue;
                }
                let is_full = bytes + size > topic.batch_bytes.min(room)
                    || estimated_bytes + estimate > MAX_USUAL_BATCH_BYTES;
                if is_full && !records.is_empty() {
                    queue.waiting.push_front(queued);
                    break;
                }
                bytes += size;
                estimated_bytes += estimate;
                sent.push(queued);
                records.push(record);
            }
            if !records.is_empty() {
                topic.used_at = now;
                self.in_flight.inc_by(gauge_value(sent.len()));
                queue.sent = Some((sent, topic.used_at));
                queue.upload = Some(self.uploads.start(bytes, now));
                self.batches += 1;
                let exceeds_request = estimated_bytes > MAX_USUAL_BATCH_BYTES;
                if exceeds_request {
                    self.large_upload = queue.upload;
                }
                let needs_more_time = bytes > LARGE_RECORD_BYTES.max(self.uploads.window());
                return Some(Batch {
                    topic: name,
                    partition: index,
                    records,
                    is_large: exceeds_request || needs_more_time,
                });
            }
        }
    }

    /// Reports the outcomes of a batch to the route, or splits the batch to find them out.
    pub(super) fn finish(&mut self, result: BatchResult) {
        let Some(topic) = self.topics.get_mut(&result.topic) else {
            return;
        };
        let queue = &mut topic.partitions[result.partition];
        let Some((sent, _)) = queue.sent.take() else {
            return;
        };
        if let Some(upload) = queue.upload.take() {
            self.uploads.finish(upload, Instant::now());
            self.large_upload.take_if(|large| *large == upload);
        }
        let size = sent.len();
        self.batches -= 1;
        self.in_flight.dec_by(gauge_value(size));
        let has_failed =
            |index| (result.errors.binary_search_by_key(&index, |(at, _)| *at)).is_ok();
        let mut failed = Vec::new();
        let accepted = sent.into_iter().enumerate().filter_map(|(index, queued)| {
            if has_failed(index) {
                failed.push(queued);
                return None;
            }
            Some((queued.delivery.id, Outcome::Accepted))
        });
        self.completer.complete(accepted);

        if let Some((_, error)) = result.errors.first() {
            let outcome = classify(error);
            let may_have_one_culprit = outcome != Outcome::Unavailable
                || refuses_time(error) && failed.iter().any(|queued| !queued.is_restamped);
            if self.has_default_compression && refuses_compression(error) {
                self.is_compression_refused = true;
                queue.put_back(failed);
            } else if refuses_time(error) && restamp_culprits(&mut failed, topic.limits) {
                queue.put_back(failed);
            } else if size > 1 && may_have_one_culprit {
                if outcome == Outcome::Refused(Refusal::TooLarge) {
                    topic.batch_bytes /= 2;
                }
                let half = failed.len() / 2;
                let parts = [half, failed.len() - half];
                queue.parts.extend(parts.iter().filter(|part| **part > 0));
                queue.put_back(failed);
            } else {
                let reason = describe(error, &outcome);
                let is_retried = matches!(outcome, Outcome::Unavailable | Outcome::Uncertain);
                let keys: HashSet<u64> = failed.iter().map(|queued| queued.delivery.key).collect();
                for Queued { delivery, .. } in failed {
                    let guarantee = self.plan.guarantee_of(&delivery.envelope);
                    if !guarantee.resends() && may_have_arrived(error) {
                        self.completer.interrupt([delivery.id])
                    } else {
                        (self.completer).fail(delivery.id, outcome.clone(), reason.clone())
                    }
                }
                // The later messages of these keys must not overtake them.
                queue.waiting.retain(
                    |Queued {
                         delivery: later, ..
                     }| {
                        let must_wait = is_retried && keys.contains(&later.key);
                        if must_wait {
                            (self.completer).fail(later.id, Outcome::Unavailable, reason.clone());
                        }
                        !must_wait
                    },
                );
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
        let reason = cause.to_reason();
        let topics = std::mem::take(&mut self.topics).into_values();
        for queue in topics.flat_map(|topic| topic.partitions) {
            let (sent, _) = queue.sent.unzip();
            let sent = sent.unwrap_or_default();
            self.in_flight.dec_by(gauge_value(sent.len()));
            let ids = sent.iter().map(|queued| queued.delivery.id);
            if *cause == CLOSED_AT_BATCH {
                for id in ids {
                    (self.completer).fail(id, Outcome::Indeterminate, reason.clone());
                }
            } else {
                // In an outage, no record must be suspected.
                self.completer.interrupt(ids);
            }
            let waiting = queue.waiting.into_iter().map(|queued| queued.delivery);
            self.fail_all(waiting, &reason);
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

/// Marks the messages for whose time Kafka is known to have refused a batch, and returns whether
/// there is a new one. Without the topic's `limits`, that is known only of a message that was alone.
fn restamp_culprits(batch: &mut [Queued], limits: Option<Limits>) -> bool {
    let now = unix_millis();
    let is_alone = batch.len() == 1;
    let mut is_any_new = false;
    for queued in batch.iter_mut().filter(|queued| !queued.is_restamped) {
        let time = record_time(&queued.delivery.envelope);
        if is_alone || limits.is_some_and(|limits| !limits.accepts_time(time, now)) {
            queued.is_restamped = true;
            is_any_new = true;
        }
    }
    is_any_new
}

fn unix_millis() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(since_epoch.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use weida_engine::engine::RouteSettings;
    use weida_engine::{Envelope, MemoryRouteTable, RouteTable, Template, Topic};

    use super::*;
    use crate::topic::KAFKA;

    fn set_unavailable(outbox: &mut Outbox, partitions: &[i32]) {
        let outage = |index: &i32| (*index, Reason::new("no leader"));
        let layout = Layout {
            id: [1; 16],
            partitions: 2,
            limits: None,
            unavailable: partitions.iter().map(outage).collect(),
        };
        outbox.set_layout("t".into(), Ok(layout)).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn unavailable_partition_holds_back_only_its_own_keys() {
        let routes = MemoryRouteTable::new();
        let settings = RouteSettings {
            max_in_flight: 2,
            refuses_in_order: true,
            ..RouteSettings::default()
        };
        routes.add_route("r", settings);
        let route = Route::new("r".into(), Template::identity(&KAFKA));
        let mut source = routes.source(&route.id).unwrap();
        let mut sink = routes.sink(&route.id).unwrap();
        let mut outbox = Outbox::new(
            sink.completer(),
            &route,
            Partitioning::ByKey,
            Gauge::default(),
        );
        for (tag, partition) in (0..).zip([0, 0, 0, 1]) {
            let mut keys = ('a'..='z').map(String::from);
            let key = keys.find(|key| java_partition(key.as_bytes(), 2) == partition);
            let topic = Topic::new(&KAFKA, key.unwrap().as_str());
            source.push(
                Some(tag),
                Envelope::new(topic, format!("{tag}").into(), Instant::now()),
            );
        }
        source.acks(&mut Vec::new()).now_or_never();
        let mut next_payloads = |outbox: &mut Outbox| {
            let mut deliveries = Vec::new();
            while sink.recv_many(&mut deliveries, 1).now_or_never().is_some() {
                outbox.push("t", deliveries.remove(0));
            }
            let records = outbox
                .next_batch()
                .into_iter()
                .flat_map(|batch| batch.records);
            Vec::from_iter(records.flat_map(|record| record.value.unwrap()))
        };
        set_unavailable(&mut outbox, &[]);
        assert_eq!(next_payloads(&mut outbox), b"01");
        assert_eq!(next_payloads(&mut outbox), b"", "the window is full");

        set_unavailable(&mut outbox, &[0]);
        assert_eq!(next_payloads(&mut outbox), b"3");

        set_unavailable(&mut outbox, &[]);
        assert_eq!(next_payloads(&mut outbox), b"", "the first batch is open");
        outbox.finish(BatchResult {
            topic: "t".into(),
            partition: 0,
            errors: Vec::new(),
        });
        assert_eq!(next_payloads(&mut outbox), b"2");
    }
}
