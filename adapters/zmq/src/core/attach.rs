//! Peers coming and going.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::Notify;

use super::pipe::{Control, Ending, Inbound, Link, Pipe, Traffic};
use super::{Core, PeerKey};
use crate::message::PeerInfo;
use crate::options::DuplicatePolicy;
use crate::zmtp::{Command, Frames, SocketType};

/// A peer whose handshake is done.
#[derive(Debug)]
pub(crate) struct NewPeer {
    /// The pipe it belongs to, on the connecting side.
    pub(crate) pipe: Option<u64>,
    /// What is known; the connection number and a missing routing id are filled in.
    pub(crate) info: PeerInfo,
    /// Random octets for a routing id, should one be needed.
    pub(crate) spare_id: [u8; 16],
}

/// What a driver waits on.
#[derive(Debug, Clone)]
pub(crate) struct Bells {
    pub(crate) writer: Arc<Notify>,
    pub(crate) reader: Arc<Notify>,
    pub(crate) ended: Arc<Notify>,
}

/// Why a peer stays outside although its handshake was fine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttachError {
    /// Its routing id is in use; it is to be told, or not.
    DuplicateRoutingId { tell: bool },
    /// PAIR has its peer.
    SecondPair,
    /// The socket has as many peers as it may have.
    TooManyPeers,
    /// Its pipe was disconnected meanwhile.
    Gone,
}

impl Core {
    /// Makes the pipe of a connect endpoint.
    pub(crate) fn add_dialed(&mut self, given_id: Option<Bytes>) -> Option<u64> {
        let id = self.next_pipe;
        if let Some(given) = &given_id {
            match self.routes.get(given).copied() {
                Some(owner) if self.is_expected(owner) => self.unname(owner),
                Some(_) => return None,
                None => {}
            }
            self.routes.insert(given.clone(), id);
        }
        self.next_pipe += 1;
        let mut pipe = Pipe::new(true);
        pipe.given_id = given_id;
        self.pipes.insert(id, pipe);
        self.rota.push(id);
        self.writable.notify_waiters();
        Some(id)
    }

    /// What a driver waits on: something to write, room to read, the end.
    pub(crate) fn bells(&mut self, key: PeerKey) -> Option<Bells> {
        let pipe = self.current(key)?;
        Some(Bells {
            writer: Arc::clone(&pipe.writer),
            reader: Arc::clone(&pipe.reader),
            ended: Arc::clone(&pipe.ended),
        })
    }

    /// The peer is in this process and takes no larger messages: whoever sends one hears it at once.
    pub(crate) fn bound(&mut self, key: PeerKey, most_bytes: u64) {
        if let Some(pipe) = self.current(key) {
            pipe.most_bytes = usize::try_from(most_bytes).unwrap_or(usize::MAX);
        }
    }

    /// Connected peers.
    pub(crate) const fn connected(&self) -> usize {
        self.connected
    }

    /// Whether one more peer may come. Those that left and whose messages nobody took yet count too: else somebody who
    /// comes, floods and goes, again and again, would fill the memory.
    pub(crate) const fn has_place(&self) -> bool {
        self.connected + self.unread < self.options.max_peers
    }

