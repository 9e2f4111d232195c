//! Accepts Unix sockets and assigns each to its group, the set of sockets that forms one client's
//! connection. The first bytes of a socket, its *preface*, identify the group. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use weida_core::LocalPrincipal;
use weida_protocol::local::{ConnectionPreface, GroupToken, TOKEN_LEN};

use super::UnixBindingInner;
use crate::connection::PeerAuth;
use crate::exec::{TaskScope, poll_once};
use crate::link::Link;
use crate::link::unix::{
    BACKLOG, ControlSocket, FIRST_READ_BYTES, FlushRequest, GroupEvent, GroupRole, LazyUnixSocket,
    SocketGroup, UnixAcceptor, try_read_preface, wait_for_preface,
};
use crate::listener::accept_backoff::AcceptBackoff;

/// Maximum number of sockets per group that wait because the group's inbox is full. The same number
/// again is shared among all groups. Beyond that, sockets stay in the kernel's backlog.
const MAX_WAITING: usize = 256;

/// Maximum time to wait for file descriptors when accepting the last streams of a disconnected
/// peer.
const MAX_DESCRIPTOR_WAIT: Duration = Duration::from_secs(5);

/// Accepts sockets until the binding stops.
pub(super) async fn accept(
    inner: Arc<UnixBindingInner>,
    acceptor: UnixAcceptor,
    mut flush_requests: mpsc::Receiver<FlushRequest>,
) {
    let exec = inner.shared.exec.clone();
    let mut scope = exec.scope();
    let mut router = SocketRouter {
        pending: VecDeque::new(),
        max_pending: inner.shared.config.max_handshakes.max(1),
        waiting: Arc::new(Semaphore::new(MAX_WAITING)),
        first_read: Vec::with_capacity(FIRST_READ_BYTES),
        inner,
    };
    let mut backoff = AcceptBackoff::default();
    loop {
        let capacity = Arc::clone(&router.waiting);
        let next = async {
            // Wait for capacity without consuming it.
            drop(capacity.acquire().await);
            acceptor.accept().await
        };
        let accepted = tokio::select! {
            biased;
            () = router.inner.stop.cancelled() => break,
            Some(request) = flush_requests.recv() => {
                let stop = router.inner.stop.clone();
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    () = router.accept_backlog(&acceptor, &mut backoff, &mut scope) => {}
                }
                // The group may have closed in the meantime.
                drop(request.send(router.pending_tokens()));
                continue;
            }
            accepted = next => accepted,
        };
        match accepted {
            Ok(socket) => {
                backoff.reset();
                router.handle_socket(socket, &mut scope);
            }
            Err(error) => {
                if let Some(delay) = backoff.delay_after(&error) {
                    exec.sleep(delay).await;
                }
            }
        }
    }
}

/// State of the accept loop for sockets that are not assigned to a group yet.
struct SocketRouter {
    inner: Arc<UnixBindingInner>,
    /// Sockets whose preface has not arrived. At the limit the oldest is closed, so that idle
    /// sockets cannot lock out other clients.
    pending: VecDeque<PendingSocket>,
    max_pending: usize,
    /// Shared capacity for groups that exceed their own limit of waiting sockets.
    waiting: Arc<Semaphore>,
    /// Reusable buffer for the first read of each socket.
    first_read: Vec<u8>,
}

/// A socket whose preface is being read by a separate task.
struct PendingSocket {
    /// Dropping this closes the socket.
    _keep_open: oneshot::Sender<()>,
    /// Cancelled when the socket has been assigned to its group or closed.
    done: CancellationToken,
}

impl SocketRouter {
    /// Returns completion tokens for the sockets whose preface is being read.
    fn pending_tokens(&self) -> Vec<CancellationToken> {
        let pending = self.pending.iter();
        pending.map(|socket| socket.done.clone()).collect()
    }

