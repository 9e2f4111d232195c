//! Writes the messages of a publishing sink to its connection.

use tokio::time::Instant;
use weida_engine::sink::{ConnectionEnd, InFlight, Outbox};
use weida_engine::{
    AckOn, Completer, Delivery, DropCause, Level, Outcome, Reason, Refusal, Reply, Route,
};
use weida_net::SinkDriver;

use super::SinkSettings;
use super::encode::MessageEncoder;
use super::resends::Resends;
use crate::client::{Broker, Connection};
use crate::codec::{PublishRef, Subject};
use crate::config::Target;

/// What a publisher remembers about a message that is not confirmed.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) subject: Subject,
    /// Whether it is a conditional write to a bucket, which is compared again if its key has changed.
    pub(super) is_conditional: bool,
}

/// The part of a publisher that subjects, streams and buckets share.
pub(super) struct Writer {
    /// Its tokens match a message to the `PONG` or reply that confirms it.
    pub(super) driver: SinkDriver<Published>,
    pub(super) encoder: MessageEncoder,
    /// `None` unless the destination is a stream that discards duplicates.
    pub(super) resends: Option<Resends>,
    /// The outcome to report for a successfully delivered message.
    success: Outcome,
    route: Route,
}

impl Writer {
    pub(super) fn new(broker: &Broker, config: &SinkSettings, completer: Completer) -> Self {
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
            driver: SinkDriver::new(completer, config.in_flight.clone()),
            encoder: MessageEncoder::new(&broker.nats, config),
            resends: matches!(config.to, Target::Stream { dedup: true, .. }).then(Resends::default),
            success,
            route: route.clone(),
        }
    }

    /// Writes a message to the connection, with `INBOX.TOKEN` as its reply subject if there is an
    /// inbox. Returns `None` if the message was rejected instead.
    pub(super) fn write(
        &mut self,
        connection: &mut Connection,
        delivery: &Delivery,
        inbox: Option<&Subject>,
        token: u64,
    ) -> Option<Published> {
        let envelope = &*delivery.envelope;
        let resends = self.resends.as_ref();
        let salt = resends.and_then(|resends| resends.salt(delivery.key, envelope.id));
        let (subject, headers) = match self.encoder.encode_copy(envelope, salt) {
            Ok(encoded) => encoded,
            Err((outcome, reason)) => {
                self.driver.fail(delivery, outcome, reason);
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
            self.driver
                .fail(delivery, Outcome::Refused(Refusal::TooLarge), reason);
            return None;
        }
        Some(Published {
            subject,
            is_conditional: false,
        })
    }

    /// Records that the destination has a message.
    pub(super) fn delivered(&mut self, delivery: &Delivery) {
        self.driver.complete(delivery, self.success.clone());
    }

    /// Fails a message that the server has not stored in its turn.
    pub(super) fn fail_unanswered(
        &mut self,
        delivery: &Delivery,
        outcome: Outcome,
        reason: Reason,
    ) {
        if let Some(resends) = &mut self.resends {
            resends.on_unanswered(delivery.key, Instant::now());
        }
        self.driver.fail(delivery, outcome, reason);
    }

    /// Stops waiting for a message that the server may have. The connection stays open.
    pub(super) fn give_up(&mut self, delivery: &Delivery, reason: Reason) {
        let outcome = if self.route.may_resend(&delivery.envelope) {
            Outcome::Unavailable
        } else {
            Outcome::Indeterminate
        };
        self.fail_unanswered(delivery, outcome, reason);
    }

    pub(super) fn disconnected(&mut self, end: ConnectionEnd) {
        if let Some(resends) = &mut self.resends {
            let now = Instant::now();
            for message in self.driver.in_flight.iter() {
                resends.on_unanswered(message.delivery.key, now);
            }
        }
        self.driver.disconnected(end);
    }
}

/// Returns the token of a message that the `PONG` to `ping` confirms. `position` is the number of
/// messages in flight before it.
pub(super) const fn ping_token(ping: u64, position: usize) -> u64 {
    const POSITION_BITS: u32 = 20;
    (ping << POSITION_BITS) + position as u64
}

/// Rejects the oldest message to `subject`. The server sends one error for each denied publish.
/// Returns whether there was such a message.
pub(super) fn deny(outbox: &mut Outbox<Published>, subject: &str) -> bool {
    let has_subject = |message: &&InFlight<Published>| message.data.subject.as_str() == subject;
    let token = outbox
        .in_flight
        .iter()
        .find(has_subject)
        .map(|message| message.token);
    let Some(message) = token.and_then(|token| outbox.in_flight.remove(token)) else {
        return false;
    };
    let reason = format!("Permissions Violation for Publish to {subject:?}");
    let outcome = Outcome::Dropped(DropCause::NotAuthorized);
    outbox.fail(&message.delivery, outcome, reason);
    true
}

/// Estimates the space that a message takes in a stream.
pub(super) fn stored_size(delivery: &Delivery) -> u64 {
    /// Estimated size of the gateway's headers and the server's record framing.
    const OVERHEAD: usize = 384;
    let envelope = &delivery.envelope;
    let content = envelope.payload.len() + envelope.headers.bytes() + envelope.topic.as_str().len();
    (content + OVERHEAD) as u64
}
