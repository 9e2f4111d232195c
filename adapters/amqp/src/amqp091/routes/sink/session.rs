//! Publishes a sink's messages on one AMQP 0-9-1 channel, and turns publisher confirms into
//! delivery outcomes.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use weida_engine::{
    ConnectionState, Delivery, DeliveryId, DropCause, MessageId, Outcome, Reason, Refusal, Reply,
};

use super::ExchangePublisher;
use super::close_cause::{CloseCause, denies_key, rejects_size};
use super::message::Message;
use super::pacing::SendMode;
use crate::amqp091::routes::headers::expiration;
use crate::amqp091::routes::requests::ReplyConsumer;
use crate::amqp091::routes::sleep_until_some;
use crate::amqp091::{
    Channel, ChannelDelivery, ClientError, DeliveryMode, PublishResult, PublisherConfirm,
};
use crate::metrics::gauge_value;

/// With this many unconfirmed messages the broker is busy, and the sink sleeps for one timer tick.
/// Confirms and new messages then pass through the route in batches instead of one by one.
const BATCHING_THRESHOLD: usize = 64;
/// How long to collect the results of publishes after their channel has closed.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a session ended.
pub(super) enum SessionEnd {
    /// The connector is shutting down, or the route has closed.
    Stopped,
    /// The broker closed the channel because of one message. The next channel can be opened at
    /// once.
    MessageRejected,
    Failed,
}

/// A message that the broker has not confirmed.
struct UnconfirmedMessage {
    id: DeliveryId,
    /// The ordering key's hash.
    key: u64,
    routing_key: String,
    envelope_id: MessageId,
    /// The hash of the `message-id`.
    message_id: u64,
    /// Whether a `basic.return` that was matched to another message may have been for this one.
    may_be_returned: bool,
    size: usize,
    is_persistent: bool,
    /// Whether the message may be sent again if the broker might already have it.
    may_resend: bool,
    /// Whether an earlier attempt may have reached the broker.
    is_resent: bool,
    /// The correlation ID of a request that expects a reply.
    correlation_id: Option<Box<str>>,
}

/// Resolves to a message and its publisher confirm. The first poll writes the message.
struct ConfirmFuture(Option<UnconfirmedMessage>, PublisherConfirm);

impl Future for ConfirmFuture {
    type Output = (UnconfirmedMessage, Result<PublishResult, ClientError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = self.1.as_mut().poll(cx);
        result.map(|result| (self.0.take().expect("polled after completion"), result))
    }
}

/// A publishing channel and its deliveries, whose number the sink's `in_flight` setting bounds.
pub(super) struct PublishSession<'a> {
    sink: &'a mut ExchangePublisher,
    channel: &'a Channel,
    replies: Option<ReplyConsumer>,
    /// Deliveries that wait for earlier confirms.
    unsent: VecDeque<Delivery>,
    /// Polled for the first time in the order of insertion, which keeps publishes in order.
    confirms: FuturesUnordered<ConfirmFuture>,
    /// Messages whose channel ended before their confirm.
    unconfirmed: Vec<(UnconfirmedMessage, ClientError)>,
    /// Outcomes to report as one batch.
    completed: Vec<(DeliveryId, Outcome)>,
    /// Whether a message from this channel has reached a queue.
    has_routed: bool,
    /// Whether a queue or binding that the route declared has been deleted.
    must_redeclare: bool,
    /// Whether the broker has blocked publishing on the connection.
    is_blocked: bool,
}

impl<'a> PublishSession<'a> {
    pub(super) fn new(
        sink: &'a mut ExchangePublisher,
        channel: &'a Channel,
        replies: Option<ReplyConsumer>,
    ) -> Self {
        Self {
            sink,
            channel,
            replies,
            unsent: VecDeque::new(),
            confirms: FuturesUnordered::new(),
            unconfirmed: Vec::new(),
            completed: Vec::new(),
            has_routed: false,
            must_redeclare: false,
            is_blocked: false,
        }
    }

