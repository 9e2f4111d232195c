//! Queues a sink's messages by partition, forms batches, and reports their outcomes.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_engine::metrics::Gauge;
use weida_engine::sink::{ConnectionEnd, InFlight, Outbox};
use weida_engine::{Completer, Delivery, DeliveryId, Outcome, Reason, Refusal};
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

/// What a partition remembers about a message of its batch.
#[derive(Debug)]
struct Sent {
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

#[derive(Debug)]
struct PartitionQueue {
    /// Its messages in flight are the one batch that the producer holds.
    outbox: Outbox<Sent>,
    /// The unsent messages that were [restamped](Sent::is_restamped).
    restamped: HashSet<DeliveryId>,
    /// Since when the producer holds the batch.
    sent_at: Option<Instant>,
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
    fn new(outbox: Outbox<Sent>) -> Self {
        Self {
            outbox,
            restamped: HashSet::new(),
            sent_at: None,
            upload: None,
            outage: None,
            parts: Vec::new(),
        }
    }

    fn put_back(&mut self, batch: Vec<InFlight<Sent>>) {
        for message in batch.into_iter().rev() {
            if message.data.is_restamped {
                self.restamped.insert(message.delivery.id);
            }
            self.outbox.put_back(message.delivery);
        }
    }
}

/// The messages that a sink holds, with an outbox for each partition. The route's `max_in_flight`
/// bounds them.
#[derive(Debug)]
pub(super) struct Partitions {
    completer: Completer,
    partitioning: Partitioning,
    /// Whether the producer has the default compression, which the sink gives up if it is refused.
    pub(super) has_default_compression: bool,
    /// Whether the broker has refused that compression. The refused messages wait in their queues.
    pub(super) is_compression_refused: bool,
    encoder: RecordEncoder,
    topics: HashMap<Arc<str>, TopicQueues>,
    /// The messages for topics that have yet to be looked up.
    unknown: HashMap<Arc<str>, Outbox<Sent>>,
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

impl Partitions {
    pub(super) fn new(completer: Completer, partitioning: Partitioning, in_flight: Gauge) -> Self {
        Self {
            completer,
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
        let mut sent = queues.flat_map(|queue| queue.outbox.in_flight.iter());
        sent.any(|message| message.delivery.timeout_at().is_some_and(|at| at <= now))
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
            let new_outbox = || Outbox::new(self.completer.clone(), self.in_flight.clone());
            let outbox = self.unknown.entry(name.into()).or_insert_with(new_outbox);
            return outbox.push(delivery);
        };
        let count = topic.partitions.len();
        let envelope = &delivery.envelope;
        let by_key = || java_partition(&ordering_key(envelope), count);
        let index = match self.partitioning {
            // The route's path had a writer with this ordering when the message was stored.
            _ if envelope.terms.min_ordering == weida_engine::engine::Ordering::Total => 0,
            Partitioning::Single => 0,
            Partitioning::ByKey => by_key(),
            Partitioning::AsSource => source_partition(envelope, count).unwrap_or_else(by_key),
        };
        let queue = &mut topic.partitions[index];
        if let Some(reason) = &queue.outage {
            return queue
                .outbox
                .fail(&delivery, Outcome::Unavailable, reason.clone());
        }
        if queue.outbox.is_empty() {
            self.ready.push_back((Arc::clone(&topic.name), index));
        }
        queue.outbox.push(delivery);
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
                is_used |= !queue.outbox.is_empty();
                let waited = queue.sent_at.map(|since| now - since);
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
                if let Some(mut waiting) = self.unknown.remove(&name) {
                    waiting.fail_unsent(&problem.to_string().into());
                }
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
        topic.partitions.resize_with(partitions, || {
            PartitionQueue::new(Outbox::new(self.completer.clone(), self.in_flight.clone()))
        });
        self.set_outages(&name, layout.unavailable);
        if let Some(mut waiting) = self.unknown.remove(&name) {
            for delivery in waiting.drain_unsent() {
                self.push(&name, delivery);
            }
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
            if let Some(upload) = queue.upload.take() {
                self.uploads.finish(upload, Instant::now());
                self.large_upload.take_if(|large| *large == upload);
                let sent = queue.outbox.in_flight.iter();
                let ids = Vec::from_iter(sent.map(|message| message.delivery.id));
                self.completer.exempt_from_limits(&ids);
            }
            queue.outbox.fail_unsent(reason);
        }
        self.ready
            .retain(|(other, index)| other != name || !topic.partitions[*index].outbox.is_empty());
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
            let mut records = Vec::with_capacity(queue.outbox.len().min(max_records));
            let mut bytes = 0;
            let mut estimated_bytes = 0;
            while records.len() < max_records
                && let Some(delivery) = queue.outbox.next_unsent()
            {
                let mut record = self.encoder.encode(&name, &delivery.envelope);
                let is_restamped = queue.restamped.contains(&delivery.id);
                if is_restamped {
                    restamp(&mut record, unix_millis());
                }
                record.partition = i32::try_from(index).ok();
                // The library's estimate includes an allowance for a batch of its own.
                let estimate = record.estimated_size();
                let size = estimate.saturating_sub(name.len() + 64);
                if let Err((outcome, reason)) = check(&record, size) {
                    queue.outbox.fail(&delivery, outcome, reason);
                    continue;
                }
                let is_full = bytes + size > topic.batch_bytes.min(room)
                    || estimated_bytes + estimate > MAX_USUAL_BATCH_BYTES;
                if is_full && !records.is_empty() {
                    queue.outbox.put_back(delivery);
                    break;
                }
                bytes += size;
                estimated_bytes += estimate;
                queue.outbox.in_flight.push(delivery, Sent { is_restamped });
                records.push(record);
            }
            queue.outbox.flush();
            let oldest = queue.outbox.unsent().front().map(|delivery| delivery.id);
            queue
                .restamped
                .retain(|id| oldest.is_some_and(|oldest| oldest <= *id));
            if !records.is_empty() {
                topic.used_at = now;
                queue.sent_at = Some(now);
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
        if queue.sent_at.take().is_none() {
            return;
        }
        if let Some(upload) = queue.upload.take() {
            self.uploads.finish(upload, Instant::now());
            self.large_upload.take_if(|large| *large == upload);
        }
        let size = queue.outbox.in_flight.len();
        self.batches -= 1;
        let mut failed = Vec::new();
        let mut index = 0;
        while let Some(message) = queue.outbox.in_flight.pop() {
            match result.errors.binary_search_by_key(&index, |(at, _)| *at) {
                Ok(_) => failed.push(message),
                Err(_) => queue.outbox.complete(&message.delivery, Outcome::Accepted),
            }
            index += 1;
        }
        queue.outbox.flush();

        if let Some((_, error)) = result.errors.first() {
            let outcome = classify(error);
            let may_have_one_culprit = outcome != Outcome::Unavailable
                || refuses_time(error) && failed.iter().any(|sent| !sent.data.is_restamped);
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
                for InFlight { delivery, .. } in &failed {
                    let guarantee = delivery.envelope.terms.guarantee;
                    if !guarantee.resends() && may_have_arrived(error) {
                        queue.outbox.interrupt(delivery);
                    } else {
                        queue.outbox.fail(delivery, outcome.clone(), reason.clone());
                    }
                }
            }
        }
        if queue.outbox.is_empty() {
            queue.parts.clear()
        } else {
            self.ready.push_back((result.topic, result.partition))
        }
    }

