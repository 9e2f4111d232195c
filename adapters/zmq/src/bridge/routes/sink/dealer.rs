//! A DEALER socket as the destination of request routes.
//!
//! ```text
//!  request ──> [8-byte request ID] [envelope] [body]  ──> a worker
//!  reply   <── [the same ID]       [envelope] [body]  <──
//! ```
//!
//! The envelope is that of the ZeroMQ requester, or else one empty frame.
//!
//! A REP socket echoes the first frame automatically; a ROUTER application must do so itself. The
//! ID is random, so a worker can only reply to requests that it received.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_engine::sink::{PendingReplies, PendingReply, RequestId, reply_deadline};
use weida_engine::{Delivery, DropCause, Outcome, Refusal, Reply};

use crate::bridge::config::settings::SinkRoute;
use crate::bridge::framing::cbor::MAX_FRAMES;
use crate::bridge::framing::reply_envelope;
use crate::bridge::output::{RequestGuard, RouteOutputs};
use crate::bridge::socket_context::SocketContext;
use crate::error::Error;
use crate::message::Message;
use crate::zmtp::Frames;

/// The task of a DEALER socket.
#[derive(Debug)]
pub(crate) struct DealerSink {
    socket_context: Arc<SocketContext>,
    sinks: RouteOutputs,
    pending: PendingReplies<Request>,
}

/// What the socket remembers about a request.
#[derive(Debug)]
struct Request {
    route: Arc<SinkRoute>,
    envelope: Vec<Bytes>,
    accepts_several_replies: bool,
    _guard: RequestGuard,
}

impl DealerSink {
    pub(crate) fn new(socket_context: Arc<SocketContext>, sinks: RouteOutputs) -> Self {
        Self {
            socket_context,
            sinks,
            pending: PendingReplies::default(),
        }
    }

    pub(crate) async fn run(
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
        let mut stopped = pin!(stop.cancelled());
        loop {
            let can_send = self.pending.len() < max_pending;
            let next_deadline = self.pending.next_deadline();
            tokio::select! {
                () = &mut stopped => break,
                reply = socket_context.recv() => match reply {
                    Some(reply) => self.handle_reply(&reply),
                    None => return,
                },
                () = wait_for_deadline(next_deadline) => self.pending.expire(Instant::now()),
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
        let guard = self.sinks.request_guard(route);
        let sink = &mut self.sinks.routes[route];
        let Some(body) = sink.prepare(delivery) else {
            return;
        };
        let mut id = rand::random::<u64>();
        while self.pending.get_mut(id.into()).is_some() {
            id = rand::random();
        }
        let envelope = if sink.config.frames.is_transparent() {
            reply_envelope::read(&delivery.envelope.headers)
        } else {
            None
        };
        let envelope = envelope.unwrap_or_else(|| vec![Bytes::new()]);
        let mut frames = Vec::with_capacity(1 + envelope.len() + body.len());
        frames.push(Bytes::copy_from_slice(&id.to_be_bytes()));
        frames.extend_from_slice(&envelope);
        body.append_to(&mut frames);
        let frames = Frames::many(frames);
        if let Err((error, _)) = self.socket_context.socket.shared.send(frames) {
            let outcome = match error {
                Error::MessageTooLarge { .. } => Outcome::Refused(Refusal::TooLarge),
                _ => Outcome::Unavailable,
            };
            return sink.handle.fail(delivery.id, outcome, error.to_string());
        }
        let now = Instant::now();
        let deadline = reply_deadline(&sink.handle, &sink.config.route, delivery.deadline, now);
        let request = Request {
            route: Arc::clone(&sink.config),
            envelope,
            accepts_several_replies: delivery.envelope.accepts_several_replies,
            _guard: guard,
        };
        let request = PendingReply::new(sink.handle.completer(), delivery.id, deadline, request);
        self.pending.insert(id.into(), request);
    }

    fn handle_reply(&mut self, reply: &Message) {
        if self.forward_reply(reply.frames()).is_none() {
            self.socket_context.metrics.late_reply.inc();
            debug!(
                socket = &*self.socket_context.config.name,
                "dropped a reply that matches no pending request"
            );
        }
    }

    /// Passes a reply to its request. Returns `None` if no request accepts it.
    fn forward_reply(&mut self, frames: &[Bytes]) -> Option<()> {
        let (id, frames) = frames.split_first().filter(|(_, rest)| !rest.is_empty())?;
        let id = RequestId::from(u64::from_be_bytes(id[..].try_into().ok()?));
        let request = self.pending.get_mut(id)?;
        let max_bytes = self.socket_context.config.max_message_bytes;
        let outcome = match request.data.read_reply(frames, max_bytes) {
            Ok(reply) if request.data.accepts_several_replies => {
                return self.pending.forward(id, reply).then_some(());
            }
            Ok(reply) => Outcome::Reply(Box::new(reply)),
            Err(_) if request.is_answered() => return None,
            Err(cause) => Outcome::Dropped(cause),
        };
        self.pending.remove(id)?.complete(outcome);
        Some(())
    }
}

impl Request {
    /// Converts the frames after the request ID.
    fn read_reply(&self, frames: &[Bytes], max_bytes: usize) -> Result<Reply, DropCause> {
        let mut reply = Reply::default();
        let body = frames.strip_prefix(&self.envelope[..]);
        let body = body.filter(|body| !body.is_empty()).unwrap_or_else(|| {
            let (envelope, body) = reply_envelope::split(frames);
            reply_envelope::write(envelope, &mut reply.headers);
            body
        });
        let layout = &self.route.frames;
        let parsed = layout.read_reply(body).map_err(|_| DropCause::BadPayload)?;
        if parsed.payload.len() > max_bytes || frames.len() >= MAX_FRAMES {
            return Err(DropCause::TooLarge);
        }
        reply.payload = parsed.payload;
        reply.content_type = parsed.content_type;
        Ok(reply)
    }
}

/// Waits for `deadline`, or forever if it is `None`.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
