//! Attaches a connection to a pipe (the queues of one peer) after the handshake, assigns its
//! routing ID, and detaches it when it closes.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::pipe::{CloseAction, Control, Inbound, Pipe, PipeConnection, Traffic};
use super::{PeerKey, SocketCore};
use crate::message::PeerInfo;
use crate::options::DuplicatePolicy;
use crate::zmtp::{Command, Frames, SocketType};

/// A peer that has completed its handshake.
#[derive(Debug)]
pub(crate) struct NewPeer {
    /// The pipe of the connect endpoint, or `None` for an accepted connection.
    pub(crate) pipe: Option<u64>,
    /// The peer's properties. `attach` fills in the connection number and a missing routing ID.
    pub(crate) info: PeerInfo,
    /// Random bytes from which a routing ID is generated if the peer has none.
    pub(crate) random_id: [u8; 16],
}

/// The notifications that a connection driver waits on.
#[derive(Debug, Clone)]
pub(crate) struct PipeSignals {
    pub(crate) writer: Arc<Notify>,
    pub(crate) reader: Arc<Notify>,
    pub(crate) closing: Arc<Notify>,
}

/// The reason for rejecting a peer after a successful handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttachError {
    /// The routing ID is in use. `send_error` selects whether the peer receives an ERROR command.
    DuplicateRoutingId { send_error: bool },
    /// The PAIR socket already has a peer.
    SecondPair,
    /// The socket has reached `max_peers`.
    TooManyPeers,
    /// The peer's endpoint was disconnected during the handshake.
    PipeClosed,
}

impl SocketCore {
    /// Creates the pipe of a connect endpoint. Returns `None` if `connect_routing_id` is in use.
    pub(crate) fn add_connect_pipe(&mut self, connect_routing_id: Option<Bytes>) -> Option<u64> {
        let id = self.next_pipe;
        if let Some(configured_id) = &connect_routing_id {
            match self.routes.get(configured_id).copied() {
                Some(owner) if self.awaits_reconnect(owner) => self.release_routing_id(owner),
                Some(_) => return None,
                None => {}
            }
            self.routes.insert(configured_id.clone(), id);
        }
        self.next_pipe += 1;
        let mut pipe = Pipe::new(true);
        pipe.connect_routing_id = connect_routing_id;
        self.pipes.insert(id, pipe);
        self.round_robin.push(id);
        self.writable.notify_waiters();
        Some(id)
    }

    /// Returns the notifications for a connection's driver.
    pub(crate) fn signals(&mut self, key: PeerKey) -> Option<PipeSignals> {
        let pipe = self.connected_pipe(key)?;
        Some(PipeSignals {
            writer: Arc::clone(&pipe.writer),
            reader: Arc::clone(&pipe.reader),
            closing: Arc::clone(&pipe.closing),
        })
    }

    /// Sets the maximum message size of an `inproc` peer, so that sending a larger message fails
    /// immediately.
    pub(crate) fn set_peer_max_message_bytes(&mut self, key: PeerKey, max_bytes: u64) {
        if let Some(pipe) = self.connected_pipe(key) {
            pipe.peer_max_message_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        }
    }

    /// Returns the number of connected peers.
    pub(crate) const fn connected(&self) -> usize {
        self.connected
    }

    /// Returns whether another peer may connect. Closed pipes with unread messages count toward the
    /// limit. Otherwise a peer could exhaust memory by repeatedly connecting, sending and
    /// disconnecting.
    pub(crate) const fn can_accept_peer(&self) -> bool {
        self.connected + self.closed_with_unread < self.options.max_peers
    }

