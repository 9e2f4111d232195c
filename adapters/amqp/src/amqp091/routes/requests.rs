//! Matches the replies of AMQP 0-9-1 responders to the requests that a sink published.

use std::collections::HashMap;
use std::task::{Context, Poll};

use weida_engine::{Completer, DeliveryId, Outcome, Refusal, RequestFailure};

use super::headers::DIRECT_REPLY_TO;
use super::headers::to_reply;
use crate::amqp091::{
    Channel, ChannelDelivery, ClientError, ConsumeOptions, Consumer, Properties, Queue,
    ReceivedMessage, ReplyMode, Topology,
};
use crate::text::random_id;
use crate::topic::{ERROR, ERROR_PROPERTY, outcome_of_error};

/// The smallest number of pending requests at which the timed-out ones are removed.
const MIN_PRUNE_AT: usize = 64;

/// The reply consumer of one channel, and the requests that wait for it.
#[derive(Debug)]
pub(super) struct ReplyConsumer {
    consumer: Consumer,
    /// The `reply-to` address that is set on requests.
    address: Box<str>,
    /// Requests by correlation ID: at most twice as many as the route's `max_pending_replies`.
    pending: HashMap<Box<str>, DeliveryId>,
    prune_at: usize,
}

impl ReplyConsumer {
    /// Starts to consume the reply address. Returns `None` if the route expects no replies.
    pub(super) async fn open(
        channel: &Channel,
        mode: ReplyMode,
    ) -> Result<Option<Self>, ClientError> {
        let address: Box<str> = match mode {
            ReplyMode::None => return Ok(None),
            ReplyMode::Direct => DIRECT_REPLY_TO.into(),
            ReplyMode::Exclusive => {
                let queue = Queue::temporary();
                let topology = Topology::Declare(crate::amqp091::Declarations {
                    queues: vec![queue],
                    ..crate::amqp091::Declarations::default()
                });
                topology.prepare_queue(channel, "").await?
            }
        };
        let options = ConsumeOptions {
            // Direct reply-to requires `no_ack`, and a redelivered reply would have no requester.
            no_ack: true,
            exclusive: !matches!(mode, ReplyMode::Direct),
            ..ConsumeOptions::default()
        };
        let consumer = channel.consume(&address, options).await?;
        Ok(Some(Self {
            consumer,
            address,
            pending: HashMap::new(),
            prune_at: MIN_PRUNE_AT,
        }))
    }

    /// Sets the reply address of a request and returns its new correlation ID.
    pub(super) fn register(
        &mut self,
        id: DeliveryId,
        properties: &mut Properties,
        route: &Completer,
    ) -> Box<str> {
        if self.pending.len() >= self.prune_at {
            self.prune_at = MIN_PRUNE_AT.max(2 * self.prune(route));
        }
        let correlation_id = random_id();
        properties.reply_to = Some(self.address.clone());
        properties.correlation_id = Some(correlation_id.clone());
        self.pending.insert(correlation_id.clone(), id);
        correlation_id
    }

    /// Removes the requests that the route has timed out. Returns how many remain.
    pub(super) fn prune(&mut self, route: &Completer) -> usize {
        self.pending.retain(|_, id| route.is_pending(*id));
        self.pending.len()
    }

    /// Polls for the next reply. Fails if the broker has cancelled the consumer.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<ChannelDelivery, ClientError>> {
        self.consumer
            .poll_next(cx)
            .map(|next| next.unwrap_or(Err(ClientError::Lost)))
    }

    /// Matches a reply to its request. The first reply wins.
    pub(super) fn match_reply(
        &mut self,
        reply: ReceivedMessage,
        max_bytes: usize,
    ) -> Option<(DeliveryId, Outcome)> {
        let id = self
            .pending
            .remove(reply.properties.correlation_id.as_deref()?)?;
        Some((id, outcome(reply, max_bytes)))
    }

    /// Removes a request that will get no reply.
    pub(super) fn forget(&mut self, correlation_id: &str) {
        self.pending.remove(correlation_id);
    }

    /// Removes and returns all requests.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = DeliveryId> {
        self.pending.drain().map(|(_, id)| id)
    }
}

fn outcome(reply: ReceivedMessage, max_bytes: usize) -> Outcome {
    if reply.payload.len() > max_bytes {
        return Outcome::Refused(Refusal::TooLarge);
    }
    // Another gateway reports a failed request with this header.
    let error = |name| reply.properties.text_header(name);
    let failure = error(ERROR)
        .or_else(|| error(ERROR_PROPERTY))
        .map(outcome_of_error);
    let has_payload = !reply.payload.is_empty();
    match (to_reply(reply), failure) {
        (_, Some(failure)) if !has_payload => failure,
        (Ok(mut reply), failure) => {
            reply.failure = failure.as_ref().map(RequestFailure::of);
            Outcome::Reply(Box::new(reply))
        }
        (Err(cause), _) => Outcome::Dropped(cause),
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::DropCause;

    use super::*;

    fn reply_message(headers: crate::amqp091::Table, payload: &'static [u8]) -> ReceivedMessage {
        ReceivedMessage {
            exchange: "".into(),
            routing_key: "".into(),
            redelivered: false,
            properties: Properties {
                headers,
                ..Properties::default()
            },
            payload: payload.into(),
        }
    }

    #[test]
    fn error_header_is_not_a_reply() {
        let outcome_for =
            |error: &str| outcome(reply_message(vec![(ERROR.into(), error.into())], b""), 10);
        assert_eq!(outcome_for("rejected"), Outcome::Refused(Refusal::Rejected));
        assert_eq!(
            outcome_for("unknown-endpoint"),
            Outcome::Dropped(DropCause::NoSubscriber)
        );
        assert_eq!(outcome_for("no-reply"), Outcome::Indeterminate);
        let long = outcome(reply_message(Vec::new(), b"12345678901"), 10);
        assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
        let Outcome::Reply(reply) = outcome(reply_message(Vec::new(), b"4.2"), 10) else {
            panic!("expected a reply");
        };
        assert_eq!(&*reply.payload, b"4.2");
    }
}
