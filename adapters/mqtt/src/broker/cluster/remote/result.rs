//! Reports the results of a forwarded message to its publisher.

use std::pin::Pin;
use std::task::{Context, Poll};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::broker::router::DeliveryTicket;
use crate::codec::Publish;

/// The result of a message on another shard. When several are combined, the greatest applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ForwardResult {
    #[default]
    NoSubscriber,
    /// The subscribers rejected it.
    Rejected,
    /// The queues of the subscribers are full.
    Full,
    /// The subscribers left before they acknowledged it.
    Lost,
    /// It was queued for a subscriber that does not acknowledge.
    Sent,
    /// A subscriber has it.
    Delivered,
    /// It is in the shard's store.
    Stored,
    /// The shard has not reported a result, and never will.
    Unknown,
}

/// A result, and the reply if the message is a request.
type Answer = (ForwardResult, Option<Box<Publish>>);

/// A future of the combined result of one message on several shards, or of the first reply.
#[derive(Debug, Default)]
pub(crate) struct Forwarded {
    parts: Vec<oneshot::Receiver<Answer>>,
    result: ForwardResult,
    /// Whether the publisher should pause until the result is known.
    pub(crate) is_congested: bool,
}

/// The receiver of a message's result on one shard. Dropping it reports [`ForwardResult::Unknown`].
#[derive(Debug)]
pub(super) enum Completion {
    Waiter(oneshot::Sender<Answer>),
    Ticket(DeliveryTicket),
}

impl Forwarded {
    pub(super) fn add_part(&mut self, is_congested: bool) -> Completion {
        let (sender, part) = oneshot::channel();
        self.parts.push(part);
        self.is_congested |= is_congested;
        Completion::Waiter(sender)
    }
}

impl Future for Forwarded {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let (Self { parts, result, .. }, mut first_reply) = (self.get_mut(), None);
        parts.retain_mut(|part| {
            let Poll::Ready(answer) = Pin::new(part).poll(cx) else {
                return true;
            };
            let (other, reply) = answer.unwrap_or((ForwardResult::Unknown, None));
            (*result, first_reply) = (other.max(*result), first_reply.take().or(reply));
            false
        });
        match parts.is_empty() || first_reply.is_some() {
            true => Poll::Ready((*result, first_reply)),
            false => Poll::Pending,
        }
    }
}

impl Completion {
    pub(super) fn finish(self, result: ForwardResult, reply: Option<Box<Publish>>) {
        match self {
            // The publisher may have left.
            Self::Waiter(sender) => drop(sender.send((result, reply))),
            Self::Ticket(ticket) => ticket.forwarded(result),
        }
    }
}
