//! Relays that inject network faults between a client and a server. Faults are seeded and can be
//! changed at run time.

mod rng;
mod tcp;
mod udp;

pub use rng::{DatagramFaults, FaultRng, UdpFaults};
pub use tcp::{TcpFaults, TcpRelay};
pub use udp::{UdpCounts, UdpRelay};

/// A direction of traffic through a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// Client to server.
    Up,
    /// Server to client.
    Down,
}

impl Direction {
    /// Both directions.
    pub const BOTH: [Self; 2] = [Self::Up, Self::Down];

    const fn index(self) -> usize {
        self as usize
    }
}
