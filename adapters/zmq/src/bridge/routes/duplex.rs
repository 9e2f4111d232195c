//! A ROUTER, DEALER or PAIR socket whose routes carry one-way messages in both directions.
//!
//! ```text
//!  client ──> ROUTER ── [routing ID] [frames ...] ──> DEALER ──> service
//!  client <── ROUTER <── [routing ID] [frames ...] ── DEALER <── service
//! ```
//!
//! As in `zmq_proxy`, the routing ID travels as the first frame, and the gateway does not match
//! replies to requests. The two directions never wait for each other. Such a socket receives like a
//! PULL socket and, except for a ROUTER, sends like a PUSH socket.

use weida_engine::Outcome;

use crate::bridge::BATCH_MESSAGES;
use crate::bridge::output::RouteOutputs;
use crate::bridge::socket_context::SocketContext;

/// Sends each delivery to the peer that its first frame names. A message for an absent or stalled
/// peer is dropped, so that it does not delay the messages of other peers.
pub(super) async fn send_routed(socket_context: &SocketContext, mut sinks: RouteOutputs) {
    let mut batch = Vec::new();
    let mut results = Vec::new();
    loop {
        let index = sinks.recv_many(&mut batch, BATCH_MESSAGES).await;
        let sink = &mut sinks.routes[index];
        let count = batch.len();
        for delivery in batch.drain(..) {
            let Some(frames) = sink.prepare(&delivery) else {
                continue;
            };
            let owners = socket_context.routing_ids.lock();
            let mut core = socket_context.core();
            let is_queued = core.send_to_routing_id(frames, |peer| owners.allows(peer));
            let outcome = Outcome::Published {
                copies: is_queued.into(),
                dropped: (!is_queued).into(),
            };
            results.push((delivery.id, outcome));
        }
        sink.handle.complete(results.drain(..));
        crate::bridge::consume_budget(count).await;
    }
}
