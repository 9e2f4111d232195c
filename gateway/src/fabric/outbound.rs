//! Foreign to weida: the feet of ingress routes, one per pattern [weida 7.6].
//!
//! A *foot* is the service at the bottom of a route's policy stack: where the message leaves the gateway.
//!
//! | Pattern | Calls | Outcome |
//! | --- | --- | --- |
//! | publish | `publish_with`, on every weida listener | `Fanned`; zero copies: `Dropped(NoSubscriber)` |
//! | push, `sent` | `send_with`: no receipt is waited for | `Fanned` with one copy |
//! | push, `receipt` | `open`, write, `finish`, `settled` | `Receipt` |
//! | push, above | the same with a report ordered, and waited for | the level; `Indeterminate` if it is not reported |
//! | request | `open`, write, `finish`; then the reply | `Reply` |

use std::future::{Ready, ready};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::Instant;
use tower_service::Service;
use tracing::warn;
use weida::{
    Acknowledgement, Delivery, Publisher, Pusher, ReportMode, Requester, StopReason,
    TransferFailure,
};
use weida_bridge::{
    AckOn, BoxFuture, DropCause, FabricError, FabricErrorKind, Level, Outcome, Refusal, Reply,
    RouteId,
};

use super::errors::sort;
use super::extension::{Stamp, describe};
use super::streamed;
use crate::policy::message::{Attempt, Message};
use crate::policy::presence::Presence;
use crate::policy::stats::{Refusing, RouteStats};
use crate::route::report::{heard, wanted};

type Answer = Result<Outcome, FabricError>;

/// Publishes at one path of every weida listener.
#[derive(Clone, Debug)]
pub(super) struct PublishFoot {
    pub(super) publishers: Arc<[Arc<Publisher>]>,
    pub(super) stamp: Arc<Stamp>,
}

impl PublishFoot {
    fn publish(&self, message: Message) -> Outcome {
        let envelope = message.envelope;
        let meta = match self.stamp.meta(&envelope) {
            Ok(meta) => meta,
            Err(cause) => return Outcome::Dropped(cause),
        };
        let (mut copies, mut dropped) = (0, 0);
        for publisher in &*self.publishers {
            match publisher.publish_with(envelope.topic.as_str(), &meta, envelope.payload.clone()) {
                Ok(sent) => {
                    copies += sent.copies;
                    dropped += sent.dropped;
                }
                // Larger than a subscriber's budget or a header: it could never be handed to anybody.
                Err(_over) => return Outcome::Refused(Refusal::TooLarge),
            }
        }
        if copies == 0 && dropped == 0 {
            return Outcome::Dropped(DropCause::NoSubscriber);
        }
        Outcome::Fanned { copies, dropped }
    }
}

impl Service<Message> for PublishFoot {
    type Response = Outcome;
    type Error = FabricError;
    type Future = Ready<Answer>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, message: Message) -> Self::Future {
        ready(Ok(self.publish(message)))
    }
}

/// Pushes to one address.
#[derive(Clone, Debug)]
pub(super) struct PushFoot {
    pub(super) pusher: Arc<Pusher>,
    pub(super) stamp: Arc<Stamp>,
    pub(super) presence: Arc<Presence>,
    pub(super) ack_on: AckOn,
    pub(super) watch: RefusalWatch,
}

/// A push that is written, and what its end is known by.
enum Written {
    Ended(Outcome),
    Receipt(Delivery),
    Report(BoxFuture<'static, Result<Outcome, TransferFailure>>),
}

impl PushFoot {
    async fn push(&self, attempt: &Attempt) -> Answer {
        let visit = self.presence.visit();
        // In a box that goes at once, and that the next message finds in the cache: hundreds wait for their receipts.
        let written = Box::pin(self.write(attempt, visit)).await?;
        let ended = match written {
            Written::Ended(outcome) => return Ok(outcome),
            Written::Receipt(delivery) => delivery.settled().await.map(|()| Outcome::Receipt),
            Written::Report(heard) => heard.await,
        };
        match ended {
            Ok(outcome) => Ok(outcome),
            Err(failure) if failure.is_shutdown() => Err(goodbye(&self.presence, visit, failure)),
            Err(failure) => sort(failure.into_error(), &attempt.mark),
        }
    }

