//! The sink for an address at an AMQP 1.0 broker.
//!
//! The writer receives as many messages as the link has credit for, sends each once, and reports
//! the broker's outcome. It has no timeout for outcomes: the idle timeout detects a dead
//! connection.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::adapter::{DeniedTopics, TopicAccess};
use weida_engine::engine::RouteSettings;
use weida_engine::sink::{ConnectionEnd, InFlight, PendingReply, empty_reply, reply_deadline};
use weida_engine::{
    AckOn, ComponentContext, ConnectionState, Delivery, DropCause, Envelope, HeaderNames, Outcome,
    Reason, Refusal, ReservedNames, RouteTableError, SinkHandle,
};
use weida_net::{BrokerUrl, SinkDriver, SinkStart, StartOrder};

use super::outcomes::{EndCause, denied_topic, not_accepted};
use super::reserved::check_destination;
use super::{ServeEnd, adapt_to_broker, link_ended};
use crate::amqp10::client::address::address_of;
use crate::amqp10::client::remedy;
use crate::amqp10::client::{BrokerConnection, ClientError, LinkRequest, Product};
use crate::amqp10::codec::{Condition, DeliveryState, Message, Value};
use crate::amqp10::config::broker::{NodeSink, ReplyVia, SUBJECT};
use crate::amqp10::routes::listener::{address_request, complete_request};
use crate::amqp10::routes::mapping::{
    allow_long_subjects, describe, encode_message, from_envelope,
};
use crate::amqp10::state::{Event, LinkId};
use crate::headers::{DURABLE, PERSISTENT, is_from_amqp};
use crate::metrics::{BrokerMetrics, add};

/// Maximum number of messages taken from the route at once.
const BATCH: usize = 64;
/// How long the broker may grant no credit and settle nothing before it counts as unavailable.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// Link credit for replies.
const REPLY_CREDIT: u32 = 256;
/// How many messages are sent one at a time after a message may have ended the link. This
/// identifies the message, and keeps further ones from duplicating those sent before them.
const SERIAL_MESSAGES: usize = 256;

/// The sink of one route. It outlives its connections.
pub(crate) struct NodeWriter {
    config: NodeSink,
    sink: SinkHandle,
    metrics: Arc<BrokerMetrics>,
    /// The link name. It includes the role, because some brokers confuse a sender and a receiver of
    /// the same name.
    link_name: Box<str>,
    allowed_headers: HeaderNames,
    /// Subjects that the broker denied by ending a session.
    denied: DeniedTopics,
    /// The number of outcomes that remain until pipelining resumes.
    serial_remaining: usize,
    /// An AMQP 0-9-1 source may bind its queue at the same broker.
    start: SinkStart,
}

/// The writer's state on one connection.
struct SendingLink<'a> {
    writer: &'a mut NodeWriter,
    link: LinkId,
    product: Product,
    /// `None` unless the route expects replies.
    reply_address: Option<Box<str>>,
    /// Its tokens are the AMQP delivery IDs. See [`token_of`].
    driver: SinkDriver<Transfer, usize>,
    /// The time since which the broker has granted no credit and settled nothing.
    starved_since: Option<Instant>,
    is_blocked: bool,
}

/// What the link remembers about an unsettled message.
struct Transfer {
    subject: String,
    is_durable: bool,
    awaits_reply: bool,
}

