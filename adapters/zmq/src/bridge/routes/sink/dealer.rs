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

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_engine::{
    Completer, Delivery, DeliveryId, DropCause, Outcome, Refusal, Reply, ReplyQueues, ReplySender,
};

use crate::bridge::config::settings::SinkRoute;
use crate::bridge::framing::cbor::MAX_FRAMES;
use crate::bridge::framing::reply_envelope;
use crate::bridge::output::RouteOutputs;
use crate::bridge::socket_context::SocketContext;
use crate::error::Error;
use crate::message::Message;
use crate::zmtp::Frames;

/// The timeout of a request whose route has none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of most recently answered requests that may get further replies. ZeroMQ does not mark
/// the last reply, and each of these requests may hold a stream to another gateway.
const MAX_ANSWERED: usize = 128;

/// The task of a DEALER socket.
#[derive(Debug)]
pub(crate) struct DealerSink {
    socket_context: Arc<SocketContext>,
    sinks: RouteOutputs,
    /// Requests that await a reply, by request ID.
    pending: HashMap<u64, PendingRequest>,
    /// Requests that may get further replies, with their IDs, oldest first.
    answered: VecDeque<(u64, PendingRequest, ReplySender)>,
    reply_queues: ReplyQueues,
    /// The deadlines of `pending` and `answered`.
    deadlines: BTreeSet<(Instant, u64)>,
}

#[derive(Debug)]
struct PendingRequest {
    delivery: DeliveryId,
    deadline: Instant,
    route: Arc<SinkRoute>,
    completer: Completer,
    envelope: Vec<Bytes>,
    accepts_several_replies: bool,
    _guard: Arc<()>,
}

impl DealerSink {
    pub(crate) fn new(socket_context: Arc<SocketContext>, sinks: RouteOutputs) -> Self {
        Self {
            socket_context,
            sinks,
            pending: HashMap::new(),
            answered: VecDeque::new(),
            reply_queues: ReplyQueues::default(),
            deadlines: BTreeSet::new(),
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
            let next_deadline = self.deadlines.first().copied();
            tokio::select! {
                () = &mut stopped => break,
                reply = socket_context.recv() => match reply {
                    Some(reply) => self.handle_reply(&reply),
                    None => return,
                },
                id = wait_for_deadline(next_deadline) => {
                    if let Some(request) = self.remove(id) {
                        request.completer.complete([(request.delivery, Outcome::Indeterminate)]);
                    } else if let Some(index) = self.find_answered(id) {
                        self.forget_answered(index);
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
        let guard = self.sinks.request_guard();
        let sink = &mut self.sinks.routes[route];
        let Some(body) = sink.prepare(delivery) else {
            return;
        };
        let mut id = rand::random::<u64>();
        while self.pending.contains_key(&id) {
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
        let timeout = sink.config.route.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let deadline = delivery.deadline;
        let deadline = deadline.unwrap_or_else(|| Instant::now() + timeout);
        self.deadlines.insert((deadline, id));
        let request = PendingRequest {
            delivery: delivery.id,
            deadline,
            route: Arc::clone(&sink.config),
            completer: sink.handle.completer(),
            envelope,
            accepts_several_replies: delivery.envelope.accepts_several_replies,
            _guard: guard,
        };
        self.pending.insert(id, request);
    }

    fn remove(&mut self, id: u64) -> Option<PendingRequest> {
        let request = self.pending.remove(&id)?;
        self.deadlines.remove(&(request.deadline, id));
        Some(request)
    }

    fn find_answered(&self, id: u64) -> Option<usize> {
        self.answered.iter().rposition(|(other, ..)| *other == id)
    }

    fn forget_answered(&mut self, index: usize) {
        if let Some((id, request, _)) = self.answered.remove(index) {
            self.deadlines.remove(&(request.deadline, id));
        }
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
        let id = u64::from_be_bytes(id[..].try_into().ok()?);
        let Some(request) = self.remove(id) else {
            let (_, request, sender) = &self.answered[self.find_answered(id)?];
            let reply = self.read_reply(request, frames).ok()?;
            return sender.send(reply).then_some(());
        };
        let completer = request.completer.clone();
        let delivery = request.delivery;
        let mut reply = self.read_reply(&request, frames);
        if let Ok(first) = &mut reply
            && request.accepts_several_replies
        {
            if self.answered.len() >= MAX_ANSWERED {
                self.forget_answered(0);
            }
            self.deadlines.insert((request.deadline, id));
            let sender = self.reply_queues.open(first);
            self.answered.push_back((id, request, sender));
        }
        let outcome = reply.map_or_else(Outcome::Dropped, |reply| Outcome::Reply(Box::new(reply)));
        completer.complete([(delivery, outcome)]);
        Some(())
    }

    /// Converts the frames after the request ID.
    fn read_reply(&self, request: &PendingRequest, frames: &[Bytes]) -> Result<Reply, DropCause> {
        let mut reply = Reply::default();
        let body = frames.strip_prefix(&request.envelope[..]);
        let body = body.filter(|body| !body.is_empty()).unwrap_or_else(|| {
            let (envelope, body) = reply_envelope::split(frames);
            reply_envelope::write(envelope, &mut reply.headers);
            body
        });
        let layout = &request.route.frames;
        let parsed = layout.read_reply(body).map_err(|_| DropCause::BadPayload)?;
        let limit = self.socket_context.config.max_message_bytes;
        if parsed.payload.len() > limit || frames.len() >= MAX_FRAMES {
            return Err(DropCause::TooLarge);
        }
        reply.payload = parsed.payload;
        reply.content_type = parsed.content_type;
        Ok(reply)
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
