//! A socket group: the control socket and all stream sockets between one client and a server. The
//! group acts as one connection.
//!
//! Every socket starts with a *preface* that identifies its group. The server cannot connect to the
//! client, so the client keeps spare ("parked") sockets open on which the server can start streams.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use weida_core::LocalPrincipal;
use weida_protocol::local::GroupToken;

use super::connect::ControlSocket;
use super::socket::LazyUnixSocket;
use crate::link::CloseCause;
use crate::shared::RuntimeShared;

mod groups;
mod outbound;
mod parked;
pub(super) mod recv;
pub(super) mod send;
pub(super) mod stream_socket;

use self::recv::UnixRecv;
use self::send::UnixSend;
use self::stream_socket::StreamSocket;
pub(crate) use groups::GroupTable;

/// A cloneable handle to a socket group.
#[derive(Clone)]
pub(crate) struct SocketGroup(Arc<Inner>);

struct Inner {
    shared: Arc<RuntimeShared>,
    role: GroupRole,
    token: GroupToken,
    /// The peer's kernel credentials, from the control socket.
    peer: LocalPrincipal,
    /// Limits the streams that this side has open.
    outbound_permits: Arc<Semaphore>,
    /// Limits the peer's streams that are served concurrently.
    inbound_permits: Arc<Semaphore>,
    max_streams: u32,
    close_cause: watch::Sender<Option<CloseCause>>,
    open: Mutex<OpenSockets>,
    inbox: mpsc::Sender<GroupEvent>,
    /// Number of the peer's streams waiting for capacity in `inbox`.
    waiting: AtomicUsize,
    /// Whether the warning about too many waiting streams has been logged.
    warned_overflow: AtomicBool,
    incoming: Mutex<Option<mpsc::Receiver<GroupEvent>>>,
    control: Mutex<Option<ControlSocket>>,
    activity: AtomicU64,
    /// Notified when the client parks a connection.
    parked_notify: Notify,
}

/// The side of a group, with its side-specific state.
pub(crate) enum GroupRole {
    /// The client opens a socket for every stream.
    Client {
        path: PathBuf,
        /// Sockets of finished one-way streams that the server has not closed yet. They still count
        /// against the stream limit.
        unconfirmed: Mutex<VecDeque<Arc<StreamSocket>>>,
        /// Whether the task that releases the `unconfirmed` sockets is running.
        reaping: AtomicBool,
        /// Set once the spare connections have been opened. All endpoints of the group share them.
        parking: OnceCell<()>,
    },
    /// The server opens streams by using the client's parked connections.
    Server {
        groups: Arc<GroupTable>,
        parked: Mutex<VecDeque<LazyUnixSocket>>,
        /// Asks the accept loop to drain the kernel's backlog.
        flush_requests: mpsc::Sender<FlushRequest>,
    },
}

/// Guard that counts a stream waiting for inbox capacity.
pub(crate) struct WaitingGuard(SocketGroup);

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.0.waiting.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A request to accept all sockets in the kernel's listen backlog. The response has a completion
/// token for each socket whose preface is still being read.
pub(crate) type FlushRequest = oneshot::Sender<Vec<CancellationToken>>;

/// Sockets to shut down when the group closes.
#[derive(Default)]
struct OpenSockets {
    sockets: Vec<Weak<StreamSocket>>,
    /// Length at which dropped sockets are removed.
    sweep_at: usize,
}

/// An event for the group's accept loop.
pub(crate) enum GroupEvent {
    /// A stream from the peer, with the bytes that were read after its preface.
    Stream(LazyUnixSocket, Bytes),
    /// The peer disconnected. All its streams precede this event.
    Disconnected,
}

impl SocketGroup {
    pub(crate) fn new(
        shared: &Arc<RuntimeShared>,
        role: GroupRole,
        token: GroupToken,
        peer: LocalPrincipal,
        control: ControlSocket,
    ) -> Self {
        // With a limit of zero, opening a stream would wait forever.
        let max = shared.config.limits.max_local_streams;
        let max = max.clamp(1, u16::MAX.into());
        let (inbox, incoming) = mpsc::channel(max);
        Self(Arc::new(Inner {
            shared: Arc::clone(shared),
            role,
            token,
            peer,
            outbound_permits: Arc::new(Semaphore::new(max)),
            inbound_permits: Arc::new(Semaphore::new(max)),
            max_streams: u32::try_from(max).unwrap_or(u32::MAX),
            close_cause: watch::Sender::new(None),
            open: Mutex::default(),
            inbox,
            waiting: AtomicUsize::new(0),
            warned_overflow: AtomicBool::new(false),
            incoming: Mutex::new(Some(incoming)),
            control: Mutex::new(Some(control)),
            activity: AtomicU64::new(0),
            parked_notify: Notify::new(),
        }))
    }

