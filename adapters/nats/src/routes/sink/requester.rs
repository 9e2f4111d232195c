//! Sends a route's requests to responders, or serves them from a bucket.
//!
//! A one-way message gets no reply subject. The `PONG` that follows it confirms it.

mod cbor;
mod pending;

use std::convert::Infallible;

use serde_json::json;
use tokio::time::Instant;
use weida_engine::sink::{InFlightShare, PendingReply, reply_deadline};
use weida_engine::{ConnectionState, Delivery, DropCause, Outcome, Refusal, Route, SinkHandle};
use weida_net::{Disconnect, SinkDriver};

use self::pending::{Expected, Request};
use super::encode::MessageEncoder;
use super::writer::{Published, deny, ping_token};
use super::{SinkSettings, inbox};
use crate::client::{
    ApiError, Broker, Connection, ConnectionContext, ConnectionHandler, Event, RequestError,
    ServerNotice, reason,
};
use crate::codec::{HeaderList, PublishRef, Subject};
use crate::config::{ReplyPolicy, Target};
use crate::routes::into_disconnect;

/// The sink of a request route.
pub(crate) struct Requester {
    sink: SinkHandle,
    encoder: MessageEncoder,
    policy: ReplyPolicy,
    /// The API subject that returns the values of the route's bucket, if it has one.
    get_subject: Option<String>,
    /// The API subject that returns the configuration of that bucket.
    info_subject: Option<Subject>,
    route: Route,
    inbox_prefix: Subject,
    /// Only one-way messages are in flight there, with [`ping_token`]s.
    driver: SinkDriver<Published, Request>,
    /// The token of the next request's reply subject.
    next_token: u64,
    /// Counts the pending requests among the broker's messages in flight.
    pending_share: InFlightShare,
    max_pending: usize,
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
        let mut driver = SinkDriver::new(sink.completer(), config.in_flight.clone());
        driver.replies = pending::table();
        Self {
            info_subject,
            driver,
            next_token: 0,
            pending_share: InFlightShare::new(config.in_flight.clone()),
            sink,
            encoder: MessageEncoder::new(&broker.nats, config),
            policy,
            get_subject,
            route: config.route.clone(),
            inbox_prefix: broker.nats.inbox_prefix.clone(),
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
        self.driver
            .connected(connection.progress(), &context.stop, context.drain);
        loop {
            if self.handle_events(connection, context)? {
                self.driver
                    .drain(reason::LAME_DUCK, connection.response_timeout);
            }
            let now = Instant::now();
            let unconfirmed = self.driver.in_flight.len();
            while connection.is_writable()
                && let Some(delivery) = self.driver.next_unsent()
            {
                match self.send(&delivery, connection, &inbox, now) {
                    Ok(Some(published)) => {
                        let token = ping_token(connection.next_ping(), self.driver.in_flight.len());
                        self.driver.in_flight.insert(token, delivery, published);
                    }
                    Ok(None) => {}
                    Err((outcome, reason)) => self.driver.fail(&delivery, outcome, reason),
                }
            }
            if self.driver.in_flight.len() > unconfirmed {
                connection.ping();
            }
            let pending = self.driver.replies.len();
            self.pending_share.set(pending);
            if let Some(disconnect) = self.driver.drained() {
                return Err(disconnect.clone());
            }
            let room = self.max_pending.saturating_sub(pending + self.driver.len());
            tokio::select! {
                biased;
                exchanged = connection.drive_io() => exchanged?,
                waited = self.driver.wait(&mut self.sink, room, None) => waited?,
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
                Event::Message(reply) => {
                    pending::on_reply(&mut self.driver.replies, reply, &context.metrics)
                }
                Event::Pong(pong) => {
                    let unread = ping_token(pong + 1, 0);
                    while let Some(sent) = self.driver.in_flight.pop_below(unread) {
                        self.driver.complete(&sent.delivery, Outcome::Receipt);
                    }
                }
                Event::Notice(notice) => {
                    is_lame_duck |= context.record(&notice).is_err();
                    match notice {
                        ServerNotice::PublishDenied(subject) => {
                            if !deny(&mut self.driver, &subject) {
                                pending::deny(&mut self.driver.replies, &subject);
                            }
                        }
                        ServerNotice::SubscribeDenied { .. } => return Err(reason::NO_INBOX),
                        ServerNotice::LameDuck | ServerNotice::Other(_) => {}
                    }
                }
            }
        }
        Ok(is_lame_duck)
    }

    /// Writes a message to the connection. A request is then pending, and a one-way message is
    /// returned.
    fn send(
        &mut self,
        delivery: &Delivery,
        connection: &mut Connection,
        inbox: &Subject,
        now: Instant,
    ) -> Result<Option<Published>, (Outcome, String)> {
        let envelope = &*delivery.envelope;
        let deadline = reply_deadline(&self.sink, &self.route, delivery.deadline, now);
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
            reply: is_request.then_some((inbox, self.next_token)),
            headers,
            payload,
        };
        if let Err(error) = connection.publish(publish) {
            let reason = format!("request to subject {subject} failed: {error}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        if !is_request {
            return Ok(Some(Published {
                subject,
                is_conditional: false,
            }));
        }
        let deadline = window.map_or(deadline, |window| deadline.min(now + window));
        let request = Request { subject, expected };
        let request = PendingReply::new(self.sink.completer(), delivery.id, deadline, request);
        self.driver.replies.insert(self.next_token.into(), request);
        self.next_token += 1;
        Ok(None)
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

    fn disconnected(&mut self, disconnect: &Disconnect) {
        self.pending_share.set(0);
        self.driver.disconnected(disconnect.connection_end());
    }
}
