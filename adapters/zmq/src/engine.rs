//! The I/O layer: transports, and the tasks that accept, connect and drive connections.

pub(crate) mod auth;
pub(crate) mod connect;
pub(crate) mod context;
mod dead_peer;
pub(crate) mod driver;
mod exit;
pub(crate) mod gate;
pub(crate) mod handshake;
mod heartbeat;
pub(crate) mod inproc;
pub(crate) mod listen;
mod standby;
pub(crate) mod stream;
mod write;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::exit::{ExitQueue, LingeringTask};
use crate::core::{DirectWrite, PeerSnapshot, PrefetchBuffer, Received, SocketCore};
use crate::engine::context::ContextInner;
use crate::error::Error;
use crate::message::{Message, PeerInfo};
use crate::monitor::{EventKind, MonitorEvent, MonitorHub};
use crate::options::{LiveOption, SocketOptions};

use crate::zmtp::traffic::encode_message;
use crate::zmtp::{Frames, SocketType};

/// The lifecycle phase of an endpoint and its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointPhase {
    /// In use.
    Open,
    /// No new connections are accepted. Existing ones stay open.
    Unbound,
    /// Closing. Queued messages are sent until the deadline, if there is one.
    Linger(Option<Instant>),
}

/// The state of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndpointState {
    /// Bound, or connected.
    Active,
    /// A connection attempt is in progress or scheduled.
    Connecting,
    /// The socket has stopped reconnecting. Call `connect` again to retry.
    Failed {
        /// The cause of the failure.
        reason: String,
    },
}

/// One endpoint of a socket.
#[derive(Debug)]
pub(crate) struct EndpointEntry {
    pub(crate) name: String,
    pub(crate) bound: bool,
    pub(crate) pipe: Option<u64>,
    pub(crate) phase: watch::Sender<EndpointPhase>,
    pub(crate) state: EndpointState,
    /// Whether the endpoint failed because of the peer, and not because of a reconnect option.
    pub(crate) refused: bool,
    /// Whether the application can see the endpoint. Cleared by `unbind` and `disconnect`.
    pub(crate) listed: bool,
    /// Completes when the endpoint's listener has closed.
    pub(crate) released: Option<tokio::sync::oneshot::Receiver<()>>,
}

/// The state of one socket, shared by its handle and its connection tasks.
#[derive(Debug)]
pub(crate) struct SharedSocket {
    pub(crate) kind: SocketType,
    pub(crate) options: Arc<SocketOptions>,
    pub(crate) core: Mutex<SocketCore>,
    /// Prefetched messages. Lock this before `core`.
    prefetched: Mutex<PrefetchBuffer>,
    prefetch_stale: Arc<AtomicBool>,
    /// Counts sends and receives for cooperative scheduling. It need not be exact.
    calls: AtomicU32,
    /// The current `xpub_nodrop`, which a send reads without the lock.
    nodrop: AtomicBool,
    /// Set when a further part of a large frame arrives. The gateway clears it.
    pub(crate) is_downloading: AtomicBool,
    /// Set when a peer makes room for a write that had to wait. The gateway clears it.
    pub(crate) is_uploading: AtomicBool,
    pub(crate) readable: Arc<Notify>,
    pub(crate) writable: Arc<Notify>,
    pub(crate) endpoints: Mutex<Vec<EndpointEntry>>,
    pub(crate) monitors: MonitorHub,
    pub(crate) context: Arc<ContextInner>,
    zap_client: auth::ZapClient,
    /// Set before the socket binds or connects.
    pub(crate) gate: OnceLock<Arc<dyn gate::Gate>>,
}

impl Drop for SharedSocket {
    /// Stops the monitors. All tasks of the socket have exited, so there are no further events.
    fn drop(&mut self) {
        self.monitors.stop();
    }
}

