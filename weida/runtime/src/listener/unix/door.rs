//! The acceptor of a binding: admits sockets and tells which group they belong
//! to. `[wire 20]`

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rand::Rng as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use weida_core::LocalPrincipal;
use weida_protocol::local::{Opening, TOKEN_LEN, Token};

use super::super::mishaps::Mishaps;
use super::SocketInner;
use crate::connection::{Connection, Link, Proved};
use crate::exec::{Scope, poll_once};
use crate::local::unix::{
    Acceptor, BACKLOG, Control, FIRST_READ_BYTES, Group, Inbound, Knock, Role, Socket,
    read_opening, wait_for_opening,
};

/// Sockets of one group at its bound that wait to be handed on, and as many of all
/// groups that have more. While those wait, the kernel's queue holds the rest.
const MAX_WAITING: usize = 256;

/// How long the last streams of a peer that left may stand in the kernel's queue for want of a descriptor.
const LONGEST_SHORTAGE: Duration = Duration::from_secs(5);

/// Admits sockets until the binding stops.
pub(super) async fn accept(
    inner: Arc<SocketInner>,
    acceptor: Acceptor,
    mut knocks: mpsc::Receiver<Knock>,
) {
    let exec = inner.shared.exec.clone();
    let mut scope = exec.scope();
    let mut doorway = Doorway {
        unopened: VecDeque::new(),
        max_unopened: inner.shared.config.max_handshakes.max(1),
        waiting: Arc::new(Semaphore::new(MAX_WAITING)),
        first_read: Vec::with_capacity(FIRST_READ_BYTES),
        inner,
    };
    let mut mishaps = Mishaps::default();
    loop {
        let room = Arc::clone(&doorway.waiting);
        let next = async {
            // Only to see that there is room.
            drop(room.acquire().await);
            acceptor.accept().await
        };
        let accepted = tokio::select! {
            biased;
            () = doorway.inner.stop.cancelled() => break,
            Some(knock) = knocks.recv() => {
                let stop = doorway.inner.stop.clone();
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    () = doorway.catch_up(&acceptor, &mut mishaps, &mut scope) => {}
                }
                // A group that ended meanwhile asks no more.
                drop(knock.send(doorway.opening()));
                continue;
            }
            accepted = next => accepted,
        };
        match accepted {
            Ok(socket) => {
                mishaps.are_over();
                doorway.enter(socket, &mut scope);
            }
            Err(error) => {
                if let Some(rest) = mishaps.rest_after(&error) {
                    exec.sleep(rest).await;
                }
            }
        }
    }
}

/// What the acceptor keeps of sockets that are in no group yet.
struct Doorway {
    inner: Arc<SocketInner>,
    /// The sockets whose opening is not read. The oldest goes when there are too many, so that silent ones
    /// keep nobody out. `[weida TR-8]`
    unopened: VecDeque<Unopened>,
    max_unopened: usize,
    /// Room for sockets of groups that have more waiting than is their own.
    waiting: Arc<Semaphore>,
    /// Where the first read of each socket goes.
    first_read: Vec<u8>,
}

/// A socket whose opening is being read by a task of its own.
struct Unopened {
    /// Dropping it closes the socket.
    _stay: oneshot::Sender<()>,
    /// Cancelled when the socket is where it belongs, or closed.
    done: CancellationToken,
}

impl Doorway {
    /// The sockets whose opening is being read.
    fn opening(&self) -> Vec<CancellationToken> {
        let unopened = self.unopened.iter();
        unopened.map(|socket| socket.done.clone()).collect()
    }

