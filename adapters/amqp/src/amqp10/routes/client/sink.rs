//! The sink for an address at an AMQP 1.0 broker.
//!
//! The writer receives as many messages as the link has credit for, sends each once, and reports
//! the broker's outcome. It has no timeout for outcomes: the idle timeout detects a dead
//! connection.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_engine::adapter::{DeniedTopics, TopicAccess};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckOn, ComponentContext, ConnectionState, Delivery, DeliveryId, DropCause, Envelope,
    HeaderNames, Outcome, Reason, Refusal, Reply, ReservedNames, RouteTableError, SinkHandle,
};
use weida_net::{BrokerUrl, SinkStart, StartOrder};

use super::outcomes::{EndCause, denied_topic, not_accepted};
use super::reserved::check_destination;
use super::{ServeEnd, adapt_to_broker, link_ended};
use crate::amqp10::client::address::address_of;
use crate::amqp10::client::remedy;
use crate::amqp10::client::{BrokerConnection, ClientError, LinkRequest, Product};
use crate::amqp10::codec::{Condition, DeliveryState, Message, Value};
use crate::amqp10::config::broker::{NodeSink, ReplyVia, SUBJECT};
use crate::amqp10::routes::listener::PendingRequests;
use crate::amqp10::routes::mapping::{
    allow_long_subjects, describe, encode_message, from_envelope,
};
use crate::amqp10::state::{Event, LinkId};
use crate::headers::{DURABLE, PERSISTENT, is_from_amqp};
use crate::metrics::{BrokerMetrics, add, gauge_value};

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
    /// The requests that wait for a reply.
    replies: Option<PendingRequests>,
    /// Taken from the route; waiting for the session window or the socket.
    unsent: VecDeque<Delivery>,
    /// Sent and unsettled, by AMQP delivery ID.
    in_flight: BTreeMap<u32, InFlight>,
    /// Outcomes to report in the next batch.
    completed: Vec<(DeliveryId, Outcome)>,
    /// The time since which the broker has granted no credit and settled nothing.
    starved_since: Option<Instant>,
    is_blocked: bool,
}

struct InFlight {
    delivery: Delivery,
    subject: String,
    is_durable: bool,
    /// The correlation ID of a request.
    correlation: Option<Box<str>>,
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
                let result = sending.run(connection, stop, drain).await;
                if !sending.in_flight.is_empty() {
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
        let replies = match self.config.to.reply.unwrap_or(ReplyVia::Dynamic) {
            ReplyVia::Dynamic if route.is_request => Some(self.attach_replies(connection).await?),
            ReplyVia::Dynamic | ReplyVia::None => None,
        };
        let request = LinkRequest::writer(&self.link_name, &self.config);
        let (link, _) = connection.attach(request).await?;
        self.metrics.set_problem(&route.name, None);
        self.sink.set_state(ConnectionState::Connected);
        info!(route = %route.name, address, "destination ready");
        Ok(SendingLink {
            writer: self,
            link,
            product: connection.product(),
            replies,
            unsent: VecDeque::new(),
            in_flight: BTreeMap::new(),
            completed: Vec::new(),
            starved_since: None,
            is_blocked: false,
        })
    }

