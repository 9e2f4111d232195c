//! The publishes of one channel.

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
use weida_bridge::{
    ConnectionState, Delivery, DeliveryClass, DeliveryId, DropCause, Outcome, Reason, Refusal,
    Reply,
};

use super::Sink;
use super::closure::{Closure, denies_key, refuses_size};
use super::message::Message;
use super::pacing::Pace;
use crate::amqp091::{Answer, Channel, Confirmation, Delivered, Fault};
use crate::bridge::queue::requests::Replies;
use crate::bridge::queue::sleep_until_some;
use crate::metrics::gauge_value;

/// With this many unconfirmed messages the broker is busy, and the sink sleeps for one timer tick.
/// Confirms and new messages then pass through the route in batches instead of one by one.
const BUSY: usize = 64;
/// How long to collect the results of publishes after their channel has closed.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a session ended.
pub(super) enum End {
    /// The connector is shutting down, or the route has closed.
    Stopped,
    /// The broker closed the channel over a message. The next channel can be opened at once.
    MessageRefused,
    Failed,
}

/// A message that the broker has not confirmed.
struct Published {
    id: DeliveryId,
    /// The ordering key's hash.
    key: u64,
    routing_key: String,
    /// The hash of the `message-id`.
    message_id: u64,
    /// Whether a `basic.return` that was matched to another message may have been for this one.
    may_be_returned: bool,
    size: usize,
    is_persistent: bool,
    /// Whether the message may be sent again if the broker might already have it.
    may_repeat: bool,
    /// Whether an earlier attempt may have reached the broker.
    is_resent: bool,
    /// The correlation ID of a request that expects a reply.
    correlation_id: Option<Box<str>>,
}

/// Resolves to a message and the broker's answer. The first poll writes the message.
struct PendingConfirm(Option<Published>, Confirmation);

impl Future for PendingConfirm {
    type Output = (Published, Result<Answer, Fault>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = self.1.as_mut().poll(cx);
        answer.map(|answer| (self.0.take().expect("polled after completion"), answer))
    }
}

/// One channel and the deliveries on it, which `in_flight` bounds.
pub(super) struct Session<'a> {
    sink: &'a mut Sink,
    channel: &'a Channel,
    replies: Option<Replies>,
    /// Deliveries that wait for earlier confirms.
    unsent: VecDeque<Delivery>,
    /// Polled for the first time in the order of insertion, which keeps publishes in order.
    confirms: FuturesUnordered<PendingConfirm>,
    /// Messages whose channel ended before their confirm.
    unconfirmed: Vec<(Published, Fault)>,
    /// Outcomes to report as one batch.
    completed: Vec<(DeliveryId, Outcome)>,
    /// Whether a queue has taken a message from this channel.
    has_routed: bool,
    /// Whether a queue or binding that the route declared has been deleted.
    must_redeclare: bool,
    /// Whether the broker has blocked publishing on the connection.
    is_blocked: bool,
}

