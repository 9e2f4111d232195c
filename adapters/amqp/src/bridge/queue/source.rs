//! A queue into its route. [amqp 5.1] [amqp 13]
//!
//! A delivery is settled on the channel that brought it, after the route's outcome and never before; with the channel ends
//! everything that was begun on it, and the broker delivers it again.

mod reading;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{
    Backoff, BoxFuture, Captures, DeliveryClass, Direction, DropCause, Envelope, Fabric,
    FabricError, Ledger, NameError, NoAnswer, Outcome, Reach, RouteId, RouteService, SessionRef,
};
use weida_core::Topic;

use super::properties::{Crossing, LeftOut, Spelling, of_error};
use super::reach_of;
use super::side_publisher::SidePublisher;
use crate::amqp091::{
    Answer, Attempts, BrokerMetrics, Connection, ConnectionState, Consume, Fault, NO_TEXT,
    QueueSource, Received, StreamOffset, Value,
};
use crate::bridge::names::AMQP;
use crate::bridge::settle::Wanted;
use crate::bridge::window::Held;
use reading::{End, Reading};

/// One route that reads a queue.
pub(crate) struct Source {
    config: QueueSource,
    fabric: Arc<dyn Fabric>,
    service: RouteService,
    ledger: Arc<Ledger>,
    metrics: Arc<BrokerMetrics>,
    state: watch::Receiver<ConnectionState>,
    side_publisher: Arc<SidePublisher>,
    attempts: Attempts,
    shown: Arc<SessionRef>,
    /// Where reading a stream goes on, which the broker does not remember for us.
    offset: Option<u64>,
}

/// Why the reading of a queue ended.
enum Over {
    /// We were told to.
    Stopped,
    /// The broker ended it, as it does when the queue goes.
    Cancelled,
    /// A message cannot be delivered, and the route is told to stop at it.
    Halted,
}

impl Source {
    /// Takes the route's service from the fabric.
    pub(crate) fn new(
        config: QueueSource,
        fabric: &Arc<dyn Fabric>,
        metrics: &Arc<BrokerMetrics>,
        state: watch::Receiver<ConnectionState>,
        side_publisher: Arc<SidePublisher>,
        shown: Arc<SessionRef>,
    ) -> Result<Self, FabricError> {
        Ok(Self {
            service: fabric.ingress(&config.route.id)?,
            ledger: fabric.ledger(&config.route.id)?,
            fabric: Arc::clone(fabric),
            metrics: Arc::clone(metrics),
            state,
            side_publisher,
            attempts: Attempts::default(),
            shown,
            offset: None,
            config,
        })
    }

