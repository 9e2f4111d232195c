//! The route source that consumes a queue.
//!
//! Deliveries are acknowledged on the channel that delivered them. When that channel closes, the
//! broker puts the unacknowledged ones back in their original order. A quorum queue counts each
//! return against the message's delivery limit, so the source returns messages as rarely as it can.
//!
//! A source whose message is too large for the line moves to a dedicated connection at
//! [`Pace::Slow`], until such messages have stopped. A source whose stream has no replica at the node
//! in use also opens its own connection, so that the other routes can stay.

mod acks;
mod history;
mod prefetch;
mod session;

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::adapter::source_state::{SourceState, StateRecorder};
use weida_engine::{
    AckTag, ComponentContext, ConnectionState, DeliveryClass, DropCause, Envelope, RouteTableError,
    SessionRef, SourceHandle, SourceKind, SourceMode, Topic, Untrusted,
};
use weida_net::SourceStart;

pub(crate) use self::history::HistoryRow;
use self::history::QueueHistory;
use self::prefetch::Prefetch;
use self::session::{ConsumeSession, SessionEnd};
use super::headers::{PropertyMapper, cc_keys};
use super::reply_publisher::ReplyPublisher;
use super::{SharedConnection, failure_state};
use crate::amqp091::client::topology::{SINGLE_ACTIVE_CONSUMER, argument_table};
use crate::amqp091::client::{Body, Pace, ReadWindow, WindowLimits};
use crate::amqp091::{
    Channel, ClientError, Connection, ConnectionSnapshot, ConsumeOptions, INVALID_UTF8_MARKER,
    ManagedConnection, Queue, QueueSource, ReceivedMessage, Value,
};
use crate::metrics::{BrokerMetrics, DroppedHeaders};
use crate::stream::{PositionStore, STREAM_OFFSET, Start, StreamPosition};
use crate::topic::{AMQP, pattern_matches};

/// How long an operator who deletes a queue has to create it again with other arguments, before the
/// source declares it.
const REDECLARE_DELAY: Duration = Duration::from_secs(3);
/// The prefetch count for which a source asks even if that many messages of the largest size would
/// not fit into its window. It is lowered when they do not.
const MIN_PREFETCH: usize = 16;

/// The source of one route.
pub(crate) struct QueueConsumer {
    config: QueueSource,
    handle: SourceHandle,
    metrics: Arc<BrokerMetrics>,
    connection: SharedConnection,
    reply_publisher: Arc<ReplyPublisher>,
    origin: Arc<SessionRef>,
    /// The topic of the previous message, which the next one usually shares.
    last_topic: Topic,
    position: StreamPosition,
    prefetch: Prefetch,
    /// The generation of the last connection on which the queue existed.
    found_in_generation: u64,
    /// When the source first found the queue missing on that connection.
    missing_since: Option<Instant>,
    /// Whether this source has created the queue.
    has_created_queue: bool,
    /// Whether the route's own queue has existed. `None` before the first connection.
    had_own_queue: Option<bool>,
    history: watch::Sender<QueueHistory>,
    /// Whether the last connection has ended in a download that needs [`Pace::Slow`].
    needs_slow_pace: bool,
    /// Whether the node of the last connection has no replica of the stream.
    lacks_replica: bool,
    /// Whether the channel holds a message that is [too large to read](crate::unread).
    holds_unread: Arc<AtomicBool>,
    /// Whether the broker was asked for the type of `from.exchange`.
    has_checked_exchange: bool,
    /// Holds back the sinks at this broker until the queue is bound. `None` without bindings.
    start: Option<Arc<SourceStart>>,
}