    async fn write(&self, attempt: &Attempt, visit: u64) -> Result<Written, FabricError> {
        let envelope = &attempt.envelope;
        let failed = |error| sort(error, &attempt.mark).map(Written::Ended);
        let mut meta = match self.stamp.meta(envelope) {
            Ok(meta) => meta.with_topic(envelope.topic.as_str()),
            Err(cause) => return Ok(Written::Ended(Outcome::Dropped(cause))),
        };
        if self.ack_on == AckOn::Sent && envelope.body.is_none() {
            let sent = Box::pin(self.pusher.send_with(meta, &envelope.payload));
            return match unless_away(&self.presence, sent).await? {
                Ok(()) => Ok(Written::Ended(Outcome::Fanned {
                    copies: 1,
                    dropped: 0,
                })),
                Err(error) => failed(error),
            };
        }
        let wanted = wanted(self.ack_on);
        if let Some(level) = wanted {
            meta = meta
                .with_report([level.into()])
                .with_report_mode(ReportMode::FinalOnly);
        }
        // Nobody acts on half a message. A destination that reads slowly is waited for, not tried again and again.
        attempt.mark.unsent();
        let mut transfer = match unless_away(&self.presence, pin!(self.pusher.open(meta))).await? {
            Ok(transfer) => transfer,
            Err(error) => return failed(error),
        };
        let (written, payload_bytes) = match &envelope.body {
            None => {
                let written = transfer.write_chunk(envelope.payload.clone()).await;
                (written, envelope.payload.len())
            }
            // Boxed, so that no other message carries room for it.
            Some(body) => match Box::pin(streamed::write(body, &mut transfer, &attempt.mark)).await
            {
                Ok(written) => (written, body.passed_bytes()),
                Err(cause) => return Ok(Written::Ended(Outcome::Dropped(cause))),
            },
        };
        if let Err(error) = written {
            if transfer.stop_reason() == Some(StopReason::ShuttingDown) {
                return Err(goodbye(&self.presence, visit, error));
            }
            return failed(error);
        }
        attempt.mark.sent();
        match (transfer.cursors().zip(wanted), transfer.finish()) {
            (_, Err(error)) => failed(error),
            (None, Ok(delivery)) => Ok(Written::Receipt(delivery)),
            (Some((cursors, level)), Ok(delivery)) => {
                let heard = heard(delivery, cursors, level, payload_bytes as u64);
                Ok(Written::Report(Box::pin(heard)))
            }
        }
    }
}

/// A [`PushFoot`] as a service: the stack above clones it for each message.
#[derive(Clone, Debug)]
pub(super) struct Pushing(pub(super) Arc<PushFoot>);

impl Service<Attempt> for Pushing {
    type Response = Outcome;
    type Error = FabricError;
    type Future = BoxFuture<'static, Answer>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let foot = Arc::clone(&self.0);
        Box::pin(async move {
            let answer = foot.push(&attempt).await;
            foot.watch.look(&answer);
            answer
        })
    }
}

/// Asks one address.
#[derive(Clone, Debug)]
pub(super) struct RequestFoot {
    pub(super) requester: Arc<Requester>,
    pub(super) stamp: Arc<Stamp>,
    pub(super) presence: Arc<Presence>,
    pub(super) max_reply_bytes: usize,
    pub(super) watch: RefusalWatch,
}

