//! A simulated UDP network for tests.
//!
//! Only the socket is replaced; QUIC, TLS and everything above are real. Datagrams are timed by
//! Tokio's clock, so with paused time, timeouts elapse instantly and results do not depend on
//! machine load.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::EcnCodepoint;
use tokio::time::Instant;

use crate::exec::Exec;

mod link;
mod socket;

pub use link::SimLink;
use link::{LinkDirection, LinkOutcome};
use socket::Datagram;
pub(crate) use socket::SimSocket;

/// A cloneable handle to a simulated network.
///
/// Create hosts with [`Network::sim`](super::Network::sim). Any two hosts are connected by a
/// [`SimLink`]. The seed determines whether the n-th datagram from one host to another is lost,
/// delayed or duplicated. The contents of that datagram still vary, because TLS keys and connection
/// IDs are random.
///
/// ```
/// # use std::time::Duration;
/// use weida::{Network, RuntimeConfig, SimLink, SimNet};
///
/// let net = SimNet::new(7);
/// net.set_link(SimLink::default().with_latency(Duration::from_millis(40)).with_loss(0.02));
/// let config = RuntimeConfig {
///     network: Network::sim(&net),
///     ..RuntimeConfig::default()
/// };
/// # drop(config);
/// ```
#[derive(Clone)]
pub struct SimNet(Arc<Inner>);

/// Cumulative datagram counters of a [`SimNet`].
///
/// `sent` is the sum of `carried` and all drop counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SimStats {
    /// Datagrams passed to the network.
    pub sent: u64,
    /// Datagrams delivered or in flight to a socket.
    pub carried: u64,
    /// Carried datagrams that were duplicated.
    pub duplicated: u64,
    /// Carried datagrams that were delayed to reorder them.
    pub reordered: u64,
    /// Datagrams dropped by random loss.
    pub lost: u64,
    /// Datagrams dropped by a partition or an isolated host.
    pub partitioned: u64,
    /// Datagrams dropped because they exceeded the MTU.
    pub too_large: u64,
    /// Datagrams dropped because a link queue or receive buffer was full.
    pub overflowed: u64,
    /// Datagrams dropped because no socket was bound to their destination.
    pub unreachable: u64,
}

impl SimNet {
    /// Creates a network in which all paths use `SimLink::default()`.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Inner {
            seed,
            state: Mutex::default(),
        }))
    }

    /// Sets the link for all paths. Applies to datagrams sent from now
    /// on.
    pub fn set_link(&self, link: SimLink) {
        self.0.state.lock().link = link;
    }

    /// Drops all future datagrams between two hosts. Datagrams in flight still arrive.
    pub fn partition(&self, one: IpAddr, other: IpAddr) {
        self.0.state.lock().partitions.insert(pair(one, other));
    }

    /// Undoes [`SimNet::partition`].
    pub fn heal(&self, one: IpAddr, other: IpAddr) {
        self.0.state.lock().partitions.remove(&pair(one, other));
    }

    /// Drops all future datagrams to and from `host`.
    pub fn isolate(&self, host: IpAddr) {
        self.0.state.lock().isolated.insert(host);
    }

    /// Undoes [`SimNet::isolate`].
    pub fn rejoin(&self, host: IpAddr) {
        self.0.state.lock().isolated.remove(&host);
    }

    /// Returns the datagram counters.
    pub fn stats(&self) -> SimStats {
        self.0.state.lock().stats
    }

    pub(super) fn new_host(&self) -> SimHost {
        let mut state = self.0.state.lock();
        state.hosts += 1;
        // 10.0.0.1, 10.0.0.2 and so on.
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + state.hosts);
        self.host(ip.into())
    }

    pub(super) fn host(&self, ip: IpAddr) -> SimHost {
        SimHost {
            net: self.clone(),
            ip,
        }
    }
}

impl fmt::Debug for SimNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNet")
            .field("seed", &self.0.seed)
            .finish_non_exhaustive()
    }
}

/// A simulated host, on which one runtime binds its sockets.
#[derive(Clone, Debug)]
pub(crate) struct SimHost {
    net: SimNet,
    ip: IpAddr,
}

impl SimHost {
    pub(super) fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Binds `addr`. An unspecified IP address stands for this host's address.
    pub(super) fn bind(&self, exec: &Exec, addr: SocketAddr) -> io::Result<Arc<SimSocket>> {
        let ip = if addr.ip().is_unspecified() {
            if addr.is_ipv4() != self.ip.is_ipv4() {
                let kind = io::ErrorKind::AddrNotAvailable;
                return Err(io::Error::new(
                    kind,
                    "the simulated host does not support this address family",
                ));
            }
            self.ip
        } else {
            addr.ip()
        };
        self.net.0.bind(exec, SocketAddr::new(ip, addr.port()))
    }
}

