//! The receive path: queues messages and commands from peers, and returns them to the application.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::pipe::{Control, Inbound, MAX_PONGS};
use super::prefixes::visit_prefixes;
use super::{PeerKey, ReplyEnvelope, SocketCore};
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::options::SubOverflow;
use crate::zmtp::{Command, Frames, SocketType, Violation};

/// Maximum number of frames before the empty delimiter frame of a request.
const MAX_ENVELOPE_FRAMES: usize = 16;

/// A message or subscription event for the application.
#[derive(Debug)]
pub(crate) enum Received {
    Message(Message),
    Subscribe {
        prefix: Bytes,
        peer: Arc<PeerInfo>,
        key: PeerKey,
    },
    Unsubscribe {
        prefix: Bytes,
        peer: Arc<PeerInfo>,
        key: PeerKey,
    },
}

impl SocketCore {
    /// Moves messages from `batch` to the pipe until the pipe is full. Returns whether `batch` is
    /// now empty.
    pub(crate) fn deliver(
        &mut self,
        key: PeerKey,
        batch: &mut VecDeque<Frames>,
    ) -> Result<bool, Violation> {
        if self.terminated {
            self.counters.lost_unread += batch.drain(..).len() as u64;
            return Ok(true);
        }
        if self.accepts_all() {
            return Ok(self.deliver_all(key, batch));
        }
        let mut became_readable = false;
        loop {
            let pipe = self.connected_pipe(key);
            let Some(pipe) = pipe.filter(|pipe| pipe.close_action.is_none()) else {
                // The peer is being disconnected, or has lost its routing ID.
                self.counters.dropped_unwanted += batch.drain(..).len() as u64;
                break;
            };
            if pipe.in_full && !self.options.conflate {
                let drops_overflow = self.kind.is_subscriber()
                    && self.options.sub_overflow == SubOverflow::DropNewest;
                if !drops_overflow {
                    break;
                }
                self.counters.dropped_hwm += batch.len() as u64;
                batch.clear();
                break;
            }
            let Some(frames) = batch.pop_front() else {
                break;
            };
            became_readable |= self.handle_message(key.pipe, frames)?;
        }
        if became_readable {
            self.readable.notify_waiters();
        }
        Ok(batch.is_empty())
    }

    /// Returns whether all messages are queued unchanged, without filtering or dropping.
    fn accepts_all(&self) -> bool {
        let accepts_by_type = match self.kind {
            SocketType::Pull | SocketType::Dealer | SocketType::Pair => true,
            SocketType::XSub => self.options.sub_overflow == SubOverflow::Backpressure,
            SocketType::Sub => {
                !self.options.invert_matching
                    && self.options.sub_overflow == SubOverflow::Backpressure
                    && self.own_subscriptions.contains_key(&[][..])
            }
            _ => false,
        };
        accepts_by_type && !self.options.conflate
    }

    /// Fast path of `deliver` for sockets that accept all messages.
    fn deliver_all(&mut self, key: PeerKey, batch: &mut VecDeque<Frames>) -> bool {
        let limits = self.options.recv_limits();
        let Some(pipe) = self
            .connected_pipe(key)
            .filter(|pipe| pipe.close_action.is_none())
        else {
            batch.clear();
            return true;
        };
        let (count, bytes) = pipe.push_in_batch(batch, limits);
        pipe.traffic.received += count as u64;
        pipe.traffic.received_bytes += bytes as u64;
        self.counters.received += count as u64;
        if count > 0 {
            self.mark_ready(key.pipe);
            self.readable.notify_waiters();
        }
        batch.is_empty()
    }

    /// Returns how many messages the pipe can accept. Used by transports that have no buffer of
    /// their own.
    pub(crate) fn recv_capacity(&mut self, key: PeerKey) -> usize {
        let hwm = self.options.recv_hwm;
        let conflate = self.options.conflate;
        match self.connected_pipe(key) {
            None => 0,
            Some(pipe) if pipe.in_full => 0,
            Some(_) if hwm == 0 || conflate => 256,
            Some(pipe) => hwm.saturating_sub(pipe.unread_len()),
        }
    }

