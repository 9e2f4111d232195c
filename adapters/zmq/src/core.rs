//! The state of one socket: its pipes (per-peer queues) and the routing rules of its socket type.
//!
//! This module does no I/O. All methods run under the socket's lock and never block. Connection
//! drivers move whole batches, so they lock once per batch; the application locks at most once per
//! message.

#[cfg(feature = "bridge")]
mod adapter_ext;
mod attach;
#[cfg(feature = "bridge")]
mod burst;
mod direct_write;
mod inbound;
mod outbound;
pub(crate) mod pipe;
mod prefetch;
mod prefixes;
mod refusals;
mod subscribe;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use smart_default::SmartDefault;
use tokio::sync::Notify;

#[cfg(feature = "bridge")]
pub(crate) use adapter_ext::PublishCounts;
pub(crate) use attach::{AttachError, NewPeer, PipeSignals};
pub(crate) use direct_write::DirectWrite;
pub(crate) use inbound::Received;
pub(crate) use outbound::OutboundStatus;
use pipe::Pipe;
pub use pipe::Traffic;
pub(crate) use prefetch::PrefetchBuffer;
use prefixes::PrefixTable;
#[cfg(feature = "bridge")]
pub(crate) use prefixes::has_prefix;
pub(crate) use refusals::{PeerOrigin, RefusalTracker};

pub(crate) use self::pipe::DirectWriter;
use crate::error::Error;
use crate::message::PeerInfo;
use crate::options::{LiveOption, SocketOptions};
use crate::zmtp::SocketType;

/// Message and error counters of a socket since its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Messages passed to connections for writing.
    pub sent: u64,
    /// Messages received from peers and queued.
    pub received: u64,
    /// Messages dropped because a queue was full.
    pub dropped_hwm: u64,
    /// Messages dropped because the addressed peer is unknown or disconnected.
    pub dropped_unroutable: u64,
    /// Received messages whose structure is invalid for the socket type.
    pub dropped_malformed: u64,
    /// Received messages that match no subscription or pending request, or whose sender has been
    /// refused or has lost its routing ID.
    pub dropped_unwanted: u64,
    /// Queued messages lost because their peer disconnected or the linger period expired.
    pub lost_on_disconnect: u64,
    /// Messages that were being written when the connection broke.
    pub lost_in_flight: u64,
    /// Queued messages of refused peers.
    pub lost_on_refuse: u64,
    /// Received messages that were not read before the socket closed or their peer was refused.
    pub lost_unread: u64,
    /// Peers refused.
    pub refused: u64,
    /// CANCEL commands for prefixes that were never subscribed.
    pub unknown_cancels: u64,
    /// Unknown commands ignored.
    pub unknown_commands: u64,
}

/// A snapshot of one connected peer.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PeerSnapshot {
    /// The peer's properties.
    pub info: Arc<PeerInfo>,
    /// Number of messages queued for the peer.
    pub send_queue: usize,
    /// Number of messages from the peer that have not been read.
    pub recv_queue: usize,
    /// Message counters since the peer connected.
    pub traffic: Traffic,
    pub(crate) key: PeerKey,
}

/// Identifies one connection of one pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PeerKey {
    pub(crate) pipe: u64,
    pub(crate) connection: u64,
}

/// The request of a REQ socket that awaits its reply.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pipe: u64,
    request_id: u32,
    lost: bool,
}

/// The peer and envelope for the next reply of a REP socket.
#[derive(Debug)]
pub(crate) struct ReplyEnvelope {
    peer: PeerKey,
    frames: Vec<Bytes>,
}