    /// Makes a peer visible to the socket.
    pub(crate) fn attach(&mut self, new: NewPeer) -> Result<(PeerKey, Arc<PeerInfo>), AttachError> {
        let NewPeer {
            pipe: dialed,
            mut info,
            spare_id,
        } = new;
        if let Some(id) = dialed
            && self.pipes.get(&id).is_none_or(|pipe| pipe.gone)
        {
            return Err(AttachError::Gone);
        }
        if !self.has_place() {
            return Err(AttachError::TooManyPeers);
        }
        let is_pair = matches!(self.kind, SocketType::Pair | SocketType::Channel);
        if is_pair
            && self
                .pipes
                .iter()
                .any(|(id, pipe)| !pipe.gone && Some(*id) != dialed)
        {
            return Err(AttachError::SecondPair);
        }
        let id = dialed.unwrap_or(self.next_pipe);
        if self.kind.addresses_peers() {
            self.route(id, dialed, &mut info, spare_id)?;
        }
        if dialed.is_none() {
            self.next_pipe += 1;
            self.pipes.insert(id, Pipe::new(false));
            self.rota.push(id);
        }
        let connection = self.next_connection;
        self.next_connection += 1;
        info.connection = connection;
        let info = Arc::new(info);
        // Options that a type cannot have are refused before, so these need no look at the type.
        let first = [
            self.options.xpub_welcome_msg.clone(),
            self.options.hello_msg.clone(),
            self.options.probe_router.then(Bytes::new),
        ];
        // Only subscribers want anything.
        let subscribe: Vec<Bytes> = self.wanted.keys().cloned().collect();
        let kind = self.kind;
        let pipe = self.pipes.entry(id).or_insert_with(|| Pipe::new(false));
        pipe.link = Some(Link {
            info: Arc::clone(&info),
            outlet: None,
        });
        pipe.info = Some(Arc::clone(&info));
        pipe.control.clear();
        pipe.pongs = 0;
        pipe.traffic = Traffic::default();
        for message in first.into_iter().flatten() {
            pipe.push_control(Control::Message(Frames::one(message)));
        }
        for prefix in subscribe {
            pipe.push_control(subscription(kind, &info, prefix, true));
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

    /// Whether a newcomer may have this routing id, and who has to make room for it. [zmq 8.5]
    pub(crate) fn incumbent(
        &self,
        routing_id: &[u8],
        newcomer: Option<u64>,
        curve_key: Option<[u8; 32]>,
        user_id: Option<&str>,
    ) -> Result<Option<u64>, AttachError> {
        let Some(&owner) = self
            .routes
            .get(routing_id)
            .filter(|owner| Some(**owner) != newcomer)
        else {
            return Ok(None);
        };
        if self.is_expected(owner) {
            // It comes back on another way than the one we keep open for it.
            return Ok(Some(owner));
        }
        let same = self
            .pipes
            .get(&owner)
            .and_then(|pipe| pipe.info.as_ref())
            .is_some_and(|old| {
                let by_key = old.curve_key.is_some() && old.curve_key == curve_key;
                by_key || (old.user_id.is_some() && old.user_id.as_deref() == user_id)
            });
        match self.options.router_duplicate {
            DuplicatePolicy::Handover => Ok(Some(owner)),
            DuplicatePolicy::HandoverIfSameKey if same => Ok(Some(owner)),
            DuplicatePolicy::RejectNew => Err(AttachError::DuplicateRoutingId { tell: true }),
            DuplicatePolicy::CloseNew | DuplicatePolicy::HandoverIfSameKey => {
                Err(AttachError::DuplicateRoutingId { tell: false })
            }
        }
    }

    /// Finds the routing id of a new peer, and what becomes of an old owner. [zmq 8]
    fn route(
        &mut self,
        id: u64,
        dialed: Option<u64>,
        info: &mut PeerInfo,
        spare_id: [u8; 16],
    ) -> Result<(), AttachError> {
        let given = dialed.and_then(|id| self.pipes.get(&id)?.given_id.clone());
        let is_given = given.is_some();
        // Where ids are numbers of ours, what the peer claims is none.
        let claimed = if self.kind == SocketType::Router {
            info.routing_id.clone()
        } else {
            self.free_number()
        };
        let wanted = given.unwrap_or(claimed);
        let routing_id = if wanted.is_empty() {
            let mut made = BytesMut::with_capacity(17);
            made.put_u8(0);
            made.put_slice(&spare_id);
            made.freeze()
        } else {
            wanted
        };
        if let Some(owner) = self.incumbent(
            &routing_id,
            Some(id),
            info.curve_key,
            info.user_id.as_deref(),
        )? {
            match self.is_expected(owner) {
                true => self.unname(owner),
                false => {
                    self.end(owner, Ending::Close);
                }
            }
        }
        if !is_given {
            // What waits is for whoever had the name before, and proved the same about itself.
            let same = |old: &Arc<PeerInfo>| {
                old.routing_id == routing_id
                    && old.curve_key == info.curve_key
                    && old.user_id == info.user_id
            };
            let last = self.pipes.get(&id).and_then(|pipe| pipe.info.as_ref());
            if !last.is_some_and(same) {
                self.unname(id);
            }
        }
        self.routes.insert(routing_id.clone(), id);
        info.routing_id = routing_id;
        Ok(())
    }

    /// Whether the pipe is kept for a peer that told us its name and is away: messages for it wait there, and whoever brings the
    /// name may have it.
    fn is_expected(&self, id: u64) -> bool {
        let pipe = self.pipes.get(&id);
        pipe.is_some_and(|pipe| pipe.link.is_none() && pipe.given_id.is_none())
    }

    /// The name that a pipe had is not its peer's any more: what waits for it is lost and counted.
    fn unname(&mut self, id: u64) {
        if let Some(pipe) = self.pipes.get_mut(&id) {
            self.counters.lost_on_disconnect += pipe.discard_out();
        }
        self.routes.retain(|_, owner| *owner != id);
    }

    /// A number of four octets that addresses nobody yet; never 0.
    pub(crate) fn free_number(&mut self) -> Bytes {
        loop {
            self.next_number = self.next_number.checked_add(1).unwrap_or(1);
            let number = Bytes::copy_from_slice(&self.next_number.to_be_bytes());
            if !self.routes.contains_key(&number) {
                return number;
            }
        }
    }

    /// Tells the driver of a pipe to end its connection; what is queued for the peer is lost and counted.
    pub(super) fn end(&mut self, id: u64, ending: Ending) -> u64 {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return 0;
        };
        let lost = pipe.discard_out();
        if matches!(ending, Ending::Close) {
            self.counters.lost_on_disconnect += lost;
        }
        pipe.control.clear();
        pipe.ending = Some(ending);
        pipe.wake_writer();
        pipe.reader.notify_one();
        pipe.ended.notify_one();
        lost
    }

    /// Takes a connection off its pipe. What was received stays readable.
    pub(crate) fn detach(&mut self, key: PeerKey, in_flight: u64) {
        self.counters.lost_in_flight += in_flight;
        let personal =
            self.kind == SocketType::Rep || self.kind.addresses_peers() || self.admission;
        let keeps_names = self.kind == SocketType::Router && !self.options.immediate;
        let Some(pipe) = self.current(key) else {
            return;
        };
        pipe.link = None;
        (pipe.parked, pipe.lent, pipe.awaited) = (false, false, false);
        let begun = matches!(pipe.control.front(), Some(Control::Rest(_)));
        pipe.control.clear();
        pipe.ending = None;
        let dialed = pipe.dialed && !pipe.gone;
        // A queue survives its connections where one knows for whom it is. An answer is for who asked: the next one at the same
        // endpoint may be somebody else. [zmq 5]
        let named = keeps_names && dialed && !pipe.answers && pipe.has_own_name();
        let lost = if personal && pipe.given_id.is_none() && !named {
            pipe.discard_out()
        } else {
            0
        };
        self.counters.lost_on_disconnect += lost;
        self.counters.lost_in_flight += u64::from(begun);
        self.connected = self.connected.saturating_sub(1);
        self.forget_subscriptions(key.pipe);
        self.tell_of_the_end(key.pipe, dialed);
        let unsent_request = self.has_pending(key.pipe);
        if let Some(asked) = &mut self.asked
            && asked.pipe == key.pipe
            && !unsent_request
        {
            asked.lost = true;
        }
        if !dialed {
            self.drop_pipe(key.pipe);
        } else if let Some(pipe) = self.pipes.get(&key.pipe)
            && pipe.given_id.is_none()
            && !named
        {
            self.routes.retain(|_, owner| *owner != key.pipe);
        }
        self.readable.notify_waiters();
        self.writable.notify_waiters();
    }

    /// Sends nothing more to a pipe, but keeps what was received until it is taken.
    pub(crate) fn drop_pipe(&mut self, id: u64) {
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        self.counters.lost_on_disconnect += pipe.discard_out();
        let was_gone = std::mem::replace(&mut pipe.gone, true);
        if pipe.inbox.is_empty() {
            self.pipes.remove(&id);
            self.unread -= usize::from(was_gone);
        } else if !was_gone {
            self.unread += 1;
        }
        if let Some(at) = self.rota.iter().position(|known| *known == id) {
            self.rota.remove(at);
            if at < self.rota_next {
                self.rota_next -= 1;
            }
        }
        self.routes.retain(|_, owner| *owner != id);
        self.writable.notify_waiters();
    }

    /// No new messages for a pipe that is being disconnected; what is queued may still go.
    pub(crate) fn retire(&mut self, id: u64) {
        if let Some(at) = self.rota.iter().position(|known| *known == id) {
            self.rota.remove(at);
            if at < self.rota_next {
                self.rota_next -= 1;
            }
        }
    }

    /// Queues what the application wants to read when a connection has ended. [zmq 7]
    fn tell_of_the_end(&mut self, id: u64, dialed: bool) {
        let message = if dialed {
            &self.options.hiccup_msg
        } else {
            &self.options.disconnect_msg
        };
        let Some(message) = message.clone().map(Frames::one) else {
            return;
        };
        // One that waits says it all: an endpoint that breaks again and again fills nothing.
        let told = self.pipes.get(&id).is_none_or(
            |pipe| matches!(pipe.inbox.back(), Some(Inbound::Message(last)) if *last == message),
        );
        if !told || !dialed {
            self.queue_in(id, Inbound::Message(message));
        }
    }

    /// Queues what a publisher hears when a peer leaves.
    pub(super) fn forget_subscriptions(&mut self, id: u64) {
        if !self.kind.is_publisher() && self.kind != SocketType::Radio {
            return;
        }
        let Some(pipe) = self.pipes.get_mut(&id) else {
            return;
        };
        let prefixes = std::mem::take(&mut pipe.prefixes);
        let asked = std::mem::take(&mut pipe.asked);
        let mut left = Vec::new();
        for prefix in prefixes {
            let last = self
                .subscriptions
                .remove(&prefix, id, true)
                .is_some_and(|(_, last)| last);
            if last || self.options.xpub_verboser {
                left.push(prefix);
            }
        }
        if self.kind != SocketType::XPub {
            return;
        }
        if self.is_manual() {
            left = asked.into_iter().collect();
        }
        for prefix in left {
            self.queue_in(id, Inbound::Unsubscribe(prefix));
        }
    }

    pub(super) const fn is_manual(&self) -> bool {
        self.options.xpub_manual || self.options.xpub_manual_last_value
    }
}

/// SUBSCRIBE or CANCEL in the dialect of the peer, or what DISH says for them. [zmq 2.5]
pub(super) fn subscription(kind: SocketType, info: &PeerInfo, prefix: Bytes, on: bool) -> Control {
    if kind == SocketType::Dish {
        Control::Command(if on {
            Command::Join(prefix)
        } else {
            Command::Leave(prefix)
        })
    } else if info.speaks_3_1 {
        Control::Command(if on {
            Command::Subscribe(prefix)
        } else {
            Command::Cancel(prefix)
        })
    } else {
        let mut frame = BytesMut::with_capacity(prefix.len() + 1);
        frame.put_u8(u8::from(on));
        frame.put_slice(&prefix);
        Control::Message(Frames::one(frame.freeze()))
    }
}

#[cfg(test)]
impl NewPeer {
    /// Somebody of whom nothing is known, for a dialled pipe or a new one.
    pub(crate) fn anybody(pipe: Option<u64>) -> Self {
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
                speaks_3_1: true,
            },
            spare_id: [0; 16],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::core::{Received, Take};
    use crate::options::SocketOptions;

