//! Tracks the messages of a publishing sink, from when the route passes them to the sink until
//! their outcome is reported to the route.

use std::collections::VecDeque;

use tokio::time::Instant;
use weida_engine::{
    AckOn, Delivery, DeliveryId, DropCause, Level, MessageId, Outcome, Reason, Refusal, Reply,
    Route, SinkHandle,
};
use weida_net::{Disconnect, DisconnectKind};

use super::SinkSettings;
use super::encode::MessageEncoder;
use super::resends::Resends;
use crate::client::{Broker, Connection};
use crate::codec::{PublishRef, Subject};
use crate::config::Target;
use crate::metrics::BrokerMetrics;

/// A message that was written to the connection and is not confirmed.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) id: DeliveryId,
    pub(super) key: u64,
    pub(super) message_id: MessageId,
    pub(super) subject: Subject,
    /// Matches the message to the `PONG` or reply that confirms it. Tokens never decrease.
    pub(super) token: u64,
    /// Estimated size of the message in a stream, in bytes.
    pub(super) stored_size: u64,
    /// A conditional write to a bucket, which is compared again if its key has changed.
    pub(super) conditional: Option<Box<Delivery>>,
    /// Whether the message may be resent after a timeout, at the risk of a duplicate.
    may_resend: bool,
}

/// The unsent and unconfirmed messages of one route.
pub(super) struct Outbox {
    pub(super) sink: SinkHandle,
    pub(super) encoder: MessageEncoder,
    pub(super) unsent: VecDeque<Delivery>,
    pub(super) in_flight: VecDeque<InFlight>,
    /// Delivered messages that have not been reported yet.
    pub(super) delivered: Vec<DeliveryId>,
    /// `None` unless the destination is a stream that discards duplicates.
    pub(super) resends: Option<Resends>,
    /// The outcome to report for a successfully delivered message.
    success: Outcome,
    route: Route,
}

