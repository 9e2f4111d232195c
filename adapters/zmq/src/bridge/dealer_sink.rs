//! A DEALER socket as the destination of request routes.
//!
//! ```text
//!  request ──> [8-byte request ID] [] [body]  ──> a worker
//!  reply   <── [the same ID]       [] [body]  <──
//! ```
//!
//! A REP socket echoes the first frame automatically; a ROUTER application must do so itself. The
//! ID is random, so a worker can only reply to requests that it received.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::{Delivery, DeliveryId, DropCause, Outcome, Refusal, Reply};

use super::frames::FRAMES_CONTENT_TYPE;
use super::output::RouteOutputs;
use super::socket_context::SocketContext;
use crate::error::Error;
use crate::message::Message;

/// The timeout of a request whose route has none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The task of a DEALER socket.
#[derive(Debug)]
pub(super) struct DealerSink {
    socket_context: Arc<SocketContext>,
    sinks: RouteOutputs,
    /// Requests that await a reply, by request ID.
    pending: HashMap<u64, PendingRequest>,
    deadlines: BTreeSet<(Instant, u64)>,
}

#[derive(Debug)]
struct PendingRequest {
    delivery: DeliveryId,
    deadline: Instant,
    /// The index of the request's route in `sinks.routes`.
    route: usize,
}

impl DealerSink {
    pub(super) fn new(socket_context: Arc<SocketContext>, sinks: RouteOutputs) -> Self {
        Self {
            socket_context,
            sinks,
            pending: HashMap::new(),
            deadlines: BTreeSet::new(),
        }
    }

    pub(super) async fn run(
        mut self,
        stop: CancellationToken,
        drain_deadline: impl Fn() -> Instant,
    ) {
        let socket_context = Arc::clone(&self.socket_context);
        let max_pending = if socket_context.config.pattern.is_lock_step() {
            1
        } else {
            let limits = self.sinks.routes.iter().map(|sink| sink.config.max_pending);
            limits.sum::<usize>().max(1)
        };
        let mut batch = Vec::new();
        loop {
            let can_send = self.pending.len() < max_pending;
            let next_deadline = self.deadlines.first().copied();
            tokio::select! {
                () = stop.cancelled() => break,
                reply = socket_context.recv() => match reply {
                    Some(reply) => self.handle_reply(&reply),
                    None => return,
                },
                id = wait_for_deadline(next_deadline) => {
                    if let Some(request) = self.remove(id) {
                        let sink = &self.sinks.routes[request.route];
                        sink.handle.complete([(request.delivery, Outcome::Indeterminate)]);
                    }
                }
                route = socket_context.recv_deliveries(&mut self.sinks, &mut batch, 1),
                    if can_send =>
                {
                    for delivery in batch.drain(..) {
                        self.send(route, &delivery);
                    }
                }
            }
            socket_context.metrics.set_pending(self.pending.len());
        }
        let drain = async {
            while !self.pending.is_empty()
                && let Some(reply) = socket_context.recv().await
            {
                self.handle_reply(&reply);
            }
        };
        if timeout_at(drain_deadline(), drain).await.is_err() {
            info!(
                socket = &*socket_context.config.name,
                "shutdown timed out with requests still pending"
            );
        }
    }

    fn send(&mut self, route: usize, delivery: &Delivery) {
        let sink = &mut self.sinks.routes[route];
        let Some(mut frames) = sink.prepare(delivery) else {
            return;
        };
        let mut id = rand::random::<u64>();
        while self.pending.contains_key(&id) {
            id = rand::random();
        }
        frames.push_front(Bytes::new());
        frames.push_front(Bytes::copy_from_slice(&id.to_be_bytes()));
        if let Err((error, _)) = self.socket_context.socket.shared.send(frames) {
            let outcome = match error {
                Error::MessageTooLarge { .. } => Outcome::Refused(Refusal::TooLarge),
                _ => Outcome::Unavailable,
            };
            return sink.handle.fail(delivery.id, outcome, error.to_string());
        }
        let timeout = sink.config.route.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let deadline = delivery.deadline;
        let deadline = deadline.unwrap_or_else(|| Instant::now() + timeout);
        self.deadlines.insert((deadline, id));
        let request = PendingRequest {
            delivery: delivery.id,
            deadline,
            route,
        };
        self.pending.insert(id, request);
    }

    fn remove(&mut self, id: u64) -> Option<PendingRequest> {
        let request = self.pending.remove(&id)?;
        self.deadlines.remove(&(request.deadline, id));
        Some(request)
    }

    fn handle_reply(&mut self, reply: &Message) {
        let matched = match reply.frames() {
            [id, delimiter, body @ ..] if delimiter.is_empty() && !body.is_empty() => {
                let id = <[u8; 8]>::try_from(&id[..]).ok().map(u64::from_be_bytes);
                let request = id.and_then(|id| self.remove(id));
                request.map(|request| (request, body))
            }
            _ => None,
        };
        let Some((request, body)) = matched else {
            self.socket_context.metrics.late_reply.inc();
            debug!(
                socket = &*self.socket_context.config.name,
                "dropped a reply that matches no pending request"
            );
            return;
        };
        let sink = &self.sinks.routes[request.route];
        let limit = self.socket_context.config.max_message_bytes;
        let outcome = match sink.config.frames.read_reply(body) {
            Ok((payload, _)) if payload.len() > limit => Outcome::Dropped(DropCause::TooLarge),
            Ok((payload, is_cbor)) => Outcome::Reply(Box::new(Reply {
                payload,
                content_type: is_cbor.then(|| FRAMES_CONTENT_TYPE.into()),
                ..Reply::default()
            })),
            Err(cause) => Outcome::Dropped(cause),
        };
        sink.handle.complete([(request.delivery, outcome)]);
    }
}

/// Waits for the deadline in `next` and returns its request ID. Stays pending if `next` is `None`.
async fn wait_for_deadline(next: Option<(Instant, u64)>) -> u64 {
    let Some((deadline, id)) = next else {
        return std::future::pending().await;
    };
    sleep_until(deadline).await;
    id
}
