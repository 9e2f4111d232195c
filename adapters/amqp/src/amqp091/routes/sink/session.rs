//! Publishes a sink's messages on one AMQP 0-9-1 channel, and turns publisher confirms into
//! delivery outcomes.

use std::future::{Future, poll_fn};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::sink::{ConnectionEnd, InFlight, PendingReply, empty_reply, reply_deadline};
use weida_engine::{ConnectionState, Delivery, DropCause, Outcome, Reason, Refusal};
use weida_net::SinkDriver;

use super::ExchangePublisher;
use super::close_cause::{CloseCause, denies_key, rejects_size};
use super::message::Message;
use super::pacing::SendMode;
use crate::amqp091::routes::headers::expiration;
use crate::amqp091::routes::requests::{ReplyConsumer, complete_request};
use crate::amqp091::{
    Channel, ChannelDelivery, ClientError, DeliveryMode, PublishResult, PublisherConfirm,
};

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

/// What the session remembers about a message that the broker has not confirmed.
struct Published {
    routing_key: String,
    /// The hash of the `message-id`.
    message_id: u64,
    /// Whether a `basic.return` that was matched to another message may have been for this one.
    may_be_returned: bool,
    is_persistent: bool,
    awaits_reply: bool,
}

/// Resolves to the token of a message and its publisher confirm. The first poll writes the message.
struct ConfirmFuture(u64, PublisherConfirm);

impl Future for ConfirmFuture {
    type Output = (u64, Result<PublishResult, ClientError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.as_mut().poll(cx).map(|result| (self.0, result))
    }
}

