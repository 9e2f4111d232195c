//! Reports the results of a forwarded message to its publisher.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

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

/// The combined result of one message on several shards.
#[derive(Debug, Default)]
pub(crate) struct Forwarded(Mutex<ForwardedState>);

#[derive(Debug, Default)]
struct ForwardedState {
    pending: usize,
    result: ForwardResult,
    reply: Option<Box<Publish>>,
    is_congested: bool,
    waker: Option<Waker>,
}

/// One shard's part of a [`Forwarded`]. It reports its result when it is dropped.
#[derive(Debug)]
pub(super) struct ForwardedPart {
    whole: Arc<Forwarded>,
    result: ForwardResult,
}

/// The receiver of a message's result.
#[derive(Debug)]
pub(super) enum Completion {
    Waiter(ForwardedPart),
    Ticket(DeliveryTicket),
}

impl Forwarded {
    /// Returns the result of a publish that its client must send again, before any later one.
    pub(crate) fn withheld() -> Arc<Self> {
        Arc::new(Self(Mutex::new(ForwardedState {
            result: ForwardResult::Unknown,
            is_congested: true,
            ..ForwardedState::default()
        })))
    }

    pub(super) fn add_part(self: &Arc<Self>) -> ForwardedPart {
        self.0.lock().pending += 1;
        ForwardedPart {
            whole: Arc::clone(self),
            result: ForwardResult::Unknown,
        }
    }

    /// Returns whether the publisher should pause until the result is known.
    pub(crate) fn is_congested(&self) -> bool {
        self.0.lock().is_congested
    }

    /// Polls for the results of all shards, or for the first reply to a request.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<(ForwardResult, Option<Box<Publish>>)> {
        let mut state = self.0.lock();
        if state.pending == 0 || state.reply.is_some() {
            return Poll::Ready((state.result, state.reply.take()));
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Waits for [`poll`](Self::poll). This method is cancel safe.
    pub(crate) async fn wait(&self) -> (ForwardResult, Option<Box<Publish>>) {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }
}

impl Drop for ForwardedPart {
    fn drop(&mut self) {
        let mut state = self.whole.0.lock();
        (state.pending, state.result) = (state.pending - 1, state.result.max(self.result));
        if state.pending == 0 || state.reply.is_some() {
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

impl Completion {
    /// Asks a waiting publisher to pause until the result is known.
    pub(super) fn set_congested(&self) {
        if let Self::Waiter(part) = self {
            part.whole.0.lock().is_congested = true;
        }
    }

    pub(super) fn finish(self, result: ForwardResult, reply: Option<Box<Publish>>) {
        match self {
            Self::Waiter(mut part) => {
                part.result = result;
                if reply.is_some() {
                    part.whole.0.lock().reply = reply;
                }
            }
            Self::Ticket(ticket) => ticket.forwarded(result),
        }
    }
}
