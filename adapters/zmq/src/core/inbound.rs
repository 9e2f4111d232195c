//! What peers send, and what the application takes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::pipe::{Control, Inbound, MAX_PONGS};
use super::prefixes::visit_prefixes;
use super::{Core, Envelope, PeerKey};
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::options::SubOverflow;
use crate::zmtp::{Command, Frames, SocketType, Violation};

/// Most frames before the empty one of a request.
const MAX_ENVELOPE_FRAMES: usize = 16;

/// Something the application takes.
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

impl Core {
    /// Takes messages off a batch until it is empty or the pipe is full; says whether it is empty.
    pub(crate) fn deliver(
        &mut self,
        key: PeerKey,
        batch: &mut VecDeque<Frames>,
    ) -> Result<bool, Violation> {
        if self.terminated {
            self.counters.lost_unread += batch.drain(..).len() as u64;
            return Ok(true);
        }
        if self.takes_all() {
            return Ok(self.deliver_all(key, batch));
        }
        let mut any = false;
        loop {
            let Some(pipe) = self.current(key) else {
                batch.clear();
                break;
            };
            if pipe.ending.is_some() {
                // Nothing that a refused peer still says is heard.
                batch.clear();
                break;
            }
            if pipe.in_full && !self.options.conflate {
                let drops = self.kind.is_subscriber()
                    && self.options.sub_overflow == SubOverflow::DropNewest;
                if !drops {
                    break;
                }
                self.counters.dropped_hwm += batch.len() as u64;
                batch.clear();
                break;
            }
            let Some(frames) = batch.pop_front() else {
                break;
            };
            any |= self.message_in(key.pipe, frames)?;
        }
        if any {
            self.readable.notify_waiters();
        }
        Ok(batch.is_empty())
    }

    /// Whether every message of any peer is queued as it is, and nothing dropped.
    fn takes_all(&self) -> bool {
        let kind = match self.kind {
            SocketType::Pull | SocketType::Dealer | SocketType::Pair => true,
            SocketType::XSub => self.options.sub_overflow == SubOverflow::Backpressure,
            SocketType::Sub => {
                !self.options.invert_matching
                    && self.options.sub_overflow == SubOverflow::Backpressure
                    && self.wanted.contains_key(&[][..])
            }
            _ => false,
        };
        kind && !self.options.conflate
    }

    /// As `deliver`, with everything that is the same for all messages done once.
    fn deliver_all(&mut self, key: PeerKey, batch: &mut VecDeque<Frames>) -> bool {
        let (hwm, max_bytes) = (self.options.recv_hwm, self.options.queue_bytes);
        let Some(pipe) = self.current(key).filter(|pipe| pipe.ending.is_none()) else {
            batch.clear();
            return true;
        };
        let (count, octets) = pipe.take_in(batch, hwm, max_bytes);
        pipe.traffic.received += count as u64;
        pipe.traffic.received_bytes += octets as u64;
        self.counters.received += count as u64;
        if count > 0 {
            self.line_up(key.pipe);
            self.readable.notify_waiters();
        }
        batch.is_empty()
    }

    /// How many messages a pipe would take now; for transports without a buffer of their own.
    pub(crate) fn room(&mut self, key: PeerKey) -> usize {
        let hwm = self.options.recv_hwm;
        let conflate = self.options.conflate;
        match self.current(key) {
            None => 0,
            Some(pipe) if pipe.in_full => 0,
            Some(_) if hwm == 0 || conflate => 256,
            Some(pipe) => hwm.saturating_sub(pipe.waiting()),
        }
    }

