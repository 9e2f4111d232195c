//! Sends the replies of a route's destination on as messages, for `reply.to`.
//!
//! A delivery stays pending until the second route has released its reply. The first route has one
//! delivery per key in flight, so the replies of a key keep their order, unless it is unordered.
//!
//! A spooled reply is released too. So where the source can wait, a [`ReplyWindow`] keeps its backlog
//! from moving into the spool.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use weida_engine::engine::{Call, DeliveryId, RouteEnds};
use weida_engine::message::fields::CORRELATION;
use weida_engine::message::reserved::PEER_NAME_HEADER;
use weida_engine::{AckAction, Completer, Engine, Envelope, Outcome, Reason, Refusal, Reply};
use weida_expr::ReplyTransform;

/// How often a full window is checked for room.
const WINDOW_INTERVAL: Duration = Duration::from_millis(100);

/// The route that carries the replies of another one.
#[derive(Debug)]
pub(super) struct ReplyRoute {
    pub(super) ends: RouteEnds,
    pub(super) max_bytes: usize,
    pub(super) transform: Option<Arc<ReplyTransform>>,
}

impl ReplyRoute {
    /// Returns the message that `reply` continues as, or else the outcome of its request.
    fn message_for(&self, request: &Envelope, reply: Reply) -> Result<Envelope, (Outcome, Reason)> {
        let mut message = to_message(request, reply);
        if let Some(transform) = &self.transform
            && !message.payload.is_empty()
        {
            let request = request.clone().into_original();
            transform.apply(&request, &mut message).map_err(|error| {
                let remedy = "Correct `reply.transform`. A replay repeats the call.";
                let reason = Reason::from(error.to_string()).with_remedy(remedy);
                (Outcome::Dropped(error.cause()), reason)
            })?;
        }
        let size = message.payload.len();
        let limit = self.max_bytes;
        if size > limit {
            let reason = format!("the reply has {size} bytes; `max_message_bytes` is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason.into()));
        }
        Ok(message)
    }
}

/// The most undelivered replies with which a route starts another call.
#[derive(Debug)]
pub(super) struct ReplyWindow {
    /// The route that carries the replies.
    pub(super) carrier: Engine,
    pub(super) size: u64,
}

impl ReplyWindow {
    pub(super) fn is_full(&self) -> bool {
        self.carrier.undelivered() >= self.size
    }
}

/// Forwards the replies to the `calls` of `caller`.
pub(super) async fn forward(
    caller: &Engine,
    calls: &mut mpsc::UnboundedReceiver<Call>,
    route: &ArcSwapOption<ReplyRoute>,
    mut window: watch::Receiver<Option<ReplyWindow>>,
) {
    let mut forwarding = FuturesUnordered::new();
    let mut checks = interval(WINDOW_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_full = window
            .borrow_and_update()
            .as_ref()
            .is_some_and(ReplyWindow::is_full);
        caller.set_awaits_replies(is_full);
        tokio::select! {
            Ok(()) = window.changed() => {}
            call = calls.recv() => {
                let Some(Call { id, completer, request, reply }) = call else { return };
                let Some(route) = route.load_full() else {
                    completer.fail(id, Outcome::Unavailable, "the route of the replies is starting");
                    continue;
                };
                match route.message_for(&request, *reply) {
                    Ok(message) => forwarding.push(send(route, message, completer, id)),
                    Err((outcome, reason)) => completer.fail(id, outcome, reason),
                }
            }
            Some(()) = forwarding.next() => {}
            _ = checks.tick(), if is_full => {}
        }
    }
}

/// Returns the message that `reply` continues as. It has nothing of the reply but its body and type,
/// so that a responder cannot claim to be another sender.
fn to_message(request: &Envelope, reply: Reply) -> Envelope {
    let mut message = Envelope {
        content_type: reply.content_type,
        trace: request.trace.clone(),
        session: request.session.clone(),
        peer: request.peer,
        stored_peer_id: request.stored_peer_id.clone(),
        via: request.via.clone(),
        ordering_key: request.ordering_key.clone(),
        ..Envelope::new(request.topic.clone(), reply.payload, Instant::now())
    };
    let kept = [
        (PEER_NAME_HEADER, request.peer_name()),
        (CORRELATION, request.headers.get(CORRELATION)),
    ];
    for (name, value) in kept {
        // Both had room in the request.
        let _: Option<Result<(), _>> = value.map(|value| message.headers.push(name, value));
    }
    message
}

/// Sends `message`, and then completes the delivery `id` that it answers.
async fn send(route: Arc<ReplyRoute>, message: Envelope, completer: Completer, id: DeliveryId) {
    let mut source = route.ends.source();
    let mut acks = Vec::new();
    if message.payload.is_empty() {
        source.discard(b"", 0, &Outcome::Filtered);
    } else {
        source.push(Some(0), message);
    }
    while source.outstanding() > 0 {
        source.acks(&mut acks).await;
    }
    match acks.pop().map(|ack| (ack.action, ack.outcome)) {
        None | Some((AckAction::Acknowledge, _)) => completer.complete([(id, Outcome::Accepted)]),
        Some((AckAction::Requeue, _)) => {
            completer.fail(
                id,
                Outcome::Unavailable,
                "the route of the replies has stopped",
            );
        }
        Some((AckAction::Reject, outcome)) => {
            completer.fail(
                id,
                outcome,
                "the route of the replies has rejected the reply",
            );
        }
    }
}
