//! Requests of weida peers to 0-9-1 responders, and the answers that come back. [amqp 7]

use std::collections::HashMap;
use std::task::{Context, Poll};

use weida_bridge::{Completer, DeliveryId, Outcome, Refusal};

use super::properties::to_reply;
use crate::amqp091::{
    Channel, Consume, Consumer, Delivered, Fault, Properties, Queue, Received, ReplyMode, Topology,
    Value,
};
use crate::bridge::names::{ERROR, outcome_of_error};
use crate::bridge::text::unguessable;

/// RabbitMQ's name for "back to this channel": no queue is made for it.
const DIRECT: &str = "amq.rabbitmq.reply-to";

/// The smallest number of pending requests at which the timed-out ones are removed.
const MIN_PRUNE_AT: usize = 64;

/// The reply consumer of one channel, and the requests that wait for it.
#[derive(Debug)]
pub(super) struct Replies {
    consumer: Consumer,
    /// The `reply-to` of requests.
    address: Box<str>,
    /// Requests by correlation ID: at most twice as many as the route's `max_pending_replies`.
    pending: HashMap<Box<str>, DeliveryId>,
    prune_at: usize,
}

impl Replies {
    /// Reads the address of answers; `None` for a route whose requests have none.
    pub(super) async fn open(channel: &Channel, via: &ReplyMode) -> Result<Option<Self>, Fault> {
        let address: Box<str> = match via {
            ReplyMode::None => return Ok(None),
            ReplyMode::Direct => DIRECT.into(),
            ReplyMode::Queue(name) => name.clone(),
            ReplyMode::Exclusive => {
                let queue = Queue::of_connection();
                let topology = Topology::Declare(crate::amqp091::Declared {
                    queues: vec![queue],
                    ..crate::amqp091::Declared::default()
                });
                topology.prepare_queue(channel, "").await?
            }
        };
        let how = Consume {
            // The broker refuses anything else for its direct address, and an answer that we lose has no second reader.
            no_ack: true,
            exclusive: !matches!(via, ReplyMode::Direct),
            ..Consume::default()
        };
        let consumer = channel.consume(&address, how).await?;
        Ok(Some(Self {
            consumer,
            address,
            pending: HashMap::new(),
            prune_at: MIN_PRUNE_AT,
        }))
    }

    /// Sets the reply address of a request and returns its new correlation ID.
    pub(super) fn expect(
        &mut self,
        id: DeliveryId,
        properties: &mut Properties,
        route: &Completer,
    ) -> Box<str> {
        if self.pending.len() >= self.prune_at {
            self.prune_at = MIN_PRUNE_AT.max(2 * self.prune(route));
        }
        let correlation_id = unguessable();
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
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Delivered, Fault>> {
        self.consumer
            .poll_next(cx)
            .map(|next| next.unwrap_or(Err(Fault::Lost)))
    }

    /// Matches a reply to its request. The first reply wins.
    pub(super) fn take(
        &mut self,
        reply: Received,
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

fn outcome(answer: Received, max_bytes: usize) -> Outcome {
    if answer.payload.len() > max_bytes {
        return Outcome::Refused(Refusal::TooLarge);
    }
    // Another gateway says so that it has no answer.
    if let Some(Value::Text(word)) = answer.properties.header(ERROR) {
        return outcome_of_error(word);
    }
    Outcome::Reply(Box::new(to_reply(answer)))
}

#[cfg(test)]
mod tests {
    use weida_bridge::DropCause;

    use super::*;

    fn answer(headers: crate::amqp091::Table, payload: &'static [u8]) -> Received {
        Received {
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

    /// The words of another gateway are no answers. [reconciled R6]
    #[test]
    fn reconciled_r6_an_error_word_is_no_reply() {
        let word = |word: &str| outcome(answer(vec![(ERROR.into(), word.into())], b""), 10);
        assert_eq!(word("rejected"), Outcome::Refused(Refusal::Rejected));
        assert_eq!(
            word("unknown-endpoint"),
            Outcome::Dropped(DropCause::NoSubscriber)
        );
        assert_eq!(word("no-reply"), Outcome::Indeterminate);
        let long = outcome(answer(Vec::new(), b"12345678901"), 10);
        assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
        let Outcome::Reply(reply) = outcome(answer(Vec::new(), b"4.2"), 10) else {
            panic!("expected a reply");
        };
        assert_eq!(&*reply.payload, b"4.2");
    }
}
