//! What a route has under way when another configuration of it is in force: its next attempts go where the new one sends them, so a
//! destination that was wrong is mended by a reload. [gateway 7.4]

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tower_service::Service;
use weida_bridge::{BoxFuture, FabricError, FabricErrorKind, Outcome};

use super::streamed;
use crate::policy::message::Attempt;

type Answer = Result<Outcome, FabricError>;

/// A foot of any kind.
#[derive(Clone)]
pub(super) struct Foot(Arc<dyn Fn(Attempt) -> BoxFuture<'static, Answer> + Send + Sync>);

impl fmt::Debug for Foot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Foot")
    }
}

/// Where the attempts of a route go from the next one on.
pub(super) type Successor = Arc<OnceLock<Foot>>;

/// A foot that may have a successor.
#[derive(Clone, Debug)]
pub(super) struct Relay<F> {
    foot: F,
    successor: Successor,
}

impl<F> Relay<F>
where
    F: Service<
            Attempt,
            Response = Outcome,
            Error = FabricError,
            Future = BoxFuture<'static, Answer>,
        > + Clone
        + Send
        + Sync
        + 'static,
{
    pub(super) fn new(foot: F) -> Self {
        Self {
            foot,
            successor: Successor::default(),
        }
    }

    pub(super) fn successor(&self) -> Successor {
        Arc::clone(&self.successor)
    }

    /// This foot, for those whose successor it is.
    pub(super) fn foot(&self) -> Foot {
        let this = self.clone();
        Foot(Arc::new(move |attempt| {
            Box::pin(this.clone().call(attempt))
        }))
    }
}

impl<F> Service<Attempt> for Relay<F>
where
    F: Service<
            Attempt,
            Response = Outcome,
            Error = FabricError,
            Future = BoxFuture<'static, Answer>,
        >,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Relayed;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        match self.successor.get() {
            // Feet are always ready: what is in the way stands above them.
            Some(_) => Poll::Ready(Ok(())),
            None => self.foot.poll_ready(cx),
        }
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let mut spare = None;
        let going = match (self.successor.get(), attempt.envelope.body.clone()) {
            (Some(next), None) => (next.0)(attempt),
            // The new destination may need whole messages; the source has this one still.
            (Some(_), Some(_)) => Box::pin(std::future::ready(Err(FabricErrorKind::Closed.into()))),
            (None, Some(body)) => Box::pin(streamed::ended(body, self.foot.call(attempt))),
            (None, None) => {
                spare = Some((self.successor.clone(), attempt.clone()));
                self.foot.call(attempt)
            }
        };
        Relayed { going, spare }
    }
}

/// The future of [`Relay`].
#[must_use]
pub(super) struct Relayed {
    going: BoxFuture<'static, Answer>,
    /// For a successor that comes while the attempt is on its way.
    spare: Option<(Successor, Attempt)>,
}

impl Future for Relayed {
    type Output = Answer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let answer = ready!(self.going.as_mut().poll(cx));
        let is_closed = |error: &FabricError| error.kind() == FabricErrorKind::Closed;
        if let Some((successor, attempt)) = self.spare.take()
            && answer.as_ref().is_err_and(is_closed)
            && let Some(next) = successor.get()
        {
            // It waited at a door that a reload has shut: nobody has it.
            self.going = (next.0)(attempt);
            return self.going.as_mut().poll(cx);
        }
        Poll::Ready(answer)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::time::Instant;
    use weida_bridge::fabric::deliveries;
    use weida_bridge::{Envelope, RouteId};
    use weida_core::Topic;

    use super::super::deliver::DeliverFoot;
    use super::*;
    use crate::policy::message::{Mark, Message};

    /// A full queue that its adapter closes for a reload: what waited in front of it goes into the next one.
    #[tokio::test]
    async fn gateway_7_4_what_waits_for_a_queue_goes_to_the_next_one() {
        let relay = |sender| {
            Relay::new(DeliverFoot {
                sender,
                reply_within: None,
            })
        };
        let attempt = || {
            let (now, route) = (Instant::now(), RouteId::new("r"));
            Attempt::first(Message {
                envelope: Envelope::new(route, Topic::default(), Bytes::new(), now),
                mark: Mark::new(now),
            })
        };
        let (sender, mut old) = deliveries(1);
        let mut before = relay(sender);
        let mut queued = tokio_test::task::spawn(before.call(attempt()));
        assert!(queued.poll().is_pending());
        let mut waiting = tokio_test::task::spawn(before.call(attempt()));
        assert!(waiting.poll().is_pending());
        let (sender, mut new) = deliveries(1);
        let set = before.successor().set(relay(sender).foot());
        assert!(set.is_ok());
        old.close();
        assert!(waiting.poll().is_pending());
        new.try_next().unwrap().settle(Outcome::Receipt);
        assert_eq!(waiting.await.unwrap(), Outcome::Receipt);
        old.try_next().unwrap().settle(Outcome::Receipt);
        assert_eq!(queued.await.unwrap(), Outcome::Receipt);
    }
}