    /// Returns all messages to the route, after the producer was closed.
    pub(super) fn abandon(self, cause: &Disconnect) {
        // In an outage, no record must be suspected.
        let end = if *cause == CLOSED_AT_BATCH {
            ConnectionEnd::Lost
        } else {
            ConnectionEnd::Interrupted
        };
        let reason = cause.to_reason();
        let queues = self.topics.into_values().flat_map(|topic| topic.partitions);
        let outboxes = queues.map(|queue| queue.outbox);
        for mut outbox in outboxes.chain(self.unknown.into_values()) {
            outbox.disconnected_with_reason(end, &reason);
        }
    }
}

/// Marks the messages for whose time Kafka is known to have refused a batch, and returns whether
/// there is a new one. Without the topic's `limits`, that is known only of a message that was alone.
fn restamp_culprits(batch: &mut [InFlight<Sent>], limits: Option<Limits>) -> bool {
    let now = unix_millis();
    let is_alone = batch.len() == 1;
    let mut is_any_new = false;
    for sent in batch.iter_mut().filter(|sent| !sent.data.is_restamped) {
        let time = record_time(&sent.delivery.envelope);
        if is_alone || limits.is_some_and(|limits| !limits.accepts_time(time, now)) {
            sent.data.is_restamped = true;
            is_any_new = true;
        }
    }
    is_any_new
}

fn unix_millis() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(since_epoch.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use weida_engine::engine::RouteSettings;
    use weida_engine::{Envelope, MemoryRouteTable, RouteTable, Topic};

    use super::*;
    use crate::topic::KAFKA;

    fn set_unavailable(partitions: &mut Partitions, indexes: &[i32]) {
        let outage = |index: &i32| (*index, Reason::new("no leader"));
        let layout = Layout {
            id: [1; 16],
            partitions: 2,
            limits: None,
            unavailable: indexes.iter().map(outage).collect(),
        };
        partitions.set_layout("t".into(), Ok(layout)).unwrap();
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
        let mut source = routes.source(&"r".into()).unwrap();
        let mut sink = routes.sink(&"r".into()).unwrap();
        let mut partitions =
            Partitions::new(sink.completer(), Partitioning::ByKey, Gauge::default());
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
        let mut next_payloads = |partitions: &mut Partitions| {
            let mut deliveries = Vec::new();
            while sink.recv_many(&mut deliveries, 1).now_or_never().is_some() {
                partitions.push("t", deliveries.remove(0));
            }
            let records = partitions
                .next_batch()
                .into_iter()
                .flat_map(|batch| batch.records);
            Vec::from_iter(records.flat_map(|record| record.value.unwrap()))
        };
        set_unavailable(&mut partitions, &[]);
        assert_eq!(next_payloads(&mut partitions), b"01");
        assert_eq!(next_payloads(&mut partitions), b"", "the window is full");

        set_unavailable(&mut partitions, &[0]);
        assert_eq!(next_payloads(&mut partitions), b"3");

        set_unavailable(&mut partitions, &[]);
        assert_eq!(
            next_payloads(&mut partitions),
            b"",
            "the first batch is open"
        );
        partitions.finish(BatchResult {
            topic: "t".into(),
            partition: 0,
            errors: Vec::new(),
        });
        assert_eq!(next_payloads(&mut partitions), b"2");
    }
}
