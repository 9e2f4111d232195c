//! Messages of one source in front of its route, and on their way through it. [BR-10]
//!
//! A message waits here until the route's service is ready. How much may wait is up to who puts it in.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tower_service::Service;
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{DropCause, Envelope, Fabric, FabricError, Ledger, Outcome, RouteService};

/// Calls into one route that may be unfinished at once.
const MAX_CALLS: usize = 4096;
/// Outcomes given at once.
const ROUND: usize = 64;

/// The way into one route; `T` is whom the outcome is for.
pub(super) struct Inlet<T> {
    /// Never polled, so that it holds no place in a line.
    door: RouteService,
    /// Asked for room while something waits.
    service: Option<RouteService>,
    ledger: Arc<Ledger>,
    /// The source sends a message again that the route did not take: it is not lost.
    keeps: bool,
    waiting: VecDeque<(Envelope, T)>,
    waiting_bytes: usize,
    calls: FuturesUnordered<Call<T>>,
}

/// What became of one message.
pub(super) type Done<T> = (T, Result<Outcome, FabricError>);

struct Call<T> {
    future: RouteFuture,
    token: Option<T>,
}

impl<T: Unpin> Future for Call<T> {
    type Output = Done<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Done<T>> {
        let result = ready!(self.future.as_mut().poll(cx));
        let token = self.token.take();
        Poll::Ready((token.expect("future polled after completion"), result))
    }
}

impl<T: Unpin> Inlet<T> {
    pub(super) fn new(door: RouteService, ledger: Arc<Ledger>) -> Self {
        Self {
            door,
            service: None,
            ledger,
            keeps: false,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            calls: FuturesUnordered::new(),
        }
    }

    /// For a source that sends again what the route did not take.
    pub(super) fn of_a_keeper(mut self) -> Self {
        self.keeps = true;
        self
    }

    pub(super) fn push(&mut self, envelope: Envelope, token: T) {
        self.waiting_bytes += envelope.payload.len();
        self.waiting.push_back((envelope, token));
    }

    /// Messages that wait for the route.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Their payload bytes.
    pub(super) const fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Everything that has no outcome yet.
    pub(super) fn unfinished(&self) -> usize {
        self.waiting.len() + self.calls.len()
    }

    /// Counts a message that ends in front of the route.
    pub(super) fn lose(&self, payload_bytes: usize, cause: DropCause) {
        self.ledger.lost(payload_bytes, cause);
    }

    /// Hands a message over that cannot go through its route, to where the route keeps what nobody takes. Its outcome comes as that of
    /// the others.
    pub(super) fn bury(&self, fabric: &dyn Fabric, remains: Envelope, cause: DropCause, token: T) {
        let life = self.ledger.born(remains.payload.len()).when_cut(cause);
        let buried = fabric.bury(remains, cause);
        let future = Box::pin(async move {
            let result = buried.await;
            match &result {
                Ok(outcome) => life.end(outcome),
                Err(_) => life.dropped(cause),
            }
            result
        });
        self.calls.push(Call {
            future,
            token: Some(token),
        });
    }

    /// Takes back what waits longest.
    pub(super) fn take_oldest(&mut self) -> Option<(Envelope, T)> {
        let taken = self.waiting.pop_front();
        if let Some((envelope, _)) = &taken {
            self.waiting_bytes -= envelope.payload.len();
        }
        self.leave_the_line();
        taken
    }

    /// Counts everything that waits as lost: the gateway ends, and nobody keeps it.
    pub(super) fn abandon(&mut self) {
        while let Some((envelope, _)) = self.take_oldest() {
            self.lose(envelope.payload.len(), DropCause::Shutdown);
        }
    }

    /// Takes back what waits and is meant.
    pub(super) fn take_back(&mut self, mut meant: impl FnMut(&T) -> bool) -> Option<T> {
        let at = self.waiting.iter().position(|(_, token)| meant(token))?;
        let (envelope, token) = self.waiting.remove(at)?;
        self.waiting_bytes -= envelope.payload.len();
        self.leave_the_line();
        Some(token)
    }

    /// Places of a route are given in turn. One that is kept in line without a message would be given to nobody.
    fn leave_the_line(&mut self) {
        if self.waiting.is_empty() {
            self.service = None;
        }
    }

