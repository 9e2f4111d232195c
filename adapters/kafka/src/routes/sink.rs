//! Writes a route's messages to Kafka with an idempotent producer.
//!
//! The library retries a batch for up to two minutes, and Kafka discards the copies. When it gives a
//! batch up, it continues with the next one of the partition, which would break the order. So
//! [`Partitions`] passes it one batch per partition at a time.
//!
//! The library also retries a batch over which the broker closes the connection. The sink then
//! replaces the producer, and the route finds out whether a record is a poison message.

mod linger;
mod partitions;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tracing::info;
use weida_engine::adapter::status::BrokerState;
use weida_engine::adapter::{ComponentContext, ComponentError, RouteEndSpec};
use weida_engine::engine::Ordering;
use weida_engine::{Delivery, DropCause, Outcome, Route, SinkHandle};
use weida_net::{Disconnect, DisconnectKind, OpenConnection, SinkDriver};

use self::linger::Linger;
use self::partitions::{BatchResult, CLOSED_AT_BATCH, Partitioning, Partitions};
use super::ReportedState;
use crate::client::inspect::{Inspection, Layout, inspect};
use crate::client::producer::{Producer, Requests};
use crate::client::{Broker, Client, REFRESH_INTERVAL, explain, needs_new_client};
use crate::config::{Compression, SinkConfig};
use crate::topic::{INTERNAL_TOPICS, TOPIC_RULE, is_topic_name};

/// How long a producer with unconfirmed batches waits for a cluster that cannot be reached. Kafka
/// cannot tell that the next producer's batches are copies of them.
const KEEP_PRODUCER: Duration = Duration::from_secs(60);
/// The most messages to take from the route at once.
const RECEIVE_BATCH: usize = 1024;

/// The result of a batch, or `None` if its leader keeps closing the connection.
type SentBatch = BoxFuture<'static, Option<BatchResult>>;

/// The producers of one connection.
struct Producers {
    usual: Producer,
    /// Opened for the first large record. See [`Broker::for_transfers_of`].
    large: Option<(Producer, Client)>,
}

impl Producers {
    fn is_out_of_step(&self) -> bool {
        let mut large = self.large.iter();
        self.usual.is_out_of_step() || large.any(|(producer, _)| producer.is_out_of_step())
    }

    async fn close(self) {
        self.usual.close().await;
        if let Some((producer, _client)) = self.large {
            producer.close().await;
        }
    }
}

/// The destination of one route.
pub(crate) struct Sink {
    handle: SinkHandle,
    route: Route,
    /// The topic, if it is the same for all messages.
    fixed_topic: Option<Arc<str>>,
    partitioning: Partitioning,
    /// The configured compression. The default changes to none once the broker has refused it.
    compression: Option<Compression>,
    broker: Arc<Broker>,
    state: ReportedState,
}

impl Sink {
    pub(crate) fn new(
        cx: &ComponentContext,
        broker: &Arc<Broker>,
        endpoint: &RouteEndSpec<SinkConfig>,
    ) -> Result<Self, ComponentError> {
        let fixed_topic = endpoint.config.fixed_topic();
        let topic = fixed_topic.map(|topic| format!(", topic {topic:?}"));
        let target = format!("broker {:?}{}", broker.name, topic.unwrap_or_default());
        let partitioning = if endpoint.spec.settings.ordering == Ordering::Total {
            Partitioning::Single
        } else if endpoint.spec.ordering_key.is_some() {
            Partitioning::ByKey
        } else {
            Partitioning::AsSource
        };
        Ok(Self {
            handle: cx.sink(&endpoint.spec.route.id)?,
            route: endpoint.spec.sink_route(),
            fixed_topic: fixed_topic.map(Arc::from),
            partitioning,
            compression: broker.options.kafka.compression,
            broker: Arc::clone(broker),
            state: ReportedState::new(target),
        })
    }

    /// Shows a problem in the route's status, or that there is none.
    pub(crate) fn report(&mut self, problem: Option<&Disconnect>) {
        if let Some(state) = self.state.update(problem) {
            self.handle.set_state(state);
        }
    }