impl SharedSocket {
    pub(crate) fn new(
        kind: SocketType,
        options: SocketOptions,
        context: Arc<ContextInner>,
        zap_client: auth::ZapClient,
    ) -> Self {
        let core = SocketCore::new(kind, options.clone());
        Self {
            kind,
            nodrop: AtomicBool::new(options.xpub_nodrop),
            is_downloading: AtomicBool::new(false),
            is_uploading: AtomicBool::new(false),
            options: Arc::new(options),
            prefetched: Mutex::default(),
            prefetch_stale: Arc::clone(&core.prefetch_stale),
            calls: AtomicU32::new(0),
            readable: Arc::clone(&core.readable),
            writable: Arc::clone(&core.writable),
            core: Mutex::new(core),
            endpoints: Mutex::default(),
            monitors: MonitorHub::default(),
            context,
            zap_client,
            gate: OnceLock::new(),
        }
    }

    /// Spawns a task that carries this socket's messages. It lingers if the runtime shuts down.
    pub(crate) fn spawn_connection(
        self: &Arc<Self>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| Error::NoRuntime)?;
        // Dropping the last reference can block, so this one outlives the context's lock.
        let queue = ExitQueue::of(&runtime);
        self.context
            .spawn(LingeringTask::new(Box::pin(task), self, &queue))
    }

    /// Returns the current value of the `linger` option.
    pub(crate) fn linger(&self) -> Duration {
        self.core.lock().options.linger
    }

    /// Yields to the runtime periodically. A send or receive is cheap, so only every
    /// `CALLS_PER_BUDGET_UNIT`th call consumes cooperative budget.
    #[inline]
    pub(crate) async fn consume_budget(&self) {
        let calls = self.calls.load(Ordering::Relaxed).wrapping_add(1);
        self.calls.store(calls, Ordering::Relaxed);
        if calls.is_multiple_of(CALLS_PER_BUDGET_UNIT) {
            tokio::task::consume_budget().await;
        }
    }

    /// Like `consume_budget`, for sends. Socket types that drop messages at the high-water mark
    /// yield more often. Otherwise the sender could starve the driver and overflow the queue of a
    /// peer that is fast enough.
    #[inline]
    pub(crate) async fn consume_send_budget(&self) {
        match self.kind {
            SocketType::Pub | SocketType::XPub if self.nodrop.load(Ordering::Relaxed) => {
                self.consume_budget().await;
            }
            SocketType::Pub
            | SocketType::XPub
            | SocketType::XSub
            | SocketType::Radio
            | SocketType::Router => tokio::task::consume_budget().await,
            _ => self.consume_budget().await,
        }
    }

    /// Changes an option of the open socket.
    pub(crate) fn set_option(&self, option: LiveOption) -> Result<(), Error> {
        let mut core = self.core.lock();
        core.set_option(option)?;
        (self.nodrop).store(core.options.xpub_nodrop, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the next prefetched message, unless the buffer is empty or stale.
    #[inline]
    pub(crate) fn next_prefetched(&self) -> Option<Message> {
        if self.prefetch_stale.load(Ordering::Relaxed) {
            return None;
        }
        self.prefetched.lock().next()
    }

    /// Returns the next received item, if there is one.
    pub(crate) fn try_recv(&self) -> Result<Option<Received>, Error> {
        if !SocketCore::can_prefetch(self.kind) {
            return self.core.lock().recv();
        }
        let mut prefetched = self.prefetched.lock();
        if !self.prefetch_stale.load(Ordering::Relaxed)
            && let Some(message) = prefetched.next()
        {
            return Ok(Some(Received::Message(message)));
        }
        self.core.lock().recv_into(&mut prefetched)
    }

    /// Queues a message, or writes it directly if the connection is idle.
    #[inline]
    pub(crate) fn send(&self, frames: Frames) -> Result<(), (Error, Frames)> {
        let write = {
            let mut core = self.core.lock();
            core.send(frames)?;
            core.begin_direct_write()
        };
        if let Some(write) = write {
            self.write_direct(write);
        }
        Ok(())
    }

    fn write_direct(&self, write: DirectWrite) {
        let mut bytes = BytesMut::new();
        // Only CURVE encryption can fail, and CURVE connections do not use direct writes.
        let encoded = encode_message(None, &write.frames, &mut bytes);
        debug_assert!(encoded.is_ok());
        let written = write.writer.try_write(&bytes);
        bytes.advance(written);
        self.core
            .lock()
            .finish_direct_write(write, written > 0, bytes.freeze());
    }

    /// Returns a snapshot of all connected peers.
    pub(crate) fn peers(&self) -> Vec<PeerSnapshot> {
        let prefetched = self.prefetched.lock();
        let mut peers = self.core.lock().peers();
        for peer in &mut peers {
            peer.recv_queue += prefetched.count_from(peer.info.connection);
        }
        peers
    }

    /// Returns the number of received messages that have not been read.
    #[cfg(feature = "bridge")]
    pub(crate) fn unread_messages(&self) -> usize {
        let prefetched = self.prefetched.lock();
        prefetched.len() + self.core.lock().unread_messages()
    }

    /// Starts closing the socket. It stops accepting connections, and sends queued messages until
    /// `deadline`.
    pub(crate) fn begin_close(&self, deadline: Option<Instant>) {
        {
            let mut prefetched = self.prefetched.lock();
            self.core.lock().terminate(&mut prefetched);
        }
        for entry in self.endpoints.lock().iter_mut() {
            entry.phase.send_replace(EndpointPhase::Linger(deadline));
            entry.listed = false;
        }
        self.context.inproc_changed.notify_waiters();
    }

    /// Waits until all tasks of the socket have exited.
    pub(crate) async fn wait_closed(&self) {
        let phases: Vec<_> = self
            .endpoints
            .lock()
            .iter()
            .map(|entry| entry.phase.clone())
            .collect();
        for phase in phases {
            phase.closed().await;
        }
    }

    pub(crate) fn emit(&self, kind: EventKind, endpoint: &str, value: u32, detail: impl ToString) {
        self.emit_peer(kind, endpoint, value, detail, None);
    }

    /// Emits an event for an I/O error. Its value is the OS error number, as in libzmq.
    pub(crate) fn emit_io_error(&self, kind: EventKind, endpoint: &str, error: &io::Error) {
        // A resolver's error has neither a code nor a kind of its own.
        let detail = match error.raw_os_error() {
            Some(_) => error.kind().to_string(),
            None => error.to_string(),
        };
        let errno = error.raw_os_error().map_or(0, i32::unsigned_abs);
        self.emit(kind, endpoint, errno, detail);
    }

    pub(crate) fn emit_peer(
        &self,
        kind: EventKind,
        endpoint: &str,
        value: u32,
        detail: impl ToString,
        peer: Option<Arc<PeerInfo>>,
    ) {
        let detail = detail.to_string();
        tracing::debug!(?kind, endpoint, value, detail, "zmq event");
        self.monitors.emit(&MonitorEvent {
            kind,
            endpoint: endpoint.to_owned(),
            peer,
            value,
            detail,
        });
    }

    pub(crate) fn set_state(&self, pipe: u64, state: EndpointState) {
        if let Some(entry) = self
            .endpoints
            .lock()
            .iter_mut()
            .find(|entry| entry.pipe == Some(pipe))
        {
            entry.state = state;
        }
        self.update_refused();
    }

    /// Marks a connect endpoint as failed permanently.
    pub(crate) fn set_failed(&self, pipe: u64, reason: impl Into<String>) {
        let reason = reason.into();
        self.set_state(pipe, EndpointState::Failed { reason });
    }

    /// Marks a connect endpoint as failed because its peer refused this socket.
    pub(crate) fn set_refused(&self, pipe: u64, reason: String) {
        for entry in self.endpoints.lock().iter_mut() {
            entry.refused |= entry.pipe == Some(pipe);
        }
        self.set_failed(pipe, reason);
    }

    /// Records in the core whether a refusal has left the socket without a usable endpoint.
    pub(crate) fn update_refused(&self) {
        // Held while the core is updated, so that concurrent updates apply in order.
        let entries = self.endpoints.lock();
        let mut refused = None;
        for entry in entries.iter().filter(|entry| entry.listed) {
            match &entry.state {
                EndpointState::Failed { reason } if entry.refused => {
                    refused = Some(Error::Refused {
                        endpoint: entry.name.clone(),
                        reason: reason.clone(),
                    });
                }
                EndpointState::Failed { .. } => {}
                EndpointState::Active | EndpointState::Connecting => {
                    refused = None;
                    break;
                }
            }
        }
        self.core.lock().set_refused(refused);
    }
}

/// Returns the time at which `duration` ends, or `None` if it is too long to end.
pub(crate) fn deadline_after(duration: Duration) -> Option<Instant> {
    Instant::now().checked_add(duration)
}

/// Waits until the endpoint's linger deadline has passed.
pub(crate) async fn linger_expired(mut phase: watch::Receiver<EndpointPhase>) {
    loop {
        let current = *phase.borrow_and_update();
        match current {
            EndpointPhase::Linger(Some(deadline)) => {
                tokio::select! {
                    () = tokio::time::sleep_until(deadline) => return,
                    changed = phase.changed() => if changed.is_err() { return },
                }
            }
            _ => {
                if phase.changed().await.is_err() {
                    // The socket was dropped, so the phase cannot change any more.
                    return;
                }
            }
        }
    }
}

/// Waits until the endpoint is closing and either its send queue is empty or its linger has
/// expired.
pub(crate) async fn wait_for_stop(
    shared: &SharedSocket,
    pipe: Option<u64>,
    mut phase: watch::Receiver<EndpointPhase>,
) {
    linger_started(&mut phase).await;
    if pipe.is_some_and(|pipe| shared.core.lock().has_pending(pipe)) {
        linger_expired(phase).await;
    }
}

/// Waits until the endpoint is no longer open.
pub(crate) async fn wait_until_not_open(phase: &mut watch::Receiver<EndpointPhase>) {
    // An error means that the socket is gone.
    let _open: Result<_, watch::error::RecvError> = phase
        .wait_for(|phase| !matches!(phase, EndpointPhase::Open))
        .await;
}

/// Waits until the endpoint enters the `Linger` phase.
pub(crate) async fn linger_started(phase: &mut watch::Receiver<EndpointPhase>) {
    let _open: Result<_, watch::error::RecvError> = phase
        .wait_for(|phase| matches!(phase, EndpointPhase::Linger(_)))
        .await;
}

pub(crate) fn is_lingering(phase: &watch::Receiver<EndpointPhase>) -> bool {
    matches!(*phase.borrow(), EndpointPhase::Linger(_)) || phase.has_changed().is_err()
}

/// Number of sends or receives that consume one unit of tokio's cooperative budget.
const CALLS_PER_BUDGET_UNIT: u32 = 8;

/// Number of batches that a connection's loop handles before it yields.
const BATCHES_PER_YIELD: u32 = 16;

/// Makes a busy connection loop yield periodically.
///
/// Tokio's cooperative budget is not enough here. The read, write and heartbeat loops share one
/// task, so the loop that is polled first could use up the whole budget every time.
#[derive(Debug, Default)]
pub(crate) struct YieldCounter(AtomicU32);

impl YieldCounter {
    /// Counts a batch, and yields if the limit is reached.
    pub(crate) async fn tick(&self) {
        if self.0.fetch_add(1, Ordering::Relaxed) + 1 >= BATCHES_PER_YIELD {
            self.0.store(0, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }
}

/// How long to wait for the peer to close its half of a connection.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn busy_loop_does_not_starve_others_in_its_task() {
        let yield_counter = YieldCounter::default();
        let busy = async {
            for _ in 0..10_000 {
                yield_counter.tick().await;
            }
        };
        let other = async {
            for _ in 0..200 {
                tokio::task::consume_budget().await;
            }
        };
        tokio::select! {
            biased;
            () = busy => panic!("the busy loop starved the other one"),
            () = other => {}
        }
    }
}