    /// Attaches a connection to its pipe, creating the pipe for an accepted connection.
    pub(crate) fn attach(&mut self, new: NewPeer) -> Result<(PeerKey, Arc<PeerInfo>), AttachError> {
        let NewPeer {
            pipe: connect_pipe,
            mut info,
            random_id,
        } = new;
        if let Some(id) = connect_pipe
            && self.pipes.get(&id).is_none_or(|pipe| pipe.closed)
        {
            return Err(AttachError::PipeClosed);
        }
        if !self.can_accept_peer() {
            return Err(AttachError::TooManyPeers);
        }
        let is_pair = matches!(self.kind, SocketType::Pair | SocketType::Channel);
        if is_pair
            && self
                .pipes
                .iter()
                .any(|(id, pipe)| !pipe.closed && Some(*id) != connect_pipe)
        {
            return Err(AttachError::SecondPair);
        }
        let id = connect_pipe.unwrap_or(self.next_pipe);
        if self.kind.addresses_peers() {
            self.assign_routing_id(id, connect_pipe, &mut info, random_id)?;
        }
        if connect_pipe.is_none() {
            self.next_pipe += 1;
            self.pipes.insert(id, Pipe::new(false));
            self.round_robin.push(id);
        }
        let connection = self.next_connection;
        self.next_connection += 1;
        info.connection = connection;
        let info = Arc::new(info);
        // Validation rejects options that do not apply to the socket type.
        let initial_messages = [
            self.options.xpub_welcome_msg.clone(),
            self.options.hello_msg.clone(),
            self.options.probe_router.then(Bytes::new),
        ];
        // Empty unless the socket is a subscriber.
        let subscribe: Vec<Bytes> = self.own_subscriptions.keys().cloned().collect();
        let kind = self.kind;
        let pipe = self.pipes.entry(id).or_insert_with(|| Pipe::new(false));
        pipe.conn = Some(PipeConnection {
            info: Arc::clone(&info),
            direct_writer: None,
        });
        pipe.info = Some(Arc::clone(&info));
        pipe.control.clear();
        pipe.pongs = 0;
        pipe.traffic = Traffic::default();
        for message in initial_messages.into_iter().flatten() {
            pipe.push_control(Control::Message(Frames::one(message)));
        }
        for prefix in subscribe {
            pipe.push_control(subscription_control(kind, &info, prefix, true));
        }
        self.connected += 1;
        self.writable.notify_waiters();
        Ok((
            PeerKey {
                pipe: id,
                connection,
            },
            info,
        ))
    }

    /// Checks whether a new peer may use `routing_id`, and returns the pipe that it would displace.
    pub(crate) fn check_routing_id(
        &self,
        routing_id: &[u8],
        new_pipe: Option<u64>,
        curve_key: Option<[u8; 32]>,
        user_id: Option<&str>,
    ) -> Result<Option<u64>, AttachError> {
        let Some(&owner) = self
            .routes
            .get(routing_id)
            .filter(|owner| Some(**owner) != new_pipe)
        else {
            return Ok(None);
        };
        if self.awaits_reconnect(owner) {
            // The peer reconnects through a different endpoint than the one its pipe is kept for.
            return Ok(Some(owner));
        }
        let same_peer = self
            .pipes
            .get(&owner)
            .and_then(|pipe| pipe.info.as_ref())
            .is_some_and(|old| {
                let by_key = old.curve_key.is_some() && old.curve_key == curve_key;
                by_key || (old.user_id.is_some() && old.user_id.as_deref() == user_id)
            });
        match self.options.router_duplicate {
            DuplicatePolicy::Handover => Ok(Some(owner)),
            DuplicatePolicy::HandoverIfSameKey if same_peer => Ok(Some(owner)),
            DuplicatePolicy::RejectNew => Err(AttachError::DuplicateRoutingId { send_error: true }),
            DuplicatePolicy::CloseNew | DuplicatePolicy::HandoverIfSameKey => {
                Err(AttachError::DuplicateRoutingId { send_error: false })
            }
        }
    }

    /// Returns whether the socket is open and a connected peer has `routing_id`.
    pub(crate) fn is_routing_id_in_use(&self, routing_id: &[u8]) -> bool {
        let owner = self
            .routes
            .get(routing_id)
            .and_then(|id| self.pipes.get(id));
        !self.terminated && owner.is_some_and(|pipe| pipe.conn.is_some())
    }