    /// Writes messages until the client fails or must stop.
    pub(crate) async fn serve(&mut self, client: &Client, link: OpenConnection<'_>) -> Disconnect {
        let mut producers = match self.open(client, link).await {
            Ok(producers) => producers,
            Err(disconnect) => return disconnect,
        };
        let in_flight = link.status.broker().in_flight().clone();
        let completer = self.handle.completer();
        let mut driver = SinkDriver::new(completer.clone(), in_flight.clone());
        let mut partitions = Partitions::new(completer, self.partitioning, in_flight);
        partitions.has_default_compression = self.compression.is_none();
        let Err(failure) = self
            .write(client, &mut producers, &mut driver, &mut partitions, link)
            .await;
        // A failure during a drain only ends it early.
        let disconnect = driver.draining().cloned().unwrap_or(failure);
        producers.close().await;
        partitions.abandon(&disconnect);
        disconnect
    }

    fn compression(&self) -> Compression {
        self.compression.unwrap_or(Compression::Lz4)
    }

    async fn open(
        &self,
        client: &Client,
        link: OpenConnection<'_>,
    ) -> Result<Producers, Disconnect> {
        let opening = Producer::open(client, &self.broker, self.compression(), Requests::Usual);
        let usual = tokio::select! {
            producer = opening => producer?,
            disconnect = link.interrupted() => return Err(disconnect),
        };
        Ok(Producers { usual, large: None })
    }

    async fn write(
        &mut self,
        client: &Client,
        producers: &mut Producers,
        driver: &mut SinkDriver<()>,
        partitions: &mut Partitions,
        link: OpenConnection<'_>,
    ) -> Result<Infallible, Disconnect> {
        let mut batches = FuturesUnordered::<SentBatch>::new();
        let mut inspection: Fuse<BoxFuture<'_, Inspection>> = Fuse::terminated();
        let mut interruption = pin!(link.interrupted().fuse());
        let mut timer = pin!(sleep_until(Instant::now()));
        let mut unreachable_since = None;
        let mut linger = Linger::new();
        loop {
            let mut is_due = false;
            tokio::select! {
                biased;
                disconnect = &mut interruption => driver.drain(disconnect, self.broker.close_timeout),
                () = &mut timer => {
                    self.check_batches(partitions)?;
                    is_due = true;
                    timer.as_mut().reset(Instant::now() + REFRESH_INTERVAL);
                }
                result = &mut inspection => {
                    if let Some((_, large)) = &producers.large {
                        large.follow_nodes_of(client);
                    }
                    self.apply(result, partitions, &mut unreachable_since, link)?;
                }
                Some(result) = batches.next() => partitions.finish(result.ok_or(CLOSED_AT_BATCH)?),
                waited = driver.wait(&mut self.handle, RECEIVE_BATCH, None) => waited?,
            }
            let receive = || {
                if driver.len() < RECEIVE_BATCH {
                    driver.try_receive(&mut self.handle, RECEIVE_BATCH);
                }
                driver.len()
            };
            linger.gather(receive).await;
            // A batch that fails must find the later messages of its keys in its partition.
            for delivery in driver.drain_unsent() {
                self.enqueue(delivery, partitions);
            }
            // The batches of one request finish together, and so start together.
            while let Some(Some(result)) = batches.next().now_or_never() {
                partitions.finish(result.ok_or(CLOSED_AT_BATCH)?);
            }
            if inspection.is_terminated() && (is_due || partitions.has_unknown_topics()) {
                let request = partitions.inspection(is_due, self.fixed_topic.as_ref());
                inspection = inspect(client, request).boxed().fuse();
            }
            if partitions.is_compression_refused || producers.is_out_of_step() {
                // Only the same producer can retry its batches without duplicates.
                if partitions.has_batches() {
                    continue;
                }
                if std::mem::take(&mut partitions.is_compression_refused) {
                    info!("broker refuses compressed batches; writing them uncompressed");
                    self.compression = Some(Compression::None);
                    partitions.has_default_compression = false;
                }
                let next = Box::pin(self.open(client, link)).await?;
                std::mem::replace(producers, next).close().await;
            }
            batches.extend(self.send(producers, partitions, link).await?);
            if let Some(disconnect) = driver.drained()
                && partitions.is_empty()
            {
                return Err(disconnect.clone());
            }
        }
    }

    /// Fails if the producer holds a batch that must no longer be sent. Only closing the producer
    /// ends the library's retries.
    fn check_batches(&self, partitions: &Partitions) -> Result<(), Disconnect> {
        let reason = if partitions.has_timed_out_batch(Instant::now()) {
            "a batch was not confirmed within the route's timeout"
        } else if self.handle.is_paused() && partitions.has_batches() {
            "the route was paused with an unconfirmed batch"
        } else {
            return Ok(());
        };
        Err(Disconnect::new(DisconnectKind::Requested, reason).route_only())
    }