impl Outbox {
    pub(super) fn new(broker: &Broker, config: &SinkSettings, sink: SinkHandle) -> Self {
        let route = &config.route;
        let mut success = match config.to {
            Target::Subject if route.ack_on == AckOn::Sent => Outcome::Published {
                copies: 1,
                dropped: 0,
            },
            Target::Subject => Outcome::Receipt,
            _ if broker.nats.sync_always => Outcome::Stored,
            _ => Outcome::Accepted,
        };
        if route.is_request {
            // The requester gets an empty reply with the level that its message reached.
            let achieved = success.reached().filter(|level| *level > Level::Sent);
            success = Outcome::Reply(Box::new(Reply {
                achieved,
                ..Reply::default()
            }));
        }
        Self {
            sink,
            encoder: MessageEncoder::new(&broker.nats, config),
            unsent: VecDeque::new(),
            in_flight: VecDeque::new(),
            delivered: Vec::new(),
            resends: matches!(config.to, Target::Stream { dedup: true, .. }).then(Resends::default),
            success,
            route: route.clone(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.unsent.len() + self.in_flight.len()
    }

    /// Writes a message to the connection, with `INBOX.TOKEN` as its reply subject if there is an
    /// inbox. Returns `None` if the message was rejected instead.
    pub(super) fn write(
        &mut self,
        connection: &mut Connection,
        delivery: &Delivery,
        inbox: Option<&Subject>,
        token: u64,
    ) -> Option<InFlight> {
        if self.sink.end_if_unwanted(delivery) {
            return None;
        }
        let envelope = &*delivery.envelope;
        let resends = self.resends.as_ref();
        let salt = resends.and_then(|resends| resends.salt(delivery.key, envelope.id));
        let (subject, headers) = match self.encoder.encode_copy(envelope, salt) {
            Ok(encoded) => encoded,
            Err((outcome, reason)) => {
                self.sink.fail(delivery.id, outcome, reason);
                return None;
            }
        };
        let publish = PublishRef {
            subject: &subject,
            reply: inbox.map(|inbox| (inbox, token)),
            headers,
            payload: &envelope.payload,
        };
        if connection.publish(publish).is_err() {
            let size = publish.size();
            let limit = connection.max_payload;
            let reason = format!(
                "the message for subject {subject} has {size} bytes with its headers; the \
                 server's max_payload is {limit}"
            );
            self.sink
                .fail(delivery.id, Outcome::Refused(Refusal::TooLarge), reason);
            return None;
        }
        Some(InFlight {
            id: delivery.id,
            key: delivery.key,
            message_id: envelope.id,
            subject,
            token,
            stored_size: stored_size(delivery),
            conditional: None,
            may_resend: self.route.may_resend(envelope),
        })
    }

    /// Rejects the oldest message to `subject`. The server sends one error for each denied publish.
    /// Returns whether there was such a message.
    pub(super) fn deny(&mut self, subject: &str) -> bool {
        let mut in_flight = self.in_flight.iter();
        let position = in_flight.position(|message| message.subject.as_str() == subject);
        if let Some(message) = position.and_then(|index| self.in_flight.remove(index)) {
            let reason = format!("Permissions Violation for Publish to {subject:?}");
            self.sink.fail(
                message.id,
                Outcome::Dropped(DropCause::NotAuthorized),
                reason,
            );
        }
        position.is_some()
    }

    /// Fails `message` with `outcome`. Unsent messages with the same ordering key are returned to
    /// the route too, so that they do not overtake it.
    pub(super) fn return_to_route(
        &mut self,
        message: &InFlight,
        outcome: Outcome,
        reason: &Reason,
    ) {
        if let Some(resends) = &mut self.resends {
            resends.on_unanswered(message.key, Instant::now());
        }
        self.sink.fail(message.id, outcome, reason.clone());
        let sink = &self.sink;
        self.unsent.retain(|later| {
            if later.key == message.key {
                sink.fail(later.id, Outcome::Unavailable, reason.clone());
            }
            later.key != message.key
        });
    }

    /// Reports the delivered messages to the route.
    pub(super) fn report(&mut self, metrics: &BrokerMetrics) {
        let success = &self.success;
        self.sink
            .complete(self.delivered.drain(..).map(|id| (id, success.clone())));
        metrics.in_flight.set(self.in_flight.len());
    }

    /// Reports an outcome for every remaining message after a disconnect.
    pub(super) fn abandon(&mut self, disconnect: &Disconnect, metrics: &BrokerMetrics) {
        // A message may have caused the disconnect only if the server closed the connection, so
        // only then does the attempt count toward poison message detection.
        let closed_by_server = disconnect.kind == DisconnectKind::Lost;
        if let Some(resends) = &mut self.resends {
            let now = Instant::now();
            for message in &self.in_flight {
                resends.on_unanswered(message.key, now);
            }
        }
        let in_flight = self.in_flight.drain(..).map(|message| {
            if closed_by_server {
                (message.id, Outcome::Indeterminate)
            } else {
                (message.id, message.timeout_outcome())
            }
        });
        let unsent = self
            .unsent
            .drain(..)
            .map(|delivery| (delivery.id, Outcome::Unavailable));
        self.sink.complete(in_flight.chain(unsent));
        self.report(metrics);
    }
}

impl InFlight {
    /// Returns the outcome for a message that the gateway has stopped waiting for.
    pub(super) const fn timeout_outcome(&self) -> Outcome {
        if self.may_resend {
            Outcome::Unavailable
        } else {
            Outcome::Indeterminate
        }
    }
}

/// Estimates the space that a message takes in a stream.
pub(super) fn stored_size(delivery: &Delivery) -> u64 {
    /// Estimated size of the gateway's headers and the server's record framing.
    const OVERHEAD: usize = 384;
    let envelope = &delivery.envelope;
    let content = envelope.payload.len() + envelope.headers.bytes() + envelope.topic.as_str().len();
    (content + OVERHEAD) as u64
}
