//! Requests of weida peers, and what they hear of them.

use std::pin::pin;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::debug;
use weida::{Acknowledgement, ErrorCode, IncomingRequest, Replier, TransferMeta};
use weida_bridge::metrics::RefusedCause;
use weida_bridge::{FabricError, Level, NoAnswer, Outcome, Refusal, RouteService};

use super::super::extension::Stamp;
use super::super::inbound::{collect, judge};
use super::super::turns::{Sender, Turn, Turns};
use super::{Place, begin};
use crate::grants::WeidaGrants;
use crate::route::RouteHandle;

/// Answers what weida peers request at one path of one listener.
pub(in crate::fabric) struct ReplyPump {
    pub(in crate::fabric) route: Arc<RouteHandle>,
    pub(in crate::fabric) replier: Arc<Replier>,
    /// Largest payload taken here.
    pub(in crate::fabric) max_bytes: usize,
    pub(in crate::fabric) grants: WeidaGrants,
    pub(in crate::fabric) stack: RouteService,
}

impl ReplyPump {
    pub(in crate::fabric) async fn run(self, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        let config = self.route.config();
        let max_pending = config.in_flight.min(config.max_pending_replies).max(1);
        let stamp = Arc::new(Stamp::default());
        let mut turns = Turns::new(max_pending);
        let mut place = Place::new(&self.stack);
        let over = turns.over();
        loop {
            while tasks.try_join_next().is_some() {}
            let (begins, reads) = (turns.has_next(), !turns.is_full());
            let next = async {
                place.ready().await?;
                if begins {
                    return Ok(None);
                }
                self.replier.accept().await.map(Some).map_err(drop)
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(_) = tasks.join_next(), if !tasks.is_empty() => continue,
                // A request was read and waits for its answer: the next one of its peer may be read.
                () = over.notified(), if !begins => continue,
                next = next, if tasks.len() < max_pending && (begins || reads) => match next {
                    Ok(Some(request)) => {
                        if let Some(refused) = self.line_up(&mut turns, request) {
                            begin(&mut tasks, refused.refuse(ErrorCode::Rejected));
                        }
                    }
                    Ok(None) => {}
                    Err(()) => break,
                },
            }
            self.begin_next(&mut turns, &mut place, &mut tasks, &stamp);
        }
        loop {
            if turns.has_next() && place.ready().await.is_ok() {
                self.begin_next(&mut turns, &mut place, &mut tasks, &stamp);
            } else if tasks.join_next().await.is_none() {
                break;
            }
        }
    }

    /// Answers the request whose turn it is, if there is one.
    fn begin_next(
        &self,
        turns: &mut Turns<Sender, IncomingRequest>,
        place: &mut Place<'_>,
        tasks: &mut JoinSet<()>,
        stamp: &Arc<Stamp>,
    ) {
        let Some((turn, request)) = turns.next() else {
            return;
        };
        let (route, grants) = (Arc::clone(&self.route), self.grants.clone());
        let (stamp, max_bytes, place) = (Arc::clone(stamp), self.max_bytes, place.take());
        begin(tasks, async move {
            answer(&route, &grants, request, max_bytes, (place, turn), &stamp).await;
        });
    }

    /// Lets a request wait for its turn; it comes back when its peer may not ask here or has begun too many.
    fn line_up(
        &self,
        turns: &mut Turns<Sender, IncomingRequest>,
        mut request: IncomingRequest,
    ) -> Option<IncomingRequest> {
        let stats = &self.route.parts().stats;
        if !self.grants.may_publish(request.body(), self.replier.path()) {
            stats.refused(RefusedCause::NotAuthorized);
            return Some(request);
        }
        let from = Sender::new(request.meta().peer, request.connection());
        let refused = turns.arrive(from, request).err()?;
        stats.refused(RefusedCause::Limit);
        Some(refused)
    }
}

/// Carries one request to the foreign side and its answer back.
async fn answer(
    route: &RouteHandle,
    grants: &WeidaGrants,
    mut request: IncomingRequest,
    max_bytes: usize,
    (mut place, turn): (RouteService, Turn),
    stamp: &Stamp,
) {
    let received_at = Instant::now();
    let taken = match judge(route, request.meta(), received_at, max_bytes) {
        Ok(described) => collect(route, described, request.body(), received_at, max_bytes).await,
        Err(refused) => Err(refused),
    };
    let envelope = match taken {
        Ok(envelope) => envelope,
        Err(refused) => {
            refused.tell(route, grants, request.body());
            return request.refuse(ErrorCode::Rejected).await;
        }
    };
    // It is here: what it waits for now is no fault of its peer.
    drop(turn);
    let outcome = place.call(envelope).await;
    let mut gone = pin!(request.canceled());
    match verdict(outcome) {
        Ok((meta, payload)) => {
            let sent = async {
                let mut transfer = request.reply(meta(stamp)).await?;
                transfer.write_chunk(payload).await?;
                transfer.finish()?;
                Ok::<(), weida::Error>(())
            };
            tokio::select! {
                biased;
                sent = sent => if let Err(error) = sent {
                    debug!(route = %route.id(), err = %error, "failed to send the reply to the requester");
                },
                () = &mut gone => {}
            }
        }
        Err(code) => request.refuse(code).await,
    }
}