impl QueueConsumer {
    /// Attaches to the route in `cx`.
    pub(crate) fn new(
        config: QueueSource,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        snapshot: watch::Receiver<ConnectionSnapshot>,
        reply_publisher: Arc<ReplyPublisher>,
        origin: Arc<SessionRef>,
        start: Option<Arc<SourceStart>>,
    ) -> Result<Self, RouteTableError> {
        let handle = cx.source(&config.route.id)?;
        let mut fitting = handle.settings().window_messages();
        if !ends_with_consumer(&config) {
            fitting = fitting.max(MIN_PREFETCH);
        }
        let prefetch = config
            .prefetch
            .min(u16::try_from(fitting).unwrap_or(u16::MAX));
        let position =
            StreamPosition::new(config.route.name.clone(), config.start).reporting_to(&handle);
        Ok(Self {
            handle,
            metrics: Arc::clone(metrics),
            connection: SharedConnection::new(snapshot),
            reply_publisher,
            origin,
            last_topic: Topic::new(&AMQP, ""),
            position,
            prefetch: Prefetch::new(prefetch),
            found_in_generation: 0,
            missing_since: None,
            has_created_queue: false,
            had_own_queue: None,
            history: watch::Sender::default(),
            needs_slow_pace: false,
            lacks_replica: false,
            holds_unread: Arc::default(),
            has_checked_exchange: false,
            start,
            config,
        })
    }

    /// Consumes the queue until `stop`. Messages at the destination then have `drain` to finish.
    pub(crate) async fn run(
        mut self,
        positions: PositionStore,
        mut history: HistoryRow,
        slow: ManagedConnection,
        stop: CancellationToken,
        drain: Duration,
    ) {
        let recorder = positions.recorder().clone();
        let Some(writer) = positions.restore(&mut self.position).await else {
            return stop.cancelled().await;
        };
        let restored = history.load().await;
        self.set_history(restored);
        let saving = history.save_changes(self.history.subscribe());
        let consuming = Box::pin(self.keep_consuming(recorder, slow, stop, drain));
        tokio::join!(consuming, writer.run(), saving);
    }

    fn set_history(&self, history: QueueHistory) {
        self.history.send_replace(history);
        let reason = (history == QueueHistory::Recreated).then(|| {
            let queue = &self.config.queue;
            format!(
                "queue {queue:?} was deleted with its messages and bindings; the gateway has \
                 created it again, but nothing has arrived since"
            )
        });
        self.handle.set_recreated(reason.map(Into::into));
    }

    async fn keep_consuming(
        mut self,
        recorder: StateRecorder,
        slow: ManagedConnection,
        stop: CancellationToken,
        drain: Duration,
    ) {
        while let Some(connection) = self.next_connection(&stop).await {
            if self.config.owns_queue {
                let queue = format!("queue {:?}", self.config.queue);
                let state = SourceState::AtBroker(queue);
                self.had_own_queue
                    .get_or_insert_with(|| recorder.contains(&state));
                recorder.log_if_id_is_new(&state, false);
                recorder.record(state);
            } else {
                recorder.record_no_object();
            }
            let mut flow = self.serve(connection, &stop, drain).await;
            if flow.is_continue() && self.needs_slow_pace {
                flow = Box::pin(self.serve_dedicated(&slow, &stop, drain)).await;
            } else if flow.is_continue() && self.lacks_replica {
                flow = Box::pin(self.seek_replica(&slow, &stop, drain)).await;
            }
            if flow.is_break() {
                break;
            }
            self.connection.back_off(&stop).await;
        }
        self.handle.reset();
    }

    async fn next_connection(&mut self, stop: &CancellationToken) -> Option<Arc<Connection>> {
        let report = |state| self.handle.set_state(state);
        self.connection.next(stop, report).await
    }

