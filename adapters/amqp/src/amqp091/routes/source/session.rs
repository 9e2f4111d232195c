//! Consumes a queue on one AMQP 0-9-1 channel, and acknowledges, rejects or requeues its
//! deliveries.
//!
//! ```text
//!        route is active           suspended, or stop           nothing in flight
//!  Idle ----------------> Consuming ----------------> Finishing ----------------------> close
//!   ^                                                     |
//!   '--- resumed for the grace period: cancel, requeue ---'
//! ```
//!
//! A suspended source requeues nothing while one of its messages is still in flight at the
//! destination. The next consumer could overtake that message, and closing the channel would
//! duplicate it.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_engine::{Ack, AckAction, BoxFuture, ConnectionState, Outcome, RequestFailure};

use super::{QueueConsumer, ends_with_consumer};
use crate::amqp091::client::{Body, ReadWindow};
use crate::amqp091::routes::headers::{PropertyBuilder, error_properties};
use crate::amqp091::routes::sleep_until_some;
use crate::amqp091::routes::source::acks::AckBatcher;
use crate::amqp091::{
    Channel, ChannelDelivery, ClientError, Connection, Consumer, PublishResult, ReceivedMessage,
    Value,
};
use crate::metrics::gauge_value;
use crate::stream::{STREAM_OFFSET, StreamMessage, Verdict};
use crate::unread;

/// How long a resumed source waits for in-flight messages before it consumes again.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long a reply waits for the broker if the route has no timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Replies are transient by default, because they are useless once the requester is gone.
const REPLY_PROPERTIES: PropertyBuilder = PropertyBuilder {
    persistent: false,
    allow_cc: false,
    allow_user_id: false,
};

/// The reason why a session ended without an error.
pub(super) enum SessionEnd {
    /// The connector is shutting down.
    Stopped,
    /// The route is suspended, has messages to requeue, or must read a stream from another offset.
    /// Closing the channel returns the messages to the queue.
    Released,
    /// The broker cancelled the consumer, for example because the queue was deleted.
    Cancelled,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// There is no consumer.
    Idle,
    Consuming,
    /// Waiting for the messages that are in flight at the destination. There is no deadline while
    /// the route is suspended.
    Finishing(Option<Instant>),
}

/// The reply address of a request.
struct Requester {
    reply_to: Box<str>,
    correlation_id: Option<Box<str>>,
}

/// One channel and its unacknowledged deliveries, which the prefetch count bounds.
pub(super) struct ConsumeSession<'a> {
    source: &'a mut QueueConsumer,
    connection: &'a Connection,
    channel: &'a Channel,
    window: &'a ReadWindow,
    queue: &'a str,
    phase: Phase,
    consumer: Option<Consumer>,
    /// Whether the queue is configured as a stream. The broker refuses the consumer if it is none.
    is_stream: bool,
    unacked: AckBatcher,
    /// Deliveries to reject without requeueing.
    rejected: Vec<u64>,
    /// Deliveries that the route asked to requeue.
    to_requeue: Vec<u64>,
    requesters: HashMap<u64, Requester>,
    /// The open requests that were acknowledged on arrival.
    acknowledged: HashSet<u64>,
    /// Replies being published. A request is acknowledged after its reply.
    replies: FuturesUnordered<BoxFuture<'static, (u64, AckAction)>>,
    /// This session's share of the `prefetch_used` gauge.
    gauge: i64,
    /// The state to report while the session consumes.
    state: ConnectionState,
    /// The deliveries to the current consumer that are [left at the broker](unread).
    unread: u16,
}

impl<'a> ConsumeSession<'a> {
    pub(super) fn new(
        source: &'a mut QueueConsumer,
        connection: &'a Connection,
        channel: &'a Channel,
        window: &'a ReadWindow,
        queue: &'a str,
    ) -> Self {
        Self {
            is_stream: source.config.start.is_some()
                || source.config.arguments.contains_key(STREAM_OFFSET),
            source,
            connection,
            channel,
            window,
            queue,
            phase: Phase::Idle,
            consumer: None,
            unacked: AckBatcher::default(),
            rejected: Vec::new(),
            to_requeue: Vec::new(),
            requesters: HashMap::new(),
            acknowledged: HashSet::new(),
            replies: FuturesUnordered::new(),
            gauge: 0,
            state: ConnectionState::Connected,
            unread: 0,
        }
    }