    /// Attaches to a reply address that the broker creates for the lifetime of the link.
    async fn attach_replies(
        &self,
        connection: &mut BrokerConnection,
    ) -> Result<PendingRequests, ClientError> {
        let request = LinkRequest::reply_reader(&format!("{}.answers", self.link_name));
        let (link, attach) = connection.attach(request).await?;
        connection.machine().set_credit_window(link, REPLY_CREDIT);
        // A discarded reply could not be matched to its request.
        let max_bytes = self.config.route.max_message_bytes;
        connection.set_discard_threshold(link, max_bytes.max(RouteSettings::MAX_READ_BYTES));
        // Some brokers accept the link without creating an address.
        let address = attach.source.and_then(|source| source.address);
        Ok(PendingRequests::with_address(
            address.ok_or(ClientError::Detached(None))?,
        ))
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
    async fn run(
        &mut self,
        connection: &mut BrokerConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<ServeEnd, ClientError> {
        let mut drain_deadline = None;
        let uploads = connection
            .progress()
            .report_uploads(self.writer.sink.completer());
        let mut uploads = pin!(uploads);
        let mut batch = Vec::new();
        let mut stopped = pin!(stop.cancelled());
        loop {
            while let Some(event) = connection.receive()? {
                self.on_event(event, connection)?;
            }
            let now = Instant::now();
            while self.credit(connection).min(self.batch_size()) > 0
                && let Some(delivery) = self.unsent.pop_front()
            {
                self.send(delivery, connection, now);
            }
            if !self.completed.is_empty() {
                self.writer.sink.complete(self.completed.drain(..));
            }
            if let Some(until) = drain_deadline
                && (until <= now || self.is_idle())
            {
                debug!(unsettled = self.in_flight.len(), "destination drained");
                return Ok(ServeEnd::Stopped);
            }
            let credit = self.credit(connection);
            let limit = credit.min(self.batch_size());
            let blocked_at = self.check_blocked(credit == 0, now);
            let deadline = blocked_at.into_iter().chain(drain_deadline).min();
            let can_take = limit > 0 && drain_deadline.is_none();
            let sink = &mut self.writer.sink;
            tokio::select! {
                biased;
                () = &mut stopped, if drain_deadline.is_none() => {
                    drain_deadline = Some(Instant::now() + drain);
                }
                received = sink.recv_many(&mut batch, limit), if can_take => {
                    self.unsent.extend(batch.drain(..));
                    if received.is_none() {
                        drain_deadline = Some(Instant::now() + drain);
                    }
                }
                never = &mut uploads => match never {},
                progress = connection.poll_io() => progress?,
                () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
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
            _ if self.in_flight.is_empty() => 1,
            _ => 0,
        }
    }

    fn is_idle(&self) -> bool {
        self.unsent.is_empty()
            && self.in_flight.is_empty()
            && self.replies.as_ref().is_none_or(PendingRequests::is_empty)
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
                if let Some(sent) = self.in_flight.remove(&id) {
                    self.writer.metrics.status.in_flight().dec();
                    self.writer.serial_remaining = self.writer.serial_remaining.saturating_sub(1);
                    self.starved_since = None;
                    self.on_settled(sent, state.as_ref());
                }
            }
            Event::Delivered(link, delivery) => {
                connection
                    .machine()
                    .settle(link, &delivery, DeliveryState::Accepted);
                let reply = Message::decode(&delivery.message).ok();
                let reply = reply.zip(self.replies.as_ref());
                if !reply.is_some_and(|(reply, requests)| requests.complete(reply)) {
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
        if writer.sink.end_if_unwanted(&delivery) {
            return;
        }
        let subject = match writer.subject(envelope, now) {
            Ok(subject) => subject,
            Err((outcome, reason)) => return writer.sink.fail(delivery.id, outcome, reason),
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
        let requests = if envelope.is_one_way {
            None
        } else {
            self.replies.as_ref()
        };
        let correlation = requests.map(|requests| {
            let owner = (writer.sink.completer(), delivery.id);
            requests.register(&mut message, owner, config.route.max_message_bytes)
        });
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
            let outcome = Outcome::Refused(Refusal::TooLarge);
            return writer
                .sink
                .fail(delivery.id, outcome, writer.reason(&subject, detail));
        };
        add(&writer.metrics.republished, delivery.attempt > 0);
        if presettled {
            let copies = 1;
            let dropped = 0;
            return self
                .completed
                .push((delivery.id, Outcome::Published { copies, dropped }));
        }
        writer.metrics.status.in_flight().inc();
        let sent = InFlight {
            delivery,
            subject,
            is_durable: message.header.durable,
            correlation,
        };
        self.in_flight.insert(id, sent);
    }

    fn on_settled(&mut self, sent: InFlight, state: Option<&DeliveryState>) {
        let config = &self.writer.config;
        if state == Some(&DeliveryState::Accepted) {
            self.writer.denied.record_accepted(&sent.subject);
            // A request is completed by its reply.
            if sent.correlation.is_none() {
                let outcome = if config.to.is_durable() && sent.is_durable {
                    Outcome::Stored
                } else {
                    Outcome::Accepted
                };
                let outcome = if config.route.is_request {
                    // Without a reply address, the requester gets an empty reply with the
                    // acknowledgement level that the request reached.
                    Outcome::Reply(Box::new(Reply {
                        achieved: outcome.reached(),
                        ..Reply::default()
                    }))
                } else {
                    outcome
                };
                self.completed.push((sent.delivery.id, outcome));
            }
            return;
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
        let is_waiting = matches!(
            outcome,
            Outcome::Unavailable | Outcome::Uncertain | Outcome::Refused(Refusal::QueueFull)
        );
        let is_retried = (is_unroutable || is_waiting) && !is_request;
        let detail = format_args!("the broker {}", describe(state));
        let mut reason = self.writer.reason(&sent.subject, detail);
        if let Some(DeliveryState::Rejected(Some(error))) = state {
            reason = reason.or_remedy(remedy::for_error(error));
        }
        self.fail(&sent, outcome, reason);
        if is_retried {
            // Later messages of the same key must not overtake it.
            self.unsent.retain(|later| {
                let is_successor = later.key == sent.delivery.key;
                self.completed
                    .extend(is_successor.then_some((later.id, Outcome::Unavailable)));
                !is_successor
            });
        }
    }

    fn fail(&self, sent: &InFlight, outcome: Outcome, reason: Reason) {
        if let Some((requests, correlation)) =
            self.replies.as_ref().zip(sent.correlation.as_deref())
        {
            requests.remove(correlation);
        }
        self.writer.sink.fail(sent.delivery.id, outcome, reason);
    }

    /// Completes every message that is still outstanding when the link ends. If a message may have
    /// ended the link, returns `Interrupted` instead of the error, because the broker is healthy.
    fn end(mut self, result: Result<ServeEnd, ClientError>) -> Result<ServeEnd, ClientError> {
        let now = Instant::now();
        let metrics = &self.writer.metrics;
        metrics.set_blocked(false, now);
        let in_flight = gauge_value(self.in_flight.len());
        metrics.status.in_flight().dec_by(in_flight);
        self.writer.sink.complete(self.completed.drain(..));

        let end = LinkEnd::new(result.as_ref().err(), &self.in_flight);
        self.complete_outstanding(&end);
        if let EndCause::Message(outcome) = &end.cause
            && !self.in_flight.is_empty()
        {
            self.prepare_serial_sending(&end, outcome, now);
            return Ok(ServeEnd::Interrupted);
        }
        result
    }

    fn complete_outstanding(&self, end: &LinkEnd) {
        let writer = &*self.writer;
        for (&id, sent) in &self.in_flight {
            let may_resend = writer.config.route.may_resend(&sent.delivery.envelope);
            match end.outcome_of(id, may_resend) {
                Some(outcome) => {
                    let reason = writer.reason(&sent.subject, &end.detail);
                    self.fail(sent, outcome, reason.or_remedy(end.remedy));
                }
                None => writer.sink.interrupt([sent.delivery.id]),
            }
        }
        let unsent = self.unsent.iter();
        let outcomes = unsent.map(|delivery| (delivery.id, Outcome::Unavailable));
        writer.sink.complete(outcomes);
        if let Some(requests) = &self.replies {
            requests.abandon();
        }
    }

    /// Makes the next link send one message at a time, because a message with this `outcome` may
    /// have ended this one.
    fn prepare_serial_sending(&mut self, end: &LinkEnd, outcome: &Outcome, now: Instant) {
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
            let subject = &self.in_flight[&suspect].subject;
            let reason = writer.reason(subject, &end.detail);
            writer.denied.record_denial(subject, reason, now);
        }
    }
}

/// The end of a link, and what it says about the messages in flight.
struct LinkEnd {
    cause: EndCause,
    /// The delivery ID of the message that the error is about, if that is known.
    suspect: Option<u32>,
    /// Whether the error names a subject that the broker has denied.
    is_denial: bool,
    detail: String,
    remedy: Option<&'static str>,
}

impl LinkEnd {
    /// `error` is `None` if the gateway has ended the link.
    fn new(error: Option<&ClientError>, in_flight: &BTreeMap<u32, InFlight>) -> Self {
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
            .find(|(_, sent)| in_flight.len() == 1 || denied == Some(sent.subject.as_str()));
        Self {
            cause: EndCause::of(error),
            suspect: suspect.map(|(id, _)| *id),
            is_denial: denied.is_some(),
            detail: error.to_string(),
            remedy: error.remedy(),
        }
    }

    /// Returns the outcome of the message in flight with this delivery ID. `None` means that it was
    /// only interrupted: it may have arrived, and the end does not count against it.
    fn outcome_of(&self, id: u32, may_resend: bool) -> Option<Outcome> {
        match &self.cause {
            EndCause::Gateway => None,
            EndCause::Lost => Some(Outcome::Indeterminate),
            // These two outcomes make the route resend a message that may have arrived.
            EndCause::Outage | EndCause::Message(Outcome::Uncertain) if !may_resend => None,
            EndCause::Outage => Some(Outcome::Unavailable),
            EndCause::Message(outcome) => match id.cmp(&self.suspect?) {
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
