//! Matches the replies of AMQP 0-9-1 responders to the requests that a sink published.

use std::task::{Context, Poll};

use weida_engine::sink::{PendingReplies, RequestId};
use weida_engine::{Outcome, Refusal, RequestFailure};

use super::headers::DIRECT_REPLY_TO;
use super::headers::to_reply;
use crate::amqp091::{
    Channel, ChannelDelivery, ClientError, ConsumeOptions, Consumer, Properties, Queue,
    ReceivedMessage, ReplyMode, Topology,
};
use crate::text::{correlation_id, request_id};
use crate::topic::{ERROR, ERROR_PROPERTY, outcome_of_error};

/// The reply consumer of one channel.
#[derive(Debug)]
pub(super) struct ReplyConsumer {
    consumer: Consumer,
    /// The `reply-to` address that is set on requests.
    address: Box<str>,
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
        Ok(Some(Self { consumer, address }))
    }

    /// Gives a request the reply address and an unguessable correlation ID.
    pub(super) fn address(&self, properties: &mut Properties) -> RequestId {
        let id = rand::random();
        properties.reply_to = Some(self.address.clone());
        properties.correlation_id = Some(correlation_id(id));
        id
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
}

/// Completes the request that `reply` belongs to. Returns `false` if none is waiting.
pub(super) fn complete_request(
    pending: &mut PendingReplies<()>,
    reply: ReceivedMessage,
    max_bytes: usize,
) -> bool {
    let correlation_id = reply.properties.correlation_id.as_deref();
    let id = correlation_id.and_then(request_id);
    let Some(request) = id.and_then(|id| pending.remove(id)) else {
        return false;
    };
    request.complete(outcome(reply, max_bytes));
    true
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