    pub(crate) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.0.shared
    }

    pub(crate) fn is_server(&self) -> bool {
        matches!(self.0.role, GroupRole::Server { .. })
    }

    /// Returns the peer's kernel credentials.
    pub(crate) fn peer(&self) -> LocalPrincipal {
        self.0.peer
    }

    pub(crate) fn token(&self) -> GroupToken {
        self.0.token
    }

    /// Takes the control socket. Returns `None` after the first call.
    pub(crate) fn take_control(&self) -> Option<ControlSocket> {
        self.0.control.lock().take()
    }

    /// Takes the receiver for inbound streams. Returns `None` after the first call.
    pub(crate) fn take_incoming(&self) -> Option<mpsc::Receiver<GroupEvent>> {
        self.0.incoming.lock().take()
    }

    /// Returns the sender for inbound streams.
    pub(crate) fn inbox(&self) -> &mpsc::Sender<GroupEvent> {
        &self.0.inbox
    }

    /// Counts a stream that waits for inbox capacity. Returns `None` if `max` are already waiting.
    pub(crate) fn try_count_waiting(&self, max: usize) -> Option<WaitingGuard> {
        let one_more = |count| (count < max).then_some(count + 1);
        let waiting = &self.0.waiting;
        if waiting
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more)
            .is_ok()
        {
            return Some(WaitingGuard(self.clone()));
        }
        // Warn only once, so that the peer cannot flood the log.
        if !self.0.warned_overflow.swap(true, Ordering::Relaxed) {
            let uid = self.0.peer.uid;
            tracing::warn!(
                uid,
                "local peer far exceeds max_local_streams; other peers may be delayed"
            );
        }
        None
    }

    /// Waits for a permit to serve an inbound stream.
    pub(crate) async fn acquire_inbound_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.inbound_permits)
            .acquire_owned()
            .await
            .ok()
    }

    /// Waits until no inbound stream is being served.
    pub(crate) async fn wait_until_all_served(&self) {
        drop(
            self.0
                .inbound_permits
                .acquire_many(self.0.max_streams)
                .await,
        );
    }

    /// Splits a socket that the peer opened into stream halves.
    pub(crate) fn serve(
        &self,
        socket: LazyUnixSocket,
        read_ahead: Bytes,
        permit: OwnedSemaphorePermit,
    ) -> (UnixRecv, Option<UnixSend>) {
        self.0.activity.fetch_add(1, Ordering::Relaxed);
        let stream = StreamSocket::new(socket, self, Some(permit));
        let reply = self
            .is_server()
            .then(|| UnixSend::accepted(Arc::clone(&stream)));
        (UnixRecv::accepted(stream, read_ahead), reply)
    }

    /// Accepts the sockets that a disconnected peer left in the kernel's backlog, then unregisters
    /// the group's token.
    pub(crate) async fn flush_backlog(&self) {
        if let GroupRole::Server {
            groups,
            flush_requests,
            ..
        } = &self.0.role
        {
            let (request, response) = oneshot::channel();
            if flush_requests.send(request).await.is_ok()
                // The accept loop may be stopping.
                && let Ok(pending_prefaces) = response.await
            {
                // This peer's prefaces have already arrived, but those of other clients may never
                // come.
                let all = async {
                    for socket in pending_prefaces {
                        socket.cancelled().await;
                    }
                };
                self.0.shared.exec.timeout(FLUSH_TIMEOUT, all).await;
            }
            groups.0.lock().remove(&self.0.token);
        }
    }

    pub(crate) fn close_cause(&self) -> Option<CloseCause> {
        self.0.close_cause.borrow().clone()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.close_cause.borrow().is_some()
    }

    /// Waits until the group is closed and returns the cause.
    pub(crate) async fn closed(&self) -> CloseCause {
        let mut receiver = self.0.close_cause.subscribe();
        match receiver.wait_for(Option::is_some).await {
            Ok(cause) => cause.clone().unwrap_or(CloseCause::Local),
            Err(_) => CloseCause::Local, // the sender lives as long as this group
        }
    }

    /// Closes the group and all its sockets. No close code is sent.
    pub(crate) fn close(&self, reason: CloseCause) {
        let first = self.0.close_cause.send_if_modified(|cause| {
            let first = cause.is_none();
            if first {
                *cause = Some(reason);
            }
            first
        });
        if !first {
            return;
        }
        match &self.0.role {
            GroupRole::Client { unconfirmed, .. } => drop(std::mem::take(&mut *unconfirmed.lock())),
            GroupRole::Server { groups, parked, .. } => {
                drop(std::mem::take(&mut *parked.lock()));
                let removed = groups.0.lock().remove(&self.0.token);
                drop(removed);
            }
        }
        let open = std::mem::take(&mut *self.0.open.lock());
        let sockets = open.sockets.iter().filter_map(Weak::upgrade);
        sockets.for_each(|stream| stream.shut_down());
        // Close the control socket if the control task has not taken it.
        drop(self.take_control());
    }

    /// Registers a socket to be shut down when the group closes.
    pub(super) fn register_socket(&self, stream: &Arc<StreamSocket>) {
        let mut open = self.0.open.lock();
        if open.sockets.len() >= open.sweep_at {
            open.sockets.retain(|stream| stream.strong_count() > 0);
            open.sweep_at = open.sockets.len() * 2 + SWEEP_STEP;
        }
        open.sockets.push(Arc::downgrade(stream));
        drop(open);
        if self.is_closed() {
            stream.shut_down();
        }
    }

    pub(crate) fn activity(&self) -> u64 {
        self.0.activity.load(Ordering::Relaxed)
    }
}

/// Maximum time to wait for the prefaces of a disconnected peer's sockets.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum number of sockets opened between sweeps.
const SWEEP_STEP: usize = 64;