    /// Runs until the channel has to be closed.
    pub(super) async fn run(
        &mut self,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<SessionEnd, ClientError> {
        let mut acks = Vec::new();
        let mut deliveries = Vec::new();
        let mut stopped = std::pin::pin!(stop.cancelled());
        let mut is_stopping = false;
        // Refreshes `is_suspended`.
        self.source.handle.acks(&mut acks).now_or_never();
        if self.source.handle.is_suspended() {
            self.source.report(ConnectionState::Connected);
        }
        loop {
            self.flush().await?;
            if let Some(end) = self.advance(is_stopping).await? {
                return Ok(end);
            }
            let accepts_deliveries = self.accepts_deliveries();
            let prefetch = self.source.prefetch_at(self.connection.pace());
            let has_room = self.unacked.len() < usize::from(prefetch);
            self.source.handle.report_room(has_room);
            let deadline = match self.phase {
                Phase::Finishing(deadline) => deadline,
                Phase::Consuming if accepts_deliveries => self.source.position.deadline(),
                Phase::Idle | Phase::Consuming => None,
            };
            let consumer = &mut self.consumer;
            let max = self.source.prefetch.count().into();
            tokio::select! {
                biased;
                () = &mut stopped, if !is_stopping => {
                    is_stopping = true;
                    self.finish_within(drain);
                }
                changed = self.source.connection.changed() => drop(changed?),
                () = self.source.handle.acks(&mut acks) => {
                    acks.drain(..).for_each(|ack| self.on_ack(ack));
                }
                Some((tag, action)) = self.replies.next() => self.settle(tag, action),
                is_open = poll_fn(|cx| poll_batch(consumer, cx, &mut deliveries, max)),
                    if accepts_deliveries =>
                {
                    if !is_open? {
                        return Ok(SessionEnd::Cancelled);
                    }
                    let now = Instant::now();
                    for delivery in deliveries.drain(..) {
                        if self.source.needs_exchange_check(&delivery.message) {
                            Box::pin(self.source.check_exchange(self.connection)).await?;
                        }
                        if self.on_delivery(delivery, now) == Verdict::Restart {
                            return Ok(SessionEnd::Released);
                        }
                    }
                }
                () = sleep_until_some(deadline) => {
                    if accepts_deliveries && self.source.position.check_time(Instant::now()) {
                        return Ok(SessionEnd::Released);
                    }
                }
            }
        }
    }

    /// Makes the phase transitions that are due.
    async fn advance(&mut self, is_stopping: bool) -> Result<Option<SessionEnd>, ClientError> {
        if self.phase == Phase::Consuming
            && (self.source.should_release() || !self.to_requeue.is_empty())
        {
            self.finish_within(GRACE_PERIOD);
        }
        if self.phase == Phase::Consuming && self.is_drained() {
            // A prefetch count applies to a consumer, and cannot change while that exists.
            if self.unacked.len() == 0 && self.source.prefetch.restore_if_due() {
                return Ok(Some(SessionEnd::Released));
            }
            if self.unread >= self.source.prefetch_at(self.connection.pace()) {
                self.cancel().await?;
                self.phase = Phase::Idle;
            }
        }
        if let Phase::Finishing(deadline) = &mut self.phase {
            let now = Instant::now();
            if !is_stopping {
                let resumed = deadline.unwrap_or(now + GRACE_PERIOD);
                *deadline = (!self.source.should_release()).then_some(resumed);
            }
            let is_past_deadline = deadline.is_some_and(|deadline| deadline <= now);
            if is_stopping && (is_past_deadline || self.is_drained()) {
                debug!(
                    remaining = self.source.handle.outstanding(),
                    "source stopped"
                );
                return Ok(Some(SessionEnd::Stopped));
            }
            if !is_stopping && self.is_finished() {
                self.source
                    .metrics
                    .nacked
                    .inc_by(self.to_requeue.len() as u64);
                return Ok(Some(SessionEnd::Released));
            }
            if is_past_deadline {
                // Closing the channel would duplicate the messages that the destination still has.
                self.cancel().await?;
                self.phase = Phase::Idle;
            }
        }
        if self.phase == Phase::Idle {
            self.requeue().await?;
            if !self.source.handle.is_suspended() {
                if self.source.lower_prefetch(self.window) {
                    self.channel
                        .set_prefetch(self.source.prefetch_at(self.connection.pace()))
                        .await?;
                }
                let options = self.source.consume_options();
                self.consumer = Some(self.channel.consume(self.queue, options).await?);
                self.unread = 0;
                self.source.position.on_subscribed(Instant::now());
                self.source.report(self.state.clone());
                self.phase = Phase::Consuming;
            }
        }
        Ok(None)
    }

    fn finish_within(&mut self, time: Duration) {
        self.source.handle.recall();
        self.phase = Phase::Finishing(Some(Instant::now() + time));
    }

    fn is_finished(&self) -> bool {
        self.source.handle.outstanding() == 0 && self.replies.is_empty()
    }

    /// Like `is_finished`, but also waits until the route has admitted the at-most-once messages.
    fn is_drained(&self) -> bool {
        let handle = &self.source.handle;
        self.is_finished() && (handle.backlog() == 0 || handle.is_suspended())
    }

    fn accepts_deliveries(&self) -> bool {
        // At-most-once messages are acknowledged on arrival, so prefetch does not bound them.
        let has_capacity = || {
            self.source.handle.backlog() == 0
                && self.replies.len() < self.source.prefetch.count().into()
        };
        self.phase == Phase::Consuming && (!self.source.is_at_most_once() || has_capacity())
    }

    fn on_delivery(
        &mut self,
        ChannelDelivery { tag, mut message }: ChannelDelivery,
        now: Instant,
    ) -> Verdict {
        let source = &mut *self.source;
        self.unacked.delivered(tag);
        let body = self.window.body(tag);
        if body == Some(Body::NoRoom) {
            self.window.release(tag);
            self.to_requeue.push(tag);
            return Verdict::Skip;
        }
        let verdict = source
            .position
            .on_delivery(tag, stream_message(&message), now);
        if verdict != Verdict::Forward {
            self.window.release(tag);
            self.unacked.complete(tag);
            return verdict;
        }
        let is_one_way = message.properties.reply_to.is_none();
        let is_request = source.config.route.is_request && !is_one_way;
        let is_at_most_once = !source.config.route.is_at_least_once(is_one_way);
        if is_request && is_at_most_once {
            self.acknowledged.insert(tag);
        }
        source.push(
            (is_request || !is_at_most_once).then_some(tag),
            &mut message,
            body,
            now,
        );
        if is_at_most_once {
            source.connection.backoff.reset();
            source.position.on_finished(tag);
            self.window.release(tag);
            self.unacked.complete(tag);
        }
        if is_request && let Some(reply_to) = message.properties.reply_to.take() {
            let correlation_id = message.properties.correlation_id;
            self.requesters.insert(
                tag,
                Requester {
                    reply_to,
                    correlation_id,
                },
            );
        }
        verdict
    }

    fn on_ack(&mut self, mut ack: Ack) {
        if let Some(Body::TooLarge(bytes)) = self.window.release(ack.tag)
            && ack.action == AckAction::Acknowledge
        {
            // A stream keeps the payload anyway, a temporary queue cannot keep it, and a requester
            // gets an error.
            let is_stream = self.is_stream || self.source.position.is_known();
            let config = &self.source.config;
            if !is_stream && !ends_with_consumer(config) && !self.requesters.contains_key(&ack.tag)
            {
                return self.leave_at_broker(bytes);
            }
            ack.action = AckAction::Reject;
        }
        let is_final = ack.action != AckAction::Requeue || self.acknowledged.contains(&ack.tag);
        if is_final {
            self.source.connection.backoff.reset();
            self.source.position.on_finished(ack.tag);
        }
        if matches!(ack.outcome, Outcome::DeadLettered(_)) {
            self.source.metrics.dead_lettered.inc();
        }
        let has_requesters = !self.requesters.is_empty();
        match has_requesters
            .then(|| self.requesters.remove(&ack.tag))
            .flatten()
        {
            Some(requester) if is_final => self.reply(requester, &ack),
            Some(_) | None => self.settle(ack.tag, ack.action),
        }
    }

    /// Reports a delivery that this channel will never settle. See [`unread`].
    fn leave_at_broker(&mut self, bytes: usize) {
        self.state = ConnectionState::Reconnecting(unread::left_at_broker(bytes).into());
        self.unread = self.unread.saturating_add(1);
        self.source.holds_unread.store(true, Ordering::Relaxed);
        self.source.metrics.dead_lettered.inc();
        self.source.report(self.state.clone());
    }

    fn settle(&mut self, tag: u64, action: AckAction) {
        if !self.acknowledged.is_empty() && self.acknowledged.remove(&tag) {
            return;
        }
        match action {
            AckAction::Acknowledge => self.unacked.complete(tag),
            // RabbitMQ 3 closes the connection if a stream gets a `basic.nack`.
            AckAction::Reject if self.is_stream => self.unacked.complete(tag),
            AckAction::Reject => self.rejected.push(tag),
            AckAction::Requeue => self.to_requeue.push(tag),
        }
    }

    /// Starts to publish the reply to a request, or the reason for its failure.
    fn reply(&self, requester: Requester, ack: &Ack) {
        let (mut properties, payload) = match &ack.outcome {
            Outcome::Reply(reply) => (REPLY_PROPERTIES.for_reply(reply), reply.payload.clone()),
            failure => (
                error_properties(RequestFailure::of(failure).as_str()),
                Bytes::new(),
            ),
        };
        properties.correlation_id = requester.correlation_id;
        let publisher = Arc::clone(&self.source.reply_publisher);
        let metrics = Arc::clone(&self.source.metrics);
        let limit = self.source.config.route.timeout.unwrap_or(REPLY_TIMEOUT);
        let result = (ack.tag, ack.action);
        self.replies.push(Box::pin(async move {
            let published =
                publisher.publish_with_retry("", &requester.reply_to, properties, payload);
            // A requester that is gone or has a full queue is no reason to repeat the request.
            if !matches!(
                timeout(limit, published).await,
                Ok(Ok(PublishResult::Confirmed))
            ) {
                metrics.reply_undeliverable.inc();
            }
            result
        }));
    }

    /// Sends rejections before acknowledgements, because an acknowledgement with `multiple` covers
    /// all earlier tags.
    async fn flush(&mut self) -> Result<(), ClientError> {
        for tag in self.rejected.drain(..) {
            self.channel.nack(tag, false).await?;
            self.unacked.nacked(tag);
            self.source.metrics.nacked.inc();
        }
        while let Some(ack) = self.unacked.next() {
            self.channel.ack(ack.tag, ack.multiple).await?;
        }
        self.set_gauge(self.unacked.len());
        Ok(())
    }

    /// Cancels the consumer and marks its unread deliveries for requeueing.
    async fn cancel(&mut self) -> Result<(), ClientError> {
        let Some(mut consumer) = self.consumer.take() else {
            return Ok(());
        };
        self.channel.cancel(&consumer).await?;
        while let Some(delivery) = poll_fn(|cx| consumer.poll_next(cx)).await {
            let tag = delivery?.tag;
            self.window.release(tag);
            self.to_requeue.push(tag);
        }
        Ok(())
    }

    /// Returns deliveries to the queue, in order, without closing the channel.
    async fn requeue(&mut self) -> Result<(), ClientError> {
        self.to_requeue.sort_unstable();
        for tag in self.to_requeue.drain(..) {
            if self.is_stream {
                // The next consumer reads it again.
                self.channel.ack(tag, false).await?;
            } else {
                self.channel.nack(tag, true).await?;
            }
            self.unacked.nacked(tag);
            self.source.metrics.nacked.inc();
        }
        self.set_gauge(self.unacked.len());
        Ok(())
    }

    fn set_gauge(&mut self, unsettled: usize) {
        let change = gauge_value(unsettled) - self.gauge;
        if change != 0 {
            self.source.metrics.prefetch_used.inc_by(change);
            self.gauge += change;
        }
    }
}

impl Drop for ConsumeSession<'_> {
    fn drop(&mut self) {
        self.set_gauge(0);
    }
}

fn stream_message(message: &ReceivedMessage) -> Option<StreamMessage> {
    let Value::I64(offset) = message.properties.header(STREAM_OFFSET)? else {
        return None;
    };
    let id = message.properties.id().as_bytes();
    Some(StreamMessage::new(*offset, id, &message.payload))
}

/// Appends up to `max` deliveries that have arrived. Returns `false` if the consumer was cancelled.
fn poll_batch(
    consumer: &mut Option<Consumer>,
    cx: &mut Context<'_>,
    out: &mut Vec<ChannelDelivery>,
    max: usize,
) -> Poll<Result<bool, ClientError>> {
    while out.len() < max
        && let Some(Poll::Ready(next)) = consumer.as_mut().map(|consumer| consumer.poll_next(cx))
    {
        match next {
            Some(delivery) => out.push(delivery?),
            None => return Poll::Ready(Ok(false)),
        }
    }
    if out.is_empty() {
        Poll::Pending
    } else {
        Poll::Ready(Ok(true))
    }
}