/// State of one socket.
#[derive(Debug, SmartDefault)]
pub(crate) struct SocketCore {
    #[default(SocketType::Pair)]
    kind: SocketType,
    pub(crate) options: SocketOptions,
    pipes: HashMap<u64, Pipe, BuildHasherDefault<IdHasher>>,
    #[default(1)]
    next_pipe: u64,
    #[default(1)]
    next_connection: u64,
    /// The last numeric routing ID that was generated.
    last_numeric_id: u32,
    /// Fair queue of the pipes that have received messages.
    ready: VecDeque<u64>,
    /// Pipes that can be sent to, in round-robin order.
    round_robin: Vec<u64>,
    round_robin_next: usize,
    routes: HashMap<Bytes, u64>,
    /// The subscriptions of the peers.
    subscriptions: PrefixTable,
    /// This socket's own subscriptions, with reference counts.
    own_subscriptions: BTreeMap<Bytes, usize>,
    pending_request: Option<PendingRequest>,
    #[default(1)]
    next_request: u32,
    reply_to: Option<ReplyEnvelope>,
    last_value_peer: Option<PeerKey>,
    /// The peer of the subscription that the application received last.
    pub(crate) last_subscriber: Option<PeerKey>,
    /// Whether this XPUB was created by `with_admission`, so the application accepts or rejects
    /// each subscription.
    pub(crate) admission: bool,
    pub(crate) refusals: RefusalTracker,
    /// The error to report while every endpoint has failed permanently and at least one of them
    /// refused this socket.
    refused: Option<Error>,
    /// Whether the socket's user (the gateway adapter) reconnects failed endpoints itself. If so,
    /// `send` and `recv` keep waiting after a refusal instead of failing.
    pub(crate) reconnects_externally: bool,
    /// Whether an oversized message is truncated and passed to the application. Otherwise it closes
    /// the connection.
    pub(crate) truncate_oversized: bool,
    #[cfg(feature = "bridge")]
    pub(crate) burst: burst::BurstWindow,
    pub(crate) counters: Counters,
    pub(crate) terminated: bool,
    connected: usize,
    /// Number of closed pipes that still hold unread messages.
    closed_with_unread: usize,
    publish_targets: Vec<u64>,
    /// The pipe for which the last request or reply was queued without waking its driver.
    deferred_wake: Option<u64>,
    /// The pipe from which the prefetch buffer was filled.
    prefetched_from: Option<u64>,
    /// Set when the application must take the lock before it reads from the prefetch buffer again.
    pub(crate) prefetch_stale: Arc<AtomicBool>,
    /// Wakes all waiting receivers.
    pub(crate) readable: Arc<Notify>,
    /// Wakes all waiting senders when peers, send queues or subscriptions change.
    pub(crate) writable: Arc<Notify>,
}

impl SocketCore {
    pub(crate) fn new(kind: SocketType, options: SocketOptions) -> Self {
        Self {
            kind,
            options,
            ..Self::default()
        }
    }

    /// Returns the connected peers. Their `recv_queue` excludes prefetched messages.
    pub(crate) fn peers(&self) -> Vec<PeerSnapshot> {
        let snapshot = |(id, pipe): (&u64, &Pipe)| {
            let info = &pipe.conn.as_ref()?.info;
            Some(PeerSnapshot {
                key: PeerKey {
                    pipe: *id,
                    connection: info.connection,
                },
                info: Arc::clone(info),
                send_queue: pipe.out.len(),
                recv_queue: pipe.inbox.len(),
                traffic: pipe.traffic,
            })
        };
        self.pipes.iter().filter_map(snapshot).collect()
    }

    /// Changes an option of an open socket. New high-water marks also apply to queued messages.
    pub(crate) fn set_option(&mut self, option: LiveOption) -> Result<(), Error> {
        let mut options = self.options.clone();
        option.apply(&mut options);
        options.validate(self.kind)?;
        self.options = options;
        let send = self.options.send_limits();
        let recv = self.options.recv_limits();
        let mut became_writable = false;
        for pipe in self.pipes.values_mut() {
            became_writable |= pipe.set_limits(send, recv);
        }
        if became_writable {
            self.writable.notify_waiters();
        }
        Ok(())
    }

    /// Returns the pipe if `key` refers to its current connection.
    fn connected_pipe(&mut self, key: PeerKey) -> Option<&mut Pipe> {
        let pipe = self.pipes.get_mut(&key.pipe)?;
        match &pipe.conn {
            Some(conn) if conn.connection() == key.connection => Some(pipe),
            _ => None,
        }
    }

    /// Terminates the socket and wakes all waiting calls. Unread and prefetched messages are
    /// counted as lost.
    pub(crate) fn terminate(&mut self, prefetched: &mut PrefetchBuffer) {
        self.terminated = true;
        self.unsubscribe_all();
        self.counters.lost_unread += prefetched.discard();
        for pipe in self.pipes.values_mut() {
            self.counters.lost_unread += pipe.discard_in();
        }
        self.prefetch_stale.store(true, Ordering::Relaxed);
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
        let is_permanent = self.connected == 0 && !self.reconnects_externally;
        if is_permanent {
            self.refused.clone()
        } else {
            None
        }
    }

    /// Returns whether the peer's connection is closing or closed.
    pub(crate) fn is_closing(&mut self, key: PeerKey) -> bool {
        self.connected_pipe(key)
            .is_none_or(|pipe| pipe.close_action.is_some())
    }

    /// Returns whether the pipe has messages to send.
    pub(crate) fn has_pending(&self, pipe: u64) -> bool {
        self.pipes
            .get(&pipe)
            .is_some_and(|pipe| !pipe.out.is_empty())
    }
}

/// A cheap hasher for pipe IDs, which are sequential and not controlled by peers.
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
        // Spread consecutive IDs over the upper bits, which `HashMap` uses as a tag.
        self.0 = value.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}