    /// Assigns the routing ID of a new peer, and disconnects a previous owner of that ID.
    fn assign_routing_id(
        &mut self,
        id: u64,
        connect_pipe: Option<u64>,
        info: &mut PeerInfo,
        random_id: [u8; 16],
    ) -> Result<(), AttachError> {
        let configured_id =
            connect_pipe.and_then(|id| self.pipes.get(&id)?.connect_routing_id.clone());
        let is_configured = configured_id.is_some();
        // Socket types with numeric routing IDs ignore the ID that the peer announced.
        let announced_id = if self.kind == SocketType::Router {
            info.routing_id.clone()
        } else {
            self.next_numeric_id()
        };
        let requested_id = configured_id.unwrap_or(announced_id);
        let routing_id = if requested_id.is_empty() {
            [&[0][..], &random_id].concat().into()
        } else {
            requested_id
        };
        if let Some(owner) = self.check_routing_id(
            &routing_id,
            Some(id),
            info.curve_key,
            info.user_id.as_deref(),
        )? {
            if self.awaits_reconnect(owner) {
                self.release_routing_id(owner)
            } else {
                self.close_connection(owner, CloseAction::Close);
            }
        }
        if !is_configured {
            // Keep queued messages only if the peer has the same routing ID and credentials as the
            // previous one.
            let same_peer = |old: &Arc<PeerInfo>| {
                old.routing_id == routing_id
                    && old.curve_key == info.curve_key
                    && old.user_id == info.user_id
            };
            let last = self.pipes.get(&id).and_then(|pipe| pipe.info.as_ref());
            if !last.is_some_and(same_peer) {
                self.release_routing_id(id);
            }
        }
        self.routes.insert(routing_id.clone(), id);
        info.routing_id = routing_id;
        Ok(())
    }

    /// Returns whether the pipe queues messages for a disconnected peer that announced its routing
    /// ID. Any peer that presents this ID may take it over.
    fn awaits_reconnect(&self, id: u64) -> bool {
        let pipe = self.pipes.get(&id);
        pipe.is_some_and(|pipe| pipe.conn.is_none() && pipe.connect_routing_id.is_none())
    }

