//! Socket operations that only the gateway adapter needs: publishing with delivery counts, replies
//! bound to a connection, and pausing a single peer.

use std::collections::HashSet;
use std::time::Duration;

use super::pipe::{Pipe, PipeConnection};
use super::{PeerKey, SocketCore};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::zmtp::Frames;

/// The number of subscribers that a published message was queued or dropped for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublishCounts {
    pub(crate) queued: usize,
    /// Subscribers whose queues were full.
    pub(crate) dropped: usize,
}

impl SocketCore {
    /// Publishes a message and counts the subscribers that it was queued or dropped for.
    ///
    /// # Errors
    ///
    /// With `blocks_when_full`, returns [`Error::Again`] if all matching subscribers are at their
    /// high-water mark, or their accounts are exhausted.
    pub(crate) fn publish_counted(
        &mut self,
        frames: &Frames,
        blocks_when_full: bool,
        is_allowed: impl Fn(&PeerInfo) -> bool,
    ) -> Result<PublishCounts, Error> {
        if self.terminated {
            return Err(Error::Terminated);
        }
        let mut targets = std::mem::take(&mut self.publish_targets);
        targets.clear();
        self.subscriptions.matching(frames.first(), &mut targets);
        targets.sort_unstable();
        targets.dedup();
        targets.retain(|id| {
            self.pipes.get(id).is_some_and(|pipe| {
                pipe.accepts_messages(true) && pipe.info.as_deref().is_some_and(&is_allowed)
            })
        });
        let waits = blocks_when_full && !targets.is_empty();
        let is_blocked = |id| self.pipes.get(id).is_some_and(Pipe::is_blocked);
        let queued = if waits && targets.iter().all(is_blocked) {
            0
        } else {
            self.queue_copies(&targets, frames, waits)
        };
        let dropped = targets.len() - queued;
        self.publish_targets = targets;
        // Also covers an account that was exhausted by another thread after the check.
        if waits && queued == 0 {
            return Err(Error::Again);
        }
        Ok(PublishCounts { queued, dropped })
    }

    /// Queues a message for the ROUTER peer that its first frame names, if `is_allowed` accepts
    /// that peer. Returns whether it was queued.
    pub(crate) fn send_to_routing_id(
        &mut self,
        mut frames: Frames,
        is_allowed: impl FnOnce(&PeerInfo) -> bool,
    ) -> bool {
        let target = frames.pop_front().and_then(|routing_id| {
            let id = *self.routes.get(&routing_id)?;
            let pipe = self.pipes.get(&id)?;
            (pipe.accepts_messages(false) && is_allowed(pipe.info.as_ref()?)).then_some(id)
        });
        self.counters.dropped_unroutable += u64::from(target.is_none());
        self.queue_with_overflow(target.as_slice(), &frames) > 0
    }

    /// Returns the number of peers at their high-water mark, or whose account is exhausted.
    pub(crate) fn full_peers(&self) -> usize {
        let pipes = self.pipes.values();
        pipes
            .filter(|pipe| pipe.accepts_messages(true) && pipe.is_blocked())
            .count()
    }

    /// Returns whether a PUSH or DEALER socket can queue a message for a connected peer.
    pub(crate) fn has_send_capacity(&self) -> bool {
        let has_room = |pipe: &Pipe| {
            pipe.accepts_messages(true) && (self.options.conflate || !pipe.is_blocked())
        };
        let mut pipes = self.round_robin.iter().filter_map(|id| self.pipes.get(id));
        !self.terminated && pipes.any(has_room)
    }

    /// Returns the key of a ROUTER peer if this exact connection is still open. A later peer with
    /// the same routing ID does not match.
    fn router_peer_key(&self, peer: &PeerInfo) -> Option<PeerKey> {
        let pipe = *self.routes.get(&peer.routing_id)?;
        let conn = self.pipes.get(&pipe)?.conn.as_ref()?;
        (conn.connection() == peer.connection).then_some(PeerKey {
            pipe,
            connection: peer.connection,
        })
    }

