//! Receive prefetching: moves a batch of messages out of a pipe, so that most `recv` calls do not
//! contend with drivers for the socket lock.
//!
//! Prefetching is active only while a single pipe has messages. When a second pipe becomes
//! readable, the rest of the batch is put back and fair queuing resumes. Prefetched messages count
//! toward the pipe's high-water mark until the next refill.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::pipe::Inbound;
use super::{Received, SocketCore};
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::zmtp::SocketType;

/// Maximum number of prefetched messages. A quarter of the high-water mark applies if that is less.
const MAX_PREFETCH: usize = 256;
/// Maximum total cost of prefetched messages. A quarter of `queue_bytes` applies if that is less.
/// The limit is small because a full queue stays full until the whole batch has been read.
const MAX_PREFETCH_COST: usize = 64 * 1024;

/// Messages prefetched from one pipe.
#[derive(Debug, Default)]
pub(crate) struct PrefetchBuffer {
    messages: VecDeque<Inbound>,
    peer: Option<Arc<PeerInfo>>,
}

impl PrefetchBuffer {
    #[inline]
    pub(crate) fn next(&mut self) -> Option<Message> {
        // Socket types that prefetch only queue messages, not subscription events.
        let Inbound::Message(frames) = self.messages.pop_front()? else {
            return None;
        };
        Some(Message {
            frames,
            peer: self.peer.clone(),
        })
    }

    /// Discards the remaining messages and returns their number.
    pub(super) fn discard(&mut self) -> u64 {
        self.messages.drain(..).len() as u64
    }

    #[cfg(feature = "bridge")]
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Returns the number of prefetched messages from `connection`.
    pub(crate) fn count_from(&self, connection: u64) -> usize {
        let peer = self.peer.as_ref();
        let is_match = peer.is_some_and(|peer| peer.connection == connection);
        if is_match { self.messages.len() } else { 0 }
    }
}

impl SocketCore {
    /// Returns whether the socket type can prefetch. Receiving must neither change its state nor
    /// modify the frames.
    pub(crate) const fn can_prefetch(kind: SocketType) -> bool {
        !kind.addresses_peers()
            && !matches!(
                kind,
                SocketType::Req | SocketType::Rep | SocketType::Pub | SocketType::XPub
            )
    }

    /// Receives the next item and refills `prefetched`. Messages still in the buffer are first
    /// returned to their pipe.
    pub(crate) fn recv_into(
        &mut self,
        prefetched: &mut PrefetchBuffer,
    ) -> Result<Option<Received>, Error> {
        if self.terminated {
            return Err(Error::Terminated);
        }
        self.prefetch_stale.store(false, Ordering::Relaxed);
        if !self.put_back(prefetched) {
            // The pipe is gone, so the buffer holds the peer's last messages.
            return Ok(prefetched.next().map(Received::Message));
        }
        let received = self.recv()?;
        if received.is_some() {
            self.prefetch(prefetched);
        }
        Ok(received)
    }

    /// Returns unread messages to their pipe and releases the capacity of the rest. Returns `false`
    /// if messages remain because the pipe no longer exists.
    fn put_back(&mut self, prefetched: &mut PrefetchBuffer) -> bool {
        let Some(id) = self.prefetched_from.take() else {
            return prefetched.messages.is_empty();
        };
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return prefetched.messages.is_empty();
        };
        pipe.finish_prefetch(&mut prefetched.messages, self.options.recv_limits());
        if !pipe.in_fair_queue && !pipe.inbox.is_empty() && !pipe.is_paused() {
            pipe.in_fair_queue = true;
            self.ready.push_back(id);
        }
        true
    }

    fn prefetch(&mut self, prefetched: &mut PrefetchBuffer) {
        if self.ready.len() != 1 || self.options.conflate {
            return;
        }
        let max_messages = match self.options.recv_hwm {
            0 => MAX_PREFETCH,
            hwm => (hwm / 4).min(MAX_PREFETCH),
        };
        let max_cost = (self.options.queue_bytes / 4).min(MAX_PREFETCH_COST);
        let Some(&id) = self.ready.front() else {
            return;
        };
        let Some(pipe) = self
            .pipes
            .get_mut(&id)
            .filter(|pipe| !pipe.closed && !pipe.is_paused())
        else {
            return;
        };
        pipe.prefetch(&mut prefetched.messages, max_messages, max_cost);
        if pipe.prefetched > 0 {
            prefetched.peer.clone_from(&pipe.info);
            self.prefetched_from = Some(id);
        }
    }
}