    /// Takes in everything that has connected so far, and no more than that: whoever connects without a pause would keep it
    /// here for ever.
    ///
    /// What cannot be taken in for want of descriptors is waited for, but not for ever: those who ask may be who holds them.
    async fn catch_up(&mut self, acceptor: &Acceptor, mishaps: &mut Mishaps, scope: &mut Scope) {
        let exec = self.inner.shared.exec.clone();
        let mut rested = Duration::ZERO;
        // The kernel holds one more than it was asked to.
        let mut most = BACKLOG + 1;
        while most > 0 {
            match acceptor.try_accept() {
                Ok(socket) => {
                    most -= 1;
                    mishaps.are_over();
                    self.enter(socket, scope);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => match mishaps.rest_after(&error) {
                    None => most -= 1,
                    Some(_) if rested >= LONGEST_SHORTAGE => return,
                    Some(rest) => {
                        exec.sleep(rest).await;
                        rested += rest;
                    }
                },
            }
        }
    }

    /// Takes in one socket; on the fast path its opening is there already.
    fn enter(&mut self, socket: Socket, scope: &mut Scope) {
        let Ok(peer) = socket.principal() else {
            return;
        };
        self.first_read.clear();
        match read_opening(&socket, &mut self.first_read) {
            Ok(Some((opening, early))) => return self.admit(opening, socket, early, peer, scope),
            Ok(None) => {}
            Err(()) => return,
        }
        let early = self.first_read.clone();
        self.unopened.retain(|socket| !socket.done.is_cancelled());
        if self.unopened.len() >= self.max_unopened {
            tracing::debug!("handshake limit reached; closed the oldest idle local connection");
            self.unopened.pop_front();
        }
        let (stay, evicted) = oneshot::channel();
        let done = CancellationToken::new();
        let settled = done.clone().drop_guard();
        self.unopened.push_back(Unopened { _stay: stay, done });
        let inner = Arc::clone(&self.inner);
        let waiting = Arc::clone(&self.waiting);
        scope.spawn(async move {
            let shared = Arc::clone(&inner.shared);
            let limit = shared.config.limits.hello_timeout();
            let opened = shared.exec.timeout(limit, wait_for_opening(&socket, early));
            let opened = tokio::select! {
                biased;
                _ = evicted => None,
                opened = opened => opened.flatten(),
            };
            if let Some((opening, early)) = opened {
                // A new peer belongs to no group that is waited for.
                let settled = (!matches!(opening, Opening::Control)).then_some(settled);
                route(inner, opening, socket, early, peer, &waiting).await;
                drop(settled);
            }
        });
    }

    fn admit(
        &self,
        opening: Opening,
        socket: Socket,
        early: Bytes,
        peer: LocalPrincipal,
        scope: &mut Scope,
    ) {
        let inner = Arc::clone(&self.inner);
        let waiting = Arc::clone(&self.waiting);
        let mut routed = Box::pin(async move {
            route(inner, opening, socket, early, peer, &waiting).await;
        });
        // Nearly always done at once: no task for it then.
        if poll_once(routed.as_mut()).is_pending() {
            scope.spawn(routed);
        }
    }
}

/// Brings a socket where it belongs; one that belongs nowhere is closed without
/// a word. `[wire 20.2]`
async fn route(
    inner: Arc<SocketInner>,
    opening: Opening,
    socket: Socket,
    early: Bytes,
    peer: LocalPrincipal,
    waiting: &Arc<Semaphore>,
) {
    match opening {
        Opening::Control => {
            if !inner.shared.is_draining() {
                control(inner, socket, early, peer).await;
            }
        }
        Opening::Reverse(token) => {
            if let Some(group) = inner.groups.find(&token, &peer) {
                group.park(socket);
            }
        }
        Opening::Transfer(token) => {
            let Some(group) = inner.groups.find(&token, &peer) else {
                return;
            };
            let full = match group.inbox().try_send(Inbound::Stream(socket, early)) {
                Err(mpsc::error::TrySendError::Full(full)) => full,
                Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => return,
            };
            // None is closed for want of room: its sender may have the receipt.
            let own = group.queue_one(MAX_WAITING);
            let _shared = match &own {
                Some(_) => None,
                // The acceptor looked for room. The few in between go without: whoever
                // waited for it here would come in behind the end of its peer.
                None => Arc::clone(waiting).try_acquire_owned().ok(),
            };
            tokio::select! {
                biased;
                _ = group.closed() => {}
                _ = group.inbox().send(full) => {}
            }
        }
    }
}

/// A place for a new peer: one too many waits for it, for a while; one too many
/// of those is closed without a word. `[weida CN-8, INV-3]`
async fn place(inner: &SocketInner, limit: Duration) -> Option<OwnedSemaphorePermit> {
    if let Ok(place) = Arc::clone(&inner.places).try_acquire_owned() {
        return Some(place);
    }
    let Ok(_queueing) = inner.queueing.try_acquire() else {
        tracing::debug!("local connection refused: too many connections waiting");
        return None;
    };
    let place = Arc::clone(&inner.places).acquire_owned();
    inner.shared.exec.timeout(limit, place).await?.ok()
}

/// A new peer: a group, its token, and the connection it is.
async fn control(inner: Arc<SocketInner>, socket: Socket, early: Bytes, peer: LocalPrincipal) {
    let shared = &inner.shared;
    let limit = shared.config.limits.hello_timeout();
    let Some(place) = place(&inner, limit).await else {
        return;
    };
    let token = Token::from_bytes(rand::rng().random::<[u8; TOKEN_LEN]>());
    let role = Role::Server {
        groups: Arc::clone(&inner.groups),
        parked: Mutex::default(),
        door: inner.door.clone(),
    };
    let control = Control { socket, early };
    let group = Group::new(shared, role, token, peer, control);
    // Registered before its token is written, so that nothing the client sends
    // with it can come too early. [wire 20.2]
    inner.groups.insert(&group);
    let proved = Proved::by_the_kernel(peer);
    let table = Arc::clone(&inner.table);
    let connection = Connection::start(shared, Link::Unix(group), proved, table);
    shared.tasks.spawn(async move {
        connection.served().await;
        drop(place);
    });
}
