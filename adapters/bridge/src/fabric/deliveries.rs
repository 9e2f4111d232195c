//! The egress half: a bounded queue of deliveries, each with one answer.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::envelope::Envelope;
use crate::outcome::Outcome;

/// A queue of at most `bound` deliveries (at least 1) between the fabric and one adapter.
///
/// When full, [`DeliverySender::send`] waits. Its bytes are bounded by `bound` times the route's largest message, and by
/// what the route in front of it lets in at once.
#[must_use]
pub fn deliveries(bound: usize) -> (DeliverySender, Deliveries) {
    let (sender, receiver) = mpsc::channel(bound.max(1));
    (DeliverySender { sender }, Deliveries { receiver })
}

/// What one egress route delivers.
///
/// Dropping it settles everything still queued as `Indeterminate`: nothing of it was tried, but the fabric must not
/// take the end of an adapter for a refusal.
#[derive(Debug)]
pub struct Deliveries {
    receiver: mpsc::Receiver<Delivery>,
}

impl Deliveries {
    /// The next delivery; `None` when the fabric ended the route.
    ///
    /// # Cancel safety
    /// Safe: a delivery is either returned or still queued.
    pub async fn next(&mut self) -> Option<Delivery> {
        self.receiver.recv().await.map(Delivery::taken)
    }

    /// Takes what is queued now, without waiting.
    pub fn try_next(&mut self) -> Option<Delivery> {
        self.receiver.try_recv().ok().map(Delivery::taken)
    }

    /// Refuses further deliveries; those queued can still be taken. For a drain.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// How many wait now.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.receiver.len()
    }
}

impl Stream for Deliveries {
    type Item = Delivery;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Delivery>> {
        let next = self.receiver.poll_recv(cx);
        next.map(|next| next.map(Delivery::taken))
    }
}

/// One message toward the foreign side, to be settled once. Dropping it settles `Indeterminate`.
#[derive(Debug)]
#[must_use = "dropping a delivery settles it as indeterminate"]
pub struct Delivery {
    /// The message.
    pub envelope: Envelope,
    settle: Settle,
    /// Told when the adapter takes it off the queue; dropped when nobody does any more.
    queued: Option<oneshot::Sender<()>>,
}

impl Delivery {
    fn new(envelope: Envelope, wants_reply: bool, deadline: Option<Instant>) -> (Self, Settled) {
        let (answer, settled) = oneshot::channel();
        let (queued, taken) = oneshot::channel();
        let settle = Settle {
            answer,
            wants_reply,
            deadline,
        };
        let delivery = Self {
            envelope,
            settle,
            queued: Some(queued),
        };
        let settled = Settled {
            answer: settled,
            taken,
        };
        (delivery, settled)
    }

    /// Tells the fabric that it left the queue.
    fn taken(mut self) -> Self {
        if let Some(queued) = self.queued.take() {
            let _: Result<(), ()> = queued.send(()); // nobody asks
        }
        self
    }

    /// True when a requester waits for [`Outcome::Reply`].
    #[must_use]
    pub const fn wants_reply(&self) -> bool {
        self.settle.wants_reply
    }

    /// After this nobody waits for the answer.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.settle.deadline
    }

    /// Says what became of it. Whoever waited may be gone; that is no error.
    pub fn settle(self, outcome: Outcome) {
        self.settle.settle(outcome);
    }

    /// Splits message and answer, so that the message can move on without a copy.
    pub fn into_parts(self) -> (Envelope, Settle) {
        (self.envelope, self.settle)
    }
}

/// The answer of a delivery whose message went elsewhere. Dropping it settles `Indeterminate`.
#[derive(Debug)]
#[must_use = "dropping this handle settles the delivery as indeterminate"]
pub struct Settle {
    answer: oneshot::Sender<Outcome>,
    wants_reply: bool,
    deadline: Option<Instant>,
}

impl Settle {
    /// Says what became of the message.
    pub fn settle(self, outcome: Outcome) {
        let _: Result<(), Outcome> = self.answer.send(outcome); // the waiting side is gone: it counted that itself
    }