    /// Consumes at each address in turn, for as long as its node serves the stream.
    async fn seek_replica(
        &mut self,
        slow: &ManagedConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> ControlFlow<()> {
        for url in &slow.broker.urls {
            let managed = ManagedConnection {
                purpose: "reads a stream",
                pace: Pace::Normal,
                ..slow.at(url)
            };
            self.serve_dedicated(&managed, stop, drain).await?;
            if self.needs_slow_pace {
                self.serve_dedicated(&slow.at(url), stop, drain).await?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Consumes on one channel of a dedicated connection, unless the attempt to open that fails.
    async fn serve_dedicated(
        &mut self,
        managed: &ManagedConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> ControlFlow<()> {
        if managed.pace == Pace::Slow {
            info!(route = %self.config.route.name, "opening a connection for a long download");
        }
        let dedicated = SharedConnection::new(managed.subscribe());
        let shared = std::mem::replace(&mut self.connection, dedicated);
        // Each of the two connections counts its own generations.
        self.found_in_generation = 0;
        let consume = async {
            let attempt = self.connection.snapshot.changed();
            if stop.run_until_cancelled(attempt).await.is_none() {
                return ControlFlow::Break(());
            }
            let snapshot = self.connection.snapshot.borrow_and_update().clone();
            let Some(connection) = snapshot.connection else {
                self.handle.set_state(snapshot.state);
                return ControlFlow::Continue(());
            };
            self.connection.generation = snapshot.generation;
            self.serve(connection, stop, drain).await
        };
        let flow = Box::pin(managed.run_during(consume)).await;
        self.connection = shared;
        self.found_in_generation = 0;
        flow
    }

    /// Consumes on one channel until it ends. Returns `Break` if the source has stopped.
    async fn serve(
        &mut self,
        connection: Arc<Connection>,
        stop: &CancellationToken,
        drain: Duration,
    ) -> ControlFlow<()> {
        self.needs_slow_pace = false;
        self.holds_unread = Arc::default();
        let holds_unread = Arc::clone(&self.holds_unread);
        let downloads_ended = async {
            connection.downloads_ended().await;
            // The next channel would download that message again.
            if holds_unread.load(Ordering::Relaxed) {
                pending::<()>().await;
            }
        };
        let end = tokio::select! {
            end = self.consume(&connection, stop, drain) => end,
            // This also ends a dead connection, which has no heartbeats at this pace.
            () = downloads_ended, if connection.pace() == Pace::Slow => Ok(SessionEnd::Released),
        };
        drop(connection);
        self.lacks_replica = end.as_ref().is_err_and(ClientError::lacks_replica);
        match end {
            Ok(SessionEnd::Stopped) => return ControlFlow::Break(()),
            Ok(SessionEnd::Released) | Err(ClientError::Lost) => {}
            Ok(SessionEnd::Cancelled) => {
                self.metrics.consumer_cancelled.inc();
                let queue = &self.config.queue;
                let reason = format!("the broker cancelled the consumer of queue {queue:?}");
                self.report(ConnectionState::Reconnecting(reason.into()));
            }
            // The queue exists without the argument, or the broker does not support it.
            Err(ClientError::Exception { text, .. })
                if self.config.prefers_single_consumer && text.contains(SINGLE_ACTIVE_CONSUMER) =>
            {
                let route = &self.config.route.name;
                info!(%route, %text, "queue has no single active consumer");
                self.config.prefers_single_consumer = false;
                let topology = &mut self.config.topology;
                topology.remove_queue_argument(SINGLE_ACTIVE_CONSUMER);
            }
            Err(error) if self.config.topology.omit_refused_type(&error) => {}
            Err(error) => {
                if error.code() == Some(404) {
                    self.missing_since.get_or_insert_with(Instant::now);
                    self.position.on_missing();
                } else if rejects_offset(&error) {
                    self.position.forget();
                }
                let action = format!("consume from queue {:?}", self.config.queue);
                self.report(failure_state(&action, &error));
            }
        }
        self.metrics
            .settle_stale
            .inc_by(self.handle.outstanding() as u64);
        // At-most-once messages in the backlog are already acknowledged, and have no tags.
        if !self.is_at_most_once() || self.config.route.is_request {
            self.handle.reset();
        }
        ControlFlow::Continue(())
    }

    fn report(&self, state: ConnectionState) {
        let route = &self.config.route.name;
        let problem = match &state {
            ConnectionState::Connected => None,
            ConnectionState::Reconnecting(reason) | ConnectionState::Failed(reason) => {
                Some(&**reason)
            }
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
    ) -> Result<SessionEnd, ClientError> {
        let Some(opened) = stop.run_until_cancelled(self.open(connection)).await else {
            return Ok(SessionEnd::Stopped);
        };
        let (channel, queue) = opened?;
        let topology = self.config.topology.clone().with_generated_name(&queue);
        let route = self.config.route.name.clone();
        // The broker's response to a declaration would end a long download.
        let is_watched = topology.needs_watching() && connection.pace() == Pace::Normal;
        let downloads = connection.report_downloads(&channel, self.handle.fork());
        let window = connection.read_window(&channel, self.window_limits());
        let mut session = ConsumeSession::new(self, connection, &channel, &window, &queue);
        let end = tokio::select! {
            biased;
            end = session.run(stop, drain) => end,
            never = topology.watch(connection, &route), if is_watched => match never {},
            never = downloads => match never {},
        };
        // Closing ends the consumer and returns its messages in one step, so the next consumer of
        // a single-active-consumer queue starts with them. Dropping `session` first would cancel.
        channel.close().await;
        drop(session);
        self.lower_prefetch(&window);
        self.needs_slow_pace = end.is_err() && connection.needs_slow_pace(&channel);
        end
    }

    fn window_limits(&self) -> WindowLimits {
        let settings = self.handle.settings();
        // Messages cannot return to a queue that ends with its consumer.
        let total = if ends_with_consumer(&self.config) {
            usize::MAX
        } else {
            settings.window_bytes
        };
        WindowLimits {
            total,
            body: settings.max_read_bytes,
        }
    }

    /// Lowers the prefetch count if deliveries have overrun `window`, and returns whether they have.
    fn lower_prefetch(&mut self, window: &ReadWindow) -> bool {
        let Some(largest_body) = window.take_overrun() else {
            return false;
        };
        let settings = self.handle.settings();
        let expected = largest_body.max(settings.max_message_bytes);
        self.prefetch
            .lower(settings.window_bytes / expected, Instant::now());
        let prefetch = self.prefetch.count();
        info!(route = %self.config.route.name, prefetch, "prefetch lowered to fit the memory budget");
        true
    }

    /// Opens a channel and prepares the queue. Returns the queue's name, which the broker may
    /// choose.
    async fn open(&mut self, connection: &Connection) -> Result<(Channel, Box<str>), ClientError> {
        let config = &self.config;
        let generation = self.connection.generation;
        let is_overdue = self
            .missing_since
            .is_some_and(|since| since.elapsed() >= REDECLARE_DELAY);
        let is_temporary = |queue: &Queue| queue.auto_delete || queue.exclusive;
        let declared = config.topology.queue(&config.queue);
        let is_lasting = !config.queue.is_empty() && !declared.is_some_and(is_temporary);
        // A queue that the route binds would miss messages during the delay.
        if self.found_in_generation != generation
            || self.has_created_queue
            || is_overdue
            || config.topology.needs_watching()
        {
            let mut is_created = config.topology.declare_missing(connection).await?;
            self.has_created_queue |= is_created;
            let has_existed = is_lasting && *self.history.borrow() != QueueHistory::NeverSeen;
            if has_existed && !is_created {
                is_created = config
                    .topology
                    .would_create(connection, &config.queue)
                    .await?;
            }
            if is_created && has_existed && !config.topology.has_bindings() {
                self.set_history(QueueHistory::Recreated);
            } else if is_created && (has_existed || self.had_own_queue == Some(true)) {
                let reason = format!(
                    "queue {:?} was gone, and with it its messages",
                    config.queue
                );
                self.handle.report_gap(None, reason);
            }
        }
        let channel = connection.channel().await?;
        let queue = config
            .topology
            .prepare_queue(&channel, &config.queue)
            .await?;
        if let Some(start) = &self.start {
            start.release();
        }
        self.found_in_generation = generation;
        self.missing_since = None;
        self.had_own_queue = Some(config.owns_queue);
        channel
            .set_prefetch(self.prefetch_at(connection.pace()))
            .await?;
        connection.add_consumer(is_lasting);
        // A reload may have given the route the bindings that the queue lacked.
        if *self.history.borrow() == QueueHistory::NeverSeen || config.topology.has_bindings() {
            self.set_history(QueueHistory::Existed);
        }
        info!(route = %config.route.name, %queue, "source ready");
        Ok((channel, queue))
    }

    const fn prefetch_at(&self, pace: Pace) -> u16 {
        match pace {
            Pace::Normal => self.prefetch.count(),
            Pace::Slow => 1,
        }
    }

    fn consume_options(&mut self) -> ConsumeOptions {
        let mut arguments = argument_table(&self.config.arguments, &[]);
        if let Some(start) = self.position.rewind(SystemTime::now()) {
            let start = match start {
                Start::Named(name) => name.into(),
                Start::Offset(offset) | Start::EventOffset(offset) => Value::I64(offset),
                Start::Time(seconds) => Value::Timestamp(seconds),
            };
            arguments.retain(|(name, _)| **name != *STREAM_OFFSET);
            arguments.push((STREAM_OFFSET.into(), start));
        }
        ConsumeOptions {
            arguments,
            ..ConsumeOptions::default()
        }
    }

    fn is_at_most_once(&self) -> bool {
        self.config.route.delivery() == DeliveryClass::AtMostOnce
    }

    /// Returns whether the source should stop consuming and return its messages to the queue.
    fn should_release(&self) -> bool {
        self.handle.is_suspended() && !ends_with_consumer(&self.config)
    }

    /// Returns whether `message` would be dead-lettered for its routing key, although the type of
    /// the exchange is still unknown. Asking earlier would leave an error in most brokers' logs.
    fn needs_exchange_check(&self, message: &ReceivedMessage) -> bool {
        !self.has_checked_exchange && bound_key(&self.config, message).is_err()
    }

    /// Accepts any routing key from now on if the exchange ignores binding keys.
    async fn check_exchange(&mut self, connection: &Connection) -> Result<(), ClientError> {
        if self
            .config
            .topology
            .ignores_binding_keys(connection)
            .await?
        {
            self.config.binding_keys.clear();
        }
        self.has_checked_exchange = true;
        Ok(())
    }

    /// Converts a message and hands it to the route.
    fn push(
        &mut self,
        tag: Option<AckTag>,
        message: &mut ReceivedMessage,
        body: Option<Body>,
        now: Instant,
    ) {
        if *self.history.borrow() == QueueHistory::Recreated {
            self.set_history(QueueHistory::Existed);
        }
        let bound = bound_key(&self.config, message);
        let topic = bound.as_deref().unwrap_or(&message.routing_key);
        if self.last_topic.as_str() != topic {
            self.last_topic = Topic::new(&AMQP, topic);
        }
        let is_bound = bound.map(drop);
        let mut envelope = Envelope::new(self.last_topic.clone(), message.payload.clone(), now);
        let is_one_way = message.properties.reply_to.is_none();
        envelope.source_mode = if self.config.route.is_at_least_once(is_one_way) {
            SourceMode::Redelivers
        } else {
            SourceMode::Unacknowledged
        };
        if self.position.is_known() {
            envelope.source_kind = SourceKind::Log;
        }
        envelope.session = Some(Arc::clone(&self.origin));
        let mut filled = self.fill_envelope(message, &mut envelope);
        if let Some(Body::TooLarge(bytes)) = body {
            let reason = format!("the message has {bytes} bytes, and its payload was not kept");
            filled = Err((DropCause::TooLarge, reason));
        }
        match self.check_reply_to(message).and(filled).and(is_bound) {
            Ok(()) => self.handle.push(tag, envelope),
            Err((cause, reason)) => {
                envelope.expires_at = None;
                self.handle.reject(tag, envelope, cause, reason);
            }
        }
    }

    /// Removes the reply address of a request if the route does not accept it, and then fails.
    fn check_reply_to(&self, message: &mut ReceivedMessage) -> Result<(), (DropCause, String)> {
        let route = &self.config.route;
        let reply_to = &mut message.properties.reply_to;
        if route.is_request
            && let Some(queue) = reply_to.as_deref()
            && let Err(error) = route.check_reply_address(queue, queue)
        {
            let reason = format!("{queue:?}: {error}");
            *reply_to = None;
            return Err((DropCause::BadName, reason));
        }
        Ok(())
    }

    /// Copies the properties and headers. On error, `envelope` has those that could be converted.
    fn fill_envelope(
        &self,
        message: &ReceivedMessage,
        envelope: &mut Envelope,
    ) -> Result<(), (DropCause, String)> {
        let route = &self.config.route;
        envelope.is_one_way = route.is_request && message.properties.reply_to.is_none();
        let mapper = PropertyMapper {
            message,
            rewrites_topic: !route.topic.is_identity(),
            add_client_headers: route.add_client_headers,
            is_request: route.is_request && !envelope.is_one_way,
        };
        let dropped = mapper.fill(envelope).map_err(|cause| {
            let reason = match cause {
                DropCause::HeadersTooLarge => "the headers are too large",
                _ => "the headers are malformed, or a header name is not UTF-8",
            };
            (cause, reason.to_owned())
        })?;
        if dropped != DroppedHeaders::default() {
            self.metrics
                .reserved_headers_removed
                .inc_by(dropped.reserved);
            self.metrics.headers_dropped.inc_by(dropped.others);
        }
        let size = message.payload.len();
        let limit = route.max_message_bytes;
        if size > limit {
            let reason = format!("the message has {size} bytes; max_message_bytes is {limit}");
            return Err((DropCause::TooLarge, reason));
        }
        if message.routing_key.contains(INVALID_UTF8_MARKER) {
            return Err((
                DropCause::BadName,
                "the routing key is not UTF-8".to_owned(),
            ));
        }
        Ok(())
    }
}

/// Returns whether the broker deletes the queue, and its messages, with its last consumer.
fn ends_with_consumer(config: &QueueSource) -> bool {
    let is_temporary = |queue: &Queue| queue.auto_delete || queue.name.is_empty();
    config
        .topology
        .queue(&config.queue)
        .is_some_and(is_temporary)
}

/// Returns the routing key by which a message has reached the queue.
///
/// # Errors
///
/// Fails if no key is within `from.topic`. With `CC` or `BCC`, a publisher reaches the queue with
/// any routing key, and the broker removes `BCC` on the way.
fn bound_key<'a>(
    config: &QueueSource,
    message: &'a ReceivedMessage,
) -> Result<&'a str, (DropCause, String)> {
    let routing_key = &*message.routing_key;
    // A retry queue returns a message through the default exchange.
    let is_sent_to_queue = message.exchange.is_empty() && routing_key == &*config.queue;
    if config.binding_keys.is_empty() || is_sent_to_queue {
        return Ok(routing_key);
    }
    let is_bound = |key: &&str| {
        let mut patterns = config.binding_keys.iter();
        patterns.any(|pattern| pattern_matches(pattern, &["#"], key))
    };
    let mut keys = std::iter::once(routing_key).chain(cc_keys(&message.properties));
    keys.find(is_bound).ok_or_else(|| {
        let reason = format!(
            "the routing key {:?} does not match `from.topic`; add it there, delete the \
             queue's other bindings at the broker, or remove `topic` for a fanout exchange",
            Untrusted(routing_key)
        );
        (DropCause::BadName, reason)
    })
}

/// Returns whether the broker rejected the offset argument. A message that was moved from a stream
/// to another queue can still have its offset as a header.
fn rejects_offset(error: &ClientError) -> bool {
    matches!(error, ClientError::Exception { code: 406, text } if text.contains(STREAM_OFFSET))
}

#[cfg(test)]
mod tests {
    use weida_engine::{Route, Template};

    use super::*;
    use crate::amqp091::Properties;

    #[test]
    fn routing_key_stays_within_the_binding_keys() {
        let route = Route::new("r".into(), Template::identity(&AMQP));
        let queue = QueueSource::new(route, "work");
        let bound = QueueSource {
            binding_keys: vec!["plant.#".to_owned()],
            ..queue.clone()
        };
        for (config, exchange, routing_key, cc, expected) in [
            (&bound, "amq.topic", "plant.7", "plant.8", Some("plant.7")),
            (&bound, "amq.topic", "cmd.open", "plant.8", Some("plant.8")),
            (&bound, "amq.topic", "cmd.open", "work", None),
            (&bound, "amq.topic", "work", "", None),
            (&bound, "", "work", "", Some("work")),
            (&queue, "amq.topic", "cmd.open", "", Some("cmd.open")),
        ] {
            let message = ReceivedMessage {
                exchange: exchange.into(),
                routing_key: routing_key.into(),
                redelivered: false,
                properties: Properties {
                    headers: vec![("CC".into(), Value::Array(vec![cc.into()]))],
                    ..Properties::default()
                },
                payload: "".into(),
            };
            let key = bound_key(config, &message).ok();
            assert_eq!(key, expected, "{routing_key} {cc}");
        }
    }
}