impl<'a> Session<'a> {
    pub(super) fn new(sink: &'a mut Sink, channel: &'a Channel, replies: Option<Replies>) -> Self {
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
    pub(super) async fn run(mut self, stop: &CancellationToken, drain: Duration) -> End {
        let end = match self.publish(stop, drain).await {
            Ok(()) => End::Stopped,
            Err(fault) => self.on_channel_end(fault).await,
        };
        let unconfirmed = gauge_value(self.confirms.len());
        self.sink.metrics.status.in_flight().dec_by(unconfirmed);
        let in_flight = self
            .confirms
            .iter()
            .filter_map(|pending| pending.0.as_ref())
            .inspect(|message| self.sink.has_suspect |= message.is_resent);
        let requests = self.replies.iter_mut().flat_map(Replies::drain);
        let unknown = in_flight.map(|message| message.id).chain(requests);
        self.completed
            .extend(unknown.map(|id| (id, Outcome::Indeterminate)));
        let unsent = self.unsent.drain(..);
        self.completed
            .extend(unsent.map(|delivery| (delivery.id, Outcome::Unavailable)));
        self.sink.handle.complete(self.completed.drain(..));
        end
    }

    async fn publish(&mut self, stop: &CancellationToken, drain: Duration) -> Result<(), Fault> {
        let mut stopped = pin!(stop.cancelled());
        let mut deadline = None;
        let mut batch = Vec::new();
        loop {
            while let Some(Some((message, answer))) = self.confirms.next().now_or_never() {
                self.on_answer(message, answer);
            }
            if let Some((_, fault)) = self.unconfirmed.first() {
                return Err(fault.clone());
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
            let room = if self.is_blocked { 0 } else { self.room() };
            tokio::select! {
                biased;
                () = &mut stopped, if deadline.is_none() => deadline = Some(Instant::now() + drain),
                state = self.sink.connection.changed() => {
                    let state = state?;
                    self.is_blocked = !matches!(state, ConnectionState::Connected);
                    self.sink.handle.set_state(state);
                }
                Some((message, answer)) = self.confirms.next() => self.on_answer(message, answer),
                reply = poll_fn(|cx| poll_reply(&mut self.replies, cx)) => self.on_reply(reply?),
                received = self.sink.handle.recv_many(&mut batch, room), if deadline.is_none() => {
                    self.unsent.extend(batch.drain(..));
                    if received.is_none() {
                        deadline = Some(Instant::now() + drain);
                    } else if self.confirms.len() >= BUSY {
                        sleep(Duration::from_micros(1)).await;
                    }
                }
                () = sleep_until_some(deadline) => {
                    debug!(remaining = self.confirms.len(), "drain timed out with unconfirmed messages");
                    return Ok(());
                }
            }
        }
    }

    /// Returns how many more deliveries can be sent now.
    fn room(&self) -> usize {
        let window = match self.sink.pacing.is_serial() {
            true => 1,
            false => self.sink.config.in_flight,
        };
        match self.unsent.is_empty() {
            true => window.saturating_sub(self.confirms.len()),
            false => 0,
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
        let (now, before) = (Instant::now(), self.confirms.len());
        while let Some(delivery) = self.unsent.pop_front() {
            let message = match self.sink.convert(&delivery.envelope, now) {
                Ok(message) => message,
                Err((outcome, reason)) => {
                    self.sink.handle.fail(delivery.id, outcome, reason);
                    continue;
                }
            };
            match self.sink.pacing.pace(&message.routing_key, now) {
                Pace::Denied(reason) => {
                    let outcome = Outcome::Dropped(DropCause::NotAuthorized);
                    self.sink.handle.fail(delivery.id, outcome, reason);
                }
                Pace::AfterConfirms if !self.confirms.is_empty() => {
                    self.unsent.push_front(delivery);
                    break;
                }
                Pace::AfterConfirms | Pace::Pipelined => self.send(&delivery, message),
            }
        }
        let sent = gauge_value(self.confirms.len() - before);
        self.sink.metrics.status.in_flight().inc_by(sent);
    }

    fn send(&mut self, delivery: &Delivery, mut message: Message) {
        let (config, handle) = (&self.sink.config, &self.sink.handle);
        let replies = self.replies.as_mut();
        let correlation_id =
            replies.map(|replies| replies.expect(delivery.id, &mut message.properties, handle));
        let published = Published {
            id: delivery.id,
            key: delivery.key,
            routing_key: String::new(),
            message_id: BuildHasherDefault::<DefaultHasher>::new()
                .hash_one(&message.properties.message_id),
            may_be_returned: false,
            size: message.payload.len(),
            is_persistent: message.properties.persistent,
            may_repeat: config.route.delivery == DeliveryClass::AtLeastOnce
                && !config.route.is_request
                && !delivery.envelope.at_most_once,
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
            &config.exchange,
            &routing_key,
            config.mandatory,
            properties,
            payload,
        );
        self.confirms.push(PendingConfirm(
            Some(Published {
                routing_key,
                ..published
            }),
            confirm,
        ));
    }

    fn on_answer(&mut self, message: Published, answer: Result<Answer, Fault>) {
        self.sink.metrics.status.in_flight().dec();
        let (exchange, key) = (&self.sink.config.exchange, &message.routing_key);
        if matches!(answer, Ok(Answer::Unroutable)) {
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
        let (outcome, reason) = match answer {
            Ok(Answer::Confirmed) if message.may_be_returned && message.may_repeat => {
                let reason = format!(
                    "exchange {exchange:?} returned one of several messages with the same \
                     message-id and routing key {key:?}; sending them one at a time"
                );
                self.sink.pacing.slow_down(self.confirms.len());
                (Outcome::Unavailable, reason)
            }
            Ok(Answer::Confirmed) => return self.on_confirmed(&message),
            Ok(Answer::Unroutable) if self.sink.config.topology.binds(exchange, key) => {
                let reason = format!(
                    "the declared queue for routing key {key:?} of exchange {exchange:?} is \
                     missing (basic.return); declaring it again"
                );
                self.must_redeclare = true;
                (Outcome::Unavailable, reason)
            }
            Ok(Answer::Unroutable) => {
                let reason = format!(
                    "exchange {exchange:?} has no queue for routing key {key:?} (basic.return)"
                );
                self.sink.metrics.unroutable.inc();
                self.sink.pacing.on_confirmed(key);
                (Outcome::Dropped(DropCause::NoSubscriber), reason)
            }
            Ok(Answer::Refused) => {
                let reason = format!(
                    "a queue of exchange {exchange:?} refused a message with routing key {key:?} \
                     (basic.nack); it may be full"
                );
                (Outcome::Refused(Refusal::QueueFull), reason)
            }
            Err(Fault::Unsendable) => {
                let reason = "the routing key or a header cannot be encoded in AMQP 0-9-1";
                return self.fail(
                    &message,
                    Outcome::Dropped(DropCause::BadPayload),
                    reason.into(),
                );
            }
            Err(fault) => return self.unconfirmed.push((message, fault)),
        };
        // The route may retry this message, so later ones with its ordering key must not pass it.
        self.unsent.retain(|delivery| {
            let is_behind = delivery.key == message.key;
            self.completed
                .extend(is_behind.then_some((delivery.id, Outcome::Unavailable)));
            !is_behind
        });
        self.fail(&message, outcome, reason.into());
    }

    fn on_confirmed(&mut self, message: &Published) {
        let sink = &mut *self.sink;
        sink.pacing.on_confirmed(&message.routing_key);
        if !std::mem::replace(&mut self.has_routed, true) {
            sink.connection.backoff.reset();
            sink.metrics.set_problem(&sink.config.route.id, None);
        }
        if message.correlation_id.is_some() {
            return;
        }
        let mut outcome = match sink.config.stored && message.is_persistent {
            true => Outcome::Stored,
            false => Outcome::Accepted,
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

    fn on_reply(&mut self, reply: Delivered) {
        let limit = self.sink.config.route.max_message_bytes;
        match self
            .replies
            .as_mut()
            .and_then(|replies| replies.take(reply.message, limit))
        {
            Some(result) => self.completed.push(result),
            None => {
                self.sink.metrics.reply_orphan.inc();
            }
        }
    }

    fn fail(&mut self, message: &Published, outcome: Outcome, reason: Reason) {
        if let (Some(replies), Some(id)) = (&mut self.replies, &message.correlation_id) {
            replies.forget(id);
        }
        self.sink.handle.fail(message.id, outcome, reason);
    }

    /// Completes the messages that the channel left unconfirmed.
    async fn on_channel_end(&mut self, fault: Fault) -> End {
        let collect = async {
            while let Some((message, answer)) = self.confirms.next().await {
                self.on_answer(message, answer);
            }
        };
        let is_complete = timeout(COLLECT_TIMEOUT, collect).await.is_ok();
        let (mut messages, faults): (Vec<_>, Vec<_>) = self.unconfirmed.drain(..).unzip();
        messages.sort_unstable_by_key(|message| message.id);
        // Publishes that came after the close fail without the broker's error.
        let fault = faults
            .into_iter()
            .find(|fault| fault.code().is_some())
            .unwrap_or(fault);
        let closure = Closure::of(&fault);
        let exchange = &self.sink.config.exchange;
        let reason = Reason::from(format!("cannot publish to exchange {exchange:?}: {fault}"));

        let is_alone = is_complete && messages.len() == 1;
        let is_named = |message: &Published| {
            denies_key(&fault, &message.routing_key) || refuses_size(&fault, message.size)
        };
        let cause = match closure {
            Closure::Connection => None,
            Closure::Exchange | Closure::Message(_) if is_alone => Some(0),
            Closure::Exchange | Closure::Message(_) => messages.iter().position(is_named),
        };
        let is_known_denial = cause
            .map(|at| &messages[at].routing_key)
            .is_some_and(|key| {
                denies_key(&fault, key)
                    && !self
                        .sink
                        .pacing
                        .on_denied(key, reason.clone(), Instant::now())
            });
        self.sink.was_refused = closure != Closure::Connection;
        if self.sink.was_refused && !is_known_denial {
            self.sink.pacing.slow_down(messages.len());
        }
        let end = match closure {
            Closure::Message(_) if !messages.is_empty() => {
                // The route resends the others without backoff once the next channel is open.
                self.sink
                    .handle
                    .set_state(ConnectionState::Reconnecting(reason.clone()));
                End::MessageRefused
            }
            Closure::Message(_) | Closure::Exchange | Closure::Connection => {
                self.sink.report_failure(&fault);
                End::Failed
            }
        };

        for (at, message) in messages.iter().enumerate() {
            let was_discarded = cause.is_some_and(|cause| at >= cause);
            let outcome = match &closure {
                Closure::Message(outcome) if cause == Some(at) => outcome.clone(),
                // `Indeterminate` would make the route suspect a message that is not at fault.
                Closure::Message(_) | Closure::Exchange if was_discarded || message.may_repeat => {
                    Outcome::Unavailable
                }
                // The broker was not reading, so no message can have ended the connection.
                Closure::Connection if self.is_blocked && message.may_repeat => {
                    self.sink.handle.count_attempt(message.id);
                    Outcome::Unavailable
                }
                Closure::Message(_) | Closure::Exchange | Closure::Connection => {
                    self.sink.has_suspect |= message.is_resent;
                    Outcome::Indeterminate
                }
            };
            self.fail(message, outcome, reason.clone());
        }
        end
    }
}

fn poll_reply(
    replies: &mut Option<Replies>,
    cx: &mut Context<'_>,
) -> Poll<Result<Delivered, Fault>> {
    replies
        .as_mut()
        .map_or(Poll::Pending, |replies| replies.poll_next(cx))
}
