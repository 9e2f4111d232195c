//! Sends a route's requests to responders, or answers them from a bucket.

mod ask;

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

use super::BrokerSink;
use super::encode::Encoder;
use crate::bridge::ended;
use crate::bridge::headers::REVISION;
use crate::bridge::settle::of_unsent;
use crate::client::{
    Api, ApiError, Broker, Heard, Notice, Outgoing, Role, Seat, Unsent, Value, Wire, code,
    last_value, reason,
};
use crate::codec::Subject;
use crate::config::{Answers, Target};

/// The outcome of a request, with the reason if it failed.
type Finished = (DeliveryId, Outcome, Option<String>);

/// The sink of a route whose messages are answered.
pub(crate) struct Requester {
    sink: SinkHandle,
    encoder: Encoder,
    target: Target,
    timeout: Option<Duration>,
    domain: Option<Box<str>>,
    pending: HashSet<DeliveryId>,
    max_pending: usize,
}

impl Requester {
    pub(super) fn new(broker: &Broker, config: &BrokerSink, sink: SinkHandle) -> Self {
        Self {
            sink,
            encoder: Encoder::new(&broker.nats.inbox_prefix, config),
            target: config.to.clone(),
            timeout: config.route.timeout,
            domain: broker.nats.jetstream_domain.as_deref().map(Box::from),
            pending: HashSet::new(),
            max_pending: config.max_pending,
        }
    }

    async fn run(&mut self, wire: &mut Wire, seat: &Seat) -> Result<Infallible, Disconnect> {
        if !wire.facts.inbox {
            return Err(reason::NO_INBOX);
        }
        let line = wire.line.clone();
        let api = Api::new(line.clone(), self.domain.as_deref());
        self.set_state(ConnectionState::Connected);
        let mut requests = FuturesUnordered::new();
        // Set when the sink takes no more requests, and waits for replies until the deadline.
        let mut leaving: Option<(Disconnect, Instant)> = None;
        let mut batch = Vec::new();
        loop {
            if leaving.is_none() && line.is_worn() {
                let within = self.timeout.unwrap_or_else(|| line.answer_timeout());
                leaving = Some((reason::WORN, Instant::now() + within));
            }
            let is_over = |(_, until): &mut (Disconnect, Instant)| {
                requests.is_empty() || *until <= Instant::now()
            };
            if let Some((end, _)) = leaving.take_if(is_over) {
                if !requests.is_empty() {
                    info!(
                        remaining = requests.len(),
                        "drain timed out with messages awaiting a reply"
                    );
                }
                return Err(end);
            }
            let until = leaving.as_ref().map(|(_, until)| *until);
            let room = self.max_pending.saturating_sub(requests.len());
            tokio::select! {
                () = seat.stop.cancelled(), if leaving.is_none() => {
                    leaving = Some((Disconnect::SHUTDOWN, Instant::now() + seat.drain));
                }
                heard = wire.watch.next() => match seat.judge(&line, heard) {
                    Ok(Heard::Notice(Notice::MayNotSubscribe { subject, .. }))
                        if line.is_inbox(&subject) => return Err(reason::NO_INBOX),
                    Ok(_) => {}
                    Err(end) if end.kind == DisconnectKind::LameDuck && leaving.is_none() => {
                        leaving = Some((end, Instant::now() + line.answer_timeout()));
                    }
                    Err(end) => return Err(end),
                },
                Some(finished) = requests.next(), if !requests.is_empty() => {
                    self.finish(finished, seat);
                    while let Some(finished) = requests.next().now_or_never().flatten() {
                        self.finish(finished, seat);
                    }
                }
                taken = self.sink.recv_many(&mut batch, room), if leaving.is_none() => {
                    for delivery in batch.drain(..) {
                        requests.extend(self.start(&delivery, &api, seat));
                    }
                    if taken.is_none() {
                        leaving = Some((Disconnect::SHUTDOWN, Instant::now() + seat.drain));
                    }
                }
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
            }
        }
    }