    /// Applies the socket type's receive rules to a message. Returns whether anything became
    /// readable.
    fn handle_message(&mut self, id: u64, frames: Frames) -> Result<bool, Violation> {
        match self.kind {
            SocketType::Pub | SocketType::XPub => {
                return self.handle_subscriber_message(id, frames);
            }
            SocketType::Push | SocketType::Scatter | SocketType::Radio => {
                self.counters.dropped_unwanted += 1;
                return Ok(false);
            }
            SocketType::Sub => {
                let mut matched = false;
                visit_prefixes(&self.own_subscriptions, frames.first(), |_| {
                    matched = true;
                    false
                });
                if matched == self.options.invert_matching {
                    self.counters.dropped_unwanted += 1;
                    return Ok(false);
                }
            }
            SocketType::Rep => match frames.as_slice().iter().position(Bytes::is_empty) {
                Some(index) if index > MAX_ENVELOPE_FRAMES => {
                    return Err(Violation::InvalidForSocketType {
                        reason: "request envelope has more than 16 frames",
                    });
                }
                // An envelope without a body is not a request. Peers with `probe_router` send one.
                Some(index) if index + 1 < frames.len() => {}
                _ => {
                    self.counters.dropped_malformed += 1;
                    return Ok(false);
                }
            },
            SocketType::Req => return self.handle_reply(id, frames),
            SocketType::Dish => {
                // A group that was left a moment ago may still arrive.
                if frames.len() != 2 {
                    self.counters.dropped_malformed += 1;
                    return Ok(false);
                }
                if !self.own_subscriptions.contains_key(frames.first()) {
                    self.counters.dropped_unwanted += 1;
                    return Ok(false);
                }
            }
            kind if kind.is_single_frame() && frames.len() != 1 => {
                self.counters.dropped_malformed += 1;
                return Ok(false);
            }
            _ => {}
        }
        self.accept_message(id, frames);
        Ok(true)
    }

