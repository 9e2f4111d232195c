//! A ROUTER socket as the source of a request route.
//!
//! ```text
//!  [routing ID] [reply envelope ...] [] [body]  ──> request to the route
//!  [routing ID] [reply envelope ...] [] [reply] <── sent on the same connection, or dropped
//! ```
//!
//! The envelope and its delimiter are optional.
//!
//! A request is identified by its connection and reply envelope, not by the routing ID. A peer that
//! takes over the routing ID therefore never receives another peer's reply.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{BoxStream, FuturesUnordered, SelectAll, StreamExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_engine::metrics::RefusedOp;
use weida_engine::{
    BoxFuture, DropCause, Envelope, Outcome, Reply, ReplyStream, RequestFailure, SourceHandle,
};

use super::input::RouteInput;
use crate::bridge::config::OnError;
use crate::bridge::framing::reply_envelope;
use crate::bridge::metrics::RejectReason;
use crate::bridge::socket_context::SocketContext;
use crate::message::{Message, PeerInfo};
use crate::zmtp::{Frames, SocketType};

const MALFORMED: Outcome = Outcome::Dropped(DropCause::BadPayload);

/// The task of a ROUTER socket.
#[derive(Debug)]
pub(crate) struct RouterSource {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) input: RouteInput,
    /// The number of pending requests per connection.
    pub(crate) pending: HashMap<u64, usize>,
}

/// The connection and envelope that a reply is sent to.
#[derive(Debug)]
struct ReplyAddress {
    peer: Arc<PeerInfo>,
    /// The reply envelope, including the empty delimiter frame.
    envelope: Vec<Bytes>,
}

/// A pending request. The outcome is `None` if the requester disconnected first.
type PendingReply = BoxFuture<'static, (ReplyAddress, Option<Outcome>)>;

impl RouterSource {
    pub(crate) async fn run(
        mut self,
        stop: CancellationToken,
        drain_deadline: impl Fn() -> Instant,
    ) {
        let socket_context = Arc::clone(&self.socket_context);
        let max_pending = self.input.config.max_pending.max(1);
        let mut in_flight: FuturesUnordered<PendingReply> = FuturesUnordered::new();
        let mut later: SelectAll<BoxStream<'static, (Arc<ReplyAddress>, Box<Reply>)>> =
            SelectAll::new();
        let mut stopped = pin!(stop.cancelled());
        loop {
            tokio::select! {
                () = &mut stopped => break,
                Some((reply_to, outcome)) = in_flight.next(), if !in_flight.is_empty() => {
                    // The route's sink bounds the number of these streams.
                    if let Some(more) = self.complete_request(&reply_to, outcome) {
                        let reply_to = Arc::new(reply_to);
                        later.push(more.map(move |reply| (Arc::clone(&reply_to), reply)).boxed());
                    }
                }
                Some((reply_to, reply)) = later.next(), if !later.is_empty() => {
                    if reply.failure.is_none() {
                        self.send_reply(&reply_to, &reply);
                    }
                }
                message = socket_context.recv(), if in_flight.len() < max_pending => match message {
                    Some(message) => in_flight.extend(self.start_request(&message)),
                    None => break,
                },
            }
        }
        // Stop accepting connections, and reply to the pending requests.
        socket_context.unbind();
        let drain = async {
            while let Some((reply_to, outcome)) = in_flight.next().await {
                self.complete_request(&reply_to, outcome);
            }
        };
        if timeout_at(drain_deadline(), drain).await.is_err() {
            info!(
                socket = &*socket_context.config.name,
                "shutdown timed out with requests still pending"
            );
        }
    }

    /// Validates a request and passes it to the route.
    fn start_request(&mut self, message: &Message) -> Option<PendingReply> {
        let peer = message.peer.as_ref()?;
        // Skip the routing ID that the ROUTER socket prepends.
        let frames = message.frames().get(1..)?;
        let session = self.socket_context.peer_session(peer);
        session
            .sent
            .record(frames.iter().map(|frame| frame.len()).sum());
        if session.disconnected.is_cancelled() {
            self.input.discard(frames, &Outcome::Expired);
            return None;
        }
        let pending = self.pending.get(&peer.connection).copied().unwrap_or(0);
        let lock_step = self.socket_context.config.pattern.is_lock_step()
            || peer.socket_type == Some(SocketType::Req);
        if lock_step && pending > 0 {
            let reason = RejectReason::OneAtATime;
            self.socket_context
                .record_rejection(peer, b"", RefusedOp::Publish, reason);
            self.input.discard(frames, &MALFORMED);
            self.socket_context
                .core()
                .refuse_router_peer(peer, reason.as_str());
            return None;
        }
        let (envelope, body) = reply_envelope::split(frames);
        let mut request = match self
            .input
            .build_envelope(&session, frames, body, Instant::now())
        {
            Ok(request) => request,
            Err(error) => {
                let outcome = Outcome::Dropped(error.cause);
                self.input.discard(frames, &outcome);
                let reply_to = ReplyAddress {
                    peer: Arc::clone(peer),
                    envelope: envelope.to_vec(),
                };
                self.fail(&reply_to, &outcome);
                return None;
            }
        };
        let config = &self.input.config;
        let is_transparent = config.keeps_frames && config.frames.is_transparent();
        request.accepts_several_replies = is_transparent && !lock_step;
        if is_transparent && !reply_envelope::is_plain(envelope) {
            reply_envelope::write(envelope, &mut request.headers);
        }
        let outcome = forward_request(
            self.input.source.fork(),
            request,
            session.disconnected.clone(),
        );
        self.socket_context.metrics.add_pending(1);
        self.pending.insert(peer.connection, pending + 1);
        if pending + 1 >= self.input.config.max_pending_per_peer {
            self.socket_context.core().pause_peer(peer);
        }
        // Copy the frames, because slices would keep the whole read buffer alive.
        let envelope = envelope.iter().map(|frame| Bytes::copy_from_slice(frame));
        let reply_to = ReplyAddress {
            peer: Arc::clone(peer),
            envelope: envelope.collect(),
        };
        Some(Box::pin(async move { (reply_to, outcome.await) }))
    }