    /// Queues a reply on the connection that sent the request.
    pub(crate) fn send_reply(&mut self, peer: &PeerInfo, frames: &Frames) -> Result<(), Error> {
        let open = self.router_peer_key(peer).and_then(|key| {
            let pipe = self.pipes.get_mut(&key.pipe)?;
            pipe.close_action.is_none().then_some((key.pipe, pipe))
        });
        let Some((id, pipe)) = open else {
            self.counters.dropped_unroutable += 1;
            return Err(Error::HostUnreachable);
        };
        pipe.holds_replies = true;
        match self.queue_with_overflow(&[id], frames) {
            0 => Err(Error::Again),
            _ => Ok(()),
        }
    }

    /// Sends ERROR with `reason` to a ROUTER peer and closes its connection.
    pub(crate) fn refuse_router_peer(&mut self, peer: &PeerInfo, reason: &str) {
        if let Some(key) = self.router_peer_key(peer) {
            // Fails only if the connection is already closing.
            let _: Result<bool, _> = self.refuse(key, reason, Duration::ZERO);
        }
    }

    /// Stops receiving from a ROUTER peer. Its messages stay queued, and a full queue applies
    /// backpressure.
    pub(crate) fn pause_peer(&mut self, peer: &PeerInfo) {
        if let Some(key) = self.router_peer_key(peer)
            && let Some(pipe) = self.pipes.get_mut(&key.pipe)
        {
            pipe.paused = Some(key.connection);
        }
    }

    /// Resumes receiving from a paused peer, even if it has disconnected since.
    pub(crate) fn resume_peer(&mut self, peer: &PeerInfo) {
        let connected = self.router_peer_key(peer).map(|key| key.pipe);
        let paused = connected.or_else(|| {
            let mut pipes = self.pipes.iter();
            let closed = pipes.find(|(_, pipe)| pipe.paused == Some(peer.connection));
            closed.map(|(id, _)| *id)
        });
        let Some(id) = paused else { return };
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        pipe.paused = None;
        if !pipe.in_fair_queue && !pipe.inbox.is_empty() {
            pipe.in_fair_queue = true;
            self.ready.push_back(id);
            self.readable.notify_waiters();
        }
    }

    /// Returns the key of a connection if it is open.
    pub(crate) fn find_connection(&self, connection: u64) -> Option<PeerKey> {
        let is_match = |conn: &PipeConnection| conn.connection() == connection;
        let (&pipe, _) = self
            .pipes
            .iter()
            .find(|(_, pipe)| pipe.conn.as_ref().is_some_and(is_match))?;
        Some(PeerKey { pipe, connection })
    }

    /// Returns a connection's number of subscriptions, queued messages and queued bytes.
    pub(crate) fn queue_stats(&mut self, key: PeerKey) -> Option<(usize, usize, usize)> {
        let pipe = self.connected_pipe(key)?;
        let overflow = pipe.overflow.iter().map(|(_, frames)| frames.bytes());
        let bytes = pipe.out_payload_bytes + overflow.sum::<usize>();
        Some((
            pipe.prefixes.len(),
            pipe.out.len() + pipe.overflow.len(),
            bytes,
        ))
    }

    /// Returns the topic prefixes that a connected peer has subscribed to.
    pub(crate) fn peer_prefixes(&mut self, key: PeerKey) -> Vec<bytes::Bytes> {
        let pipe = self.connected_pipe(key);
        pipe.map_or_else(Vec::new, |pipe| pipe.prefixes.iter().cloned().collect())
    }

    /// Returns the IDs of all open connections.
    pub(crate) fn connections(&self) -> HashSet<u64> {
        let connections = self.pipes.values().filter_map(|pipe| pipe.conn.as_ref());
        connections.map(PipeConnection::connection).collect()
    }

    /// Returns the number of received messages that have not been read.
    pub(crate) fn unread_messages(&self) -> usize {
        self.pipes.values().map(|pipe| pipe.inbox.len()).sum()
    }
}
