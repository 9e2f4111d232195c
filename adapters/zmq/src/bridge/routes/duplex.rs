//! A ROUTER, DEALER or PAIR socket whose routes carry one-way messages in both directions.
//!
//! ```text
//!  client ──> ROUTER ── [routing ID] [frames ...] ──> DEALER ──> service
//!  client <── ROUTER <── [routing ID] [frames ...] ── DEALER <── service
//! ```
//!
//! As in `zmq_proxy`, the routing ID travels as the first frame, and the gateway does not match
//! replies to requests. The two directions never wait for each other.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_bridge::Outcome;

use super::sink::output::RouteOutputs;
use super::sink::push::PushSink;
use super::source::pull::PullSource;
use crate::bridge::socket_context::SocketContext;
use crate::bridge::{BATCH_MESSAGES, SocketPattern};

/// The task of a socket that both sends and receives.
#[derive(Debug)]
pub(crate) struct Duplex {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) source: Option<PullSource>,
    pub(crate) sinks: RouteOutputs,
}

impl Duplex {
    pub(crate) async fn run(self, stop: CancellationToken, shutdown: &CancellationToken) {
        let Self {
            socket_context,
            source,
            sinks,
        } = self;
        let receive = async {
            if let Some(source) = source {
                source.run(stop.clone(), shutdown).await;
            }
        };
        let send = async {
            if socket_context.config.pattern == SocketPattern::Router {
                let routed = send_routed(&socket_context, sinks);
                stop.run_until_cancelled(routed).await;
            } else {
                let mut sink = PushSink {
                    socket_context: Arc::clone(&socket_context),
                    sinks,
                };
                sink.run(stop.clone()).await;
            }
        };
        tokio::join!(receive, send);
    }
}

/// Sends each delivery to the peer that its first frame names. A message for an absent or stalled
/// peer is dropped, so that it does not delay the messages of other peers.
async fn send_routed(socket_context: &SocketContext, mut sinks: RouteOutputs) {
    let (mut batch, mut results) = (Vec::new(), Vec::new());
    loop {
        let index = sinks.recv_many(&mut batch, BATCH_MESSAGES).await;
        let (sink, count) = (&mut sinks.routes[index], batch.len());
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