    #[test]
    fn an_answer_is_not_for_the_next_peer_at_the_same_endpoint() {
        for kind in [SocketType::Router, SocketType::Rep] {
            let bell = || Arc::new(Notify::new());
            let mut core = Core::new(kind, SocketOptions::default(), bell(), bell());
            let pipe = core.add_dialed(None);
            let (key, _) = core.attach(NewPeer::anybody(pipe)).unwrap();
            let question = Frames::many(vec![Bytes::new(), Bytes::from_static(b"question")]);
            core.deliver(key, &mut VecDeque::from([question])).unwrap();
            let Some(Received::Message(question)) = core.recv().unwrap() else {
                panic!("{kind:?} did not receive the request");
            };
            core.send(question.frames).unwrap();
            assert!(core.has_pending(key.pipe), "{kind:?}");

            core.detach(key, 0);
            assert_eq!(core.counters.lost_on_disconnect, 1, "{kind:?}");
            let (next, _) = core.attach(NewPeer::anybody(pipe)).unwrap();
            let (mut control, mut batch) = (Vec::new(), VecDeque::new());
            let take = core.take_out(next, &mut control, &mut batch, usize::MAX);
            assert!(matches!(take, Take::Idle), "{kind:?}: {batch:?}");
        }
    }

    fn named(pipe: Option<u64>, name: &'static str) -> NewPeer {
        let mut new = NewPeer::anybody(pipe);
        new.info.routing_id = Bytes::from_static(name.as_bytes());
        new
    }