    /// Passes the next batch of each idle partition to a producer, as far as the line has room.
    async fn send(
        &self,
        producers: &mut Producers,
        partitions: &mut Partitions,
        link: OpenConnection<'_>,
    ) -> Result<Vec<SentBatch>, Disconnect> {
        let mut batches: Vec<SentBatch> = Vec::new();
        while let Some(batch) = partitions.next_batch() {
            if batch.is_large && producers.large.is_none() {
                producers.large = tokio::select! {
                    opened = Box::pin(self.open_large(link)) => Some(opened?),
                    disconnect = link.interrupted() => return Err(disconnect),
                };
            }
            let producer = match &producers.large {
                Some((producer, _)) if batch.is_large => producer,
                Some(_) | None => &producers.usual,
            };
            let confirmed = producer
                .enqueue(batch.records)
                .await
                .map_err(|error| explain(&error))?;
            let closed = producer.leader_keeps_closing(Arc::clone(&batch.topic), batch.partition);
            batches.push(Box::pin(async move {
                let errors = tokio::select! {
                    biased;
                    errors = confirmed => errors,
                    () = closed => return None,
                };
                Some(BatchResult {
                    topic: batch.topic,
                    partition: batch.partition,
                    errors,
                })
            }));
        }
        if !batches.is_empty() {
            partitions.report_upload();
            producers.usual.flush();
            if let Some((producer, _)) = &producers.large {
                producer.flush();
            }
        }
        Ok(batches)
    }

    async fn open_large(&self, link: OpenConnection<'_>) -> Result<(Producer, Client), Disconnect> {
        let broker = self.broker.for_transfers_of(self.route.max_message_bytes);
        let client = broker.connect(link.url).await?;
        let producer =
            Producer::open(&client, &broker, self.compression(), Requests::Large).await?;
        Ok((producer, client))
    }

    fn enqueue(&self, delivery: Delivery, partitions: &mut Partitions) {
        if let Some(topic) = &self.fixed_topic {
            return partitions.push(topic, delivery);
        }
        let envelope = &delivery.envelope;
        let name = self.route.destination_name(envelope, &INTERNAL_TOPICS);
        let (cause, reason) = match name {
            Ok(name) if is_topic_name(&name) => return partitions.push(&name, delivery),
            Ok(name) => (
                DropCause::BadName,
                format!("{name:?} is not a Kafka topic: {TOPIC_RULE}"),
            ),
            Err(error) => (error.cause, error.reason),
        };
        self.handle
            .fail(delivery.id, Outcome::Dropped(cause), reason);
    }

    /// Returns whether the route has partitions to continue with, beside those that are unavailable.
    fn has_other_partitions(&self, layout: &Layout) -> bool {
        self.partitioning != Partitioning::Single && layout.unavailable.len() < layout.partitions
    }

    /// Applies what an inspection has found. Fails if the producer must be replaced.
    fn apply(
        &mut self,
        inspection: Inspection,
        partitions: &mut Partitions,
        unreachable_since: &mut Option<Instant>,
        link: OpenConnection<'_>,
    ) -> Result<(), Disconnect> {
        let findings = match inspection {
            Ok(findings) => findings,
            Err(problem) => {
                let waited = unreachable_since.get_or_insert_with(Instant::now).elapsed();
                if needs_new_client(&problem) || !partitions.has_batches() || waited > KEEP_PRODUCER
                {
                    return Err(problem);
                }
                let reason = Some(problem.to_reason());
                link.status.set(BrokerState::Connecting, reason);
                self.report(Some(&problem));
                return Ok(());
            }
        };
        if unreachable_since.take().is_some() {
            link.status.set_connected(None);
        }
        let mut problem = findings.stall;
        for (name, mut layout) in findings.topics {
            if self.fixed_topic.is_some() {
                match &mut layout {
                    Ok(layout) if self.has_other_partitions(layout) => {}
                    // In an outage of the whole destination, the backlog stays at the source.
                    Ok(layout) => layout.unavailable.clear(),
                    Err(missing) => problem = Some(missing.clone()),
                }
            }
            partitions.set_layout(name, layout)?;
        }
        // The waiting keys show the reason. A route that is not connected would not read its spool.
        if partitions.has_outage() {
            problem = problem.filter(needs_new_client);
        }
        if problem.is_none() {
            partitions.report_upload();
        }
        self.report(problem.as_ref());
        problem.filter(needs_new_client).map_or(Ok(()), Err)
    }
}
