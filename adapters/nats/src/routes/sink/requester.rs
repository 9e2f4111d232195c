//! Sends a route's requests to responders, or serves them from a bucket.
//!
//! A one-way message gets no reply subject. The `PONG` that follows it confirms it.

mod cbor;
mod pending;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep_until};
use tracing::info;
use weida_engine::{
    ConnectionState, Delivery, DeliveryId, DropCause, Outcome, Refusal, SinkHandle,
};
use weida_net::Disconnect;

use self::pending::{Expected, PendingRequests};
use super::encode::MessageEncoder;
use super::{SinkSettings, inbox};
use crate::client::{
    ApiError, Broker, Connection, ConnectionContext, ConnectionHandler, Event, RequestError,
    ServerNotice, reason,
};
use crate::codec::{HeaderList, PublishRef, Subject};
use crate::config::{ReplyPolicy, Target};
use crate::routes::into_disconnect;

/// Request timeout for routes that set none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The sink of a request route.
pub(crate) struct Requester {
    sink: SinkHandle,
    encoder: MessageEncoder,
    policy: ReplyPolicy,
    /// The API subject that returns the values of the route's bucket, if it has one.
    get_subject: Option<String>,
    /// The API subject that returns the configuration of that bucket.
    info_subject: Option<Subject>,
    timeout: Duration,
    inbox_prefix: Subject,
    unsent: VecDeque<Delivery>,
    pending: PendingRequests,
    unconfirmed: VecDeque<OneWayMessage>,
    max_pending: usize,
}

/// A one-way message that was written to the connection.
struct OneWayMessage {
    id: DeliveryId,
    subject: Subject,
    /// The number of the `PING` that follows it.
    ping: u64,
}

impl Requester {
    pub(super) fn new(broker: &Broker, config: &SinkSettings, sink: SinkHandle) -> Self {
        let api = broker.nats.api_prefix();
        let (policy, get_subject) = match &config.to {
            Target::Request(policy) => (*policy, None),
            Target::Get { bucket } => (
                ReplyPolicy::First,
                Some(format!("{api}.STREAM.MSG.GET.KV_{bucket}")),
            ),
            Target::Subject | Target::Stream { .. } | Target::Put { .. } => {
                (ReplyPolicy::First, None)
            }
        };
        let info_subject = match &config.to {
            Target::Get { bucket } => format!("{api}.STREAM.INFO.KV_{bucket}").parse().ok(),
            _ => None,
        };
        Self {
            info_subject,
            pending: PendingRequests::new(sink.completer(), policy),
            sink,
            encoder: MessageEncoder::new(&broker.nats, config),
            policy,
            get_subject,
            timeout: config.route.timeout.unwrap_or(DEFAULT_TIMEOUT),
            inbox_prefix: broker.nats.inbox_prefix.clone(),
            unsent: VecDeque::new(),
            unconfirmed: VecDeque::new(),
            max_pending: config.max_pending,
        }
    }

