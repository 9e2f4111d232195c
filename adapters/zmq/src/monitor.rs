//! What happens to connections, as a bounded stream. [zmq 12]

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use std::time::Duration;

use tokio::sync::Notify;

use crate::context::Context;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::options::SocketOptions;
use crate::socket::PairSocket;
use crate::socket::handle::Handle;

/// Most events kept for one monitor; the oldest goes first.
pub const MONITOR_QUEUE: usize = 1024;

/// Kind of an event, with libzmq's numbers; the last three are ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[repr(u32)]
pub enum EventKind {
    /// A connection was made.
    Connected = 0x0001,
    /// A connection is being made.
    ConnectDelayed = 0x0002,
    /// Will be tried again after `value` milliseconds.
    ConnectRetried = 0x0004,
    /// A listener is bound.
    Listening = 0x0008,
    /// A listener could not be bound.
    BindFailed = 0x0010,
    /// A connection was accepted.
    Accepted = 0x0020,
    /// Accepting failed, or too many peers.
    AcceptFailed = 0x0040,
    /// A listener was closed, or a connection attempt failed.
    Closed = 0x0080,
    /// Closing a descriptor failed. Never sent here: the system does not say.
    CloseFailed = 0x0100,
    /// A connection has ended, whatever the cause.
    Disconnected = 0x0200,
    /// The last event of every monitor.
    MonitorStopped = 0x0400,
    /// The handshake ended without a reason on the wire; `detail` says more.
    HandshakeFailedNoDetail = 0x0800,
    /// The peer is visible to the socket.
    HandshakeSucceeded = 0x1000,
    /// The peer broke the protocol; `value` is a [`crate::zmtp::ProtocolCode`].
    HandshakeFailedProtocol = 0x2000,
    /// Authentication refused; `value` is 300, 400 or 500.
    HandshakeFailedAuth = 0x4000,
    /// The peer sent ERROR in traffic; `detail` is its reason.
    PeerError = 0x1_0000,
    /// We refused the peer; `detail` is our reason.
    PeerRefused = 0x2_0000,
    /// The peer broke the protocol in traffic.
    PeerViolation = 0x4_0000,
}

/// One event.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MonitorEvent {
    /// What happened.
    pub kind: EventKind,
    /// Endpoint of this socket.
    pub endpoint: String,
    /// The peer, once its handshake was done.
    pub peer: Option<Arc<PeerInfo>>,
    /// A number whose meaning depends on the kind.
    pub value: u32,
    /// A reason in words, or empty.
    pub detail: String,
}

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<MonitorEvent>,
    dropped: u64,
    stopped: bool,
}

#[derive(Debug, Default)]
struct Channel {
    mask: u32,
    queue: Mutex<Queue>,
    changed: Notify,
}

/// Receives the events of one socket.
#[derive(Debug)]
pub struct MonitorStream(Arc<Channel>);

impl MonitorStream {
    /// The next event; `None` after [`EventKind::MonitorStopped`].
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when the future is dropped.
    pub async fn next(&mut self) -> Option<MonitorEvent> {
        loop {
            let changed = self.0.changed.notified();
            {
                let mut queue = lock(&self.0.queue);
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

    fn is_over(&self) -> bool {
        lock(&self.0.queue).stopped
    }

    /// Events that were thrown away because nobody took them.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        lock(&self.0.queue).dropped
    }
}

/// Sends events to every monitor of a socket.
#[derive(Debug, Default)]
pub(crate) struct MonitorHub {
    channels: Mutex<Vec<Weak<Channel>>>,
}

impl MonitorHub {
    pub(crate) fn watch(&self, mask: u32) -> MonitorStream {
        let channel = Arc::new(Channel {
            mask,
            ..Channel::default()
        });
        let mut channels = lock(&self.channels);
        channels.retain(|known| known.strong_count() > 0);
        channels.push(Arc::downgrade(&channel));
        MonitorStream(channel)
    }

    pub(crate) fn emit(&self, event: &MonitorEvent) {
        for channel in lock(&self.channels).iter().filter_map(Weak::upgrade) {
            if channel.mask & event.kind as u32 == 0 {
                continue;
            }
            let mut queue = lock(&channel.queue);
            if queue.stopped {
                continue;
            }
            if queue.events.len() >= MONITOR_QUEUE {
                queue.events.pop_front();
                queue.dropped += 1;
            }
            queue.events.push_back(event.clone());
            drop(queue);
            channel.changed.notify_one();
        }
    }

    /// Sends the last event to everybody, whatever they asked for.
    pub(crate) fn stop(&self) {
        for channel in std::mem::take(&mut *lock(&self.channels))
            .iter()
            .filter_map(Weak::upgrade)
        {
            let mut queue = lock(&channel.queue);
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

/// Sends events in libzmq's encoding to whoever connects a PAIR to an `inproc` endpoint.
pub(crate) fn serve(handle: &Handle, endpoint: &str, mask: u16) -> Result<(), Error> {
    if !endpoint.starts_with("inproc://") {
        return Err(Error::InvalidEndpoint {
            endpoint: endpoint.to_owned(),
            fact: "a monitor endpoint must use inproc://",
        });
    }
    let context = Context {
        inner: Arc::clone(&handle.shared.context),
    };
    let options = SocketOptions {
        send_timeout: Some(PATIENCE),
        ..SocketOptions::default()
    };
    let pair = PairSocket::with_options(&context, options)?;
    pair.bind(endpoint)?;
    let mut events = handle.monitor(u32::from(mask));
    handle.shared.context.spawn(async move {
        while let Some(event) = events.next().await {
            let message = encode(&event);
            // While nobody listens the next events wait in their bounded queue, and go with the socket.
            while let Err(error) = pair.send(message.clone()).await {
                if error != Error::Again || events.is_over() {
                    return;
                }
            }
        }
    })
}

/// How long the last events of a closed socket wait for a listener.
const PATIENCE: Duration = Duration::from_secs(1);

fn encode(event: &MonitorEvent) -> Message {
    let kind = u16::try_from(event.kind as u32).unwrap_or(0);
    let mut head = Vec::with_capacity(6);
    head.extend(kind.to_ne_bytes());
    head.extend(event.value.to_ne_bytes());
    Message::multipart([head, event.endpoint.clone().into_bytes()])
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
