//! A simulated UDP network under real QUIC, for tests.
//!
//! Datagrams travel on tokio's clock: on a runtime whose time is paused, a
//! minute of timeouts passes in a moment, and a run depends on no machine's
//! load. QUIC, TLS and everything above are the real ones; only the socket is
//! replaced.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use quinn::udp::EcnCodepoint;
use tokio::time::Instant;

use crate::exec::Exec;

mod link;
mod socket;

pub use link::SimLink;
use link::{Fate, Wire};
use socket::Datagram;
pub(crate) use socket::SimSocket;

/// A simulated network; clones are the same one.
///
/// Hosts are made by [`Network::sim`](super::Network::sim) and named by their
/// IP address; any two reach each other over a [`SimLink`]. One seed is one
/// sequence of losses, delays and repeats on every path: the fate of the n-th
/// datagram from one host to another depends on nothing else. Which datagram is
/// the n-th is up to QUIC, whose keys and connection ids stay random.
///
/// ```
/// # use std::time::Duration;
/// use weida::{Network, RuntimeConfig, SimLink, SimNet};
///
/// let net = SimNet::new(7);
/// net.set_link(SimLink {
///     latency: Duration::from_millis(40),
///     loss: 0.02,
///     ..SimLink::default()
/// });
/// let config = RuntimeConfig {
///     network: Network::sim(&net),
///     ..RuntimeConfig::default()
/// };
/// # drop(config);
/// ```
#[derive(Clone)]
pub struct SimNet(Arc<Inner>);

/// What a [`SimNet`] did with the datagrams it was given, since it was made.
///
/// `sent` is the sum of `carried` and every cause of a drop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SimStats {
    /// Datagrams handed to the network.
    pub sent: u64,
    /// Datagrams on their way to a socket, or there.
    pub carried: u64,
    /// Carried ones that arrive a second time.
    pub duplicated: u64,
    /// Carried ones that were held back.
    pub reordered: u64,
    /// Dropped by the chance of the link.
    pub lost: u64,
    /// Dropped at a partition.
    pub cut: u64,
    /// Dropped because they are larger than the path carries.
    pub too_large: u64,
    /// Dropped in front of a limited path, or of a reader that does not read.
    pub overflowed: u64,
    /// Dropped because nothing is bound where they go.
    pub nowhere: u64,
}

impl SimNet {
    /// A network in which every path is `SimLink::default()`.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Inner {
            seed,
            state: Mutex::default(),
        }))
    }

    /// Makes every path that has no link of its own like `link`, from the next
    /// datagram on.
    pub fn set_link(&self, link: SimLink) {
        self.0.state().link = link;
    }

    /// Gives the path between two hosts a link of its own.
    pub fn set_link_between(&self, one: IpAddr, other: IpAddr, link: SimLink) {
        self.0.state().links.insert(pair(one, other), link);
    }

    /// Drops every datagram that is sent between two hosts from now on. What is
    /// under way arrives.
    pub fn partition(&self, one: IpAddr, other: IpAddr) {
        self.0.state().cut.insert(pair(one, other));
    }

    /// Ends [`SimNet::partition`].
    pub fn heal(&self, one: IpAddr, other: IpAddr) {
        self.0.state().cut.remove(&pair(one, other));
    }

    /// Drops every datagram that is sent to or by `host` from now on.
    pub fn isolate(&self, host: IpAddr) {
        self.0.state().isolated.insert(host);
    }

    /// Ends [`SimNet::isolate`].
    pub fn rejoin(&self, host: IpAddr) {
        self.0.state().isolated.remove(&host);
    }

    /// What became of the datagrams so far.
    pub fn stats(&self) -> SimStats {
        self.0.state().stats
    }

    pub(super) fn new_host(&self) -> Host {
        let mut state = self.0.state();
        state.hosts += 1;
        // 10.0.0.1, 10.0.0.2 and so on.
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + state.hosts);
        self.host(ip.into())
    }

    pub(super) fn host(&self, ip: IpAddr) -> Host {
        Host {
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

/// Where the sockets of one runtime are.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    net: SimNet,
    ip: IpAddr,
}

impl Host {
    pub(super) fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Binds `addr`; the unspecified address is this host's.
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

/// The inside of a network.
pub(super) struct Inner {
    seed: u64,
    state: Mutex<State>,
}

/// All of it grows with the hosts and sockets of a test, never with traffic.
#[derive(Default)]
struct State {
    hosts: u32,
    serial: u64,
    sockets: HashMap<SocketAddr, Weak<SimSocket>>,
    wires: HashMap<(IpAddr, IpAddr), Wire>,
    link: SimLink,
    links: HashMap<(IpAddr, IpAddr), SimLink>,
    cut: HashSet<(IpAddr, IpAddr)>,
    isolated: HashSet<IpAddr>,
    stats: SimStats,
}

/// The two in one order, so that a path has one name.
fn pair(one: IpAddr, other: IpAddr) -> (IpAddr, IpAddr) {
    (one.min(other), one.max(other))
}

/// First of the ports a bind to port 0 picks from, in turn.
const FIRST_PORT: u16 = 49152;

impl Inner {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bind(self: &Arc<Self>, exec: &Exec, addr: SocketAddr) -> io::Result<Arc<SimSocket>> {
        let mut state = self.state();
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

    /// The seed of the QUIC endpoint at `addr`.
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
        let mut state = self.state();
        let ours = |known: &Weak<SimSocket>| std::ptr::eq(known.as_ptr(), socket);
        if state.sockets.get(&addr).is_some_and(ours) {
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
        let mut guard = self.state();
        let state = &mut *guard;
        state.stats.sent += 1;
        let path = pair(from.ip(), to.ip());
        let link = state.links.get(&path).unwrap_or(&state.link);
        let wire = state
            .wires
            .entry((from.ip(), to.ip()))
            .or_insert_with_key(|(from, to)| Wire::new(wire_seed(self.seed, *from, *to)));
        let fate = wire.carry(link, bytes.len(), now);
        let apart = |host: &IpAddr| state.isolated.contains(host);
        if apart(&from.ip()) || apart(&to.ip()) || state.cut.contains(&path) {
            state.stats.cut += 1;
            return;
        }
        let (at, again, reordered) = match fate {
            Fate::Carried {
                at,
                again,
                reordered,
            } => (at, again, reordered),
            Fate::TooLarge => {
                state.stats.too_large += 1;
                return;
            }
            Fate::Lost => {
                state.stats.lost += 1;
                return;
            }
            Fate::Overflow => {
                state.stats.overflowed += 1;
                return;
            }
        };
        let Some(socket) = state.sockets.get(&to).and_then(Weak::upgrade) else {
            state.stats.nowhere += 1;
            return;
        };
        let serial = state.serial;
        state.serial += 2;
        drop(guard);
        let bytes = Bytes::copy_from_slice(bytes);
        let datagram = |due, serial| Datagram {
            due,
            serial,
            from,
            ecn,
            bytes: bytes.clone(),
        };
        let taken = socket.push(datagram(at, serial));
        let twice = again.is_some_and(|again| taken && socket.push(datagram(again, serial + 1)));
        let stats = &mut self.state().stats;
        if taken {
            stats.carried += 1;
            stats.reordered += u64::from(reordered);
            stats.duplicated += u64::from(twice);
        } else {
            stats.overflowed += 1;
        }
    }
}

/// The seed of one direction. The hasher's keys are fixed.
fn wire_seed(seed: u64, from: IpAddr, to: IpAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, from, to).hash(&mut hasher);
    hasher.finish()
}