/// Shared state of a simulated network.
pub(super) struct Inner {
    seed: u64,
    state: Mutex<State>,
}

/// Mutable network state. Its size depends on the number of hosts and sockets, not on traffic.
#[derive(Default)]
struct State {
    hosts: u32,
    serial: u64,
    sockets: HashMap<SocketAddr, Weak<SimSocket>>,
    directions: HashMap<(IpAddr, IpAddr), LinkDirection>,
    link: SimLink,
    partitions: HashSet<(IpAddr, IpAddr)>,
    isolated: HashSet<IpAddr>,
    stats: SimStats,
}

/// Orders two addresses, so that both directions of a path have the same key.
fn pair(one: IpAddr, other: IpAddr) -> (IpAddr, IpAddr) {
    (one.min(other), one.max(other))
}

/// First port that a bind to port 0 tries.
const FIRST_PORT: u16 = 49152;

impl Inner {
    fn bind(self: &Arc<Self>, exec: &Exec, addr: SocketAddr) -> io::Result<Arc<SimSocket>> {
        let mut state = self.state.lock();
        let free = |port: &u16| {
            !state
                .sockets
                .contains_key(&SocketAddr::new(addr.ip(), *port))
        };
        let port = match addr.port() {
            0 => (FIRST_PORT..=u16::MAX).find(free),
            port => Some(port).filter(free),
        };
        let Some(port) = port else {
            return Err(io::ErrorKind::AddrInUse.into());
        };
        let addr = SocketAddr::new(addr.ip(), port);
        let socket = Arc::new(SimSocket::new(Arc::clone(self), exec.clone(), addr));
        state.sockets.insert(addr, Arc::downgrade(&socket));
        Ok(socket)
    }

    /// Returns the random seed for the QUIC endpoint at `addr`.
    fn endpoint_seed(&self, addr: SocketAddr) -> [u8; 32] {
        let mut seed = [0; 32];
        for (part, bytes) in seed.chunks_exact_mut(8).enumerate() {
            let mut hasher = DefaultHasher::new();
            (self.seed, addr, part).hash(&mut hasher);
            bytes.copy_from_slice(&hasher.finish().to_be_bytes());
        }
        seed
    }

    fn unbind(&self, addr: SocketAddr, socket: &SimSocket) {
        let mut state = self.state.lock();
        let is_same = |known: &Weak<SimSocket>| std::ptr::eq(known.as_ptr(), socket);
        if state.sockets.get(&addr).is_some_and(is_same) {
            state.sockets.remove(&addr);
        }
    }

    fn send(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        ecn: Option<EcnCodepoint>,
        bytes: &[u8],
        now: Instant,
    ) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.stats.sent += 1;
        let path = pair(from.ip(), to.ip());

        let direction = state
            .directions
            .entry((from.ip(), to.ip()))
            .or_insert_with_key(|(from, to)| {
                LinkDirection::new(direction_seed(self.seed, *from, *to))
            });
        let outcome = direction.transmit(&state.link, bytes.len(), now);
        let is_isolated = |host: &IpAddr| state.isolated.contains(host);
        if is_isolated(&from.ip()) || is_isolated(&to.ip()) || state.partitions.contains(&path) {
            state.stats.partitioned += 1;
            return;
        }
        let (at, duplicate_at, reordered) = match outcome {
            LinkOutcome::Carried {
                at,
                duplicate_at,
                reordered,
            } => (at, duplicate_at, reordered),
            LinkOutcome::TooLarge => {
                state.stats.too_large += 1;
                return;
            }
            LinkOutcome::Lost => {
                state.stats.lost += 1;
                return;
            }
            LinkOutcome::Overflow => {
                state.stats.overflowed += 1;
                return;
            }
        };
        let Some(socket) = state.sockets.get(&to).and_then(Weak::upgrade) else {
            state.stats.unreachable += 1;
            return;
        };
        let serial = state.serial;
        state.serial += 2;
        drop(guard);

        let datagram = Datagram {
            from,
            ecn,
            bytes: Bytes::copy_from_slice(bytes),
        };
        let queued = socket.push(at, serial, &datagram);
        let duplicated = duplicate_at
            .is_some_and(|duplicate_at| queued && socket.push(duplicate_at, serial + 1, &datagram));
        let stats = &mut self.state.lock().stats;
        if queued {
            stats.carried += 1;
            stats.reordered += u64::from(reordered);
            stats.duplicated += u64::from(duplicated);
        } else {
            stats.overflowed += 1;
        }
    }
}

/// Returns the seed for one direction of a path. `DefaultHasher::new` is deterministic.
fn direction_seed(seed: u64, from: IpAddr, to: IpAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, from, to).hash(&mut hasher);
    hasher.finish()
}
