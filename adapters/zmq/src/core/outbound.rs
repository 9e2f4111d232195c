//! The send path: queues the application's messages by the socket type's rules, and passes them to
//! connection drivers in batches.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::pipe::{CloseAction, Control, SendAccount};
use super::{PeerKey, PendingRequest, SocketCore};
use crate::error::Error;
use crate::zmtp::{Frames, SocketType};

/// Maximum number of messages in a write batch.
const BATCH_MESSAGES: usize = 1024;
/// A write batch ends after this many bytes.
const BATCH_BYTES: usize = 256 * 1024;

/// The result of polling a pipe for data to write.
#[derive(Debug)]
pub(crate) enum OutboundStatus {
    /// The batch contains data.
    Ready,
    /// The queue is empty. The driver is woken when that changes.
    Idle,
    /// A direct write is in progress. The driver is woken when it finishes.
    DirectWrite,
    /// The driver must close the connection.
    Close(CloseAction),
    /// The pipe no longer belongs to this connection.
    Stale,
}

impl SocketCore {
    /// Queues a message by the socket type's rules, or returns it with the error. The caller must
    /// then call `begin_direct_write`, which wakes the driver for requests and replies.
    pub(crate) fn send(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        if self.terminated {
            return Err((Error::Terminated, frames));
        }
        if frames.as_slice().is_empty() {
            return Err((Error::MissingFrame { index: 0 }, frames));
        }
        match self.kind {
            SocketType::Pub | SocketType::XPub | SocketType::Radio => self.publish(frames),
            SocketType::XSub => {
                self.send_upstream(&frames);
                Ok(())
            }
            kind if kind.addresses_peers() => self.send_routed(frames),
            SocketType::Req => self.send_request(frames),
            SocketType::Rep => self.send_rep_reply(frames),
            _ => self.send_round_robin(frames).map(|_| ()),
        }
    }

    /// Queues a message for the next peer with room, round-robin, and returns the pipe's ID.
    #[inline(always)]
    fn send_round_robin(&mut self, frames: Frames) -> Result<u64, (Error, Frames)> {
        let count = self.round_robin.len();
        let conflate = self.options.conflate;
        let mut index = self.round_robin_next;
        for _ in 0..count {
            if index >= count {
                index = 0;
            }
            let id = self.round_robin[index];
            index += 1;
            let Some(pipe) = self.pipes.get_mut(&id) else {
                continue;
            };
            if pipe.accepts_messages(self.options.immediate) && (conflate || !pipe.is_blocked()) {
                if let Some(error) = pipe.check_size(|| frames.bytes()) {
                    return Err((error, frames));
                }
                let mut frames = frames;
                pipe.charge_out(&mut frames);
                pipe.queue_out(frames, self.options.send_limits());
                if self.kind != SocketType::Req {
                    pipe.wake_writer();
                }
                self.round_robin_next = index;
                return Ok(id);
            }
        }
        Err((self.refusal().unwrap_or(Error::Again), frames))
    }

    fn send_request(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        if self.pending_request.is_some() && !self.options.req_relaxed {
            return Err((Error::State, frames));
        }
        let request_id = self.next_request;
        let mut full_message = frames.clone();
        full_message.push_front(Bytes::new());
        if self.options.req_correlate {
            full_message.push_front(Bytes::copy_from_slice(&request_id.to_be_bytes()));
        }
        let pipe = self
            .send_round_robin(full_message)
            .map_err(|(error, _)| (error, frames))?;
        if let Some(old) = self.pending_request.take()
            && let Some(pipe) = self.pipes.get_mut(&old.pipe)
        {
            // Discard the reply to the abandoned request.
            pipe.discard_in();
        }
        self.deferred_wake = Some(pipe);
        self.next_request = self.next_request.wrapping_add(1);
        self.pending_request = Some(PendingRequest {
            pipe,
            request_id,
            lost: false,
        });
        Ok(())
    }

    /// Queues a REP socket's reply. It is dropped if the requester has disconnected or its queue is
    /// full.
    fn send_rep_reply(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        let Some(envelope) = self.reply_to.take() else {
            return Err((Error::State, frames));
        };
        let limits = self.options.send_limits();
        match self.connected_pipe(envelope.peer) {
            Some(pipe) if !pipe.out_full && pipe.close_action.is_none() => {
                if let Some(error) = pipe.check_size(|| frames.bytes()) {
                    self.reply_to = Some(envelope);
                    return Err((error, frames));
                }
                let mut full_message = envelope.frames;
                frames.append_to(&mut full_message);
                pipe.queue_out(Frames::many(full_message), limits);
                self.deferred_wake = Some(envelope.peer.pipe);
            }
            _ => self.counters.dropped_unroutable += 1,
        }
        Ok(())
    }