    /// Applies the rule of the type; says whether something became readable.
    fn message_in(&mut self, id: u64, frames: Frames) -> Result<bool, Violation> {
        match self.kind {
            SocketType::Pub | SocketType::XPub => return self.publisher_in(id, frames),
            SocketType::Push | SocketType::Scatter | SocketType::Radio => {
                self.counters.dropped_unwanted += 1;
                return Ok(false);
            }
            SocketType::Sub => {
                let mut wanted = false;
                visit_prefixes(&self.wanted, frames.first(), |_| {
                    wanted = true;
                    false
                });
                if wanted == self.options.invert_matching {
                    self.counters.dropped_unwanted += 1;
                    return Ok(false);
                }
            }
            SocketType::Rep => match frames.as_slice().iter().position(Bytes::is_empty) {
                Some(at) if at > MAX_ENVELOPE_FRAMES => {
                    return Err(Violation::Misplaced {
                        fact: "request envelope has more than 16 frames",
                    });
                }
                // Nothing behind the envelope is no request: so a peer with `probe_router` says that it is there.
                Some(at) if at + 1 < frames.len() => {}
                _ => {
                    self.counters.dropped_malformed += 1;
                    return Ok(false);
                }
            },
            SocketType::Req => return self.reply_in(id, frames),
            SocketType::Dish => {
                // A group that was left a moment ago may still arrive.
                if frames.len() != 2 {
                    self.counters.dropped_malformed += 1;
                    return Ok(false);
                }
                if !self.wanted.contains_key(frames.first()) {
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
        self.message_for_us(id, frames);
        Ok(true)
    }

    /// Queues a message for the application and counts it.
    pub(super) fn message_for_us(&mut self, id: u64, frames: Frames) {
        self.counters.received += 1;
        if let Some(pipe) = self.pipes.get_mut(&id) {
            pipe.traffic.received += 1;
            pipe.traffic.received_bytes += frames.bytes() as u64;
        }
        self.queue_in(id, Inbound::Message(frames));
    }

    fn reply_in(&mut self, id: u64, mut frames: Frames) -> Result<bool, Violation> {
        let no_delimiter = Violation::Misplaced {
            fact: "reply has no empty delimiter frame",
        };
        let Some(asked) = self
            .asked
            .as_ref()
            .filter(|asked| asked.pipe == id && !asked.lost)
        else {
            self.counters.dropped_unwanted += 1;
            return Ok(false);
        };
        if self.options.req_correlate {
            let wanted = asked.request_id.to_be_bytes();
            match frames.pop_front() {
                Some(request_id) if request_id[..] == wanted => {}
                Some(request_id) if request_id.len() == wanted.len() => {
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
        self.message_for_us(id, frames);
        Ok(true)
    }

    pub(super) fn queue_in(&mut self, id: u64, item: Inbound) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        pipe.push_in(
            item,
            self.options.recv_hwm,
            self.options.queue_bytes,
            self.options.conflate,
        );
        self.line_up(id);
    }

    /// Gives a pipe with something received its turn.
    fn line_up(&mut self, id: u64) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        if !pipe.queued && !pipe.is_held() {
            pipe.queued = true;
            self.ready.push_back(id);
            if self.drawn_from.is_some_and(|from| from != id) {
                self.recall.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Handles a command of a peer; says whether the reader may go on, or must wait for the writer.
    pub(crate) fn command(&mut self, key: PeerKey, command: Command) -> Result<bool, Violation> {
        match command {
            Command::Ping { context, .. } => {
                let Some(pipe) = self.current(key) else {
                    return Ok(true);
                };
                if pipe.pongs >= MAX_PONGS {
                    return Ok(false);
                }
                pipe.pongs += 1;
                pipe.push_control(Control::Command(Command::Pong(context)));
            }
            Command::Subscribe(_) | Command::Cancel(_) if !self.kind.is_publisher() => {
                return Err(Violation::Misplaced {
                    fact: "SUBSCRIBE or CANCEL sent to a socket that is not PUB or XPUB",
                });
            }
            Command::Join(_) | Command::Leave(_) if self.kind != SocketType::Radio => {
                return Err(Violation::Misplaced {
                    fact: "JOIN or LEAVE sent to a socket that is not RADIO",
                });
            }
            Command::Subscribe(prefix) | Command::Join(prefix) => {
                self.subscribed(key.pipe, prefix)?;
            }
            Command::Cancel(prefix) | Command::Leave(prefix) => {
                self.cancelled(key.pipe, &prefix)?;
            }
            Command::Error(reason) => return Err(Violation::PeerError { reason }),
            _ => {}
        }
        Ok(true)
    }

    /// Whether the reader of a pipe must wait before it takes more from the wire.
    pub(crate) fn is_full(&mut self, key: PeerKey) -> bool {
        self.current(key).is_some_and(|pipe| pipe.in_full)
    }

    /// Takes the next thing received, in turn over the peers; `None` when there is none.
    pub(crate) fn recv(&mut self) -> Result<Option<Received>, Error> {
        if self.terminated {
            return Err(Error::Terminated);
        }
        match self.kind {
            SocketType::Req => {
                let Some(asked) = &self.asked else {
                    return Err(Error::State);
                };
                let (pipe, lost) = (asked.pipe, asked.lost);
                let answered = self
                    .pipes
                    .get(&pipe)
                    .is_some_and(|pipe| !pipe.inbox.is_empty());
                if lost && !answered && self.options.req_fail_on_disconnect {
                    self.asked = None;
                    return Err(Error::PeerLost);
                }
            }
            SocketType::Rep if self.reply_to.is_some() => return Err(Error::State),
            _ => {}
        }
        let Some((key, item, peer)) = self.next_in() else {
            let Some(refusal) = self.refusal() else {
                return Ok(None);
            };
            // A pending request will never be answered, so REQ may send again.
            self.asked = None;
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
                let frames = self.shown(key, frames, &peer);
                Received::Message(Message {
                    frames,
                    peer: Some(peer),
                })
            }
        }))
    }

    /// What the application sees of a message.
    fn shown(&mut self, key: PeerKey, mut frames: Frames, peer: &PeerInfo) -> Frames {
        match self.kind {
            SocketType::Router => frames.push_front(peer.routing_id.clone()),
            SocketType::Req => self.asked = None,
            SocketType::Rep => {
                let mut envelope = frames.into_vec();
                let end = envelope
                    .iter()
                    .position(Bytes::is_empty)
                    .map_or(0, |at| at + 1);
                let body = if end + 1 == envelope.len() {
                    // The usual case leaves its place to the reply.
                    Frames::one(envelope.pop().unwrap_or_default())
                } else {
                    Frames::many(envelope.split_off(end))
                };
                self.reply_to = Some(Envelope {
                    peer: key,
                    frames: envelope,
                });
                return body;
            }
            _ => {}
        }
        frames
    }

    fn next_in(&mut self) -> Option<(PeerKey, Inbound, Option<Arc<PeerInfo>>)> {
        while let Some(id) = self.ready.pop_front() {
            let Some(pipe) = self.pipes.get_mut(&id) else {
                continue;
            };
            if pipe.is_held() {
                pipe.queued = false;
                continue;
            }
            let Some(item) = pipe.pop_in(self.options.recv_hwm, self.options.queue_bytes) else {
                pipe.queued = false;
                if pipe.gone {
                    self.pipes.remove(&id);
                    self.unread -= 1;
                }
                continue;
            };
            let peer = pipe.info.clone();
            let connection = peer.as_ref().map_or(0, |peer| peer.connection);
            if pipe.inbox.is_empty() {
                pipe.queued = false;
                if pipe.gone {
                    self.pipes.remove(&id);
                    self.unread -= 1;
                }
            } else {
                self.ready.push_back(id);
            }
            return Some((
                PeerKey {
                    pipe: id,
                    connection,
                },
                item,
                peer,
            ));
        }
        None
    }
}