impl NodeWriter {
    pub(crate) fn new(
        mut config: NodeSink,
        container_id: &str,
        urls: &[BrokerUrl],
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, RouteTableError> {
        allow_long_subjects(&mut config.route);
        let id = &config.route.id;
        Ok(Self {
            sink: cx.sink(id)?,
            metrics: Arc::clone(metrics),
            link_name: format!("{container_id}.{id}.sender").into(),
            allowed_headers: config.to.allow_headers.iter().map(String::as_str).collect(),
            denied: DeniedTopics::new(cx.routes.stats(id)),
            serial_remaining: 0,
            start: cx.shared::<StartOrder>().sink(urls),
            config,
        })
    }

    pub(crate) fn set_state(&self, state: ConnectionState) {
        self.sink.set_state(state);
    }

    /// Sends on this connection until it ends. After `stop`, waits up to `drain` for outcomes.
    pub(crate) async fn serve(
        &mut self,
        connection: &mut BrokerConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<ServeEnd, ClientError> {
        if let Some(queue) = &self.config.to.queue {
            self.config.address = connection.queue_address(queue);
        }
        let result = match stop.run_until_cancelled(self.attach(connection)).await {
            None => Ok(ServeEnd::Stopped),
            Some(Err(error)) => Err(error),
            Some(Ok(mut sending)) => {
                sending.driver.connected(connection.progress(), stop, drain);
                let result = sending.run(connection).await;
                if !sending.driver.in_flight.is_empty() {
                    connection.progress().give_up();
                }
                sending.end(result)
            }
        };
        let link = (&self.config.route.name, &*self.config.address);
        link_ended(result, link, &self.metrics, |state| self.set_state(state))
    }

    async fn attach(
        &mut self,
        connection: &mut BrokerConnection,
    ) -> Result<SendingLink<'_>, ClientError> {
        self.start.wait_for_sources().await;
        let route = &self.config.route;
        let address = &*self.config.address;
        let reply_address = match self.config.to.reply.unwrap_or(ReplyVia::Dynamic) {
            ReplyVia::Dynamic if route.is_request => Some(self.attach_replies(connection).await?),
            ReplyVia::Dynamic | ReplyVia::None => None,
        };
        let request = LinkRequest::writer(&self.link_name, &self.config);
        let (link, _) = connection.attach(request).await?;
        self.metrics.set_problem(&route.name, None);
        self.sink.set_state(ConnectionState::Connected);
        info!(route = %route.name, address, "destination ready");
        let gauge = self.metrics.status.in_flight().clone();
        Ok(SendingLink {
            driver: SinkDriver::new(self.sink.completer(), gauge),
            writer: self,
            link,
            product: connection.product(),
            reply_address,
            starved_since: None,
            is_blocked: false,
        })
    }

    /// Attaches to a reply address that the broker creates for the lifetime of the link.
    async fn attach_replies(
        &self,
        connection: &mut BrokerConnection,
    ) -> Result<Box<str>, ClientError> {
        let request = LinkRequest::reply_reader(&format!("{}.answers", self.link_name));
        let (link, attach) = connection.attach(request).await?;
        connection.machine().set_credit_window(link, REPLY_CREDIT);
        // A discarded reply could not be matched to its request.
        let max_bytes = self.config.route.max_message_bytes;
        connection.set_discard_threshold(link, max_bytes.max(RouteSettings::MAX_READ_BYTES));
        // Some brokers accept the link without creating an address.
        let address = attach.source.and_then(|source| source.address);
        address.ok_or(ClientError::Detached(None))
    }

    /// Returns the subject of a message, or the outcome and reason if it cannot be sent.
    fn subject(&self, envelope: &Envelope, now: Instant) -> Result<String, (Outcome, Reason)> {
        let route = &self.config.route;
        let size = envelope.payload.len();
        let limit = route.max_message_bytes;
        if size > limit {
            let reason = format!("the payload has {size} bytes; max_message_bytes is {limit}");
            let remedy = "Raise the route's `max_message_bytes`, or send smaller messages.";
            let reason = Reason::from(reason).with_remedy(remedy);
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        // A subject is normally only a message property, so no names are reserved here. If the
        // address uses it as the name of a queue or exchange, `check_destination` rejects the
        // reserved ones.
        let subject = route
            .destination_name(envelope, &ReservedNames::NONE)
            .map_err(|error| (Outcome::Dropped(error.cause), error.reason.into()))?;
        let literal_prefix = || route.literal_prefix(envelope);
        check_destination(&self.config.address, &subject, literal_prefix).map_err(|error| {
            (
                Outcome::Dropped(route.reject_reserved(&error)),
                error.to_string().into(),
            )
        })?;
        match self.denied.check(&subject, now) {
            TopicAccess::Denied(reason) => {
                Err((Outcome::Dropped(DropCause::NotAuthorized), reason))
            }
            TopicAccess::Due | TopicAccess::Unknown => Ok(subject),
        }
    }

    fn reason(&self, subject: &str, detail: impl std::fmt::Display) -> Reason {
        let address = address_of(&self.config.address, subject);
        format!("address {address:?}: {detail}").into()
    }
}

impl SendingLink<'_> {
    async fn run(&mut self, connection: &mut BrokerConnection) -> Result<ServeEnd, ClientError> {
        loop {
            while let Some(event) = connection.receive()? {
                self.on_event(event, connection)?;
            }
            let now = Instant::now();
            while self.credit(connection).min(self.batch_size()) > 0
                && let Some(delivery) = self.driver.next_unsent()
            {
                self.send(delivery, connection, now);
            }
            if self.driver.drained().is_some() {
                return Ok(ServeEnd::Stopped);
            }
            let credit = self.credit(connection);
            let limit = credit.min(self.batch_size());
            let blocked_at = self.check_blocked(credit == 0, now);
            tokio::select! {
                biased;
                waited = self.driver.wait(&mut self.writer.sink, limit, blocked_at) => {
                    if waited.is_err() {
                        return Ok(ServeEnd::Stopped);
                    }
                }
                progress = connection.poll_io() => progress?,
            }
        }
    }

    /// Returns how many messages the link and the socket can accept now.
    fn credit(&self, connection: &mut BrokerConnection) -> usize {
        if connection.has_output_capacity() && connection.machine().has_window(self.link) {
            connection.machine().credit(self.link) as usize
        } else {
            0
        }
    }

    /// Returns the most messages to take from the route at once. While messages are sent one at a
    /// time, this is 1, or 0 while a message is in flight.
    fn batch_size(&self) -> usize {
        match self.writer.serial_remaining {
            0 => BATCH,
            _ if self.driver.in_flight.is_empty() => 1,
            _ => 0,
        }
    }

    /// Reports the sink as unavailable once the broker has granted no credit for `BLOCKED_AFTER`.
    /// Returns when to check again.
    fn check_blocked(&mut self, is_starved: bool, now: Instant) -> Option<Instant> {
        self.starved_since = is_starved.then(|| self.starved_since.unwrap_or(now));
        let blocked_at = self.starved_since.map(|since| since + BLOCKED_AFTER);
        let is_blocked = blocked_at.is_some_and(|deadline| deadline <= now);
        if std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked {
            let address = &self.writer.config.address;
            let reason = format!("address {address:?}: the broker is not granting link credit");
            self.writer.metrics.set_blocked(is_blocked, now);
            self.writer.set_state(if is_blocked {
                ConnectionState::Reconnecting(Reason::from(reason).with_remedy(
                    "Check the broker's memory and disk alarms, and whether the queue is full.",
                ))
            } else {
                ConnectionState::Connected
            });
        }
        blocked_at.filter(|deadline| now < *deadline)
    }

    fn on_event(
        &mut self,
        event: Event,
        connection: &mut BrokerConnection,
    ) -> Result<(), ClientError> {
        match event {
            Event::Settled(link, id, state) if link == self.link => {
                let in_flight = &mut self.driver.in_flight;
                if let Some(sent) = in_flight.remove(token_of(id, in_flight.next_token())) {
                    self.writer.serial_remaining = self.writer.serial_remaining.saturating_sub(1);
                    self.starved_since = None;
                    self.on_settled(&sent, state.as_ref());
                }
            }
            Event::Delivered(link, delivery) => {
                connection
                    .machine()
                    .settle(link, &delivery, DeliveryState::Accepted);
                let reply = Message::decode(&delivery.message).ok();
                let take = |id| self.driver.replies.remove(id);
                if !reply.is_some_and(|reply| complete_request(reply, take)) {
                    self.writer.metrics.reply_orphan.inc();
                }
            }
            Event::Detached(_) => return Err(connection.take_detach_error()),
            _ => {}
        }
        Ok(())
    }

    fn send(&mut self, delivery: Delivery, connection: &mut BrokerConnection, now: Instant) {
        let writer = &*self.writer;
        let config = &writer.config;
        let envelope = &*delivery.envelope;
        if config.route.is_request && !writer.sink.is_pending(delivery.id) {
            return;
        }
        let subject = match writer.subject(envelope, now) {
            Ok(subject) => subject,
            Err((outcome, reason)) => return self.driver.fail(&delivery, outcome, reason),
        };
        self.writer.denied.record_offer(&subject, now);
        let writer = &*self.writer;
        let config = &writer.config;
        let mut message = from_envelope(envelope, &subject, 0, now);
        let removed = adapt_to_broker(&mut message, self.product, &writer.allowed_headers);
        add(&writer.metrics.headers_dropped, removed);
        let headers = &envelope.headers;
        let is_transient = [DURABLE, PERSISTENT]
            .iter()
            .any(|name| headers.get(name) == Some("0"));
        message.header.durable |= config.to.durable && (!is_transient || config.to.is_durable());
        if config.address.contains(SUBJECT) {
            message.properties.to = Some(address_of(&config.address, &subject).into());
        }
        if message.properties.message_id == Value::Null && !is_from_amqp(headers) {
            // The same for every attempt, so that a consumer can recognize a duplicate.
            message.properties.message_id = Value::String(envelope.id.to_string().into());
        }
        let mut awaits_reply = false;
        if let Some(address) = &self.reply_address
            && !envelope.is_one_way
        {
            let id = address_request(&mut message, address);
            let deadline = reply_deadline(&writer.sink, &config.route, delivery.deadline, now);
            let max_bytes = config.route.max_message_bytes;
            let request =
                PendingReply::new(writer.sink.completer(), delivery.id, deadline, max_bytes);
            self.driver.replies.insert(id, request);
            awaits_reply = true;
        }
        if let Some(at) = writer.sink.resends_at(&delivery) {
            let remaining = at.saturating_duration_since(now).as_millis().max(1);
            message.header.ttl_millis = u32::try_from(remaining).ok();
        }
        let bytes = encode_message(&message);
        let size = bytes.len();
        let presettled = config.route.ack_on == AckOn::Sent && !config.route.is_request;
        // The link has credit, so only the size can prevent the send.
        let Some(id) = connection.machine().send(self.link, bytes, presettled) else {
            let detail = format!("a message of {size} bytes exceeds the link's max-message-size");
            let reason = writer.reason(&subject, detail);
            let outcome = Outcome::Refused(Refusal::TooLarge);
            return self.driver.fail(&delivery, outcome, reason);
        };
        add(&writer.metrics.republished, delivery.attempt > 0);
        if presettled {
            let outcome = Outcome::Published {
                copies: 1,
                dropped: 0,
            };
            return self.driver.complete(&delivery, outcome);
        }
        let transfer = Transfer {
            subject,
            is_durable: message.header.durable,
            awaits_reply,
        };
        let in_flight = &mut self.driver.in_flight;
        in_flight.insert(token_of(id, in_flight.next_token()), delivery, transfer);
    }

    fn on_settled(&mut self, sent: &InFlight<Transfer>, state: Option<&DeliveryState>) {
        let config = &self.writer.config;
        if state == Some(&DeliveryState::Accepted) {
            self.writer.denied.record_accepted(&sent.data.subject);
            if sent.data.awaits_reply {
                return;
            }
            let mut outcome = if config.to.is_durable() && sent.data.is_durable {
                Outcome::Stored
            } else {
                Outcome::Accepted
            };
            if config.route.is_request {
                outcome = empty_reply(&outcome);
            }
            return self.driver.complete(&sent.delivery, outcome);
        }
        let is_request = config.route.expects_reply(&sent.delivery.envelope);
        let outcome = match state {
            Some(DeliveryState::Released) if is_request => {
                Outcome::Dropped(DropCause::NoSubscriber)
            }
            // An exchange with `unroutableMessageBehaviour = REJECT` has no matching binding.
            Some(DeliveryState::Rejected(Some(error)))
                if self.product == Product::BrokerJ
                    && config.to.queue.is_none()
                    && error.is(Condition::NotFound) =>
            {
                Outcome::Refused(Refusal::UnknownEndpoint)
            }
            _ => not_accepted(state, &config.address, self.product == Product::RabbitMq),
        };
        let is_unroutable = matches!(
            outcome,
            Outcome::Refused(Refusal::UnknownEndpoint) | Outcome::Dropped(DropCause::NoSubscriber)
        );
        add(&self.writer.metrics.unroutable, is_unroutable);
        let detail = format_args!("the broker {}", describe(state));
        let mut reason = self.writer.reason(&sent.data.subject, detail);
        if let Some(DeliveryState::Rejected(Some(error))) = state {
            reason = reason.or_remedy(remedy::for_error(error));
        }
        self.driver.fail(&sent.delivery, outcome, reason);
    }

    /// Completes every message that is still outstanding when the link ends. If a message may have
    /// ended the link, returns `Interrupted` instead of the error, because the broker is healthy.
    fn end(mut self, result: Result<ServeEnd, ClientError>) -> Result<ServeEnd, ClientError> {
        let now = Instant::now();
        self.writer.metrics.set_blocked(false, now);
        self.driver.flush();
        let unsettled = Vec::from_iter(std::iter::from_fn(|| self.driver.in_flight.pop()));
        let end = LinkEnd::new(result.as_ref().err(), &unsettled);
        for (index, sent) in unsettled.iter().enumerate() {
            let may_resend = self.writer.config.route.may_resend(&sent.delivery.envelope);
            match end.outcome_of(index, may_resend) {
                Some(outcome) => {
                    let reason = self.writer.reason(&sent.data.subject, &end.detail);
                    self.driver
                        .fail(&sent.delivery, outcome, reason.or_remedy(end.remedy));
                }
                None => self.driver.interrupt(&sent.delivery),
            }
        }
        self.driver.disconnected(if end.cause == EndCause::Lost {
            ConnectionEnd::Lost
        } else {
            ConnectionEnd::Interrupted
        });
        if let EndCause::Message(outcome) = &end.cause
            && !unsettled.is_empty()
        {
            self.prepare_serial_sending(&end, outcome, &unsettled, now);
            return Ok(ServeEnd::Interrupted);
        }
        result
    }

    /// Makes the next link send one message at a time, because a message with this `outcome` may
    /// have ended this one.
    fn prepare_serial_sending(
        &mut self,
        end: &LinkEnd,
        outcome: &Outcome,
        unsettled: &[InFlight<Transfer>],
        now: Instant,
    ) {
        let writer = &mut *self.writer;
        writer.serial_remaining = SERIAL_MESSAGES;
        let Some(suspect) = end.suspect else {
            let route = &writer.config.route.name;
            warn!(%route, error = end.detail, "link failed; sending messages one at a time");
            writer.sink.retry_now();
            return;
        };
        // An uncertain message keeps its backoff, so that other keys get their turn.
        if *outcome != Outcome::Uncertain {
            writer.sink.retry_now();
        }
        if end.is_denial {
            let subject = &unsettled[suspect].data.subject;
            let reason = writer.reason(subject, &end.detail);
            writer.denied.record_denial(subject, reason, now);
        }
    }
}

/// Extends a delivery ID, which wraps around [AMQP10 2.8.10], to the token that is closest to
/// `next_token`.
fn token_of(id: u32, next_token: u64) -> u64 {
    let distance = id.wrapping_sub(next_token as u32).cast_signed();
    next_token.wrapping_add_signed(distance.into())
}

/// The end of a link, and what it says about the messages in flight.
struct LinkEnd {
    cause: EndCause,
    /// The position of the unsettled message that the error is about, if that is known.
    suspect: Option<usize>,
    /// Whether the error names a subject that the broker has denied.
    is_denial: bool,
    detail: String,
    remedy: Option<&'static str>,
}

impl LinkEnd {
    /// `error` is `None` if the gateway has ended the link.
    fn new(error: Option<&ClientError>, in_flight: &[InFlight<Transfer>]) -> Self {
        let Some(error) = error else {
            return Self {
                cause: EndCause::Gateway,
                suspect: None,
                is_denial: false,
                detail: "the gateway is shutting down".to_owned(),
                remedy: None,
            };
        };
        let denied = error.error().and_then(denied_topic);
        // The error identifies a message only if it names a subject, or one message is in flight.
        let suspect = in_flight
            .iter()
            .position(|sent| in_flight.len() == 1 || denied == Some(sent.data.subject.as_str()));
        Self {
            cause: EndCause::of(error),
            suspect,
            is_denial: denied.is_some(),
            detail: error.to_string(),
            remedy: error.remedy(),
        }
    }