    /// Removes a pipe's routing ID. Messages queued for it are counted as lost.
    fn release_routing_id(&mut self, id: u64) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            self.counters.lost_on_disconnect += pipe.discard_out();
        }
        self.routes.retain(|_, owner| *owner != id);
    }

    /// Returns an unused, non-zero 4-byte routing ID.
    pub(crate) fn next_numeric_id(&mut self) -> Bytes {
        loop {
            self.last_numeric_id = self.last_numeric_id.checked_add(1).unwrap_or(1);
            let number = Bytes::copy_from_slice(&self.last_numeric_id.to_be_bytes());
            if !self.routes.contains_key(&number) {
                return number;
            }
        }
    }

    /// Signals the pipe's driver to close the connection. Discards the send queue and returns its
    /// length.
    pub(super) fn close_connection(&mut self, id: u64, action: CloseAction) -> u64 {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return 0;
        };
        let lost = pipe.discard_out();
        if matches!(action, CloseAction::Close) {
            self.counters.lost_on_disconnect += lost;
        }
        pipe.control.clear();
        pipe.close_action = Some(action);
        pipe.wake_writer();
        pipe.reader.notify_one();
        pipe.closing.notify_one();
        lost
    }

    /// Detaches a connection from its pipe. Received messages stay readable.
    pub(crate) fn detach(&mut self, key: PeerKey, in_flight: u64) {
        self.counters.lost_in_flight += in_flight;
        let is_addressed =
            self.kind == SocketType::Rep || self.kind.addresses_peers() || self.admission;
        let keeps_routing_ids = self.kind == SocketType::Router && !self.options.immediate;
        let Some(pipe) = self.connected_pipe(key) else {
            return;
        };
        pipe.conn = None;
        pipe.writer_idle = false;
        pipe.direct_write_active = false;
        pipe.wake_after_direct_write = false;
        let partly_written = matches!(pipe.control.front(), Some(Control::Remainder(_)));
        pipe.control.clear();
        pipe.close_action = None;
        let is_outbound = pipe.is_outbound && !pipe.closed;
        // A send queue survives a reconnect only if the peer can be identified. Replies are always
        // discarded, because the next peer at the same endpoint may be a different one.
        let keeps_queue =
            keeps_routing_ids && is_outbound && !pipe.holds_replies && pipe.has_announced_id();
        let lost = if is_addressed && pipe.connect_routing_id.is_none() && !keeps_queue {
            pipe.discard_out()
        } else {
            0
        };
        self.counters.lost_on_disconnect += lost;
        self.counters.lost_in_flight += u64::from(partly_written);
        self.connected = self.connected.saturating_sub(1);
        self.remove_subscriptions(key.pipe);
        self.queue_disconnect_notice(key.pipe, is_outbound);
        let unsent_request = self.has_pending(key.pipe);
        if let Some(request) = &mut self.pending_request
            && request.pipe == key.pipe
            && !unsent_request
        {
            request.lost = true;
        }
        if !is_outbound {
            self.drop_pipe(key.pipe);
        } else if let Some(pipe) = self.pipes.get(&key.pipe)
            && pipe.connect_routing_id.is_none()
            && !keeps_queue
        {
            self.routes.retain(|_, owner| *owner != key.pipe);
        }
        self.readable.notify_waiters();
        self.writable.notify_waiters();
    }

    /// Closes a pipe for sending. It is removed once its received messages have been read.
    pub(crate) fn drop_pipe(&mut self, id: u64) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        self.counters.lost_on_disconnect += pipe.discard_out();
        let was_closed = std::mem::replace(&mut pipe.closed, true);
        if pipe.inbox.is_empty() {
            self.pipes.remove(&id);
            self.closed_with_unread -= usize::from(was_closed);
        } else if !was_closed {
            self.closed_with_unread += 1;
        }
        self.stop_sending(id);
        self.routes.retain(|_, owner| *owner != id);
        self.writable.notify_waiters();
    }

    /// Stops queueing new messages on a pipe that is being disconnected. Queued messages are still
    /// sent.
    pub(crate) fn stop_sending(&mut self, id: u64) {
        if let Some(index) = self.round_robin.iter().position(|other| *other == id) {
            self.round_robin.remove(index);
            if index < self.round_robin_next {
                self.round_robin_next -= 1;
            }
        }
    }

    /// Queues `hiccup_msg` or `disconnect_msg` for the application after a connection has closed.
    fn queue_disconnect_notice(&mut self, id: u64, is_outbound: bool) {
        let message = if is_outbound {
            &self.options.hiccup_msg
        } else {
            &self.options.disconnect_msg
        };
        let Some(message) = message.clone().map(Frames::one) else {
            return;
        };
        // Do not repeat an unread notice, so that a flapping endpoint cannot fill the queue.
        let is_duplicate = self.pipes.get(&id).is_none_or(
            |pipe| matches!(pipe.inbox.back(), Some(Inbound::Message(last)) if *last == message),
        );
        if !is_duplicate || !is_outbound {
            self.enqueue_inbound(id, Inbound::Message(message));
        }
    }

    /// Removes a departed peer's subscriptions, and queues the unsubscribe events of an XPUB
    /// socket.
    pub(super) fn remove_subscriptions(&mut self, id: u64) {
        if !self.kind.is_publisher() && self.kind != SocketType::Radio {
            return;
        }
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        let prefixes = std::mem::take(&mut pipe.prefixes);
        let requested = std::mem::take(&mut pipe.requested_prefixes);
        let mut removed = Vec::new();
        for prefix in prefixes {
            let last = self
                .subscriptions
                .remove(&prefix, id, true)
                .is_some_and(|(_, last)| last);
            if last || self.options.xpub_verboser {
                removed.push(prefix);
            }
        }
        if self.kind != SocketType::XPub {
            return;
        }
        if self.is_manual() {
            removed = requested.into_iter().collect();
        }
        for prefix in removed {
            self.enqueue_inbound(id, Inbound::Unsubscribe(prefix));
        }
    }

    pub(super) const fn is_manual(&self) -> bool {
        self.options.xpub_manual || self.options.xpub_manual_last_value
    }
}

/// Builds a SUBSCRIBE or CANCEL in the form of the peer's ZMTP version, or a JOIN or LEAVE for
/// DISH.
pub(super) fn subscription_control(
    kind: SocketType,
    info: &PeerInfo,
    prefix: Bytes,
    subscribe: bool,
) -> Control {
    Control::Command(match (kind, subscribe) {
        (SocketType::Dish, true) => Command::Join(prefix),
        (SocketType::Dish, false) => Command::Leave(prefix),
        _ if !info.is_zmtp_3_1 => {
            return Control::Message(Frames::subscription(subscribe, &prefix));
        }
        (_, true) => Command::Subscribe(prefix),
        (_, false) => Command::Cancel(prefix),
    })
}