    fn waiting(core: &mut Core, key: PeerKey) -> usize {
        let (mut control, mut batch) = (Vec::new(), VecDeque::new());
        core.take_out(key, &mut control, &mut batch, usize::MAX);
        batch.len()
    }

    /// The queue of a connect endpoint survives its connections, for the peer that it was meant for. [zmq 5] [zmq 8.7]
    #[test]
    fn zmq_5_what_a_dialling_router_queues_waits_for_the_name() {
        let bell = || Arc::new(Notify::new());
        let options = SocketOptions {
            router_mandatory: true,
            ..SocketOptions::default()
        };
        // Who comes next: the same one, another one at the endpoint, or the same one by its own connection.
        for (name, dials, gets) in [("ann", false, 2), ("bob", false, 0), ("ann", true, 0)] {
            let mut core = Core::new(SocketType::Router, options.clone(), bell(), bell());
            let pipe = core.add_dialed(None);
            let (key, _) = core.attach(named(pipe, "ann")).unwrap();
            let send = |core: &mut Core, name: &'static str| {
                let frames = vec![Bytes::from_static(name.as_bytes()), Bytes::new()];
                core.send(Frames::many(frames)).map_err(|(error, _)| error)
            };
            send(&mut core, "ann").unwrap();
            core.detach(key, 0);
            send(&mut core, "ann").unwrap();
            assert_eq!(core.counters.lost_on_disconnect, 0);

            let (next, _) = core.attach(named(pipe.filter(|_| !dials), name)).unwrap();
            assert_eq!(waiting(&mut core, next), gets, "{name} {dials}");
            assert_eq!(core.counters.lost_on_disconnect, 2 - gets as u64);
            let reached = send(&mut core, "ann").is_ok();
            assert_eq!(
                reached,
                name == "ann",
                "the old routing ID must be unreachable"
            );
            assert_eq!(waiting(&mut core, next), usize::from(reached));
        }
    }
}