    /// Returns the outcome of the message in flight at this position. `None` means that it was
    /// only interrupted: it may have arrived, and the end does not count against it.
    fn outcome_of(&self, index: usize, may_resend: bool) -> Option<Outcome> {
        match &self.cause {
            EndCause::Gateway => None,
            EndCause::Lost => Some(Outcome::Indeterminate),
            // These two outcomes make the route resend a message that may have arrived.
            EndCause::Outage | EndCause::Message(Outcome::Uncertain) if !may_resend => None,
            EndCause::Outage => Some(Outcome::Unavailable),
            EndCause::Message(outcome) => match index.cmp(&self.suspect?) {
                Ordering::Less => None,
                Ordering::Equal => Some(outcome.clone()),
                // The broker processed nothing after the message that it denied.
                Ordering::Greater => Some(Outcome::Unavailable),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_keep_increasing_when_delivery_ids_wrap_around() {
        let wrap = 1 << 32;
        assert_eq!(token_of(5, 3), 5);
        assert_eq!(token_of(0, wrap - 1), wrap);
        assert_eq!(token_of(u32::MAX, wrap + 2), wrap - 1);
    }

    #[test]
    fn subject_in_an_address_is_percent_encoded() {
        for (subject, address) in [
            ("eu.new", "/exchanges/events/eu.new"),
            ("a/b c%é", "/exchanges/events/a%2Fb%20c%25%C3%A9"),
            ("", "/exchanges/events"),
        ] {
            assert_eq!(address_of("/exchanges/events/{subject}", subject), address);
        }
    }
}