    /// Starts a request. Returns `None` if it was rejected instead.
    fn start(
        &mut self,
        delivery: &Delivery,
        api: &Api,
        seat: &Seat,
    ) -> Option<BoxFuture<'static, Finished>> {
        let (id, deadline) = (delivery.id, delivery.deadline);
        let message = match self.encoder.encode(&delivery.envelope) {
            Ok((subject, headers)) => Outgoing {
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
        seat.metrics.in_flight.set(self.pending.len());
        let (api, timeout, subject) = (api.clone(), self.timeout, message.subject.clone());
        let answers = match &self.target {
            Target::Get { bucket } => {
                let stream = format!("KV_{bucket}");
                return Some(Box::pin(async move {
                    match get(&api, &stream, &subject).await {
                        Ok(outcome) => (id, outcome, None),
                        Err(error) => {
                            let reason = format!("cannot get {subject}: {error}");
                            (id, of_api_error(&error), Some(reason))
                        }
                    }
                }));
            }
            Target::Ask(answers) => *answers,
            Target::Subject | Target::Stream { .. } | Target::Put { .. } => Answers::First,
        };
        Some(Box::pin(async move {
            match ask::ask(&api.line, message, answers, timeout, deadline).await {
                Ok(outcome) => (id, outcome, None),
                Err(error) => {
                    let reason = format!("request to subject {subject} failed: {error}");
                    (id, of_unsent(error), Some(reason))
                }
            }
        }))
    }

    fn finish(&mut self, (id, outcome, reason): Finished, seat: &Seat) {
        self.pending.remove(&id);
        seat.metrics.in_flight.set(self.pending.len());
        match reason {
            Some(reason) => self.sink.fail(id, outcome, reason),
            None => self.sink.complete([(id, outcome)]),
        }
    }
}

/// Gets the value of a key with its revision. A missing or deleted key is not an empty value.
async fn get(api: &Api, stream: &str, key: &Subject) -> Result<Outcome, ApiError> {
    let is_deleted = |value: &Value| {
        let headers = value.headers.as_ref();
        headers.is_ok_and(|headers| headers.get("KV-Operation").is_some())
    };
    let value = last_value(api, stream, key).await?;
    let Some(value) = value.filter(|value| !is_deleted(value)) else {
        return Ok(Outcome::Refused(Refusal::UnknownEndpoint));
    };
    let mut reply = Reply {
        payload: value.payload,
        ..Reply::default()
    };
    let _: Result<(), _> = reply.meta.push(REVISION, value.revision.to_string()); // the first one fits
    Ok(Outcome::Reply(Box::new(reply)))
}

fn of_api_error(error: &ApiError) -> Outcome {
    match error {
        ApiError::Unsent(Unsent::NoResponders) => Outcome::Refused(Refusal::UnknownEndpoint),
        ApiError::Unsent(unsent) => of_unsent(*unsent),
        ApiError::Malformed => Outcome::Indeterminate,
        ApiError::Refused { .. } if error.is(code::NO_STREAM) => {
            Outcome::Refused(Refusal::UnknownEndpoint)
        }
        ApiError::Refused { description, .. } => {
            Outcome::Refused(Refusal::LimitExceeded(Some(description.to_string())))
        }
    }
}

impl Role for Requester {
    type Connection = Wire;

    async fn serve(&mut self, mut wire: Wire, seat: &Seat) -> Disconnect {
        ended(self.run(&mut wire, seat).await)
    }

    fn set_state(&self, state: ConnectionState) {
        self.sink.set_state(state);
    }

    fn disconnected(&mut self, _: &Disconnect, seat: &Seat) {
        seat.metrics.in_flight.set(0);
        self.sink
            .complete(self.pending.drain().map(|id| (id, Outcome::Indeterminate)));
    }
}
