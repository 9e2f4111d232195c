//! What the application sends, and what drivers take.

use std::collections::VecDeque;

use bytes::Bytes;

use super::pipe::{Control, Ending};
use super::{Asked, Core, PeerKey};
use crate::error::Error;
use crate::zmtp::{Frames, SocketType};

/// Most messages a driver takes at a time.
const BATCH_MESSAGES: usize = 1024;
/// Octets after which a driver takes no further message.
const BATCH_BYTES: usize = 256 * 1024;

/// What a driver got.
#[derive(Debug)]
pub(crate) enum Take {
    /// Something to write.
    Some,
    /// Nothing; the driver will be woken.
    Idle,
    /// A sender writes at this moment; the driver will be woken.
    Lent,
    /// End the connection.
    End(Ending),
    /// This is no longer the pipe's connection.
    Stale,
}

impl Core {
    /// Queues a message by the rule of the type, or gives it back with the reason. `lend` must follow: it says who writes requests
    /// and replies.
    pub(crate) fn send(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        if self.terminated {
            return Err((Error::Terminated, frames));
        }
        match self.kind {
            SocketType::Push | SocketType::Dealer | SocketType::Pair => {
                self.take_turns(frames).map(|_| ())
            }
            SocketType::Pub | SocketType::XPub | SocketType::Radio => self.publish(frames),
            SocketType::XSub => {
                self.send_to_all(&frames);
                Ok(())
            }
            kind if kind.addresses_peers() => self.send_to(frames),
            SocketType::Req => self.ask(frames),
            SocketType::Rep => self.reply(frames),
            _ => self.take_turns(frames).map(|_| ()),
        }
    }

    /// Queues for the next peer with room; says which.
    #[inline(always)]
    fn take_turns(&mut self, frames: Frames) -> Result<u64, (Error, Frames)> {
        let count = self.rota.len();
        let conflate = self.options.conflate;
        let mut at = self.rota_next;
        for _ in 0..count {
            if at >= count {
                at = 0;
            }
            let id = self.rota[at];
            at += 1;
            let Some(pipe) = self.pipes.get_mut(&id) else {
                continue;
            };
            if pipe.takes(self.options.immediate) && (conflate || !pipe.out_full) {
                if let Some(error) = pipe.refuses(|| frames.bytes()) {
                    return Err((error, frames));
                }
                pipe.queue_out(
                    frames,
                    self.options.send_hwm,
                    self.options.queue_bytes,
                    conflate,
                );
                if self.kind != SocketType::Req {
                    pipe.wake_writer();
                }
                self.rota_next = at;
                return Ok(id);
            }
        }
        Err((self.refusal().unwrap_or(Error::Again), frames))
    }

    fn ask(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        if self.asked.is_some() && !self.options.req_relaxed {
            return Err((Error::State, frames));
        }
        let request_id = self.next_request;
        let mut whole = frames.clone();
        whole.push_front(Bytes::new());
        if self.options.req_correlate {
            whole.push_front(Bytes::copy_from_slice(&request_id.to_be_bytes()));
        }
        let pipe = self
            .take_turns(whole)
            .map_err(|(error, _)| (error, frames))?;
        if let Some(old) = self.asked.take()
            && let Some(pipe) = self.pipes.get_mut(&old.pipe)
        {
            // The answer to the request that was given up.
            pipe.discard_in();
        }
        self.queued_for = Some(pipe);
        self.next_request = self.next_request.wrapping_add(1);
        self.asked = Some(Asked {
            pipe,
            request_id,
            lost: false,
        });
        Ok(())
    }

    /// Gives a pending request up, so that the next send is legal; only for relaxed sockets.
    fn reply(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        let Some(envelope) = self.reply_to.take() else {
            return Err((Error::State, frames));
        };
        let (hwm, max_bytes) = (self.options.send_hwm, self.options.queue_bytes);
        match self.current(envelope.peer) {
            Some(pipe) if !pipe.out_full && pipe.ending.is_none() => {
                if let Some(error) = pipe.refuses(|| frames.bytes()) {
                    self.reply_to = Some(envelope);
                    return Err((error, frames));
                }
                let mut whole = envelope.frames;
                frames.append_to(&mut whole);
                pipe.queue_out(Frames::many(whole), hwm, max_bytes, false);
                self.queued_for = Some(envelope.peer.pipe);
            }
            _ => self.counters.dropped_unroutable += 1,
        }
        Ok(())
    }

