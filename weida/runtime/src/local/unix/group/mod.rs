//! A group: the peer behind a control connection, and the sockets that belong
//! to it.

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use weida_core::LocalPrincipal;
use weida_protocol::local::Token;

use super::connect::Control;
use super::recv::UnixRecv;
use super::send::UnixSend;
use super::socket::Socket;
use super::wire::Wire;
use crate::connection::Gone;
use crate::shared::Shared;

mod groups;
mod opened;
mod parked;

pub(crate) use groups::Groups;

/// One group; clones are the same.
#[derive(Clone)]
pub(crate) struct Group(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    role: Role,
    token: Token,
    /// What the kernel said of the other end of the control connection.
    peer: LocalPrincipal,
    /// Streams this side opens at once. `[weida FC-6]`
    opens: Arc<Semaphore>,
    /// Streams of the peer that are being served at once. `[weida INV-9]`
    serves: Arc<Semaphore>,
    max_streams: u32,
    gone: watch::Sender<Option<Gone>>,
    live: Mutex<Live>,
    inbox: mpsc::Sender<Inbound>,
    /// Streams of the peer that wait for room in there.
    queueing: AtomicUsize,
    /// There was one too many.
    is_greedy: AtomicBool,
    arrivals: Mutex<Option<mpsc::Receiver<Inbound>>>,
    control: Mutex<Option<Control>>,
    used: AtomicU64,
    /// Wakes whoever waits for a connection the dialler parks.
    parks: Notify,
}

/// Which side of a group this is, and what only that side has.
pub(crate) enum Role {
    /// Opens a socket for every stream.
    Dialler {
        path: PathBuf,
        /// Sockets of finished one-way streams that the server has not closed:
        /// it has not taken them yet, so they keep their place.
        held: Mutex<VecDeque<Arc<Wire>>>,
        /// A task lets go of held sockets while no stream is opened.
        reaping: AtomicBool,
        /// Whoever asks for copies first parks connections for all of them.
        parking: OnceCell<()>,
    },
    /// Writes on what the dialler parked.
    Server {
        groups: Arc<Groups>,
        parked: Mutex<VecDeque<Socket>>,
        /// Asks the acceptor to take in what is in the kernel's queue.
        door: mpsc::Sender<Knock>,
    },
}

/// A stream of the peer that waits for room in the inbox.
pub(crate) struct Queueing(Group);

impl Drop for Queueing {
    fn drop(&mut self) {
        self.0.0.queueing.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Asks for everything that has connected; answered with the sockets whose
/// opening is being read, each done when it is where it belongs.
pub(crate) type Knock = oneshot::Sender<Vec<CancellationToken>>;

/// Sockets of a group that must hear of its end.
#[derive(Default)]
struct Live {
    wires: Vec<Weak<Wire>>,
    /// Swept at this length.
    sweep_at: usize,
}

/// What arrives at a group.
#[derive(Debug)]
pub(crate) enum Inbound {
    /// A stream of the peer, with the bytes that came with its opening.
    Stream(Socket, Bytes),
    /// The peer left; everything before this was admitted.
    Left,
}

impl Group {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        role: Role,
        token: Token,
        peer: LocalPrincipal,
        control: Control,
    ) -> Self {
        // HELLO needs none, but a limit of nothing would wait for ever.
        let max = shared.config.limits.max_local_streams;
        let max = max.clamp(1, u16::MAX.into());
        let (inbox, arrivals) = mpsc::channel(max);
        Self(Arc::new(Inner {
            shared: Arc::clone(shared),
            role,
            token,
            peer,
            opens: Arc::new(Semaphore::new(max)),
            serves: Arc::new(Semaphore::new(max)),
            max_streams: u32::try_from(max).unwrap_or(u32::MAX),
            gone: watch::Sender::new(None),
            live: Mutex::default(),
            inbox,
            queueing: AtomicUsize::new(0),
            is_greedy: AtomicBool::new(false),
            arrivals: Mutex::new(Some(arrivals)),
            control: Mutex::new(Some(control)),
            used: AtomicU64::new(0),
            parks: Notify::new(),
        }))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.0.shared
    }

    pub(crate) fn is_server(&self) -> bool {
        matches!(self.0.role, Role::Server { .. })
    }

    /// What the kernel said of the peer.
    pub(crate) fn peer(&self) -> LocalPrincipal {
        self.0.peer
    }

    pub(crate) fn token(&self) -> Token {
        self.0.token
    }

    /// The control connection; taken once.
    pub(crate) fn control(&self) -> Option<Control> {
        lock(&self.0.control).take()
    }

    /// What the peer opens; taken once.
    pub(crate) fn arrivals(&self) -> Option<mpsc::Receiver<Inbound>> {
        lock(&self.0.arrivals).take()
    }

    /// Where arrivals go.
    pub(crate) fn inbox(&self) -> &mpsc::Sender<Inbound> {
        &self.0.inbox
    }

    // === what the peer opens ===

    /// Counts one more stream that waits for room in the inbox, unless `max` do.
    pub(crate) fn queue_one(&self, max: usize) -> Option<Queueing> {
        let one_more = |queueing| (queueing < max).then_some(queueing + 1);
        let queueing = &self.0.queueing;
        if queueing
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more)
            .is_ok()
        {
            return Some(Queueing(self.clone()));
        }
        // Said once: how often is the peer's choice.
        if !self.0.is_greedy.swap(true, Ordering::Relaxed) {
            let uid = self.0.peer.uid;
            tracing::warn!(
                uid,
                "local peer far exceeds max_local_streams; other peers may be delayed"
            );
        }
        None
    }

