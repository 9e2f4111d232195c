//! Selects between system UDP sockets, tunnels and a simulated network.
//!
//! Every QUIC endpoint has a [`NetworkSocket`]. The simulated network needs the `test-util`
//! feature.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quinn::AsyncUdpSocket;

use crate::exec::Exec;
use crate::quic_config;
use crate::reset::ResetKey;
use crate::socket::ClosableUdpSocket;

#[cfg(feature = "test-util")]
mod sim;
mod tunnel;

pub(crate) use tunnel::TunnelSocket;

#[cfg(feature = "test-util")]
pub use sim::{SimLink, SimNet, SimStats};

/// The network for a runtime's QUIC sockets. The default is system UDP. With the `test-util`
/// feature, runtimes can share a simulated `SimNet` instead. Local transports are not affected.
#[derive(Clone, Debug, Default)]
pub struct Network {
    #[cfg(feature = "test-util")]
    sim: Option<sim::SimHost>,
}

#[cfg(feature = "test-util")]
impl Network {
    /// Creates a new host on `net`. Clones of the result are the same host. Use one [`SimNet`] for
    /// all runtimes of a test.
    pub fn sim(net: &SimNet) -> Self {
        Self {
            sim: Some(net.new_host()),
        }
    }

    /// Returns the host with address `ip` on `net`, for example to restart a server at the same
    /// address.
    pub fn sim_at(net: &SimNet, ip: std::net::IpAddr) -> Self {
        Self {
            sim: Some(net.host(ip)),
        }
    }

    /// Returns this host's simulated address, or `None` on the system network.
    pub fn ip(&self) -> Option<std::net::IpAddr> {
        self.sim.as_ref().map(sim::SimHost::ip)
    }
}

impl Network {
    /// Returns whether this is the system's network.
    pub(crate) fn is_system(&self) -> bool {
        #[cfg(feature = "test-util")]
        if self.sim.is_some() {
            return false;
        }
        true
    }

    /// Binds a socket to `addr`.
    pub(crate) fn bind(&self, exec: &Exec, addr: SocketAddr) -> io::Result<NetworkSocket> {
        #[cfg(feature = "test-util")]
        if let Some(host) = &self.sim {
            return host.bind(exec, addr).map(NetworkSocket::Sim);
        }
        ClosableUdpSocket::bind(exec, addr).map(NetworkSocket::Os)
    }
}

/// A bound socket that can be closed while other handles to it exist.
#[derive(Clone, Debug)]
pub(crate) enum NetworkSocket {
    /// A system socket.
    Os(Arc<ClosableUdpSocket>),
    /// A set of byte streams.
    Tunnel(Arc<TunnelSocket>),
    /// A simulated socket.
    #[cfg(feature = "test-util")]
    Sim(Arc<sim::SimSocket>),
}

impl NetworkSocket {
    /// Returns the socket for use by quinn.
    pub(crate) fn quinn(&self) -> Arc<dyn AsyncUdpSocket> {
        match self {
            Self::Os(socket) => Arc::clone(socket) as _,
            Self::Tunnel(socket) => Arc::clone(socket) as _,
            #[cfg(feature = "test-util")]
            Self::Sim(socket) => Arc::clone(socket) as _,
        }
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(socket) => socket.local_addr(),
            Self::Tunnel(socket) => socket.local_addr(),
            #[cfg(feature = "test-util")]
            Self::Sim(socket) => socket.local_addr(),
        }
    }

    /// Releases the address. Later sends are discarded.
    pub(crate) fn close(&self) {
        match self {
            Self::Os(socket) => socket.close(),
            Self::Tunnel(socket) => socket.close(),
            #[cfg(feature = "test-util")]
            Self::Sim(socket) => socket.close(),
        }
    }

    /// Returns the endpoint configuration for this socket. On a simulated network it also seeds
    /// quinn's random number generator, which makes runs reproducible.
    pub(crate) fn endpoint_config(&self, reset: Option<ResetKey>) -> quinn::EndpointConfig {
        let config = quic_config::endpoint_config(reset);
        match self {
            Self::Os(_) | Self::Tunnel(_) => config,
            #[cfg(feature = "test-util")]
            Self::Sim(socket) => {
                let mut config = config;
                config.rng_seed(Some(socket.seed()));
                config
            }
        }
    }

    /// Returns the system socket, if this is one.
    pub(crate) fn os(&self) -> Option<&Arc<ClosableUdpSocket>> {
        match self {
            Self::Os(socket) => Some(socket),
            Self::Tunnel(_) => None,
            #[cfg(feature = "test-util")]
            Self::Sim(_) => None,
        }
    }
}