#[cfg(test)]
impl NewPeer {
    /// Returns an anonymous peer for the given connect pipe, or for a new pipe.
    pub(crate) fn anonymous(pipe: Option<u64>) -> Self {
        Self {
            pipe,
            info: PeerInfo {
                connection: 0,
                socket_type: None,
                routing_id: Bytes::new(),
                user_id: None,
                curve_key: None,
                remote_address: None,
                metadata: crate::zmtp::Metadata::new(),
                endpoint: String::new(),
                is_zmtp_3_1: true,
                login: None,
            },
            random_id: [0; 16],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::core::{OutboundStatus, Received};
    use crate::options::SocketOptions;

    #[test]
    fn reply_is_not_sent_to_the_next_peer_at_the_endpoint() {
        for kind in [SocketType::Router, SocketType::Rep] {
            let mut core = SocketCore::new(kind, SocketOptions::default());
            let pipe = core.add_connect_pipe(None);
            let (key, _) = core.attach(NewPeer::anonymous(pipe)).unwrap();
            let request = Frames::many(vec![Bytes::new(), Bytes::from_static(b"question")]);
            core.deliver(key, &mut VecDeque::from([request])).unwrap();
            let Some(Received::Message(request)) = core.recv().unwrap() else {
                panic!("{kind:?} did not receive the request");
            };
            core.send(request.frames).unwrap();
            assert!(core.has_pending(key.pipe), "{kind:?}");

            core.detach(key, 0);
            assert_eq!(core.counters.lost_on_disconnect, 1, "{kind:?}");
            let (next, _) = core.attach(NewPeer::anonymous(pipe)).unwrap();
            let mut control = Vec::new();
            let mut batch = VecDeque::new();
            let status = core.take_outbound(next, &mut control, &mut batch, usize::MAX);
            assert!(
                matches!(status, OutboundStatus::Idle),
                "{kind:?}: {batch:?}"
            );
        }
    }

    fn with_routing_id(pipe: Option<u64>, name: &'static str) -> NewPeer {
        let mut new = NewPeer::anonymous(pipe);
        new.info.routing_id = Bytes::from_static(name.as_bytes());
        new
    }

    fn queued_count(core: &mut SocketCore, key: PeerKey) -> usize {
        let mut control = Vec::new();
        let mut batch = VecDeque::new();
        core.take_outbound(key, &mut control, &mut batch, usize::MAX);
        batch.len()
    }

    #[test]
    fn connecting_router_keeps_its_queue_for_the_same_routing_id() {
        let options = SocketOptions {
            router_mandatory: true,
            ..SocketOptions::default()
        };
        // The next peer is the same one, a different one at the endpoint, or the same one on an
        // accepted connection.
        for (name, peer_connects, expected) in
            [("ann", false, 2), ("bob", false, 0), ("ann", true, 0)]
        {
            let mut core = SocketCore::new(SocketType::Router, options.clone());
            let pipe = core.add_connect_pipe(None);
            let (key, _) = core.attach(with_routing_id(pipe, "ann")).unwrap();
            let send = |core: &mut SocketCore, name: &'static str| {
                let frames = vec![Bytes::from_static(name.as_bytes()), Bytes::new()];
                core.send(Frames::many(frames)).map_err(|(error, _)| error)
            };
            send(&mut core, "ann").unwrap();
            core.detach(key, 0);
            send(&mut core, "ann").unwrap();
            assert_eq!(core.counters.lost_on_disconnect, 0);

            let (next, _) = core
                .attach(with_routing_id(pipe.filter(|_| !peer_connects), name))
                .unwrap();
            assert_eq!(
                queued_count(&mut core, next),
                expected,
                "{name} {peer_connects}"
            );
            assert_eq!(core.counters.lost_on_disconnect, 2 - expected as u64);
            let is_routable = send(&mut core, "ann").is_ok();
            assert_eq!(
                is_routable,
                name == "ann",
                "the old routing ID must be unreachable"
            );
            assert_eq!(queued_count(&mut core, next), usize::from(is_routable));
        }
    }
}
