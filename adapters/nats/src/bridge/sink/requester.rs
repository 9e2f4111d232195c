//! Sends a route's requests to responders, or serves them from a bucket.

mod request;

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tracing::info;
use weida_bridge::{ConnectionState, Delivery, DeliveryId, Outcome, Refusal, Reply, SinkHandle};
use weida_net::{Disconnect, DisconnectKind};

use super::SinkSettings;
use super::encode::MessageEncoder;
use crate::bridge::headers::REVISION;
use crate::bridge::into_disconnect;
use crate::bridge::service_error::request_error_outcome;
use crate::client::{
    ApiError, Broker, ConnectionContext, ConnectionEvent, ConnectionHandler, JetStreamApi,
    LibraryConnection, OutgoingMessage, RequestError, ServerNotice, StoredMessage, code,
    last_message, reason,
};
use crate::codec::Subject;
use crate::config::{ReplyPolicy, Target};

/// The outcome of a request, with the reason if it failed.
type RequestResult = (DeliveryId, Outcome, Option<String>);

/// The sink of a request route.
pub(crate) struct Requester {
    sink: SinkHandle,
    encoder: MessageEncoder,
    target: Target,
    timeout: Option<Duration>,
    domain: Option<Box<str>>,
    pending: HashSet<DeliveryId>,
    max_pending: usize,
}

impl Requester {
    pub(super) fn new(broker: &Broker, config: &SinkSettings, sink: SinkHandle) -> Self {
        Self {
            sink,
            encoder: MessageEncoder::new(&broker.nats.inbox_prefix, config),
            target: config.to.clone(),
            timeout: config.route.timeout,
            domain: broker.nats.jetstream_domain.as_deref().map(Box::from),
            pending: HashSet::new(),
            max_pending: config.max_pending,
        }
    }

    async fn run(
        &mut self,
        connection: &mut LibraryConnection,
        context: &ConnectionContext,
    ) -> Result<Infallible, Disconnect> {
        if !connection.server_info.has_inbox {
            return Err(reason::NO_INBOX);
        }
        let client = connection.client.clone();
        let api = JetStreamApi::new(client.clone(), self.domain.as_deref());
        self.set_state(ConnectionState::Connected);
        let mut requests = FuturesUnordered::new();
        // Set when the sink stops receiving requests and waits for replies until the deadline.
        let mut draining: Option<(Disconnect, Instant)> = None;
        let mut batch = Vec::new();
        loop {
            if draining.is_none() && client.needs_replacement() {
                let timeout = self.timeout.unwrap_or_else(|| client.response_timeout());
                draining = Some((reason::TOO_MANY_TIMEOUTS, Instant::now() + timeout));
            }
            let is_drained = |(_, until): &mut (Disconnect, Instant)| {
                requests.is_empty() || *until <= Instant::now()
            };
            if let Some((disconnect, _)) = draining.take_if(is_drained) {
                if !requests.is_empty() {
                    info!(
                        remaining = requests.len(),
                        "drain timed out with messages awaiting a reply"
                    );
                }
                return Err(disconnect);
            }
            let until = draining.as_ref().map(|(_, until)| *until);
            let capacity = self.max_pending.saturating_sub(requests.len());
            tokio::select! {
                () = context.stop.cancelled(), if draining.is_none() => {
                    draining = Some((Disconnect::SHUTDOWN, Instant::now() + context.drain));
                }
                event = connection.events.next() => match context.handle_event(&client, event) {
                    Ok(ConnectionEvent::Notice(ServerNotice::SubscribeDenied { subject, .. }))
                        if client.is_inbox(&subject) => return Err(reason::NO_INBOX),
                    Ok(_) => {}
                    Err(disconnect)
                        if disconnect.kind == DisconnectKind::LameDuck && draining.is_none() =>
                    {
                        draining = Some((disconnect, Instant::now() + client.response_timeout()));
                    }
                    Err(disconnect) => return Err(disconnect),
                },
                Some(finished) = requests.next(), if !requests.is_empty() => {
                    self.finish_request(finished, context);
                    while let Some(finished) = requests.next().now_or_never().flatten() {
                        self.finish_request(finished, context);
                    }
                }
                received = self.sink.recv_many(&mut batch, capacity), if draining.is_none() => {
                    for delivery in batch.drain(..) {
                        requests.extend(self.start_request(&delivery, &api, context));
                    }
                    if received.is_none() {
                        draining = Some((Disconnect::SHUTDOWN, Instant::now() + context.drain));
                    }
                }
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
            }
        }
    }

