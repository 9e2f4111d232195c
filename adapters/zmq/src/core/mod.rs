//! Floor 3: the state of one socket: its peers, their queues, and the rules of its type.
//!
//! Everything here happens under the lock of the socket, in short steps that never wait. Drivers move whole batches
//! in and out, so the lock is taken once per batch there and once per message by the application.

mod attach;
#[cfg(feature = "bridge")]
mod bridged;
mod hand;
mod inbound;
mod outbound;
pub(crate) mod pipe;
mod prefixes;
mod refusals;
mod short;
mod subscribe;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;

pub(crate) use attach::{AttachError, Bells, NewPeer};
#[cfg(feature = "bridge")]
pub(crate) use bridged::Copies;
pub(crate) use hand::Hand;
pub(crate) use inbound::Received;
pub(crate) use outbound::Take;
use pipe::Pipe;
pub use pipe::Traffic;
use prefixes::Subscriptions;
pub(crate) use refusals::{Refusals, Source};
pub(crate) use short::{Loan, Outlet};

use crate::error::Error;
use crate::message::PeerInfo;
use crate::options::{LiveOption, SocketOptions};
use crate::zmtp::SocketType;

/// What a socket has counted since it was made. [zmq 9]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Messages handed to connections.
    pub sent: u64,
    /// Messages received from peers and kept.
    pub received: u64,
    /// Messages dropped because a queue was full.
    pub dropped_hwm: u64,
    /// ROUTER messages for nobody.
    pub dropped_unroutable: u64,
    /// Messages of peers that do not fit the socket type.
    pub dropped_malformed: u64,
    /// Replies and messages of peers that nobody asked for.
    pub dropped_unwanted: u64,
    /// Queued messages lost because their peer left or linger ended.
    pub lost_on_disconnect: u64,
    /// Messages that were being written when the connection broke.
    pub lost_in_flight: u64,
    /// Queued messages of refused peers.
    pub lost_on_refuse: u64,
    /// Messages that nobody took before the socket closed, or before their peer was refused.
    pub lost_unread: u64,
    /// Peers refused.
    pub refused: u64,
    /// CANCEL of prefixes that were never subscribed.
    pub unknown_cancels: u64,
    /// Unknown commands ignored.
    pub unknown_commands: u64,
}

/// Names one connection of one pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PeerKey {
    pub(crate) pipe: u64,
    pub(crate) connection: u64,
}

/// Where a request was sent and what its reply must show.
#[derive(Debug)]
pub(crate) struct Asked {
    pipe: u64,
    request_id: u32,
    lost: bool,
}

/// Where a reply goes.
#[derive(Debug)]
pub(crate) struct Envelope {
    peer: PeerKey,
    frames: Vec<Bytes>,
}

/// State of one socket.
#[derive(Debug)]
pub(crate) struct Core {
    kind: SocketType,
    pub(crate) options: SocketOptions,
    pipes: HashMap<u64, Pipe, BuildHasherDefault<IdHasher>>,
    next_pipe: u64,
    next_connection: u64,
    /// The last routing id that is a number.
    next_number: u32,
    /// Pipes with something received, in turn.
    ready: VecDeque<u64>,
    /// Pipes that can be sent to, in turn.
    rota: Vec<u64>,
    rota_next: usize,
    routes: HashMap<Bytes, u64>,
    /// What peers want from us.
    subscriptions: Subscriptions,
    /// What we want from peers, counted.
    wanted: BTreeMap<Bytes, usize>,
    asked: Option<Asked>,
    next_request: u32,
    reply_to: Option<Envelope>,
    last_value: Option<PeerKey>,
    last_event: Option<PeerKey>,
    /// Whether this XPUB was created by `with_admission`.
    pub(crate) admission: bool,
    pub(crate) refusals: Refusals,
    /// Set while every endpoint has failed permanently and at least one of them refused us.
    refused: Option<Error>,
    /// Whether the owner reconnects failed endpoints itself, so calls wait instead of failing.
    pub(crate) owner_reconnects: bool,
    /// Whether an oversized message is truncated for the owner instead of ending its connection.
    pub(crate) truncates: bool,
    pub(crate) counters: Counters,
    pub(crate) terminated: bool,
    connected: usize,
    /// Pipes without a connection whose messages were not taken yet.
    unread: usize,
    scratch: Vec<u64>,
    /// Whom the last request or reply was queued for; its driver does not know yet.
    queued_for: Option<u64>,
    /// The pipe whose messages the application has in hand.
    drawn_from: Option<u64>,
    /// Asks the application to look here before it takes the next one in hand.
    recall: Arc<AtomicBool>,
    readable: Arc<Notify>,
    writable: Arc<Notify>,
}

