//! Reserves loopback ports for tests, so that no other test takes a port while nothing is bound to
//! it.

use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// The range of ports that `free_port` returns. It is below the default ephemeral ranges of Linux,
/// macOS and Windows, and above the ports that browsers block.
const PORTS: Range<u16> = 11_000..32_000;

/// The distance from a port in [`PORTS`] to the ephemeral port that reserves it.
const OFFSET: u16 = 30_000;

/// Returns a loopback port for TCP and UDP that is reserved until this process exits.
///
/// Use it for a server that cannot report its port, starts late or restarts, and for an address
/// that must refuse connections. Port 0 does not work there: once its socket closes, the system may
/// assign the port to another test.
///
/// The system assigns an ephemeral port, which this process keeps bound. The result is that number
/// moved out of the ephemeral range, so it is unique across processes.
///
/// # Panics
///
/// Panics if no port is available.
#[must_use]
pub fn free_port() -> u16 {
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let (port, reservation) = (0..1000)
        .find_map(|_| reserve())
        .expect("a free loopback port");
    RESERVATIONS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push(reservation);
    port
}

/// Returns `127.0.0.1` with a port from [`free_port`].
///
/// # Panics
/// If the system has no port left.
#[must_use]
pub fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, free_port()).into()
}

fn reserve() -> Option<(u16, UdpSocket)> {
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
    let port = reservation.local_addr().ok()?.port().checked_sub(OFFSET)?;
    // Probe the TCP port by connecting to it. A probing listener could be inherited by a child
    // process that another test is spawning, and would stay open until that child calls exec.
    let is_free = PORTS.contains(&port)
        && TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()
        && UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    is_free.then_some((port, reservation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_port_can_be_bound_and_stays_reserved() {
        // Run alone, because a child process that another test is spawning would inherit these
        // sockets until it calls exec.
        if !crate::in_own_process() {
            return;
        }
        let address = free_address();
        assert!(PORTS.contains(&address.port()));
        std::net::TcpListener::bind(address).unwrap();
        UdpSocket::bind(address).unwrap();
        UdpSocket::bind((address.ip(), address.port() + OFFSET)).unwrap_err();
    }
}