impl RequestFoot {
    async fn ask(self, attempt: &Attempt) -> Answer {
        let envelope = &attempt.envelope;
        let meta = match self.stamp.meta(envelope) {
            Ok(meta) => meta.with_topic(envelope.topic.as_str()),
            Err(cause) => return Ok(Outcome::Dropped(cause)),
        };
        let visit = self.presence.visit();
        attempt.mark.unsent();
        let opened = unless_away(&self.presence, Box::pin(self.requester.open(meta))).await?;
        // A replier may answer before it has read everything.
        attempt.mark.sent();
        let (mut transfer, reply) = match opened {
            Ok(exchange) => exchange,
            Err(error) => return sort(error, &attempt.mark),
        };
        let sent = async {
            if let Err(error) = transfer.write_chunk(envelope.payload.clone()).await {
                return Err((error, transfer.stop_reason()));
            }
            // The reply says more than the receipt would.
            transfer.finish().map(drop).map_err(|error| (error, None))
        };
        // A replier may answer, or refuse, before it has read everything: both halves run at once [weida LG-3].
        let (sent, reply) = tokio::join!(sent, reply.answer());
        let mut reply = match (reply, sent) {
            (Ok(reply), _) => reply,
            // One that drains stops the request and abandons the reply half; either may be seen first.
            (Err(failure), Err((_, Some(StopReason::ShuttingDown)))) => {
                return Err(goodbye(&self.presence, visit, failure));
            }
            (Err(failure), _) if failure.is_shutdown() => {
                return Err(goodbye(&self.presence, visit, failure));
            }
            // A connection lost while the request was being written is definite; the wait for its reply is not.
            (Err(failure), Err((error, _)))
                if matches!(failure.error(), weida::Error::Indeterminate) =>
            {
                return sort(error, &attempt.mark);
            }
            (Err(failure), _) => return sort(failure.into_error(), &attempt.mark),
        };
        let achieved = reply.meta().achieved.map(level);
        let peer = reply.meta().peer;
        let described = match describe(reply.meta(), Instant::now()) {
            Ok(described) => described,
            Err(_cause) => return Ok(Outcome::Refused(Refusal::Unsupported)),
        };
        match reply.read_capped(self.max_reply_bytes).await {
            Ok(payload) => Ok(Outcome::Reply(Box::new(Reply {
                payload: Bytes::from(payload),
                content_type: described.content_type,
                meta: described.meta,
                achieved,
                peer,
            }))),
            Err(weida::Error::LimitExceeded(None)) => Ok(Outcome::Refused(Refusal::TooLarge)),
            // The answer existed and broke off: the request was acted on, so nothing is definite.
            Err(_broken) => {
                attempt
                    .mark
                    .last_cause(crate::policy::stats::RetryCause::Error);
                Ok(Outcome::Indeterminate)
            }
        }
    }
}

impl Service<Attempt> for RequestFoot {
    type Response = Outcome;
    type Error = FabricError;
    type Future = BoxFuture<'static, Answer>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let foot = self.clone();
        Box::pin(async move {
            let watch = foot.watch.clone();
            let answer = foot.ask(&attempt).await;
            watch.look(&answer);
            answer
        })
    }
}

/// Tells the operator, once per change, that a destination refuses; only its sender's log would show it otherwise.
#[derive(Clone, Debug)]
pub(super) struct RefusalWatch {
    pub(super) route: RouteId,
    pub(super) url: Arc<str>,
    pub(super) stats: Arc<RouteStats>,
    pub(super) started: Instant,
}

impl RefusalWatch {
    fn look(&self, answer: &Answer) {
        let refusing = match answer {
            Ok(Outcome::Refused(Refusal::UnknownEndpoint)) => Refusing::Unroutable,
            Ok(Outcome::Refused(Refusal::Rejected)) => Refusing::Rejected,
            _ => return,
        };
        if self.stats.refusing(refusing, self.started.elapsed()) {
            warn!(
                code = "RTE001",
                route = %self.route,
                url = %self.url,
                reason = refusing.as_str(),
                "destination is rejecting messages"
            );
        }
    }
}

/// The peer refused because it drains: not a verdict about the message, but the way missing until a successor is there.
///
/// The destination counts as away at once, because a draining peer's transport still gives receipts for short transfers that
/// nobody will read [weida DR-4, TX-6].
fn goodbye(
    presence: &Presence,
    visit: u64,
    why: impl std::error::Error + Send + Sync + 'static,
) -> FabricError {
    presence.leaves(visit, Instant::now());
    FabricError::with_source(FabricErrorKind::Away, why)
}

/// Waits for what has not sent anything yet, as long as the destination is there.
///
/// With every peer down the runtime waits for the redial inside `open`; an attempt must not look slow for that.
async fn unless_away<T>(
    presence: &Presence,
    opening: impl Future<Output = T> + Unpin,
) -> Result<T, FabricError> {
    tokio::select! {
        biased;
        opened = opening => Ok(opened),
        // Made only for what has to wait.
        () = async { Box::pin(presence.changed_from(true)).await } => Err(FabricErrorKind::Away.into()),
    }
}

/// What a reply's `achieved` says, as a level of ours [reconciled R5].
pub(super) fn level(achieved: Acknowledgement) -> Level {
    match achieved {
        Acknowledgement::None | Acknowledgement::TransportReceipt => Level::Receipt,
        Acknowledgement::Accepted => Level::Accepted,
        Acknowledgement::Stored | Acknowledgement::Replicated => Level::Stored,
        Acknowledgement::Processed => Level::Processed,
    }
}