/// A publishing channel and its deliveries, whose number the sink's `in_flight` setting bounds.
pub(super) struct PublishSession<'a> {
    sink: &'a mut ExchangePublisher,
    channel: &'a Channel,
    driver: SinkDriver<Published>,
    replies: Option<ReplyConsumer>,
    /// Polled for the first time in the order of insertion, which keeps publishes in order.
    confirms: FuturesUnordered<ConfirmFuture>,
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
        let gauge = sink.metrics.status.in_flight().clone();
        Self {
            driver: SinkDriver::new(sink.handle.completer(), gauge),
            sink,
            channel,
            replies,
            confirms: FuturesUnordered::new(),
            has_routed: false,
            must_redeclare: false,
            is_blocked: false,
        }
    }

    /// Publishes until the channel ends or the sink stops, and completes every delivery.
    pub(super) async fn run(mut self, stop: &CancellationToken, drain: Duration) -> SessionEnd {
        let progress = self.channel.progress.clone();
        self.driver.connected(progress, stop, drain);
        let (session_end, end) = match self.publish(stop).await {
            Ok(()) => (SessionEnd::Stopped, ConnectionEnd::Interrupted),
            Err(error) => self.on_channel_end(error).await,
        };
        self.driver.disconnected(end);
        session_end
    }

    async fn publish(&mut self, stop: &CancellationToken) -> Result<(), ClientError> {
        loop {
            while let Some(Some((token, result))) = self.confirms.next().now_or_never() {
                self.on_result(token, result)?;
            }
            if !self.is_blocked && std::mem::take(&mut self.must_redeclare) {
                let declared = self.sink.redeclare(self.channel);
                stop.run_until_cancelled(declared).await.transpose()?;
            }
            if !self.is_blocked {
                self.send_unsent();
            }
            if self.driver.drained().is_some() {
                return Ok(());
            }
            let capacity = self.capacity();
            tokio::select! {
                biased;
                state = self.sink.connection.changed() => {
                    let state = state?;
                    self.is_blocked = !matches!(state, ConnectionState::Connected);
                    self.sink.handle.set_state(state);
                }
                Some((token, result)) = self.confirms.next() => self.on_result(token, result)?,
                reply = poll_fn(|cx| poll_reply(&mut self.replies, cx)) => self.on_reply(reply?),
                waited = self.driver.wait(&mut self.sink.handle, capacity, None) => {
                    if waited.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Returns how many more deliveries can be sent now.
    fn capacity(&self) -> usize {
        if self.is_blocked || !self.driver.unsent().is_empty() {
            return 0;
        }
        let window = if self.sink.pacing.is_serial() {
            1
        } else {
            self.sink.config.in_flight
        };
        window.saturating_sub(self.confirms.len())
    }

    fn send_unsent(&mut self) {
        if self.driver.unsent().is_empty() {
            return;
        }
        let now = Instant::now();
        while let Some(delivery) = self.driver.next_unsent() {
            let message = match self.sink.convert(&delivery.envelope, now) {
                Ok(message) => message,
                Err((outcome, reason)) => {
                    self.driver.fail(&delivery, outcome, reason);
                    continue;
                }
            };
            match self.sink.pacing.send_mode(&message.routing_key, now) {
                // A key is denied at one exchange, and this message may go to another.
                SendMode::Denied(reason) if !self.sink.keeps_exchange() => {
                    let outcome = Outcome::Dropped(DropCause::NotAuthorized);
                    self.driver.fail(&delivery, outcome, reason);
                }
                SendMode::Denied(_) | SendMode::AfterConfirms if !self.confirms.is_empty() => {
                    return self.driver.put_back(delivery);
                }
                SendMode::Denied(_) | SendMode::AfterConfirms | SendMode::Pipelined => {
                    let denied = &mut self.sink.pacing.denied;
                    denied.record_offer(&*message.routing_key, now);
                    self.send(delivery, message, now);
                }
            }
        }
    }

    fn send(&mut self, delivery: Delivery, mut message: Message, now: Instant) {
        let config = &self.sink.config;
        let handle = &self.sink.handle;
        let mut awaits_reply = false;
        if let Some(replies) = &self.replies
            && !delivery.envelope.is_one_way
        {
            let id = replies.address(&mut message.properties);
            let deadline = reply_deadline(handle, &config.route, delivery.deadline, now);
            let request = PendingReply::new(handle.completer(), delivery.id, deadline, ());
            self.driver.replies.insert(id, request);
            awaits_reply = true;
        }
        if let Some(at) = handle.resends_at(&delivery) {
            message.properties.expiration = expiration(at, now);
        }
        if let Err((outcome, reason)) = message.check(self.channel) {
            return self.driver.fail(&delivery, outcome, reason);
        }
        if delivery.attempt > 0 {
            self.sink.metrics.republished.inc();
        }
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let published = Published {
            routing_key: message.routing_key,
            message_id: hasher.hash_one(message.properties.id()),
            may_be_returned: false,
            is_persistent: message.properties.delivery_mode == DeliveryMode::Persistent,
            awaits_reply,
        };
        let confirm = self.channel.publish(
            self.sink.exchange(&delivery.envelope),
            &published.routing_key,
            config.mandatory,
            message.properties,
            message.payload,
        );
        let token = self.driver.in_flight.push(delivery, published);
        self.confirms.push(ConfirmFuture(token, confirm));
    }

    /// Completes a message. If its channel has ended, this fails and leaves the message in flight.
    fn on_result(
        &mut self,
        token: u64,
        result: Result<PublishResult, ClientError>,
    ) -> Result<(), ClientError> {
        let result = match result {
            Err(ClientError::Unencodable) => None,
            result => Some(result?),
        };
        let Some(message) = self.driver.in_flight.remove(token) else {
            return Ok(());
        };
        let config = &self.sink.config;
        let exchange = &config.exchange;
        let key = &message.data.routing_key;
        let (outcome, reason) = match result {
            Some(PublishResult::Confirmed)
                if message.data.may_be_returned
                    && config.route.may_resend(&message.delivery.envelope) =>
            {
                let reason = format!(
                    "exchange {exchange:?} returned one of several messages with the same \
                     message-id and routing key {key:?}; sending them one at a time"
                );
                self.sink.pacing.slow_down(self.confirms.len());
                (Outcome::Unavailable, reason.into())
            }
            Some(PublishResult::Confirmed) => {
                self.on_confirmed(&message);
                return Ok(());
            }
            Some(PublishResult::Unroutable) => self.on_returned(&message),
            Some(PublishResult::Nacked) => {
                let reason = format!(
                    "a queue of exchange {exchange:?} refused a message with routing key {key:?} \
                     (basic.nack); it may be full"
                );
                (Outcome::Refused(Refusal::QueueFull), reason.into())
            }
            None => {
                let reason = "the routing key or a header cannot be encoded in AMQP 0-9-1";
                (Outcome::Dropped(DropCause::BadPayload), reason.into())
            }
        };
        self.driver.fail(&message.delivery, outcome, reason);
        Ok(())
    }

    /// Returns the outcome of a message that has reached no queue.
    fn on_returned(&mut self, message: &InFlight<Published>) -> (Outcome, Reason) {
        let key = &message.data.routing_key;
        // Returns are matched by ID and routing key, and senders may repeat an ID.
        for other in self.driver.in_flight.data_mut() {
            other.may_be_returned |=
                other.message_id == message.data.message_id && other.routing_key == *key;
        }
        let is_retried = self.sink.retries_return(key, message.delivery.envelope.id);
        let exchange = &self.sink.config.exchange;
        if is_retried {
            let reason = format!(
                "the declared queue for routing key {key:?} of exchange {exchange:?} is missing \
                 (basic.return); declaring it again"
            );
            self.must_redeclare = true;
            return (Outcome::Unavailable, reason.into());
        }
        self.sink.metrics.unroutable.inc();
        self.sink.pacing.on_confirmed(key);
        let reason =
            format!("exchange {exchange:?} has no queue for routing key {key:?} (basic.return)");
        let reason = Reason::from(reason).with_remedy(
            "Bind a queue to the exchange for this routing key, or set `on_unroutable` on the route.",
        );
        (Outcome::Dropped(DropCause::NoSubscriber), reason)
    }

    fn on_confirmed(&mut self, message: &InFlight<Published>) {
        let sink = &mut *self.sink;
        sink.pacing.on_confirmed(&message.data.routing_key);
        if !std::mem::replace(&mut self.has_routed, true) {
            sink.connection.backoff.reset();
            sink.metrics.set_problem(&sink.config.route.name, None);
        }
        if message.data.awaits_reply {
            return;
        }
        let mut outcome = if sink.config.stored && message.data.is_persistent {
            Outcome::Stored
        } else {
            Outcome::Accepted
        };
        if sink.config.route.is_request {
            outcome = empty_reply(&outcome);
        }
        self.driver.complete(&message.delivery, outcome);
    }

    fn on_reply(&mut self, reply: ChannelDelivery) {
        let limit = self.sink.config.route.max_message_bytes;
        if !complete_request(&mut self.driver.replies, reply.message, limit) {
            self.sink.metrics.reply_orphan.inc();
        }
    }

    /// Collects the remaining results of a channel that has ended, and returns the error that
    /// explains the end best.
    async fn collect_results(&mut self, mut error: ClientError) -> ClientError {
        let collect = async {
            while let Some((token, result)) = self.confirms.next().await {
                // Publishes that came after the close fail without the broker's error.
                if let Err(other) = self.on_result(token, result)
                    && error.code().is_none()
                    && other.code().is_some()
                {
                    error = other;
                }
            }
        };
        // The messages without a result stay in flight.
        let _: Result<(), _> = timeout(COLLECT_TIMEOUT, collect).await;
        error
    }

    /// Completes the messages that the channel left unconfirmed.
    async fn on_channel_end(&mut self, error: ClientError) -> (SessionEnd, ConnectionEnd) {
        let error = self.collect_results(error).await;
        let messages = Vec::from_iter(std::iter::from_fn(|| self.driver.in_flight.pop()));
        let close_cause = match CloseCause::from_error(&error) {
            // A broker that has blocked the connection does not read its messages.
            CloseCause::Connection if self.is_blocked || self.sink.connection.was_closed() => {
                CloseCause::Interrupted
            }
            cause => cause,
        };
        let exchange = &self.sink.config.exchange;
        let reason = error.to_reason(&format!("publish to exchange {exchange:?}"));

        let is_named_in_error = |message: &InFlight<Published>| {
            denies_key(&error, &message.data.routing_key)
                || rejects_size(&error, message.delivery.envelope.payload.len())
        };
        let cause = match close_cause {
            CloseCause::Interrupted | CloseCause::Connection => None,
            CloseCause::Exchange | CloseCause::Message(_) if messages.len() == 1 => Some(0),
            CloseCause::Exchange | CloseCause::Message(_) => {
                messages.iter().position(is_named_in_error)
            }
        };
        let is_known_denial = cause
            .map(|index| &messages[index].data.routing_key)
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
            let delivery = &message.delivery;
            let may_resend = self.sink.config.route.may_resend(&delivery.envelope);
            let outcome = match &close_cause {
                CloseCause::Message(outcome) if cause == Some(index) => outcome.clone(),
                // `Indeterminate` would make the route treat this message as a possible poison
                // message, although it did not cause the error.
                CloseCause::Message(_) | CloseCause::Exchange if was_discarded || may_resend => {
                    Outcome::Unavailable
                }
                CloseCause::Message(_) | CloseCause::Exchange | CloseCause::Interrupted => {
                    self.driver.interrupt(delivery);
                    continue;
                }
                CloseCause::Connection => {
                    self.sink.suspects_poison_message |= delivery.attempt > 0;
                    Outcome::Indeterminate
                }
            };
            self.driver.fail(delivery, outcome, reason.clone());
        }
        if close_cause == CloseCause::Connection {
            (end, ConnectionEnd::Lost)
        } else {
            (end, ConnectionEnd::Interrupted)
        }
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