impl Core {
    pub(crate) fn new(
        kind: SocketType,
        options: SocketOptions,
        readable: Arc<Notify>,
        writable: Arc<Notify>,
    ) -> Self {
        Self {
            kind,
            options,
            pipes: HashMap::default(),
            next_pipe: 1,
            next_connection: 1,
            next_number: 0,
            ready: VecDeque::new(),
            rota: Vec::new(),
            rota_next: 0,
            routes: HashMap::new(),
            subscriptions: Subscriptions::default(),
            wanted: BTreeMap::new(),
            asked: None,
            next_request: 1,
            reply_to: None,
            last_value: None,
            last_event: None,
            admission: false,
            refusals: Refusals::default(),
            refused: None,
            owner_reconnects: false,
            truncates: false,
            counters: Counters::default(),
            terminated: false,
            connected: 0,
            unread: 0,
            scratch: Vec::new(),
            queued_for: None,
            drawn_from: None,
            recall: Arc::default(),
            readable,
            writable,
        }
    }

    /// Connected peers with the depths of their queues, to send and received, and what has passed.
    pub(crate) fn peers(&self) -> Vec<(Arc<PeerInfo>, usize, usize, Traffic)> {
        self.pipes
            .values()
            .filter_map(|pipe| {
                let info = Arc::clone(&pipe.link.as_ref()?.info);
                Some((info, pipe.out.len(), pipe.inbox.len(), pipe.traffic))
            })
            .collect()
    }

    /// Changes an option of a living socket; what is queued already obeys new marks. [zmq 11]
    pub(crate) fn change(&mut self, option: LiveOption) -> Result<(), Error> {
        let mut options = self.options.clone();
        option.apply(&mut options);
        options.validate(self.kind)?;
        self.options = options;
        if self.options.conflate {
            return Ok(());
        }
        let (send, recv) = (self.options.send_hwm, self.options.recv_hwm);
        let mut room = false;
        for pipe in self.pipes.values_mut() {
            room |= pipe.remark(send, recv, self.options.queue_bytes);
        }
        if room {
            self.writable.notify_waiters();
        }
        Ok(())
    }

    /// The pipe, if this is still its connection.
    fn current(&mut self, key: PeerKey) -> Option<&mut Pipe> {
        let pipe = self.pipes.get_mut(&key.pipe)?;
        match &pipe.link {
            Some(link) if link.connection() == key.connection => Some(pipe),
            _ => None,
        }
    }

    /// What is set when the messages in hand are not the next ones any more.
    pub(crate) fn recall(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.recall)
    }

    /// Wakes everybody who waits: the socket will not come back. What nobody took is lost, with what was in hand.
    pub(crate) fn terminate(&mut self, hand: &mut Hand) {
        self.terminated = true;
        self.want_nothing();
        self.counters.lost_unread += hand.discard();
        for pipe in self.pipes.values_mut() {
            self.counters.lost_unread += pipe.discard_in();
        }
        self.recall.store(true, Ordering::Relaxed);
        self.readable.notify_waiters();
        self.writable.notify_waiters();
    }

    /// Records whether the socket's endpoints have refused it, and wakes waiting calls if so.
    pub(crate) fn set_refused(&mut self, refused: Option<Error>) {
        self.refused = refused;
        if self.refused.is_some() {
            self.readable.notify_waiters();
            self.writable.notify_waiters();
        }
    }

    /// Returns the error for a call that would otherwise wait forever for a peer.
    pub(crate) fn refusal(&self) -> Option<Error> {
        let hopeless = self.connected == 0 && !self.owner_reconnects;
        self.refused.as_ref().filter(|_| hopeless).cloned()
    }

    /// The application has seen this peer subscribe.
    pub(crate) const fn note_event(&mut self, key: PeerKey) {
        self.last_event = Some(key);
    }

    /// Whose subscription the application saw last.
    pub(crate) const fn last_event(&self) -> Option<PeerKey> {
        self.last_event
    }

    /// Whether a peer is being ended already.
    pub(crate) fn is_ending(&mut self, key: PeerKey) -> bool {
        self.current(key).is_none_or(|pipe| pipe.ending.is_some())
    }

    /// Whether anything waits to be sent through this pipe.
    pub(crate) fn has_pending(&self, pipe: u64) -> bool {
        self.pipes
            .get(&pipe)
            .is_some_and(|pipe| !pipe.out.is_empty())
    }
}

/// Ids are counters; hashing them would only cost.
#[derive(Debug, Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 << 8) | u64::from(*byte);
        }
    }

    fn write_u64(&mut self, value: u64) {
        // Spreads consecutive ids over the upper bits, which the table looks at first.
        self.0 = value.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}
