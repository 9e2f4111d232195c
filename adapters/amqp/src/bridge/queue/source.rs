//! The route source that consumes a queue.
//!
//! Deliveries are acknowledged on the channel that delivered them. When that channel closes, the
//! broker puts the unacknowledged ones back in their original order. A quorum queue counts each
//! return against the message's delivery limit, so the source returns messages as rarely as it can.

mod session;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::{
    AckTag, ComponentContext, ConnectionState, DeliveryClass, DropCause, Envelope, FabricError,
    SessionRef, SourceHandle, Topic,
};

use self::session::{End, Session};
use super::properties::{Crossing, LeftOut};
use super::side_publisher::SidePublisher;
use super::{SharedConnection, failure_state};
use crate::amqp091::{
    Channel, Connection, Consume, Fault, LinkState, NO_TEXT, Queue, QueueSource, Received,
    StreamOffset, Value,
};
use crate::bridge::names::AMQP;
use crate::bridge::stream::{STREAM_OFFSET, StreamPosition};
use crate::metrics::BrokerMetrics;

/// The source of one route.
pub(crate) struct Source {
    config: QueueSource,
    handle: SourceHandle,
    metrics: Arc<BrokerMetrics>,
    connection: SharedConnection,
    side_publisher: Arc<SidePublisher>,
    origin: Arc<SessionRef>,
    /// The topic of the previous message, which the next one usually shares.
    last_topic: Topic,
    position: StreamPosition,
    /// The generation of the last connection on which the queue existed.
    found_in: u64,
}

impl Source {
    /// Attaches to the route in `cx`.
    pub(crate) fn new(
        config: QueueSource,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        link: watch::Receiver<LinkState>,
        side_publisher: Arc<SidePublisher>,
        origin: Arc<SessionRef>,
    ) -> Result<Self, FabricError> {
        Ok(Self {
            handle: cx.source(&config.route.id)?,
            metrics: Arc::clone(metrics),
            connection: SharedConnection::new(link),
            side_publisher,
            origin,
            last_topic: Topic::new(&AMQP, ""),
            position: StreamPosition::default(),
            found_in: 0,
            config,
        })
    }