    /// Queues a message for the application and counts it.
    pub(super) fn accept_message(&mut self, id: u64, frames: Frames) {
        self.counters.received += 1;
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.traffic.received += 1;
            pipe.traffic.received_bytes += frames.bytes() as u64;
        }
        self.enqueue_inbound(id, Inbound::Message(frames));
    }

    fn handle_reply(&mut self, id: u64, mut frames: Frames) -> Result<bool, Violation> {
        let no_delimiter = Violation::InvalidForSocketType {
            reason: "reply has no empty delimiter frame",
        };
        let Some(request) = self
            .pending_request
            .as_ref()
            .filter(|request| request.pipe == id && !request.lost)
        else {
            self.counters.dropped_unwanted += 1;
            return Ok(false);
        };
        if self.options.req_correlate {
            let expected_id = request.request_id.to_be_bytes();
            match frames.pop_front() {
                Some(request_id) if request_id[..] == expected_id => {}
                Some(request_id) if request_id.len() == expected_id.len() => {
                    self.counters.dropped_unwanted += 1;
                    return Ok(false);
                }
                _ => return Err(no_delimiter),
            }
        }
        match frames.pop_front() {
            Some(delimiter) if delimiter.is_empty() => {}
            _ => return Err(no_delimiter),
        }
        let pipe = self.pipes.get(&id);
        if pipe.is_some_and(|pipe| !pipe.inbox.is_empty()) {
            self.counters.dropped_unwanted += 1;
            return Ok(false);
        }
        self.accept_message(id, frames);
        Ok(true)
    }

    pub(super) fn enqueue_inbound(&mut self, id: u64, item: Inbound) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        pipe.push_in(item, self.options.recv_limits());
        self.mark_ready(id);
    }

    /// Adds a pipe that has received something to the fair queue.
    fn mark_ready(&mut self, id: u64) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        if !pipe.in_fair_queue && !pipe.is_paused() {
            pipe.in_fair_queue = true;
            self.ready.push_back(id);
            if self.prefetched_from.is_some_and(|from| from != id) {
                self.prefetch_stale.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Handles a command from a peer. Returns `false` if the reader must wait for the writer and
    /// retry.
    pub(crate) fn handle_command(
        &mut self,
        key: PeerKey,
        command: Command,
    ) -> Result<bool, Violation> {
        match command {
            Command::Ping { context, .. } => {
                let Some(pipe) = self.connected_pipe(key) else {
                    return Ok(true);
                };
                if pipe.pongs >= MAX_PONGS {
                    return Ok(false);
                }
                pipe.pongs += 1;
                pipe.push_control(Control::Command(Command::Pong(context)));
            }
            Command::Subscribe(_) | Command::Cancel(_) if !self.kind.is_publisher() => {
                return Err(Violation::InvalidForSocketType {
                    reason: "SUBSCRIBE or CANCEL sent to a socket that is not PUB or XPUB",
                });
            }
            Command::Join(_) | Command::Leave(_) if self.kind != SocketType::Radio => {
                return Err(Violation::InvalidForSocketType {
                    reason: "JOIN or LEAVE sent to a socket that is not RADIO",
                });
            }
            Command::Subscribe(prefix) | Command::Join(prefix) => {
                self.handle_subscribe(key.pipe, prefix)?;
            }
            Command::Cancel(prefix) | Command::Leave(prefix) => {
                self.handle_cancel(key.pipe, &prefix)?;
            }
            Command::Error(reason) => return Err(Violation::PeerError { reason }),
            _ => {}
        }
        Ok(true)
    }

    /// Returns whether the pipe's receive queue is full, so that its driver must stop reading.
    pub(crate) fn is_full(&mut self, key: PeerKey) -> bool {
        self.connected_pipe(key).is_some_and(|pipe| pipe.in_full)
    }

    /// Returns the size of the pipe's receive queue.
    pub(crate) fn inbound_bytes(&mut self, key: PeerKey) -> usize {
        self.connected_pipe(key).map_or(0, |pipe| pipe.in_bytes)
    }

    /// Returns the next received item, fair-queued across peers, or `None` if all queues are empty.
    pub(crate) fn recv(&mut self) -> Result<Option<Received>, Error> {
        if self.terminated {
            return Err(Error::Terminated);
        }
        match self.kind {
            SocketType::Req => {
                let Some(request) = &self.pending_request else {
                    return Err(Error::State);
                };
                let pipe = request.pipe;
                let lost = request.lost;
                let has_reply = self
                    .pipes
                    .get(&pipe)
                    .is_some_and(|pipe| !pipe.inbox.is_empty());
                if lost && !has_reply && self.options.req_fail_on_disconnect {
                    self.pending_request = None;
                    return Err(Error::PeerLost);
                }
            }
            SocketType::Rep if self.reply_to.is_some() => return Err(Error::State),
            _ => {}
        }
        let Some((key, item, peer)) = self.pop_inbound() else {
            let Some(refusal) = self.refusal() else {
                return Ok(None);
            };
            // The pending request cannot get a reply, so REQ may send again.
            self.pending_request = None;
            return Err(refusal);
        };
        let Some(peer) = peer else {
            return Ok(None);
        };
        Ok(Some(match item {
            Inbound::Subscribe(prefix) | Inbound::Resubscribe(prefix) => {
                Received::Subscribe { prefix, peer, key }
            }
            Inbound::Unsubscribe(prefix) => Received::Unsubscribe { prefix, peer, key },
            Inbound::Message(frames) => {
                let frames = self.prepare_for_recv(key, frames, &peer);
                Received::Message(Message {
                    frames,
                    peer: Some(peer),
                })
            }
        }))
    }

    /// Adds the routing ID (ROUTER) or removes the envelope (REP), and updates the request-reply
    /// state.
    fn prepare_for_recv(&mut self, key: PeerKey, mut frames: Frames, peer: &PeerInfo) -> Frames {
        match self.kind {
            SocketType::Router => frames.push_front(peer.routing_id.clone()),
            SocketType::Req => self.pending_request = None,
            SocketType::Rep => {
                let mut envelope = frames.into_vec();
                let end = envelope
                    .iter()
                    .position(Bytes::is_empty)
                    .map_or(0, |index| index + 1);
                let body = if end + 1 == envelope.len() {
                    // Common case: keep the vector's allocation for the reply.
                    Frames::one(envelope.pop().unwrap_or_default())
                } else {
                    Frames::many(envelope.split_off(end))
                };
                self.reply_to = Some(ReplyEnvelope {
                    peer: key,
                    frames: envelope,
                });
                return body;
            }
            _ => {}
        }
        frames
    }

    fn pop_inbound(&mut self) -> Option<(PeerKey, Inbound, Option<Arc<PeerInfo>>)> {
        while let Some(id) = self.ready.pop_front() {
            let Some(pipe) = self.pipes.get_mut(&id) else {
                continue;
            };
            if pipe.is_paused() {
                pipe.in_fair_queue = false;
                continue;
            }
            let item = pipe.pop_in(self.options.recv_limits());
            let peer = pipe.info.clone();
            pipe.in_fair_queue = !pipe.inbox.is_empty();
            if pipe.in_fair_queue {
                self.ready.push_back(id);
            } else if pipe.closed {
                self.pipes.remove(&id);
                self.closed_with_unread -= 1;
            }
            if let Some(item) = item {
                let connection = peer.as_ref().map_or(0, |peer| peer.connection);
                return Some((
                    PeerKey {
                        pipe: id,
                        connection,
                    },
                    item,
                    peer,
                ));
            }
        }
        None
    }
}