    /// Publishes until the channel ends or the sink stops, and completes every delivery.
    pub(super) async fn run(mut self, stop: &CancellationToken, drain: Duration) -> SessionEnd {
        let (end, is_lost) = match self.publish(stop, drain).await {
            Ok(()) => (SessionEnd::Stopped, false),
            Err(error) => self.on_channel_end(error).await,
        };
        let unconfirmed = gauge_value(self.confirms.len());
        self.sink.metrics.status.in_flight().dec_by(unconfirmed);
        let in_flight = self
            .confirms
            .iter()
            .filter_map(|pending| pending.0.as_ref())
            .inspect(|message| self.sink.suspects_poison_message |= is_lost && message.is_resent);
        let requests = self.replies.iter_mut().flat_map(ReplyConsumer::drain);
        let unknown = in_flight.map(|message| message.id).chain(requests);
        if is_lost {
            self.completed
                .extend(unknown.map(|id| (id, Outcome::Indeterminate)));
        } else {
            self.sink.handle.interrupt(unknown);
        }
        let unsent = self.unsent.drain(..);
        self.completed
            .extend(unsent.map(|delivery| (delivery.id, Outcome::Unavailable)));
        self.sink.handle.complete(self.completed.drain(..));
        end
    }

    async fn publish(
        &mut self,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<(), ClientError> {
        let mut stopped = pin!(stop.cancelled());
        let mut deadline = None;
        let mut batch = Vec::new();
        loop {
            while let Some(Some((message, result))) = self.confirms.next().now_or_never() {
                self.on_result(message, result);
            }
            if let Some((_, error)) = self.unconfirmed.first() {
                return Err(error.clone());
            }
            if !self.is_blocked && std::mem::take(&mut self.must_redeclare) {
                let declared = self.sink.redeclare(self.channel);
                stop.run_until_cancelled(declared).await.transpose()?;
            }
            if !self.is_blocked {
                self.send_unsent();
            }
            self.sink.handle.complete(self.completed.drain(..));
            if deadline.is_some() && self.is_drained() {
                return Ok(());
            }
            let capacity = if self.is_blocked { 0 } else { self.capacity() };
            tokio::select! {
                biased;
                () = &mut stopped, if deadline.is_none() => deadline = Some(Instant::now() + drain),
                state = self.sink.connection.changed() => {
                    let state = state?;
                    self.is_blocked = !matches!(state, ConnectionState::Connected);
                    self.sink.handle.set_state(state);
                }
                Some((message, result)) = self.confirms.next() => self.on_result(message, result),
                reply = poll_fn(|cx| poll_reply(&mut self.replies, cx)) => self.on_reply(reply?),
                received = self.sink.handle.recv_many(&mut batch, capacity),
                    if deadline.is_none() =>
                {
                    self.unsent.extend(batch.drain(..));
                    if received.is_none() {
                        deadline = Some(Instant::now() + drain);
                    } else if self.confirms.len() >= BATCHING_THRESHOLD {
                        sleep(Duration::from_micros(1)).await;
                    }
                }
                () = sleep_until_some(deadline) => {
                    let remaining = self.confirms.len();
                    debug!(remaining, "drain timed out with unconfirmed messages");
                    return Ok(());
                }
            }
        }
    }

    /// Returns how many more deliveries can be sent now.
    fn capacity(&self) -> usize {
        let window = if self.sink.pacing.is_serial() {
            1
        } else {
            self.sink.config.in_flight
        };
        if self.unsent.is_empty() {
            window.saturating_sub(self.confirms.len())
        } else {
            0
        }
    }

    fn is_drained(&mut self) -> bool {
        let replies = self.replies.as_mut();
        self.confirms.is_empty()
            && replies.is_none_or(|replies| replies.prune(&self.sink.handle) == 0)
    }

    fn send_unsent(&mut self) {
        if self.unsent.is_empty() {
            return;
        }
        let now = Instant::now();
        let before = self.confirms.len();
        while let Some(delivery) = self.unsent.pop_front() {
            if self.sink.handle.end_if_unwanted(&delivery) {
                continue;
            }
            let message = match self.sink.convert(&delivery.envelope, now) {
                Ok(message) => message,
                Err((outcome, reason)) => {
                    self.sink.handle.fail(delivery.id, outcome, reason);
                    continue;
                }
            };
            match self.sink.pacing.send_mode(&message.routing_key, now) {
                // A key is denied at one exchange, and this message may go to another.
                SendMode::Denied(reason) if !self.sink.keeps_exchange() => {
                    let outcome = Outcome::Dropped(DropCause::NotAuthorized);
                    self.sink.handle.fail(delivery.id, outcome, reason);
                }
                SendMode::Denied(_) | SendMode::AfterConfirms if !self.confirms.is_empty() => {
                    self.unsent.push_front(delivery);
                    break;
                }
                SendMode::Denied(_) | SendMode::AfterConfirms | SendMode::Pipelined => {
                    self.sink
                        .pacing
                        .denied
                        .record_offer(&*message.routing_key, now);
                    self.send(&delivery, message)
                }
            }
        }
        let sent = gauge_value(self.confirms.len() - before);
        self.sink.metrics.status.in_flight().inc_by(sent);
    }

    fn send(&mut self, delivery: &Delivery, mut message: Message) {
        let config = &self.sink.config;
        let handle = &self.sink.handle;
        let replies = if delivery.envelope.is_one_way {
            None
        } else {
            self.replies.as_mut()
        };
        let correlation_id =
            replies.map(|replies| replies.register(delivery.id, &mut message.properties, handle));
        if let Some(at) = handle.resends_at(delivery) {
            message.properties.expiration = expiration(at, Instant::now());
        }
        let published = UnconfirmedMessage {
            id: delivery.id,
            key: delivery.key,
            routing_key: String::new(),
            envelope_id: delivery.envelope.id,
            message_id: BuildHasherDefault::<DefaultHasher>::new()
                .hash_one(message.properties.id()),
            may_be_returned: false,
            size: message.payload.len(),
            is_persistent: message.properties.delivery_mode == DeliveryMode::Persistent,
            may_resend: config.route.may_resend(&delivery.envelope),
            is_resent: delivery.attempt > 0,
            correlation_id,
        };
        if let Err((outcome, reason)) = message.check(self.channel) {
            return self.fail(&published, outcome, reason.into());
        }
        if delivery.attempt > 0 {
            self.sink.metrics.republished.inc();
        }
        let Message {
            routing_key,
            properties,
            payload,
        } = message;
        let confirm = self.channel.publish(
            self.sink.exchange(&delivery.envelope),
            &routing_key,
            config.mandatory,
            properties,
            payload,
        );
        self.confirms.push(ConfirmFuture(
            Some(UnconfirmedMessage {
                routing_key,
                ..published
            }),
            confirm,
        ));
    }

    fn on_result(
        &mut self,
        message: UnconfirmedMessage,
        result: Result<PublishResult, ClientError>,
    ) {
        self.sink.metrics.status.in_flight().dec();
        let is_returned = matches!(result, Ok(PublishResult::Unroutable));
        let is_retried = is_returned
            && self
                .sink
                .retries_return(&message.routing_key, message.envelope_id);
        let exchange = &self.sink.config.exchange;
        let key = &message.routing_key;
        if is_returned {
            // Returns are matched by ID and routing key, and senders may repeat an ID.
            for other in self
                .confirms
                .iter_mut()
                .filter_map(|other| other.0.as_mut())
            {
                other.may_be_returned |=
                    other.message_id == message.message_id && other.routing_key == *key;
            }
        }
        let (outcome, reason) = match result {
            Ok(PublishResult::Confirmed) if message.may_be_returned && message.may_resend => {
                let reason = format!(
                    "exchange {exchange:?} returned one of several messages with the same \
                     message-id and routing key {key:?}; sending them one at a time"
                );
                self.sink.pacing.slow_down(self.confirms.len());
                (Outcome::Unavailable, reason)
            }
            Ok(PublishResult::Confirmed) => return self.on_confirmed(&message),
            Ok(PublishResult::Unroutable) if is_retried => {
                let reason = format!(
                    "the declared queue for routing key {key:?} of exchange {exchange:?} is \
                     missing (basic.return); declaring it again"
                );
                self.must_redeclare = true;
                (Outcome::Unavailable, reason)
            }
            Ok(PublishResult::Unroutable) => {
                let reason = format!(
                    "exchange {exchange:?} has no queue for routing key {key:?} (basic.return)"
                );
                self.sink.metrics.unroutable.inc();
                self.sink.pacing.on_confirmed(key);
                (Outcome::Dropped(DropCause::NoSubscriber), reason)
            }
            Ok(PublishResult::Nacked) => {
                let reason = format!(
                    "a queue of exchange {exchange:?} refused a message with routing key {key:?} \
                     (basic.nack); it may be full"
                );
                (Outcome::Refused(Refusal::QueueFull), reason)
            }
            Err(ClientError::Unencodable) => {
                let reason = "the routing key or a header cannot be encoded in AMQP 0-9-1";
                return self.fail(
                    &message,
                    Outcome::Dropped(DropCause::BadPayload),
                    reason.into(),
                );
            }
            Err(error) => return self.unconfirmed.push((message, error)),
        };
        // The route may retry this message, so later ones with its ordering key must not pass it.
        self.unsent.retain(|delivery| {
            let is_behind = delivery.key == message.key;
            self.completed
                .extend(is_behind.then_some((delivery.id, Outcome::Unavailable)));
            !is_behind
        });
        let mut reason = Reason::from(reason);
        if outcome.had_no_subscribers() {
            reason = reason.with_remedy(
                "Bind a queue to the exchange for this routing key, or set `on_unroutable` on the \
                 route.",
            );
        }
        self.fail(&message, outcome, reason);
    }

    fn on_confirmed(&mut self, message: &UnconfirmedMessage) {
        let sink = &mut *self.sink;
        sink.pacing.on_confirmed(&message.routing_key);
        if !std::mem::replace(&mut self.has_routed, true) {
            sink.connection.backoff.reset();
            sink.metrics.set_problem(&sink.config.route.name, None);
        }
        if message.correlation_id.is_some() {
            return;
        }
        let mut outcome = if sink.config.stored && message.is_persistent {
            Outcome::Stored
        } else {
            Outcome::Accepted
        };
        if sink.config.route.is_request {
            // The route expects no replies, so the requester gets an empty one.
            outcome = Outcome::Reply(Box::new(Reply {
                achieved: outcome.reached(),
                ..Reply::default()
            }));
        }
        self.completed.push((message.id, outcome));
    }

    fn on_reply(&mut self, reply: ChannelDelivery) {
        let limit = self.sink.config.route.max_message_bytes;
        match self
            .replies
            .as_mut()
            .and_then(|replies| replies.match_reply(reply.message, limit))
        {
            Some(result) => self.completed.push(result),
            None => {
                self.sink.metrics.reply_orphan.inc();
            }
        }
    }

    fn fail(&mut self, message: &UnconfirmedMessage, outcome: Outcome, reason: Reason) {
        if let (Some(replies), Some(id)) = (&mut self.replies, &message.correlation_id) {
            replies.forget(id);
        }
        self.sink.handle.fail(message.id, outcome, reason);
    }

    /// Completes the messages that the channel left unconfirmed. Also returns whether the
    /// connection was lost, which one of them may have caused.
    async fn on_channel_end(&mut self, error: ClientError) -> (SessionEnd, bool) {
        let collect = async {
            while let Some((message, result)) = self.confirms.next().await {
                self.on_result(message, result);
            }
        };
        let is_complete = timeout(COLLECT_TIMEOUT, collect).await.is_ok();
        let (mut messages, errors): (Vec<_>, Vec<_>) = self.unconfirmed.drain(..).unzip();
        messages.sort_unstable_by_key(|message| message.id);
        // Publishes that came after the close fail without the broker's error.
        let error = errors
            .into_iter()
            .find(|error| error.code().is_some())
            .unwrap_or(error);
        let close_cause = match CloseCause::from_error(&error) {
            // A broker that has blocked the connection does not read its messages.
            CloseCause::Connection if self.is_blocked || self.sink.connection.was_closed() => {
                CloseCause::Interrupted
            }
            cause => cause,
        };
        let exchange = &self.sink.config.exchange;
        let reason = error.to_reason(&format!("publish to exchange {exchange:?}"));

        let is_only_message = is_complete && messages.len() == 1;
        let is_named_in_error = |message: &UnconfirmedMessage| {
            denies_key(&error, &message.routing_key) || rejects_size(&error, message.size)
        };
        let cause = match close_cause {
            CloseCause::Interrupted | CloseCause::Connection => None,
            CloseCause::Exchange | CloseCause::Message(_) if is_only_message => Some(0),
            CloseCause::Exchange | CloseCause::Message(_) => {
                messages.iter().position(is_named_in_error)
            }
        };
        let is_known_denial = cause
            .map(|index| &messages[index].routing_key)
            .is_some_and(|key| {
                denies_key(&error, key)
                    && !self.sink.pacing.denied.record_denial(
                        key.as_str(),
                        reason.clone(),
                        Instant::now(),
                    )
            });
        self.sink.was_rejected =
            matches!(close_cause, CloseCause::Message(_) | CloseCause::Exchange);
        if self.sink.was_rejected && !is_known_denial {
            self.sink.pacing.slow_down(messages.len());
        }
        let end = match close_cause {
            // Changing the state would end the message's backoff, which would starve other keys.
            CloseCause::Message(Outcome::Uncertain) if cause.is_some() => {
                SessionEnd::MessageRejected
            }
            CloseCause::Message(_) if !messages.is_empty() => {
                // The route resends the others without backoff once the next channel is open.
                self.sink
                    .handle
                    .set_state(ConnectionState::Reconnecting(reason.clone()));
                SessionEnd::MessageRejected
            }
            CloseCause::Message(_)
            | CloseCause::Exchange
            | CloseCause::Interrupted
            | CloseCause::Connection => {
                self.sink.report_failure(&error);
                SessionEnd::Failed
            }
        };

        for (index, message) in messages.iter().enumerate() {
            let was_discarded = cause.is_some_and(|cause| index >= cause);
            let outcome = match &close_cause {
                CloseCause::Message(outcome) if cause == Some(index) => outcome.clone(),
                // `Indeterminate` would make the route treat this message as a possible poison
                // message, although it did not cause the error.
                CloseCause::Message(_) | CloseCause::Exchange
                    if was_discarded || message.may_resend =>
                {
                    Outcome::Unavailable
                }
                CloseCause::Message(_) | CloseCause::Exchange | CloseCause::Interrupted => {
                    self.sink.handle.interrupt([message.id]);
                    continue;
                }
                CloseCause::Connection => {
                    self.sink.suspects_poison_message |= message.is_resent;
                    Outcome::Indeterminate
                }
            };
            self.fail(message, outcome, reason.clone());
        }
        (end, close_cause == CloseCause::Connection)
    }
}

fn poll_reply(
    replies: &mut Option<ReplyConsumer>,
    cx: &mut Context<'_>,
) -> Poll<Result<ChannelDelivery, ClientError>> {
    replies
        .as_mut()
        .map_or(Poll::Pending, |replies| replies.poll_next(cx))
}