    /// Sends the first reply or the failure, and returns the replies that may follow.
    fn complete_request(
        &mut self,
        reply_to: &ReplyAddress,
        outcome: Option<Outcome>,
    ) -> Option<ReplyStream> {
        self.socket_context.metrics.add_pending(-1);
        let connection = reply_to.peer.connection;
        let remaining = self.pending.get(&connection).map_or(0, |count| count - 1);
        if remaining == 0 {
            self.pending.remove(&connection);
        } else {
            self.pending.insert(connection, remaining);
        }
        // Resume at half the limit, so that reading does not pause and resume with every reply.
        if remaining == self.input.config.max_pending_per_peer / 2 {
            self.socket_context.core().resume_peer(&reply_to.peer);
        }
        match outcome {
            Some(Outcome::Reply(reply)) if reply.failure.is_none() => {
                self.send_reply(reply_to, &reply);
                return reply.more.take();
            }
            Some(outcome) => self.fail(reply_to, &outcome),
            None => {
                self.socket_context.metrics.unanswered.inc();
            }
        }
        None
    }

    /// Handles a failed request according to `on_error`.
    fn fail(&self, reply_to: &ReplyAddress, outcome: &Outcome) {
        let failure = RequestFailure::of(outcome);
        let code = failure.as_str();
        let text = describe_failure(failure);
        debug!(
            socket = &*self.socket_context.config.name,
            code, "request failed"
        );
        match self.input.config.on_error {
            OnError::Silent => {
                self.socket_context.metrics.unanswered.inc();
            }
            OnError::Frames => {
                let frames = ["ERR", code, text].map(|text| Bytes::from_static(text.as_bytes()));
                self.send(&reply_to.peer, [&reply_to.envelope[..], &frames].concat());
            }
        }
    }

    fn send_reply(&self, reply_to: &ReplyAddress, reply: &Reply) {
        // A ZeroMQ service may reply with another envelope than that of the request.
        let envelope = reply_envelope::read(&reply.headers);
        let mut frames = envelope.unwrap_or_else(|| reply_to.envelope.clone());
        let layout = &self.input.config.frames;
        frames.extend(layout.write_reply(&reply.payload, reply.content_type.as_deref()));
        self.send(&reply_to.peer, frames);
    }

    fn send(&self, peer: &PeerInfo, frames: Vec<Bytes>) {
        let frames = Frames::many(frames);
        if self
            .socket_context
            .core()
            .send_reply(peer, &frames)
            .is_err()
        {
            // The connection has closed or its queue is full, so the reply is dropped.
            self.socket_context.metrics.unanswered.inc();
        }
    }
}

/// Sends one request through the route. If the requester disconnects first, dropping the handle
/// cancels the request.
async fn forward_request(
    mut source: SourceHandle,
    request: Envelope,
    disconnected: CancellationToken,
) -> Option<Outcome> {
    source.push(Some(0), request);
    let mut acks = Vec::new();
    while acks.is_empty() {
        tokio::select! {
            biased;
            () = source.acks(&mut acks) => {}
            () = disconnected.cancelled() => return None,
        }
    }
    acks.pop().map(|ack| ack.outcome)
}

/// Returns the description sent in an `ERR` reply.
const fn describe_failure(failure: RequestFailure) -> &'static str {
    match failure {
        RequestFailure::UnknownEndpoint => "no service is available at the destination",
        RequestFailure::Rejected => "the request was refused",
        RequestFailure::TooLarge => "the request or its reply is too large",
        RequestFailure::NoReply => "the request timed out",
        RequestFailure::Indeterminate => {
            "no reply was received; the request may or may not have been processed"
        }
    }
}