    /// Consumes the queue until `stop`. Messages at the destination then have `drain` to finish.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        while let Some(connection) = self
            .connection
            .next(&stop, |state| self.handle.set_state(state))
            .await
        {
            let end = self.consume(&connection, &stop, drain).await;
            drop(connection);
            match end {
                Ok(End::Stopped) => break,
                Ok(End::Released) | Err(Fault::Lost) => {}
                Ok(End::Cancelled) => {
                    self.metrics.consumer_cancelled.inc();
                    let queue = &self.config.queue;
                    let reason = format!("the broker cancelled the consumer of queue {queue:?}");
                    self.report(ConnectionState::Reconnecting(reason.into()));
                }
                Err(fault) => {
                    // The queue no longer exists, or is no stream after all.
                    if fault.code() == Some(404) || refuses_offset(&fault) {
                        self.position = StreamPosition::default();
                    }
                    let action = format!("consume from queue {:?}", self.config.queue);
                    self.report(failure_state(&action, &fault));
                }
            }
            self.metrics
                .settle_stale
                .inc_by(self.handle.outstanding() as u64);
            // At-most-once messages in the backlog are already acknowledged, and have no tags.
            if !self.is_at_most_once() || self.config.route.is_request {
                self.handle.reset();
            }
            self.connection.back_off(&stop).await;
        }
        self.handle.reset();
    }

    fn report(&self, state: ConnectionState) {
        let route = &self.config.route.id;
        let problem = match &state {
            ConnectionState::Connected => None,
            ConnectionState::Reconnecting(why) | ConnectionState::Failed(why) => Some(&**why),
        };
        if self.metrics.set_problem(route, problem) && problem.is_some() {
            warn!(%route, error = problem, "cannot consume from queue");
        }
        self.handle.set_state(state);
    }

    /// Consumes the queue on a new channel, and closes that channel.
    async fn consume(
        &mut self,
        connection: &Connection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<End, Fault> {
        let Some(opened) = stop.run_until_cancelled(self.open(connection)).await else {
            return Ok(End::Stopped);
        };
        let (channel, queue) = opened?;
        let mut session = Session::new(self, &channel, &queue);
        let end = session.run(stop, drain).await;
        // Closing ends the consumer and returns its messages in one step, so the next consumer of
        // a single-active-consumer queue starts with them. Dropping `session` first would cancel.
        channel.close().await;
        drop(session);
        end
    }

    /// Opens a channel and prepares the queue. Returns the queue's name, which the broker may choose.
    async fn open(&mut self, connection: &Connection) -> Result<(Channel, Box<str>), Fault> {
        let (config, generation) = (&self.config, self.connection.generation);
        // An operator who deletes a queue may be about to create it with other arguments. Only a
        // queue that the route binds is declared again at once, because it would miss messages.
        let mut declared = config.topology.declared().into_iter();
        if self.found_in != generation || declared.any(|all| !all.bindings.is_empty()) {
            config.topology.declare_missing(connection).await?;
        }
        let channel = connection.channel().await?;
        let queue = config
            .topology
            .prepare_queue(&channel, &config.queue)
            .await?;
        self.found_in = generation;
        channel.prefetch(config.prefetch).await?;
        info!(route = %config.route.id, %queue, "source ready");
        Ok((channel, queue))
    }

    fn consume_options(&mut self) -> Consume {
        let configured = self.config.stream_offset.map(|start| match start {
            StreamOffset::First => "first".into(),
            StreamOffset::Last => "last".into(),
            StreamOffset::Next => "next".into(),
            StreamOffset::At(offset) => Value::I64(i64::try_from(offset).unwrap_or(i64::MAX)),
        });
        let offset = self.position.rewind().map(Value::I64).or(configured);
        Consume {
            arguments: Vec::from_iter(offset.map(|offset| (STREAM_OFFSET.into(), offset))),
            ..Consume::default()
        }
    }

    fn is_at_most_once(&self) -> bool {
        self.config.route.delivery == DeliveryClass::AtMostOnce
    }

    /// Returns whether the source should stop consuming and return its messages to the queue.
    fn should_release(&self) -> bool {
        // The broker deletes an auto-delete queue, and its messages, with its last consumer.
        let would_vanish = |queue: &Queue| queue.auto_delete || queue.name.is_empty();
        let config = &self.config;
        self.handle.is_suspended()
            && !config
                .topology
                .queue(&config.queue)
                .is_some_and(would_vanish)
    }

    /// Converts a message and hands it to the route.
    fn push(&mut self, tag: Option<AckTag>, message: &Received, now: Instant) {
        if self.last_topic.as_str() != &*message.routing_key {
            self.last_topic = Topic::new(&AMQP, &*message.routing_key);
        }
        let mut envelope = Envelope::new(self.last_topic.clone(), message.payload.clone(), now);
        envelope.at_most_once = self.is_at_most_once();
        envelope.redeliverable = !envelope.at_most_once;
        envelope.session = Some(Arc::clone(&self.origin));
        match self.fill(message, &mut envelope) {
            Ok(()) => self.handle.push(tag, envelope),
            Err((cause, reason)) => {
                envelope.expires_at = None;
                self.handle.reject(tag, envelope, cause, reason);
            }
        }
    }

    /// Copies the properties and headers. On error, `envelope` has those that could be converted.
    fn fill(&self, message: &Received, envelope: &mut Envelope) -> Result<(), (DropCause, String)> {
        let route = &self.config.route;
        let crossing = Crossing {
            message,
            renamed: !route.topic.is_identity(),
            labels: route.labels,
        };
        let left_out = crossing.fill(envelope).map_err(|cause| {
            let reason = match cause {
                DropCause::MetaTooLarge => "the headers are too large",
                _ => "the headers are malformed, or a header name is not UTF-8",
            };
            (cause, reason.to_owned())
        })?;
        if left_out != LeftOut::default() {
            self.metrics.reserved_meta_removed.inc_by(left_out.reserved);
            self.metrics.meta_left_out.inc_by(left_out.others);
        }
        let (size, limit) = (message.payload.len(), route.max_message_bytes);
        if size > limit {
            let reason = format!("the message has {size} bytes; max_message_bytes is {limit}");
            return Err((DropCause::TooLarge, reason));
        }
        if message.routing_key.contains(NO_TEXT) {
            return Err((
                DropCause::BadName,
                "the routing key is not UTF-8".to_owned(),
            ));
        }
        Ok(())
    }
}

/// Returns whether the broker refused to consume from an offset. A message that was moved from a
/// stream to another queue can still have its offset as a header.
fn refuses_offset(fault: &Fault) -> bool {
    matches!(fault, Fault::Refused { code: 406, text } if text.contains(STREAM_OFFSET))
}