    /// Waits for a place among the streams being served.
    pub(crate) async fn serving_place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.serves).acquire_owned().await.ok()
    }

    /// Waits until nothing is being served.
    pub(crate) async fn all_served(&self) {
        drop(self.0.serves.acquire_many(self.0.max_streams).await);
    }

    /// The halves of a socket the peer opened.
    pub(crate) fn serve(
        &self,
        socket: Socket,
        early: Bytes,
        place: OwnedSemaphorePermit,
    ) -> (UnixRecv, Option<UnixSend>) {
        self.0.used.fetch_add(1, Ordering::Relaxed);
        let wire = Wire::new(socket, self, Some(place));
        let answer = self
            .is_server()
            .then(|| UnixSend::answering(Arc::clone(&wire)));
        (UnixRecv::arrived(wire, early), answer)
    }

    /// Has the acceptor take in what the kernel holds, so that nothing the peer
    /// sent before it left is lost; then nothing more of it is admitted.
    /// `[wire 20.4]`
    pub(crate) async fn let_the_last_ones_in(&self) {
        if let Role::Server { groups, door, .. } = &self.0.role {
            let (asked, answered) = oneshot::channel();
            if door.send(asked).await.is_ok()
                // The acceptor may be stopping.
                && let Ok(opening) = answered.await
            {
                // Theirs is there already; a stranger's may never be.
                let all = async {
                    for socket in opening {
                        socket.cancelled().await;
                    }
                };
                self.0.shared.exec.timeout(LAST_OPENINGS, all).await;
            }
            groups.lock().remove(&self.0.token);
        }
    }

    // === the end ===

    pub(crate) fn gone(&self) -> Option<Gone> {
        self.0.gone.borrow().clone()
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.0.gone.borrow().is_some()
    }

    /// Resolves once the group is over, with why.
    pub(crate) async fn closed(&self) -> Gone {
        let mut gone = self.0.gone.subscribe();
        match gone.wait_for(Option::is_some).await {
            Ok(gone) => gone.clone().unwrap_or(Gone::Local),
            Err(_) => Gone::Local, // the sender lives as long as this group
        }
    }

    /// Ends the group. A local close carries no code: the sockets close.
    pub(crate) fn end(&self, why: Gone) {
        let first = self.0.gone.send_if_modified(|gone| {
            let first = gone.is_none();
            if first {
                *gone = Some(why);
            }
            first
        });
        if !first {
            return;
        }
        match &self.0.role {
            Role::Dialler { held, .. } => drop(std::mem::take(&mut *lock(held))),
            Role::Server { groups, parked, .. } => {
                drop(std::mem::take(&mut *lock(parked)));
                let this = groups.lock().remove(&self.0.token);
                drop(this);
            }
        }
        let live = std::mem::take(&mut *lock(&self.0.live));
        let wires = live.wires.iter().filter_map(Weak::upgrade);
        wires.for_each(|wire| wire.shut_down());
        // One that is not running any more is closed with what it holds.
        drop(self.control());
    }

    /// Adds a socket that must hear of the end.
    pub(super) fn adopt(&self, wire: &Arc<Wire>) {
        let mut live = lock(&self.0.live);
        if live.wires.len() >= live.sweep_at {
            live.wires.retain(|wire| wire.strong_count() > 0);
            live.sweep_at = live.wires.len() * 2 + SWEEP_STEP;
        }
        live.wires.push(Arc::downgrade(wire));
        drop(live);
        if self.is_gone() {
            wire.shut_down();
        }
    }

    pub(crate) fn activity(&self) -> u64 {
        self.0.used.load(Ordering::Relaxed)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("server", &self.is_server())
            .finish_non_exhaustive()
    }
}

/// How long the openings of a peer that left are waited for.
const LAST_OPENINGS: Duration = Duration::from_secs(1);
/// Sockets a group may open between two sweeps of its list, at least.
const SWEEP_STEP: usize = 64;