    /// True when a requester waits for [`Outcome::Reply`].
    #[must_use]
    pub const fn wants_reply(&self) -> bool {
        self.wants_reply
    }

    /// After this nobody waits for the answer.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// True when nobody waits any more: the message came to its end elsewhere, and sending it now would only double it.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.answer.is_closed()
    }
}

/// The fabric's end of a route's deliveries.
#[derive(Debug, Clone)]
pub struct DeliverySender {
    sender: mpsc::Sender<Delivery>,
}

impl DeliverySender {
    /// Queues a message, waiting for room, and gives the future of its outcome.
    ///
    /// # Errors
    /// [`Closed`] with the message when the adapter ended.
    ///
    /// # Cancel safety
    /// Dropped before it is done, the message is not queued and gone.
    pub async fn send(
        &self,
        envelope: Envelope,
        wants_reply: bool,
        deadline: Option<Instant>,
    ) -> Result<Settled, Closed> {
        match self.reserve().await {
            Some(queue) => Ok(queue(envelope, wants_reply, deadline)),
            None => Err(Closed::new(envelope)),
        }
    }

    /// Waits for room, and gives what queues one message there as [`send`](Self::send) does; `None` when the adapter ended. Who waits
    /// here need not hold the message meanwhile.
    ///
    /// # Cancel safety
    /// Dropped, it loses its place in line.
    pub async fn reserve(&self) -> Option<impl FnOnce(Envelope, bool, Option<Instant>) -> Settled> {
        let slot = self.sender.reserve().await.ok()?;
        Some(move |envelope, wants_reply, deadline| {
            let (delivery, settled) = Delivery::new(envelope, wants_reply, deadline);
            slot.send(delivery);
            settled
        })
    }

    /// Queues a message if there is room now.
    ///
    /// # Errors
    /// [`TrySendError`] with the message.
    pub fn try_send(
        &self,
        envelope: Envelope,
        wants_reply: bool,
        deadline: Option<Instant>,
    ) -> Result<Settled, TrySendError> {
        let slot = match self.sender.try_reserve() {
            Ok(slot) => slot,
            Err(mpsc::error::TrySendError::Full(())) => {
                return Err(TrySendError::Full(Box::new(envelope)));
            }
            Err(mpsc::error::TrySendError::Closed(())) => {
                return Err(TrySendError::Closed(Closed::new(envelope)));
            }
        };
        let (delivery, settled) = Delivery::new(envelope, wants_reply, deadline);
        slot.send(delivery);
        Ok(settled)
    }

    /// Resolves when the adapter ended.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }

    /// How many more messages fit now.
    #[must_use]
    pub fn room(&self) -> usize {
        self.sender.capacity()
    }
}

/// The outcome of a queued delivery; `Indeterminate` when it was dropped unsettled.
#[derive(Debug)]
#[must_use = "the outcome determines whether the source may be acknowledged"]
pub struct Settled {
    answer: oneshot::Receiver<Outcome>,
    taken: oneshot::Receiver<()>,
}

impl Settled {
    /// Waits until the adapter takes the delivery off its queue: one that takes nothing for now leaves everything there. False when
    /// it ended without having taken it: nobody has the message. Asked once; the outcome is still to come.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn taken(&mut self) -> bool {
        (&mut self.taken).await.is_ok()
    }
}

impl Future for Settled {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        Pin::new(&mut self.answer)
            .poll(cx)
            .map(|answer| answer.unwrap_or(Outcome::Indeterminate))
    }
}

/// The adapter ended; the message comes back.
#[derive(Debug, thiserror::Error)]
#[error("the adapter has stopped accepting deliveries")]
pub struct Closed {
    /// The message that was not queued.
    pub envelope: Box<Envelope>,
}

impl Closed {
    fn new(envelope: Envelope) -> Self {
        Self {
            envelope: Box::new(envelope),
        }
    }
}

/// A message that was not queued.
#[derive(Debug, thiserror::Error)]
pub enum TrySendError {
    /// No room for one more message.
    #[error("the delivery queue is full")]
    Full(Box<Envelope>),
    /// The adapter ended.
    #[error(transparent)]
    Closed(#[from] Closed),
}
