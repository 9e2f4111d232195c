//! Requests of weida peers to 0-9-1 responders, and the answers that come back. [amqp 7]

use tokio::time::Instant;
use weida_bridge::fabric::Settle;
use weida_bridge::{Outcome, Refusal};

use super::properties::to_reply;
use crate::amqp091::{
    BrokerMetrics, Channel, Consume, Consumer, Delivered, Fault, Pending, Properties, Queue,
    Received, ReplyVia, Topology, Value,
};
use crate::bridge::names::ERROR;
use crate::bridge::settle::of_word;
use crate::bridge::text::unguessable;

/// RabbitMQ's name for "back to this channel": no queue is made for it.
const DIRECT: &str = "amq.rabbitmq.reply-to";

/// Where answers come in on one channel, and who waits for them.
#[derive(Debug)]
pub(super) struct Answers {
    consumer: Consumer,
    /// What responders answer to.
    address: Box<str>,
    pub(super) pending: Pending,
}

impl Answers {
    /// Reads the address of answers; `None` for a route whose requests have none.
    pub(super) async fn open(channel: &Channel, via: &ReplyVia) -> Result<Option<Self>, Fault> {
        let address: Box<str> = match via {
            ReplyVia::None => return Ok(None),
            ReplyVia::Direct => DIRECT.into(),
            ReplyVia::Queue(name) => name.clone(),
            ReplyVia::Exclusive => {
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
            exclusive: !matches!(via, ReplyVia::Direct),
            ..Consume::default()
        };
        let consumer = channel.consume(&address, how).await?;
        Ok(Some(Self {
            consumer,
            address,
            pending: Pending::default(),
        }))
    }

    /// Addresses a request and remembers who asks.
    pub(super) fn ask(&mut self, properties: &mut Properties, settle: Settle, until: Instant) {
        let correlation = unguessable();
        properties.reply_to = Some(self.address.clone());
        properties.correlation_id = Some(correlation.clone());
        self.pending.open(correlation, settle, until);
    }

    /// The next message at the address; `None` when the broker ended the reading.
    ///
    /// # Cancel safety
    /// Safe.
    pub(super) async fn next(&mut self) -> Option<Result<Delivered, Fault>> {
        self.consumer.next().await
    }

    /// Gives an answer to whoever asked. The first one wins.
    pub(super) fn take(&mut self, answer: Received, max_bytes: usize, metrics: &BrokerMetrics) {
        let correlation = answer.properties.correlation_id.as_deref();
        match correlation.and_then(|it| self.pending.answered(it)) {
            Some(settle) => settle.settle(outcome(answer, max_bytes)),
            None => metrics.reply_orphan.add(1),
        }
    }

    /// No queue takes the request, or the broker refuses it: nobody will answer.
    pub(super) fn failed(&mut self, correlation: &str, outcome: Outcome) {
        if let Some(settle) = self.pending.answered(correlation) {
            settle.settle(outcome);
        }
    }
}

fn outcome(answer: Received, max_bytes: usize) -> Outcome {
    if answer.payload.len() > max_bytes {
        return Outcome::Refused(Refusal::TooLarge);
    }
    // Another gateway says so that it has no answer.
    if let Some(Value::Text(word)) = answer.properties.header(ERROR) {
        return of_word(word);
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
            panic!("an answer is a reply");
        };
        assert_eq!(&*reply.payload, b"4.2");
    }
}
