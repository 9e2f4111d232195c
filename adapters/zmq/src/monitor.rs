//! Socket monitoring: connection events as a bounded stream, like `zmq_socket_monitor`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{self, Poll, Waker};

use futures_core::Stream;
use parking_lot::{Mutex, MutexGuard};

use crate::message::PeerInfo;

/// Maximum number of events queued per monitor. The oldest event is dropped first.
pub const MONITOR_QUEUE_CAPACITY: usize = 1024;

bitflags::bitflags! {
    /// Kinds of monitor events, with libzmq's `ZMQ_EVENT_*` values. The last three are extensions.
    ///
    /// Combine kinds with `|` to select them, or use `EventKind::all()`. An event has exactly one
    /// kind, so you can `match` on it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), weida_zmq::Error> {
    /// use weida_zmq::{Context, EventKind, PullSocket};
    ///
    /// let pull = PullSocket::new(&Context::new())?;
    /// let mut events = pull.monitor(EventKind::LISTENING | EventKind::DISCONNECTED);
    /// pull.bind("tcp://127.0.0.1:*")?;
    /// drop(pull);
    /// while let Some(event) = events.next().await {
    ///     match event.kind {
    ///         EventKind::LISTENING => println!("listening on {}", event.endpoint),
    ///         EventKind::DISCONNECTED => println!("peer lost: {}", event.detail),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub struct EventKind: u32 {
        /// A connection was established.
        const CONNECTED = 0x0001;
        /// A connection attempt has started.
        const CONNECT_DELAYED = 0x0002;
        /// The next connection attempt starts in `value` milliseconds.
        const CONNECT_RETRIED = 0x0004;
        /// A listener is bound.
        const LISTENING = 0x0008;
        /// A listener could not be bound.
        const BIND_FAILED = 0x0010;
        /// A connection was accepted.
        const ACCEPTED = 0x0020;
        /// Accepting a connection failed, or a limit was reached.
        const ACCEPT_FAILED = 0x0040;
        /// A listener was closed, or a connection attempt failed.
        const CLOSED = 0x0080;
        /// Closing a descriptor failed. This implementation never emits this event.
        const CLOSE_FAILED = 0x0100;
        /// A connection has ended, whatever the cause.
        const DISCONNECTED = 0x0200;
        /// The last event of every monitor.
        const MONITOR_STOPPED = 0x0400;
        /// The handshake failed because of an I/O error or a timeout, described in `detail`.
        const HANDSHAKE_FAILED_NO_DETAIL = 0x0800;
        /// The handshake succeeded and the peer is attached to the socket.
        const HANDSHAKE_SUCCEEDED = 0x1000;
        /// The peer violated the protocol during the handshake. `value` is a
        /// [`crate::zmtp::ProtocolCode`].
        const HANDSHAKE_FAILED_PROTOCOL = 0x2000;
        /// Authentication failed. `value` is the ZAP status 300, 400 or 500.
        const HANDSHAKE_FAILED_AUTH = 0x4000;
        /// The peer sent ERROR. `detail` is its reason.
        const PEER_ERROR = 0x1_0000;
        /// This socket refused the peer. `detail` is the reason.
        const PEER_REFUSED = 0x2_0000;
        /// The peer violated the protocol after the handshake.
        const PEER_VIOLATION = 0x4_0000;
    }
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
    receiver: Option<Waker>,
}

/// Unlocks the queue and wakes its receiver.
fn wake_receiver(mut queue: MutexGuard<'_, EventQueue>) {
    let receiver = queue.receiver.take();
    drop(queue);
    if let Some(receiver) = receiver {
        receiver.wake();
    }
}

#[derive(Debug)]
struct MonitorChannel {
    kinds: EventKind,
    queue: Mutex<EventQueue>,
}

/// A [`Stream`] of the events of one socket.
#[derive(Debug)]
pub struct MonitorStream(Arc<MonitorChannel>);

impl Stream for MonitorStream {
    type Item = MonitorEvent;

    fn poll_next(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<MonitorEvent>> {
        let mut queue = self.0.queue.lock();
        if queue.events.is_empty() && !queue.stopped {
            queue.receiver = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(queue.events.pop_front())
    }
}

impl MonitorStream {
    /// Returns the next event, or `None` after [`EventKind::MONITOR_STOPPED`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<MonitorEvent> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Returns the next event, if there is one.
    pub(crate) fn try_recv(&self) -> Option<MonitorEvent> {
        self.0.queue.lock().events.pop_front()
    }

    pub(crate) fn is_stopped(&self) -> bool {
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
    pub(crate) fn subscribe(&self, kinds: EventKind) -> MonitorStream {
        let channel = Arc::new(MonitorChannel {
            kinds,
            queue: Mutex::default(),
        });
        let mut channels = self.channels.lock();
        channels.retain(|weak| weak.strong_count() > 0);
        channels.push(Arc::downgrade(&channel));
        MonitorStream(channel)
    }

    pub(crate) fn emit(&self, event: &MonitorEvent) {
        for channel in self.channels.lock().iter().filter_map(Weak::upgrade) {
            if !channel.kinds.contains(event.kind) {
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
            wake_receiver(queue);
        }
    }

    /// Sends `MONITOR_STOPPED` to all monitors, whichever kinds they selected.
    pub(crate) fn stop(&self) {
        for channel in std::mem::take(&mut *self.channels.lock())
            .iter()
            .filter_map(Weak::upgrade)
        {
            let mut queue = channel.queue.lock();
            queue.events.push_back(MonitorEvent {
                kind: EventKind::MONITOR_STOPPED,
                endpoint: String::new(),
                peer: None,
                value: 0,
                detail: String::new(),
            });
            queue.stopped = true;
            wake_receiver(queue);
        }
    }
}