    /// Moves messages on, and gives the next outcome. `Pending` also when nothing is awaited.
    fn poll_done(&mut self, cx: &mut Context<'_>) -> Poll<Done<T>> {
        loop {
            if let Poll::Ready(Some(done)) = self.calls.poll_next_unpin(cx) {
                return Poll::Ready(done);
            }
            if self.waiting.is_empty() || self.calls.len() >= MAX_CALLS {
                return Poll::Pending;
            }
            let service = self.service.get_or_insert_with(|| self.door.clone());
            let ready = ready!(service.poll_ready(cx));
            let Some((envelope, token)) = self.waiting.pop_front() else {
                return Poll::Pending;
            };
            self.waiting_bytes -= envelope.payload.len();
            let future = match ready {
                Ok(()) => service.call(envelope),
                Err(error) => {
                    if !self.keeps {
                        // It was not taken, so nobody else counts it.
                        self.ledger
                            .lost(envelope.payload.len(), DropCause::Shutdown);
                    }
                    self.service = None;
                    return Poll::Ready((token, Err(error)));
                }
            };
            let mut call = Call {
                future,
                token: Some(token),
            };
            match Pin::new(&mut call).poll(cx) {
                Poll::Ready(done) => return Poll::Ready(done),
                Poll::Pending => self.calls.push(call),
            }
        }
    }

    /// The next outcomes, as many as there are; waits for ever when nothing is awaited.
    ///
    /// Cancel safe.
    pub(super) async fn next_many(&mut self) -> Vec<Done<T>> {
        poll_fn(|cx| {
            let mut many = vec![ready!(self.poll_done(cx))];
            while many.len() < ROUND
                && let Poll::Ready(done) = self.poll_done(cx)
            {
                many.push(done);
            }
            Poll::Ready(many)
        })
        .await
    }
}

/// Nobody has what still waits, unless its source keeps it.
impl<T> Drop for Inlet<T> {
    fn drop(&mut self) {
        if !self.keeps {
            for (envelope, _) in self.waiting.drain(..) {
                self.ledger
                    .lost(envelope.payload.len(), DropCause::Shutdown);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;
    use tokio::time::Instant;
    use weida_bridge::{Fabric, MemoryFabric, RouteId};
    use weida_core::Topic;

    use super::*;

    fn envelope(text: &'static str) -> Envelope {
        let topic = Topic::new("a").unwrap();
        Envelope::new(RouteId::new("r"), topic, Bytes::from(text), Instant::now())
    }

    fn inlet() -> (weida_bridge::memory::IngressProbe, Inlet<u8>) {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("r", Outcome::Receipt);
        let route = RouteId::new("r");
        let service = fabric.ingress(&route).unwrap();
        (probe, Inlet::new(service, fabric.ledger(&route).unwrap()))
    }

    async fn next(inlet: &mut Inlet<u8>) -> Done<u8> {
        let mut one = inlet.next_many().await;
        assert_eq!(one.len(), 1);
        one.remove(0)
    }

    #[tokio::test]
    async fn messages_wait_for_the_route_and_each_has_its_outcome() {
        let (probe, mut inlet) = inlet();
        probe.stall();
        inlet.push(envelope("one"), 1);
        inlet.push(envelope("three"), 2);
        assert!(inlet.next_many().now_or_never().is_none());
        assert_eq!((inlet.waiting(), inlet.waiting_bytes()), (2, 8));
        probe.resume();
        for (number, (token, result)) in (1..).zip(inlet.next_many().await) {
            assert_eq!((token, result.unwrap()), (number, Outcome::Receipt));
        }
        assert_eq!((inlet.unfinished(), inlet.waiting_bytes()), (0, 0));
        assert_eq!(probe.next().await.payload, "one");
    }

    #[tokio::test]
    async fn what_waits_can_be_taken_back_and_what_was_called_cannot() {
        let (probe, mut inlet) = inlet();
        probe.hold();
        inlet.push(envelope("called"), 1);
        assert!(inlet.next_many().now_or_never().is_none());
        probe.stall();
        inlet.push(envelope("waits"), 2);
        assert!(inlet.next_many().now_or_never().is_none());
        assert_eq!(inlet.take_back(|token| *token == 1), None);
        assert_eq!(inlet.take_back(|token| *token == 2), Some(2));
        assert_eq!((inlet.waiting(), inlet.unfinished()), (0, 1));
        probe.close();
        inlet.push(envelope("late"), 3);
        let (token, result) = next(&mut inlet).await;
        assert_eq!((token, result.is_err()), (3, true));
        probe.release_all();
        assert_eq!(next(&mut inlet).await.0, 1);
    }
}
