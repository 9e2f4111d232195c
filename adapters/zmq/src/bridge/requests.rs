//! ROUTER: requests of foreign peers are asked of a weida replier. [zmq 17.2 B5]
//!
//! ```text
//!  [routing id] [way back ...] [] [body]  ──>  envelope  ──>  Reply
//!   connection   kept as it came              ── same connection, same way back, or nobody
//! ```
//!
//! A request is known by its connection and its way back, never by the routing id: whoever takes the id over is somebody else.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::metrics::RefusedOp;
use weida_bridge::{BoxFuture, DropCause, Envelope, NoAnswer, Outcome, SourceHandle};

use super::config::OnError;
use super::intake::Intake;
use super::metrics::Reason;
use super::station::Station;
use crate::context::lock;
use crate::message::{Message, PeerInfo};
use crate::zmtp::{Frames, SocketType};

/// Most frames in front of the empty one.
const MAX_ENVELOPE_FRAMES: usize = 16;

const MALFORMED: Outcome = Outcome::Dropped(DropCause::BadPayload);

/// Everything that one ROUTER does.
#[derive(Debug)]
pub(super) struct Requests {
    pub(super) station: Arc<Station>,
    pub(super) intake: Intake,
    /// Requests under way, per connection.
    pub(super) pending: HashMap<u64, usize>,
}

/// Where an answer goes.
#[derive(Debug)]
struct WayBack {
    peer: Arc<PeerInfo>,
    /// Up to and with the empty frame.
    envelope: Vec<Bytes>,
}

/// A pending request. It has no outcome if its connection ended first.
type Asked = BoxFuture<'static, (WayBack, Option<Outcome>)>;

impl Requests {
    pub(super) async fn run(mut self, stop: CancellationToken, until: impl Fn() -> Instant) {
        let station = Arc::clone(&self.station);
        let most = self.intake.config.max_pending.max(1);
        let mut asked: FuturesUnordered<Asked> = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some((back, outcome)) = asked.next(), if !asked.is_empty() => self.answer(&back, outcome),
                message = station.recv(), if asked.len() < most => match message {
                    Some(message) => asked.extend(self.ask(&message)),
                    None => break,
                },
            }
        }
        // Nobody new, and who waits is answered.
        station.unbind();
        let answered = async {
            while let Some((back, outcome)) = asked.next().await {
                self.answer(&back, outcome);
            }
        };
        if timeout_at(until(), answered).await.is_err() {
            info!(
                socket = &*station.config.name,
                "shutdown timed out with requests still pending"
            );
        }
    }

    /// Hands one request to the route.
    fn ask(&mut self, message: &Message) -> Option<Asked> {
        let peer = message.peer.as_ref()?;
        // The first frame is the id that ROUTER puts there.
        let frames = message.frames().get(1..)?;
        let known = self.station.known(peer);
        if known.gone.is_cancelled() {
            self.intake.discard(frames, &Outcome::Expired);
            return None;
        }
        let Some(at) = frames.iter().position(Bytes::is_empty) else {
            // [zmq 7]: the connection may go on.
            self.intake.discard(frames, &MALFORMED);
            return None;
        };
        let under_way = self.pending.get(&peer.connection).copied().unwrap_or(0);
        let lock_step =
            self.station.config.pattern.is_lock_step() || peer.socket_type == Some(SocketType::Req);
        let refused = match () {
            () if at > MAX_ENVELOPE_FRAMES => Some(Reason::BadEnvelope),
            () if lock_step && under_way > 0 => Some(Reason::OneAtATime),
            () => None,
        };
        if let Some(reason) = refused {
            self.station
                .note_refusal(peer, b"", RefusedOp::Publish, reason);
            self.intake.discard(frames, &MALFORMED);
            lock(&self.station.socket.shared.core).dismiss(peer, reason.as_str());
            return None;
        }
        let (envelope, body) = frames.split_at(at + 1);
        let complete = self.intake.check_complete(frames);
        let request =
            match complete.and_then(|()| self.intake.envelope(&known, body, Instant::now())) {
                Ok(request) => request,
                Err(error) => {
                    let outcome = Outcome::Dropped(error.cause);
                    self.intake.discard(frames, &outcome);
                    let back = WayBack {
                        peer: Arc::clone(peer),
                        envelope: envelope.to_vec(),
                    };
                    self.fail(&back, &outcome);
                    return None;
                }
            };
        let outcome = call(self.intake.source.fork(), request, known.gone.clone());
        self.station.metrics.add_pending(1);
        self.pending.insert(peer.connection, under_way + 1);
        if under_way + 1 >= self.intake.config.max_pending_per_peer {
            lock(&self.station.socket.shared.core).hold(peer);
        }
        // Owned: the frames of a request are slices of what was read with it.
        let envelope = envelope.iter().map(|it| Bytes::copy_from_slice(it));
        let back = WayBack {
            peer: Arc::clone(peer),
            envelope: envelope.collect(),
        };
        Some(Box::pin(async move { (back, outcome.await) }))
    }

    fn answer(&mut self, back: &WayBack, outcome: Option<Outcome>) {
        self.station.metrics.add_pending(-1);
        let connection = back.peer.connection;
        let left = self.pending.get(&connection).map_or(0, |count| count - 1);
        if left == 0 {
            self.pending.remove(&connection);
        } else {
            self.pending.insert(connection, left);
        }
        // Read again when half of the places are free, or it would be stopped and started with every answer.
        if left == self.intake.config.max_pending_per_peer / 2 {
            lock(&self.station.socket.shared.core).release(&back.peer);
        }
        match outcome {
            Some(Outcome::Reply(reply)) => {
                let layout = &self.intake.config.frames;
                self.send(
                    back,
                    layout.write_reply(&reply.payload, reply.content_type.as_deref()),
                );
            }
            Some(outcome) => self.fail(back, &outcome),
            None => {
                self.station.metrics.unanswered.inc();
            }
        }
    }

    /// What a request without an answer comes to. [zmq 17.3 L9]
    fn fail(&self, back: &WayBack, outcome: &Outcome) {
        let why = NoAnswer::of(outcome);
        let (code, text) = (why.as_str(), sentence(why));
        debug!(socket = &*self.station.config.name, code, "request failed");
        match self.intake.config.on_error {
            OnError::Silent => {
                self.station.metrics.unanswered.inc();
            }
            OnError::Frames => {
                let frames = ["ERR", code, text].map(|it| Bytes::from_static(it.as_bytes()));
                self.send(back, frames.to_vec());
            }
        }
    }

    fn send(&self, back: &WayBack, body: Vec<Bytes>) {
        let mut frames = back.envelope.clone();
        frames.extend(body);
        let mut core = lock(&self.station.socket.shared.core);
        if core.answer(&back.peer, Frames::many(frames)).is_err() {
            // Its connection has ended, or it takes no answers: nobody else gets this one.
            self.station.metrics.unanswered.inc();
        }
    }
}

/// Sends one request through the route. If the requester disconnects first, dropping the handle
/// cancels the request.
async fn call(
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

/// Why there is no answer, as a sentence for people.
const fn sentence(why: NoAnswer) -> &'static str {
    match why {
        NoAnswer::UnknownEndpoint => "no service is available at the destination",
        NoAnswer::Rejected => "the request was refused",
        NoAnswer::TooLarge => "the request or its reply is too large",
        NoAnswer::NoReply => "the request timed out",
        NoAnswer::Indeterminate => {
            "no reply was received; the request may or may not have been processed"
        }
    }
}