    /// Accepts the sockets in the kernel's backlog, but at most one backlog's worth, so that a busy
    /// client cannot stall the loop.
    ///
    /// If the process is out of descriptors, this waits only for a limited time, because the
    /// requesting group may be the one that holds them.
    async fn accept_backlog(
        &mut self,
        acceptor: &UnixAcceptor,
        backoff: &mut AcceptBackoff,
        scope: &mut TaskScope,
    ) {
        let exec = self.inner.shared.exec.clone();
        let mut waited = Duration::ZERO;
        // The kernel queues one connection more than the backlog size.
        let mut remaining = BACKLOG + 1;
        while remaining > 0 {
            match acceptor.try_accept() {
                Ok(socket) => {
                    remaining -= 1;
                    backoff.reset();
                    self.handle_socket(socket, scope);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => match backoff.delay_after(&error) {
                    None => remaining -= 1,
                    Some(_) if waited >= MAX_DESCRIPTOR_WAIT => return,
                    Some(delay) => {
                        exec.sleep(delay).await;
                        waited += delay;
                    }
                },
            }
        }
    }

    /// Handles an accepted socket. Its preface has usually arrived already.
    fn handle_socket(&mut self, socket: LazyUnixSocket, scope: &mut TaskScope) {
        let Ok(peer) = socket.principal() else {
            return;
        };
        self.first_read.clear();
        match try_read_preface(&socket, &mut self.first_read) {
            Ok(Some((preface, read_ahead))) => {
                return self.admit(preface, socket, read_ahead, peer, scope);
            }
            Ok(None) => {}
            Err(()) => return,
        }
        let read_ahead = self.first_read.clone();
        self.pending.retain(|socket| !socket.done.is_cancelled());
        if self.pending.len() >= self.max_pending {
            tracing::debug!("handshake limit reached; closed the oldest idle local connection");
            self.pending.pop_front();
        }
        let (keep_open, evicted) = oneshot::channel();
        let done = CancellationToken::new();
        let done_guard = done.clone().drop_guard();
        self.pending.push_back(PendingSocket {
            _keep_open: keep_open,
            done,
        });
        let inner = Arc::clone(&self.inner);
        let waiting = Arc::clone(&self.waiting);
        scope.spawn(async move {
            let shared = Arc::clone(&inner.shared);
            let limit = shared.config.limits.hello_timeout();
            let opened = shared
                .exec
                .timeout(limit, wait_for_preface(&socket, read_ahead));
            let opened = tokio::select! {
                biased;
                _ = evicted => None,
                opened = opened => opened.flatten(),
            };
            if let Some((preface, read_ahead)) = opened {
                // A new peer belongs to no existing group, so no flush needs to wait for it.
                let done_guard =
                    (!matches!(preface, ConnectionPreface::Control)).then_some(done_guard);
                route(inner, preface, socket, read_ahead, peer, &waiting).await;
                drop(done_guard);
            }
        });
    }

    fn admit(
        &self,
        preface: ConnectionPreface,
        socket: LazyUnixSocket,
        read_ahead: Bytes,
        peer: LocalPrincipal,
        scope: &mut TaskScope,
    ) {
        let inner = Arc::clone(&self.inner);
        let waiting = Arc::clone(&self.waiting);
        let mut routed = Box::pin(async move {
            route(inner, preface, socket, read_ahead, peer, &waiting).await;
        });
        // Routing almost always completes immediately and needs no task.
        if poll_once(routed.as_mut()).is_pending() {
            scope.spawn(routed);
        }
    }
}

/// Passes a socket to its group, or closes it if there is no such group.
async fn route(
    inner: Arc<UnixBindingInner>,
    preface: ConnectionPreface,
    socket: LazyUnixSocket,
    read_ahead: Bytes,
    peer: LocalPrincipal,
    waiting: &Arc<Semaphore>,
) {
    match preface {
        ConnectionPreface::Control => {
            if !inner.shared.is_draining() {
                accept_peer(inner, socket, read_ahead, peer).await;
            }
        }
        ConnectionPreface::Reverse(token) => {
            if let Some(group) = inner.groups.find(&token, &peer) {
                group.park(socket);
            }
        }
        ConnectionPreface::Transfer(token) => {
            let Some(group) = inner.groups.find(&token, &peer) else {
                return;
            };
            let event = match group
                .inbox()
                .try_send(GroupEvent::Stream(socket, read_ahead))
            {
                Err(mpsc::error::TrySendError::Full(event)) => event,
                Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => return,
            };
            // Never close the socket because the inbox is full: its sender may already consider the
            // message delivered.
            let group_guard = group.try_count_waiting(MAX_WAITING);
            let _shared_permit = match &group_guard {
                Some(_) => None,
                // The accept loop has checked the capacity. Sockets that lose the race proceed
                // without a permit, because waiting here could queue them behind their peer's
                // disconnect.
                None => Arc::clone(waiting).try_acquire_owned().ok(),
            };
            tokio::select! {
                biased;
                _ = group.closed() => {}
                _ = group.inbox().send(event) => {}
            }
        }
    }
}

/// Waits up to `limit` for a connection permit. Returns `None` on timeout or if too many peers are
/// already waiting.
async fn acquire_connection_permit(
    inner: &UnixBindingInner,
    limit: Duration,
) -> Option<OwnedSemaphorePermit> {
    if let Ok(permit) = Arc::clone(&inner.connection_permits).try_acquire_owned() {
        return Some(permit);
    }
    let Ok(_waiting) = inner.waiting_permits.try_acquire() else {
        tracing::debug!("local connection refused: too many connections waiting");
        return None;
    };
    let permit = Arc::clone(&inner.connection_permits).acquire_owned();
    inner.shared.exec.timeout(limit, permit).await?.ok()
}

/// Creates the group, token and connection for a new peer.
async fn accept_peer(
    inner: Arc<UnixBindingInner>,
    socket: LazyUnixSocket,
    read_ahead: Bytes,
    peer: LocalPrincipal,
) {
    let shared = &inner.shared;
    let limit = shared.config.limits.hello_timeout();
    let Some(permit) = acquire_connection_permit(&inner, limit).await else {
        return;
    };
    let token = GroupToken::from_bytes(rand::rng().random::<[u8; TOKEN_LEN]>());
    let role = GroupRole::Server {
        groups: Arc::clone(&inner.groups),
        parked: Mutex::default(),
        flush_requests: inner.flush_requests.clone(),
    };
    let control = ControlSocket { socket, read_ahead };
    let group = SocketGroup::new(shared, role, token, peer, control);
    // Register the group before sending its token, so that every socket with that token finds it.
    inner.groups.insert(&group);
    let auth = PeerAuth::from_peer_credentials(peer);
    let table = Arc::clone(&inner.table);
    let connection = inner.connections.start(Link::Unix(group), auth, table);
    shared.tasks.spawn(async move {
        connection.wait_until_delivered().await;
        drop(permit);
    });
}
