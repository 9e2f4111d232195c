//! What the bridge asks of a socket beyond its public face: copies counted, replies bound to a connection, one peer held
//! back while the others go on. [zmq 17.4]

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use super::pipe::{Link, Pipe};
use super::{Core, PeerKey};
use crate::error::Error;
use crate::message::PeerInfo;
use crate::zmtp::Frames;

/// What became of one publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Copies {
    pub(crate) queued: usize,
    /// For peers whose queues were full.
    pub(crate) dropped: usize,
}

impl Core {
    /// Publishes, and says how many copies that made.
    ///
    /// # Errors
    /// With `waits_for_room`, returns [`Error::Again`] if all subscribers of the message are full.
    pub(crate) fn publish_counted(
        &mut self,
        frames: Frames,
        waits_for_room: bool,
    ) -> Result<Copies, Error> {
        let mut targets = std::mem::take(&mut self.scratch);
        targets.clear();
        self.subscriptions.matching(frames.first(), &mut targets);
        targets.sort_unstable();
        targets.dedup();
        let (mut queued, mut dropped) = (0, 0);
        let pipes = targets.iter().filter_map(|id| self.pipes.get(id));
        for pipe in pipes.filter(|pipe| pipe.takes(true)) {
            match pipe.out_full && !self.options.conflate {
                true => dropped += 1,
                false => queued += 1,
            }
        }
        self.scratch = targets;
        if waits_for_room && queued == 0 && dropped > 0 {
            return Err(Error::Again);
        }
        self.send(frames).map_err(|(error, _)| error)?;
        Ok(Copies { queued, dropped })
    }

    /// Returns the number of peers that are at their high-water mark.
    pub(crate) fn full_peers(&self) -> usize {
        let pipes = self.pipes.values();
        pipes
            .filter(|pipe| pipe.takes(true) && pipe.out_full)
            .count()
    }

    /// Returns whether a PUSH or DEALER socket can queue a message for a connected peer.
    pub(crate) fn has_room(&self) -> bool {
        let has_room = |pipe: &Pipe| pipe.takes(true) && (self.options.conflate || !pipe.out_full);
        let mut pipes = self.rota.iter().filter_map(|id| self.pipes.get(id));
        !self.terminated && pipes.any(has_room)
    }

    /// The connection of a ROUTER's peer, while that very one lives: a newcomer with its routing id is somebody else.
    /// [zmq 8.6]
    fn connection_of(&self, peer: &PeerInfo) -> Option<PeerKey> {
        let pipe = *self.routes.get(&peer.routing_id)?;
        let link = self.pipes.get(&pipe)?.link.as_ref()?;
        (link.connection() == peer.connection).then_some(PeerKey {
            pipe,
            connection: peer.connection,
        })
    }

    /// Queues a reply for the connection that asked, and for no other.
    pub(crate) fn answer(&mut self, peer: &PeerInfo, frames: Frames) -> Result<(), Error> {
        let (hwm, max_bytes) = (self.options.send_hwm, self.options.queue_bytes);
        let pipe = self
            .connection_of(peer)
            .and_then(|key| self.pipes.get_mut(&key.pipe))
            .filter(|pipe| pipe.ending.is_none());
        let Some(pipe) = pipe else {
            self.counters.dropped_unroutable += 1;
            return Err(Error::HostUnreachable);
        };
        if pipe.out_full {
            self.counters.dropped_hwm += 1;
            return Err(Error::Again);
        }
        pipe.answers = true;
        pipe.push_out(frames, hwm, max_bytes, false);
        Ok(())
    }

    /// Ends the connection of a ROUTER's peer with this reason.
    pub(crate) fn dismiss(&mut self, peer: &PeerInfo, reason: &str) {
        if let Some(key) = self.connection_of(peer) {
            // One that is gone already needs no second end.
            let _: Result<bool, _> = self.refuse(key, reason, Duration::ZERO);
        }
    }

    /// Takes nothing more of this ROUTER's peer for now; what it goes on sending stays in its queue, and then with it.
    pub(crate) fn hold(&mut self, peer: &PeerInfo) {
        if let Some(key) = self.connection_of(peer)
            && let Some(pipe) = self.pipes.get_mut(&key.pipe)
        {
            pipe.held = Some(key.connection);
        }
    }

    /// Takes messages of this peer again, also those that one left behind that is gone.
    pub(crate) fn release(&mut self, peer: &PeerInfo) {
        let connected = self.connection_of(peer).map(|key| key.pipe);
        let held = connected.or_else(|| {
            let mut pipes = self.pipes.iter();
            let left = pipes.find(|(_, pipe)| pipe.held == Some(peer.connection));
            left.map(|(id, _)| *id)
        });
        let Some(id) = held else { return };
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        pipe.held = None;
        if !pipe.queued && !pipe.inbox.is_empty() {
            pipe.queued = true;
            self.ready.push_back(id);
            self.readable.notify_waiters();
        }
    }

    /// The key of this connection, while it stands.
    pub(crate) fn standing(&self, connection: u64) -> Option<PeerKey> {
        let is_it = |link: &Link| link.connection() == connection;
        let (&pipe, _) = self
            .pipes
            .iter()
            .find(|(_, it)| it.link.as_ref().is_some_and(is_it))?;
        Some(PeerKey { pipe, connection })
    }

    /// Subscriptions of a connection, and the messages and bytes that wait for it.
    pub(crate) fn held_for(&mut self, key: PeerKey) -> Option<(usize, usize, usize)> {
        let pipe = self.current(key)?;
        Some((pipe.prefixes.len(), pipe.out.len(), pipe.out_octets))
    }

    /// All connections that stand.
    pub(crate) fn connections(&self) -> HashSet<u64> {
        let links = self.pipes.values().filter_map(|pipe| pipe.link.as_ref());
        links.map(Link::connection).collect()
    }

    /// Connections from one address.
    pub(crate) fn connected_from(&self, address: IpAddr) -> usize {
        let links = self.pipes.values().filter_map(|pipe| pipe.link.as_ref());
        links
            .filter_map(|link| link.info.remote_address)
            .filter(|remote| remote.ip().to_canonical() == address)
            .count()
    }

    /// Messages that arrived and were not taken.
    pub(crate) fn waiting_in(&self) -> usize {
        self.pipes.values().map(|pipe| pipe.inbox.len()).sum()
    }
}