    fn send_to(&mut self, mut frames: Frames) -> Result<(), (Error, Frames)> {
        // Only ROUTER may lose its messages without a word.
        let mandatory = self.options.router_mandatory || self.kind != SocketType::Router;
        let target = self.routes.get(frames.first()).copied();
        let pipe = target
            .and_then(|id| self.pipes.get_mut(&id))
            .filter(|pipe| pipe.takes(false));
        let Some(pipe) = pipe else {
            if mandatory {
                return Err((Error::HostUnreachable, frames));
            }
            self.counters.dropped_unroutable += 1;
            return Ok(());
        };
        if pipe.out_full {
            if mandatory {
                return Err((Error::Again, frames));
            }
            self.counters.dropped_hwm += 1;
            return Ok(());
        }
        if let Some(error) = pipe.refuses(|| frames.bytes() - frames.first().len()) {
            return Err((error, frames));
        }
        if frames.pop_front().is_none() {
            // Only an address: there is nothing to send.
            self.counters.dropped_malformed += 1;
            return Ok(());
        }
        pipe.push_out(
            frames,
            self.options.send_hwm,
            self.options.queue_bytes,
            false,
        );
        Ok(())
    }

    fn publish(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        let mut targets = std::mem::take(&mut self.scratch);
        targets.clear();
        if let Some(key) = self.last_value {
            if self.admission {
                self.subscriptions.matching(frames.first(), &mut targets);
                targets.retain(|id| *id == key.pipe);
                targets.dedup();
            } else if self.current(key).is_some() {
                targets.push(key.pipe);
            }
        } else if self.kind == SocketType::Radio {
            self.subscriptions.exactly(frames.first(), &mut targets);
        } else {
            self.subscriptions.matching(frames.first(), &mut targets);
            if targets.len() > 1 {
                targets.sort_unstable();
                targets.dedup();
            }
            if self.options.invert_matching {
                let matched = std::mem::take(&mut targets);
                targets = self
                    .rota
                    .iter()
                    .copied()
                    .filter(|id| matched.binary_search(id).is_err())
                    .collect();
            }
        }
        let conflate = self.options.conflate;
        let full = |core: &Self| {
            targets.iter().any(|id| {
                core.pipes
                    .get(id)
                    .is_some_and(|pipe| pipe.takes(true) && pipe.out_full)
            })
        };
        if self.options.xpub_nodrop && !conflate && full(self) {
            self.scratch = targets;
            return Err((Error::Again, frames));
        }
        self.last_value = None;
        for id in &targets {
            self.copy_to(*id, &frames);
        }
        self.scratch = targets;
        Ok(())
    }

    fn send_to_all(&mut self, frames: &Frames) {
        for at in 0..self.rota.len() {
            self.copy_to(self.rota[at], frames);
        }
    }

    fn copy_to(&mut self, id: u64, frames: &Frames) {
        let conflate = self.options.conflate;
        let Some(pipe) = self.pipes.get_mut(&id).filter(|pipe| pipe.takes(true)) else {
            return;
        };
        if pipe.out_full && !conflate {
            self.counters.dropped_hwm += 1;
            pipe.traffic.dropped_hwm += 1;
            return;
        }
        pipe.push_out(
            frames.clone(),
            self.options.send_hwm,
            self.options.queue_bytes,
            conflate,
        );
    }

    /// Moves what is to be written into the driver's empty hands.
    pub(crate) fn take_out(
        &mut self,
        key: PeerKey,
        control: &mut Vec<Control>,
        batch: &mut VecDeque<Frames>,
        most: usize,
    ) -> Take {
        let (hwm, max_bytes) = (self.options.send_hwm, self.options.queue_bytes);
        let Some(pipe) = self.current(key) else {
            return Take::Stale;
        };
        if pipe.lent {
            pipe.awaited = true;
            return Take::Lent;
        }
        if let Some(ending) = &pipe.ending {
            return Take::End(ending.clone());
        }
        control.extend(pipe.control.drain(..));
        if pipe.pongs > 0 {
            pipe.pongs = 0;
            pipe.reader.notify_one();
        }
        let bytes = pipe.move_out(batch, BATCH_MESSAGES.min(most), BATCH_BYTES);
        if control.is_empty() && batch.is_empty() {
            pipe.parked = true;
            return Take::Idle;
        }
        pipe.traffic.sent += batch.len() as u64;
        pipe.traffic.sent_bytes += bytes as u64;
        let freed = pipe.drained(hwm, max_bytes);
        self.counters.sent += batch.len() as u64;
        if freed {
            self.writable.notify_waiters();
        }
        Take::Some
    }

    /// Queues a command for one peer.
    pub(crate) fn push_control(&mut self, key: PeerKey, control: Control) {
        if let Some(pipe) = self.current(key) {
            pipe.push_control(control);
        }
    }
}