    async fn run(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<Infallible, Disconnect> {
        let inbox = inbox::subscribe(&self.inbox_prefix, connection, context).await?;
        if let Some(subject) = &self.info_subject {
            inbox::request_info(subject, &inbox, connection);
            match inbox::wait_for_info(connection, context).await? {
                Ok(info) => self.encoder.set_bucket_config(&info["config"]),
                // Reading a key does not need this permission.
                Err(ApiError::Request(RequestError::Denied)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.set_state(ConnectionState::Connected);
        let mut stopped = pin!(context.stop.cancelled());
        // Set when the sink stops receiving requests and waits for replies until the deadline.
        let mut draining: Option<(Disconnect, Instant)> = None;
        let mut timer = pin!(sleep_until(Instant::now()));
        let uploads = connection.progress().report_uploads(self.sink.completer());
        let mut uploads = pin!(uploads);
        let mut batch = Vec::new();
        loop {
            let now = Instant::now();
            if self.handle_events(connection, context)? && draining.is_none() {
                draining = Some((reason::LAME_DUCK, now + connection.response_timeout));
            }
            self.pending.expire(now);
            while connection.is_writable()
                && let Some(delivery) = self.unsent.pop_front()
            {
                if self.sink.end_if_unwanted(&delivery) {
                    continue;
                }
                if let Err((outcome, reason)) = self.send(&delivery, connection, &inbox, now) {
                    self.sink.fail(delivery.id, outcome, reason);
                }
            }
            if (self.unconfirmed.back()).is_some_and(|last| last.ping == connection.next_ping()) {
                connection.ping();
            }
            let remaining = self.pending.len() + self.unconfirmed.len() + self.unsent.len();
            context.metrics.in_flight.set(remaining);
            if let Some((disconnect, _)) = draining.take_if(|(_, at)| remaining == 0 || *at <= now)
            {
                if remaining > 0 {
                    info!(remaining, "drain timed out with messages awaiting a reply");
                }
                return Err(disconnect);
            }
            let until = draining.as_ref().map(|(_, until)| *until);
            let deadline = self.pending.next_deadline().into_iter().chain(until).min();
            if let Some(deadline) = deadline.filter(|deadline| *deadline != timer.deadline()) {
                timer.as_mut().reset(deadline);
            }
            let capacity = self.max_pending.saturating_sub(remaining);
            let is_stopping = tokio::select! {
                biased;
                () = &mut stopped, if draining.is_none() => true,
                () = &mut timer, if deadline.is_some() => false,
                never = &mut uploads => match never {},
                exchanged = connection.drive_io() => exchanged.map(|()| false)?,
                received = self.sink.recv_many(&mut batch, capacity), if draining.is_none() => {
                    self.unsent.extend(batch.drain(..));
                    received.is_none()
                }
            };
            if is_stopping {
                draining = Some((Disconnect::SHUTDOWN, Instant::now() + context.drain));
            }
        }
    }

    /// Handles the events received from the server. Returns whether to move to another server.
    fn handle_events(
        &mut self,
        connection: &mut Connection,
        context: &ConnectionContext,
    ) -> Result<bool, Disconnect> {
        let mut is_lame_duck = false;
        while let Some(event) = connection.next_event()? {
            match event {
                Event::Message(reply) => self.pending.on_reply(reply, &context.metrics),
                Event::Pong(pong) => {
                    let read = self.unconfirmed.partition_point(|sent| sent.ping <= pong);
                    let read = self.unconfirmed.drain(..read);
                    self.sink
                        .complete(read.map(|sent| (sent.id, Outcome::Receipt)));
                }
                Event::Notice(notice) => {
                    is_lame_duck |= context.record(&notice).is_err();
                    match notice {
                        ServerNotice::PublishDenied(subject) => self.deny(&subject),
                        ServerNotice::SubscribeDenied { .. } => return Err(reason::NO_INBOX),
                        ServerNotice::LameDuck | ServerNotice::Other(_) => {}
                    }
                }
            }
        }
        Ok(is_lame_duck)
    }

    /// Rejects a message to `subject`. The server sends one error for each denied publish.
    fn deny(&mut self, subject: &str) {
        let mut unconfirmed = self.unconfirmed.iter();
        let position = unconfirmed.position(|sent| sent.subject.as_str() == subject);
        let Some(sent) = position.and_then(|index| self.unconfirmed.remove(index)) else {
            return self.pending.deny(subject);
        };
        let reason = format!("Permissions Violation for Publish to {subject:?}");
        self.sink
            .fail(sent.id, Outcome::Dropped(DropCause::NotAuthorized), reason);
    }

    /// Writes a request to the connection, or returns its outcome and the reason.
    fn send(
        &mut self,
        delivery: &Delivery,
        connection: &mut Connection,
        inbox: &Subject,
        now: Instant,
    ) -> Result<(), (Outcome, String)> {
        let envelope = &*delivery.envelope;
        let latest = now + self.timeout;
        let deadline = delivery
            .deadline
            .map_or(latest, |deadline| deadline.min(latest));
        let (mut subject, mut headers) = self.encoder.encode(envelope)?;
        let (mut expected, window) = Expected::new(self.policy, envelope.accepts_several_replies);
        let mut payload = &envelope.payload[..];
        let no_headers = HeaderList::new();
        let query;
        if let Some(get_subject) = &self.get_subject {
            query = json!({ "last_by_subj": subject.as_str() }).to_string();
            subject = get_subject.parse().map_err(|error| {
                (
                    Outcome::Dropped(DropCause::BadName),
                    format!("invalid bucket name: {error}"),
                )
            })?;
            headers = &no_headers;
            payload = query.as_bytes();
            expected = Expected::Value;
        }
        let is_request = !envelope.is_one_way || self.get_subject.is_some();
        let publish = PublishRef {
            subject: &subject,
            reply: is_request.then(|| (inbox, self.pending.next_token())),
            headers,
            payload,
        };
        if let Err(error) = connection.publish(publish) {
            let reason = format!("request to subject {subject} failed: {error}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        if !is_request {
            self.unconfirmed.push_back(OneWayMessage {
                id: delivery.id,
                subject,
                ping: connection.next_ping(),
            });
            return Ok(());
        }
        let deadline = window.map_or(deadline, |window| deadline.min(now + window));
        self.pending
            .insert(delivery.id, subject, expected, deadline);
        Ok(())
    }
}

impl ConnectionHandler for Requester {
    type Connection = Connection;

    async fn serve(
        &mut self,
        mut connection: Connection,
        context: &ConnectionContext,
    ) -> Disconnect {
        into_disconnect(self.run(&mut connection, context).await)
    }

    fn set_state(&self, state: ConnectionState) {
        self.sink.set_state(state);
    }

    fn disconnected(&mut self, _: &Disconnect, context: &ConnectionContext) {
        context.metrics.in_flight.set(0);
        self.pending.abandon();
        let unconfirmed = self.unconfirmed.drain(..);
        self.sink
            .complete(unconfirmed.map(|sent| (sent.id, Outcome::Indeterminate)));
        let unsent = self.unsent.drain(..);
        self.sink
            .complete(unsent.map(|delivery| (delivery.id, Outcome::Unavailable)));
    }
}
