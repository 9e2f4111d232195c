//! Socket monitoring: connection events as a bounded stream, like `zmq_socket_monitor`.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::context::Context;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::options::SocketOptions;
use crate::socket::PairSocket;
use crate::socket::handle::SocketHandle;

/// Maximum number of events queued per monitor. The oldest event is dropped first.
pub const MONITOR_QUEUE_CAPACITY: usize = 1024;

/// The kind of a monitor event, with libzmq's `ZMQ_EVENT_*` values. The last three are extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[repr(u32)]
pub enum EventKind {
    /// A connection was established.
    Connected = 0x0001,
    /// A connection attempt has started.
    ConnectDelayed = 0x0002,
    /// The next connection attempt starts in `value` milliseconds.
    ConnectRetried = 0x0004,
    /// A listener is bound.
    Listening = 0x0008,
    /// A listener could not be bound.
    BindFailed = 0x0010,
    /// A connection was accepted.
    Accepted = 0x0020,
    /// Accepting a connection failed, or a limit was reached.
    AcceptFailed = 0x0040,
    /// A listener was closed, or a connection attempt failed.
    Closed = 0x0080,
    /// Closing a descriptor failed. This implementation never emits this event.
    CloseFailed = 0x0100,
    /// A connection has ended, whatever the cause.
    Disconnected = 0x0200,
    /// The last event of every monitor.
    MonitorStopped = 0x0400,
    /// The handshake failed because of an I/O error or a timeout, described in `detail`.
    HandshakeFailedNoDetail = 0x0800,
    /// The handshake succeeded and the peer is attached to the socket.
    HandshakeSucceeded = 0x1000,
    /// The peer violated the protocol during the handshake. `value` is a
    /// [`crate::zmtp::ProtocolCode`].
    HandshakeFailedProtocol = 0x2000,
    /// Authentication failed. `value` is the ZAP status 300, 400 or 500.
    HandshakeFailedAuth = 0x4000,
    /// The peer sent ERROR. `detail` is its reason.
    PeerError = 0x1_0000,
    /// This socket refused the peer. `detail` is the reason.
    PeerRefused = 0x2_0000,
    /// The peer violated the protocol after the handshake.
    PeerViolation = 0x4_0000,
}

/// A connection event of a socket.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MonitorEvent {
    /// The kind of event.
    pub kind: EventKind,
    /// Endpoint of this socket.
    pub endpoint: String,
    /// The peer, if its handshake has completed.
    pub peer: Option<Arc<PeerInfo>>,
    /// A number whose meaning depends on the kind.
    pub value: u32,
    /// A human-readable description, or empty.
    pub detail: String,
}

#[derive(Debug, Default)]
struct EventQueue {
    events: VecDeque<MonitorEvent>,
    dropped: u64,
    stopped: bool,
}

#[derive(Debug, Default)]
struct MonitorChannel {
    mask: u32,
    queue: Mutex<EventQueue>,
    changed: Notify,
}

/// Receives the events of one socket.
#[derive(Debug)]
pub struct MonitorStream(Arc<MonitorChannel>);

impl MonitorStream {
    /// Returns the next event, or `None` after [`EventKind::MonitorStopped`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<MonitorEvent> {
        loop {
            let changed = self.0.changed.notified();
            {
                let mut queue = self.0.queue.lock();
                if let Some(event) = queue.events.pop_front() {
                    return Some(event);
                }
                if queue.stopped {
                    return None;
                }
            }
            changed.await;
        }
    }

    fn is_stopped(&self) -> bool {
        self.0.queue.lock().stopped
    }

    /// Returns the number of events that were dropped because the queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.queue.lock().dropped
    }
}

/// Sends events to every monitor of a socket.
#[derive(Debug, Default)]
pub(crate) struct MonitorHub {
    channels: Mutex<Vec<Weak<MonitorChannel>>>,
}

impl MonitorHub {
    pub(crate) fn subscribe(&self, mask: u32) -> MonitorStream {
        let channel = Arc::new(MonitorChannel {
            mask,
            ..MonitorChannel::default()
        });
        let mut channels = self.channels.lock();
        channels.retain(|weak| weak.strong_count() > 0);
        channels.push(Arc::downgrade(&channel));
        MonitorStream(channel)
    }

    pub(crate) fn emit(&self, event: &MonitorEvent) {
        for channel in self.channels.lock().iter().filter_map(Weak::upgrade) {
            if channel.mask & event.kind as u32 == 0 {
                continue;
            }
            let mut queue = channel.queue.lock();
            if queue.stopped {
                continue;
            }
            if queue.events.len() >= MONITOR_QUEUE_CAPACITY {
                queue.events.pop_front();
                queue.dropped += 1;
            }
            queue.events.push_back(event.clone());
            drop(queue);
            channel.changed.notify_one();
        }
    }

    /// Sends `MonitorStopped` to all monitors, regardless of their masks.
    pub(crate) fn stop(&self) {
        for channel in std::mem::take(&mut *self.channels.lock())
            .iter()
            .filter_map(Weak::upgrade)
        {
            let mut queue = channel.queue.lock();
            queue.events.push_back(MonitorEvent {
                kind: EventKind::MonitorStopped,
                endpoint: String::new(),
                peer: None,
                value: 0,
                detail: String::new(),
            });
            queue.stopped = true;
            drop(queue);
            channel.changed.notify_one();
        }
    }
}

/// Binds a PAIR socket to an `inproc` endpoint and sends events on it in libzmq's encoding.
pub(crate) fn serve(handle: &SocketHandle, endpoint: &str, mask: u16) -> Result<(), Error> {
    if !endpoint.starts_with("inproc://") {
        return Err(Error::InvalidEndpoint {
            endpoint: endpoint.to_owned(),
            reason: "a monitor endpoint must use inproc://",
        });
    }
    let context = Context {
        inner: Arc::clone(&handle.shared.context),
    };
    let options = SocketOptions {
        send_timeout: Some(SEND_TIMEOUT),
        ..SocketOptions::default()
    };
    let pair = PairSocket::with_options(&context, options)?;
    pair.bind(endpoint)?;
    let mut events = handle.monitor(u32::from(mask));
    handle.shared.context.spawn(async move {
        while let Some(event) = events.next().await {
            let message = encode(&event);
            // While no peer is connected, events wait in the bounded queue. They are dropped when
            // the socket closes.
            while let Err(error) = pair.send(message.clone()).await {
                if error != Error::Again || events.is_stopped() {
                    return;
                }
            }
        }
    })
}

/// How long the last events of a closed socket wait for a peer.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

fn encode(event: &MonitorEvent) -> Message {
    let kind = u16::try_from(event.kind as u32).unwrap_or(0);
    let mut head = Vec::with_capacity(6);
    head.extend(kind.to_ne_bytes());
    head.extend(event.value.to_ne_bytes());
    Message::multipart([head, event.endpoint.clone().into_bytes()])
}