    fn send_routed(&mut self, mut frames: Frames) -> Result<(), (Error, Frames)> {
        // Only ROUTER may drop unroutable messages silently.
        let mandatory = self.options.router_mandatory || self.kind != SocketType::Router;
        let target = self.routes.get(frames.first()).copied();
        let pipe = target
            .and_then(|id| self.pipes.get_mut(&id))
            .filter(|pipe| pipe.accepts_messages(false));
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
        if let Some(error) = pipe.check_size(|| frames.bytes() - frames.first().len()) {
            return Err((error, frames));
        }
        if frames.pop_front().is_none() {
            // The message consists only of the routing ID.
            self.counters.dropped_malformed += 1;
            return Ok(());
        }
        pipe.push_out(frames, self.options.send_limits());
        Ok(())
    }

    fn publish(&mut self, frames: Frames) -> Result<(), (Error, Frames)> {
        let mut targets = std::mem::take(&mut self.publish_targets);
        targets.clear();
        if let Some(key) = self.last_value_peer {
            if self.admission {
                self.subscriptions.matching(frames.first(), &mut targets);
                targets.retain(|id| *id == key.pipe);
                targets.dedup();
            } else if self.connected_pipe(key).is_some() {
                targets.push(key.pipe);
            }
        } else if self.kind == SocketType::Radio {
            self.subscriptions
                .matching_exactly(frames.first(), &mut targets);
        } else {
            self.subscriptions.matching(frames.first(), &mut targets);
            if targets.len() > 1 {
                targets.sort_unstable();
                targets.dedup();
            }
            if self.options.invert_matching {
                let matched = std::mem::take(&mut targets);
                targets = self
                    .round_robin
                    .iter()
                    .copied()
                    .filter(|id| matched.binary_search(id).is_err())
                    .collect();
            }
        }
        let conflate = self.options.conflate;
        let any_full = |core: &Self| {
            targets.iter().any(|id| {
                core.pipes
                    .get(id)
                    .is_some_and(|pipe| pipe.accepts_messages(true) && pipe.out_full)
            })
        };
        if self.options.xpub_nodrop && !conflate && any_full(self) {
            self.publish_targets = targets;
            return Err((Error::Again, frames));
        }
        self.last_value_peer = None;
        for id in &targets {
            self.send_copy(*id, &frames);
        }
        self.publish_targets = targets;
        Ok(())
    }

    /// Sends an XSUB socket's message to all peers. `01 prefix` and `00 prefix` change its
    /// subscriptions instead.
    fn send_upstream(&mut self, frames: &Frames) {
        if let [frame] = frames.as_slice()
            && let Some((&flag @ (0 | 1), prefix)) = frame.split_first()
        {
            let prefix = Bytes::copy_from_slice(prefix);
            if flag == 1 {
                self.subscribe(&prefix, true);
            } else {
                self.unsubscribe(&prefix, self.options.xsub_verbose_unsubscribe);
            }
            return;
        }
        for index in 0..self.round_robin.len() {
            self.send_copy(self.round_robin[index], frames);
        }
    }

    fn send_copy(&mut self, id: u64, frames: &Frames) {
        let conflate = self.options.conflate;
        let Some(pipe) = self
            .pipes
            .get_mut(&id)
            .filter(|pipe| pipe.accepts_messages(true))
        else {
            return;
        };
        if pipe.out_full && !conflate {
            self.counters.dropped_hwm += 1;
            pipe.traffic.dropped_hwm += 1;
            return;
        }
        pipe.push_out(frames.clone(), self.options.send_limits());
    }

    /// Moves pending commands and up to `max_messages` messages into the driver's empty buffers.
    pub(crate) fn take_outbound(
        &mut self,
        key: PeerKey,
        control: &mut Vec<Control>,
        batch: &mut VecDeque<Frames>,
        max_messages: usize,
    ) -> OutboundStatus {
        let limits = self.options.send_limits();
        let Some(pipe) = self.connected_pipe(key) else {
            return OutboundStatus::Stale;
        };
        if pipe.direct_write_active {
            pipe.wake_after_direct_write = true;
            return OutboundStatus::DirectWrite;
        }
        if let Some(action) = &pipe.close_action {
            return OutboundStatus::Close(action.clone());
        }
        control.extend(pipe.control.drain(..));
        if pipe.pongs > 0 {
            pipe.pongs = 0;
            pipe.reader.notify_one();
        }
        let bytes = pipe.move_out(batch, BATCH_MESSAGES.min(max_messages), BATCH_BYTES);
        if control.is_empty() && batch.is_empty() {
            pipe.writer_idle = true;
            return OutboundStatus::Idle;
        }
        pipe.traffic.sent += batch.len() as u64;
        pipe.traffic.sent_bytes += bytes as u64;
        let freed = pipe.update_out_full(limits);
        self.counters.sent += batch.len() as u64;
        if freed {
            self.writable.notify_waiters();
        }
        OutboundStatus::Ready
    }

    /// Charges the messages that are queued for one peer from now on.
    pub(crate) fn set_send_account(&mut self, key: PeerKey, account: Arc<dyn SendAccount>) {
        if let Some(pipe) = self.connected_pipe(key) {
            pipe.account = Some(account);
        }
    }

    /// Queues a command for one peer.
    pub(crate) fn push_control(&mut self, key: PeerKey, control: Control) {
        if let Some(pipe) = self.connected_pipe(key) {
            pipe.push_control(control);
        }
    }
}