type ReplyMeta = Box<dyn FnOnce(&Stamp) -> TransferMeta + Send>;

/// What the requester is told (`reconciled.md` 3, column "weida reply").
fn verdict(outcome: Result<Outcome, FabricError>) -> Result<(ReplyMeta, bytes::Bytes), ErrorCode> {
    let failed = match outcome {
        Ok(Outcome::Reply(reply)) => {
            let reply = *reply;
            let payload = reply.payload.clone();
            return Ok((Box::new(move |stamp| stamp.reply(&reply)), payload));
        }
        other => other,
    };
    if let Some(level) = failed.as_ref().ok().and_then(Outcome::reached) {
        let empty: ReplyMeta =
            Box::new(move |_| TransferMeta::default().with_achieved(achieved(level)));
        return Ok((empty, bytes::Bytes::new()));
    }
    Err(match NoAnswer::of(&failed) {
        // weida has a code of its own for it.
        _ if matches!(failed, Ok(Outcome::Refused(Refusal::Unsupported))) => ErrorCode::Unsupported,
        NoAnswer::UnknownEndpoint => ErrorCode::UnknownEndpoint,
        NoAnswer::Rejected | NoAnswer::TooLarge => ErrorCode::Rejected,
        NoAnswer::NoReply | NoAnswer::Indeterminate => ErrorCode::NoReply,
    })
}

/// A level of ours as a reply's `achieved`.
fn achieved(level: Level) -> Acknowledgement {
    match level {
        Level::Sent | Level::Receipt => Acknowledgement::TransportReceipt,
        Level::Accepted => Acknowledgement::Accepted,
        Level::Stored => Acknowledgement::Stored,
        Level::Processed => Acknowledgement::Processed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weida_bridge::{DropCause, FabricErrorKind, Reply};

    fn code(outcome: Outcome) -> Option<ErrorCode> {
        verdict(Ok(outcome)).err()
    }

    /// Each row of the table says one word outward.
    #[test]
    fn reconciled_3_the_requester_hears_the_row_of_the_table() {
        assert_eq!(code(Outcome::Reply(Box::default())), None);
        assert_eq!(code(Outcome::Receipt), None);
        assert_eq!(
            code(Outcome::Dropped(DropCause::NoSubscriber)),
            Some(ErrorCode::UnknownEndpoint)
        );
        assert_eq!(
            code(Outcome::Refused(Refusal::Unsupported)),
            Some(ErrorCode::Unsupported)
        );
        assert_eq!(
            code(Outcome::Refused(Refusal::Rejected)),
            Some(ErrorCode::Rejected)
        );
        assert_eq!(
            code(Outcome::Refused(Refusal::QueueFull)),
            Some(ErrorCode::Rejected)
        );
        assert_eq!(
            code(Outcome::Refused(Refusal::NotAuthorized)),
            Some(ErrorCode::Rejected)
        );
        assert_eq!(
            code(Outcome::Dropped(DropCause::QueueFull)),
            Some(ErrorCode::Rejected)
        );
        assert_eq!(code(Outcome::Indeterminate), Some(ErrorCode::NoReply));
        assert_eq!(code(Outcome::Expired), Some(ErrorCode::NoReply));
        assert_eq!(
            code(Outcome::Dropped(DropCause::Expired)),
            Some(ErrorCode::NoReply)
        );
        let away = verdict(Err(FabricErrorKind::Away.into())).err();
        assert_eq!(away, Some(ErrorCode::NoReply));
    }

    /// A one-way answer names the level that was reached and nothing more. [weida BR-6]
    #[test]
    fn r6_a_one_way_answer_carries_the_level_reached() {
        let (meta, payload) = verdict(Ok(Outcome::Stored)).ok().unwrap();
        assert_eq!(
            meta(&Stamp::default()).achieved,
            Some(Acknowledgement::Stored)
        );
        assert!(payload.is_empty());
        let reply = Reply {
            payload: bytes::Bytes::from_static(b"x"),
            ..Reply::default()
        };
        let (meta, payload) = verdict(Ok(Outcome::Reply(Box::new(reply)))).ok().unwrap();
        assert_eq!(meta(&Stamp::default()).achieved, None);
        assert_eq!(payload, "x");
    }
}
