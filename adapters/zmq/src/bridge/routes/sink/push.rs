//! A PUSH socket, or the sending half of a DEALER or PAIR socket, as the destination of routes.
//!
//! Deliveries are received only while a connected peer is below its high-water mark, so a socket
//! without such a peer applies backpressure.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_engine::{Delivery, DeliveryId, Outcome, Refusal};

use crate::bridge::BATCH_MESSAGES;
use crate::bridge::output::RouteOutputs;
use crate::bridge::socket_context::SocketContext;
use crate::error::Error;
use crate::zmtp::Frames;

const SENT: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

/// The task of a PUSH socket.
#[derive(Debug)]
pub(crate) struct PushSink {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) sinks: RouteOutputs,
}

impl PushSink {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let socket_context = &*self.socket_context;
        let mut batch = Vec::new();
        let mut unsent = VecDeque::new();
        let mut results = Vec::new();
        let mut stopped = pin!(stop.cancelled());
        loop {
            let deliveries =
                socket_context.recv_deliveries(&mut self.sinks, &mut batch, BATCH_MESSAGES);
            let index = tokio::select! {
                biased;
                () = &mut stopped => return,
                index = deliveries => index,
            };
            let sink = &mut self.sinks.routes[index];
            let count = batch.len();
            let prepared = batch.drain(..);
            unsent.extend(
                prepared.filter_map(|next| sink.prepare(&next).map(|frames| (next, frames))),
            );
            loop {
                send(socket_context, &mut unsent, &mut results);
                sink.handle.complete(results.drain(..));
                if unsent.is_empty() {
                    break;
                }
                let writable = socket_context
                    .wait_for_room(|core| core.has_send_capacity() || core.connected() == 0);
                let can_continue = tokio::select! {
                    biased;
                    () = stop.cancelled() => false,
                    _closed = sink.handle.recv_many(&mut batch, 0) => false,
                    () = writable => socket_context.core().connected() > 0,
                };
                if !can_continue {
                    // The route keeps these for the next peer, or for the next sink after a reload.
                    let returned = unsent
                        .drain(..)
                        .map(|(next, _)| (next.id, Outcome::Unavailable));
                    sink.handle.complete(returned);
                    break;
                }
                unsent.retain(|(next, _)| !sink.handle.end_if_unwanted(next));
            }
            crate::bridge::consume_budget(count).await;
        }
    }
}

/// Queues messages in order until all peers are at their high-water mark.
fn send(
    socket_context: &SocketContext,
    unsent: &mut VecDeque<(Delivery, Frames)>,
    results: &mut Vec<(DeliveryId, Outcome)>,
) {
    let mut core = socket_context.core();
    while let Some((next, frames)) = unsent.pop_front() {
        match core.send(frames) {
            Ok(()) => results.push((next.id, SENT)),
            Err((Error::MessageTooLarge { .. }, _)) => {
                results.push((next.id, Outcome::Refused(Refusal::TooLarge)));
            }
            Err((_, frames)) => return unsent.push_front((next, frames)),
        }
    }
}