    /// Reads the queue on every connection there is until `stop`; then what is on its way has `drain` to finish.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        let mut backoff = Backoff::default();
        while let Some(connection) = self.connection(&stop).await {
            let begun = Instant::now();
            let over = self.read(&connection, &stop, drain).await;
            drop(connection);
            if begun.elapsed() > Backoff::CAP {
                backoff.reset();
            }
            match over {
                Ok(Over::Stopped) => break,
                Ok(Over::Halted) => {
                    self.problem("stopped at an undeliverable message", true);
                    stop.cancelled().await;
                    break;
                }
                Ok(Over::Cancelled) => {
                    self.metrics.consumer_cancelled.add(1);
                    self.problem("the broker cancelled the consumer", false);
                }
                Err(Fault::Lost) => {}
                Err(fault) => self.failed(&fault),
            }
            let wait = sleep(backoff.next(&mut rand::rng()));
            if stop.run_until_cancelled(wait).await.is_none() {
                break;
            }
        }
        self.fabric.reach(
            self.id(),
            Direction::Ingress,
            Reach::Away("the gateway is shutting down"),
        );
    }

    const fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// The open connection; waits for one. `None` when we stop.
    async fn connection(&mut self, stop: &CancellationToken) -> Option<Arc<Connection>> {
        loop {
            let state = self.state.borrow_and_update().clone();
            if let Some(connection) = state.connection {
                return Some(connection).filter(|_| !stop.is_cancelled());
            }
            let reach = match state.broken {
                true => Reach::Broken(state.away),
                false => Reach::Away(state.away),
            };
            self.fabric
                .reach(&self.config.route.id, Direction::Ingress, reach);
            stop.run_until_cancelled(self.state.changed()).await?.ok()?;
        }
    }

    fn problem(&self, why: &'static str, broken: bool) {
        if self.metrics.set_problem(self.id(), Some(why)) {
            warn!(route = %self.id(), reason = why, "cannot consume from queue");
        }
        let reach = match broken {
            true => Reach::Broken(why),
            false => Reach::Away(why),
        };
        self.fabric.reach(self.id(), Direction::Ingress, reach);
    }

    fn failed(&self, fault: &Fault) {
        let said = fault.to_string();
        if self.metrics.set_problem(self.id(), Some(&said)) {
            warn!(route = %self.id(), error = said, "cannot consume from queue");
        }
        self.fabric
            .reach(self.id(), Direction::Ingress, reach_of(fault));
    }

    /// Reads the queue on one channel.
    async fn read(
        &mut self,
        connection: &Connection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Over, Fault> {
        let channel = connection.channel().await?;
        let queue = &self.config.queue;
        let queue = self.config.topology.prepare_queue(&channel, queue).await?;
        // Before the consumer, or the first deliveries would know no bound.
        channel.prefetch(self.config.prefetch).await?;
        let consumer = channel.consume(&queue, self.how()).await?;
        self.metrics.set_problem(self.id(), None);
        self.fabric
            .reach(self.id(), Direction::Ingress, Reach::Here);
        info!(route = %self.id(), %queue, "source ready");
        let mut reading = Reading::new(self, consumer);
        let over = reading.run(&channel, stop, drain).await;
        reading.end();
        channel.close().await;
        over
    }

    fn how(&self) -> Consume {
        let offset = match (self.offset, self.config.stream_offset) {
            (Some(last), Some(_)) => Some(Value::I64(i64::try_from(last + 1).unwrap_or(i64::MAX))),
            (None, Some(StreamOffset::First)) => Some("first".into()),
            (None, Some(StreamOffset::Last)) => Some("last".into()),
            (None, Some(StreamOffset::Next)) => Some("next".into()),
            (None, Some(StreamOffset::At(at))) => {
                Some(Value::I64(i64::try_from(at).unwrap_or(i64::MAX)))
            }
            (_, None) => None,
        };
        Consume {
            no_ack: false,
            exclusive: false,
            arguments: offset
                .map(|it| ("x-stream-offset".into(), it))
                .into_iter()
                .collect(),
        }
    }

    fn wanted(&self) -> Wanted {
        Wanted {
            ack_on: self.config.route.ack_on,
            lets_go: self.at_most_once(),
        }
    }

    fn at_most_once(&self) -> bool {
        self.config.route.delivery == DeliveryClass::AtMostOnce
    }

    /// What goes through the route; an error is the cause that ends the message.
    fn envelope(&self, held: &Held) -> Result<Envelope, DropCause> {
        let (route, message) = (&self.config.route, &held.message);
        if message.payload.len() > route.max_message_bytes {
            return Err(DropCause::TooLarge);
        }
        if message.routing_key.contains(NO_TEXT) {
            return Err(DropCause::BadName);
        }
        let payload = message.payload.clone();
        let now = Instant::now();
        let mut envelope = Envelope::new(route.id.clone(), Topic::default(), payload, now);
        let crossing = Crossing {
            message,
            renamed: !route.topic.is_identity(),
            labels: route.labels,
            drop_meta: &self.config.drop_meta,
        };
        let left_out = crossing.fill(&mut envelope)?;
        self.metrics.reserved_meta_removed.add(left_out.reserved);
        self.metrics.meta_left_out.add(left_out.others);
        let captures =
            Captures::new(&AMQP, &self.config.filter, &message.routing_key).meta(&envelope.meta);
        let topic = route.topic.render(&captures);
        let topic = topic.map_err(|error: NameError| error.cause())?;
        envelope.topic = Topic::new(topic).map_err(|_too_long| DropCause::NameTooLong)?;
        envelope.attempt = self.attempts.before(message);
        envelope.at_most_once = self.at_most_once();
        if !envelope.at_most_once {
            envelope.abandoned = Some(held.abandoned.clone());
        }
        envelope.session = Some(Arc::clone(&self.shown));
        Ok(envelope)
    }

    /// What can be kept of a message that does not fit into its route.
    fn remains(&self, message: &Received) -> Envelope {
        let route = &self.config.route;
        let topic = Topic::new(&*message.routing_key).unwrap_or_default();
        let payload = message.payload.clone();
        let mut envelope = Envelope::new(route.id.clone(), topic, payload, Instant::now());
        let crossing = Crossing {
            message,
            renamed: true,
            labels: route.labels,
            drop_meta: &self.config.drop_meta,
        };
        // As many of its headers as there is room for.
        let _: Result<LeftOut, DropCause> = crossing.fill(&mut envelope);
        envelope.expires_at = None;
        envelope.attempt = self.attempts.before(message);
        envelope.at_most_once = self.at_most_once();
        envelope
    }

    /// The answer of a request goes to its requester, then the request is settled.
    fn answer(
        &self,
        message: &Received,
        reply_to: Box<str>,
        called: RouteFuture,
    ) -> BoxFuture<'static, End> {
        let correlation = message.properties.correlation_id.clone();
        let side_publisher = Arc::clone(&self.side_publisher);
        let metrics = Arc::clone(&self.metrics);
        let within = self.config.route.timeout.unwrap_or(ANSWER_WITHIN);
        Box::pin(async move {
            let result = called.await;
            let (mut properties, payload) = match &result {
                Ok(Outcome::Reply(reply)) => (REPLY.of_reply(reply), reply.payload.clone()),
                failed => (of_error(NoAnswer::of(failed).as_str()), Bytes::new()),
            };
            properties.correlation_id = correlation;
            let answered = side_publisher.insist("", &reply_to, properties, payload);
            // The requester is gone, or its queue is full: its own affair, and no reason to ask again.
            if !matches!(timeout(within, answered).await, Ok(Ok(Answer::Confirmed))) {
                metrics.reply_undeliverable.add(1);
            }
            End::Answered
        })
    }
}

/// How long an answer waits for the broker where the route says nothing.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Answers are of no use after the requester's connection ended.
const REPLY: Spelling = Spelling {
    persistent: false,
    allow_cc: false,
};