    /// Starts a request. Returns `None` if it was rejected instead.
    fn start_request(
        &mut self,
        delivery: &Delivery,
        api: &JetStreamApi,
        context: &ConnectionContext,
    ) -> Option<BoxFuture<'static, RequestResult>> {
        let (id, deadline) = (delivery.id, delivery.deadline);
        let message = match self.encoder.encode(&delivery.envelope) {
            Ok((subject, headers)) => OutgoingMessage {
                subject,
                headers: headers.clone(),
                payload: delivery.envelope.payload.clone(),
            },
            Err((outcome, reason)) => {
                self.sink.fail(id, outcome, reason);
                return None;
            }
        };
        self.pending.insert(id);
        context.metrics.in_flight.set(self.pending.len());
        let (api, timeout, subject) = (api.clone(), self.timeout, message.subject.clone());
        let policy = match &self.target {
            Target::Get { bucket } => {
                let stream = format!("KV_{bucket}");
                return Some(Box::pin(async move {
                    match get(&api, &stream, &subject).await {
                        Ok(outcome) => (id, outcome, None),
                        Err(error) => {
                            let reason = format!("cannot get {subject}: {error}");
                            (id, api_error_outcome(&error), Some(reason))
                        }
                    }
                }));
            }
            Target::Request(policy) => *policy,
            Target::Subject | Target::Stream { .. } | Target::Put { .. } => ReplyPolicy::First,
        };
        Some(Box::pin(async move {
            match request::send_request(&api.client, message, policy, timeout, deadline).await {
                Ok(outcome) => (id, outcome, None),
                Err(error) => {
                    let reason = format!("request to subject {subject} failed: {error}");
                    (id, request_error_outcome(error), Some(reason))
                }
            }
        }))
    }

    fn finish_request(
        &mut self,
        (id, outcome, reason): RequestResult,
        context: &ConnectionContext,
    ) {
        self.pending.remove(&id);
        context.metrics.in_flight.set(self.pending.len());
        match reason {
            Some(reason) => self.sink.fail(id, outcome, reason),
            None => self.sink.complete([(id, outcome)]),
        }
    }
}

/// Gets the value of a key with its revision. A missing or deleted key yields `UnknownEndpoint`,
/// not an empty value.
async fn get(api: &JetStreamApi, stream: &str, key: &Subject) -> Result<Outcome, ApiError> {
    let is_deleted = |value: &StoredMessage| {
        let headers = value.headers.as_ref();
        headers.is_ok_and(|headers| headers.get("KV-Operation").is_some())
    };
    let value = last_message(api, stream, key).await?;
    let Some(value) = value.filter(|value| !is_deleted(value)) else {
        return Ok(Outcome::Refused(Refusal::UnknownEndpoint));
    };
    let mut reply = Reply {
        payload: value.payload,
        ..Reply::default()
    };
    // The first header always fits.
    let _: Result<(), _> = reply.headers.push(REVISION, value.revision.to_string());
    Ok(Outcome::Reply(Box::new(reply)))
}

fn api_error_outcome(error: &ApiError) -> Outcome {
    match error {
        ApiError::Request(RequestError::NoResponders) => Outcome::Refused(Refusal::UnknownEndpoint),
        ApiError::Request(error) => request_error_outcome(*error),
        ApiError::Malformed => Outcome::Indeterminate,
        ApiError::Server { .. } if error.is(code::NO_STREAM) => {
            Outcome::Refused(Refusal::UnknownEndpoint)
        }
        ApiError::Server { description, .. } => {
            Outcome::Refused(Refusal::LimitExceeded(Some(description.to_string())))
        }
    }
}

impl ConnectionHandler for Requester {
    type Connection = LibraryConnection;

    async fn serve(
        &mut self,
        mut connection: LibraryConnection,
        context: &ConnectionContext,
    ) -> Disconnect {
        into_disconnect(self.run(&mut connection, context).await)
    }

    fn set_state(&self, state: ConnectionState) {
        self.sink.set_state(state);
    }

    fn disconnected(&mut self, _: &Disconnect, context: &ConnectionContext) {
        context.metrics.in_flight.set(0);
        self.sink
            .complete(self.pending.drain().map(|id| (id, Outcome::Indeterminate)));
    }
}
