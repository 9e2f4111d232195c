//! Reserves loopback ports for tests, so that no other test takes a port while nothing is bound to
//! it.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// The range of ports that `free_port` returns. It is below the default ephemeral ranges of Linux,
/// macOS and Windows, and above the ports that browsers block.
const PORTS: Range<u16> = 11_000..32_000;

/// The distance from a port in [`PORTS`] to the ephemeral port that reserves it.
const OFFSET: u16 = 30_000;

/// The number of ports that stay reserved against other processes. Each takes an open file.
const MAX_RESERVATIONS: usize = 128;

/// Returns a loopback port for TCP and UDP, reserved for the next 128 calls in this process.
///
/// Use it for a server that cannot report its port, starts late or restarts, and for an address
/// that must refuse connections. Port 0 does not work there: once its socket closes, the system may
/// assign the port to another test.
///
/// The system assigns an ephemeral port, which this process keeps bound. The result is that number
/// moved out of the ephemeral range, so it is unique across processes. Only the latest 128 stay
/// bound, but a process never returns a port twice.
///
/// # Panics
///
/// Panics if no port is available.
#[must_use]
pub fn free_port() -> u16 {
    static RESERVATIONS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    let (port, reservation) = (0..1000)
        .find_map(|_| reserve())
        .expect("a free loopback port");
    let mut reservations = RESERVATIONS.lock();
    reservations.push_front(reservation);
    reservations.truncate(MAX_RESERVATIONS);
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
    static TRIED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
    let port = reservation.local_addr().ok()?.port().checked_sub(OFFSET)?;
    // Do not probe by binding. The socket could be inherited by a child process that another test
    // is spawning, and would stay open until that child calls exec.
    let is_free = PORTS.contains(&port)
        && TRIED.lock().insert(port)
        && TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()
        && !is_udp_port_used(port);
    is_free.then_some((port, reservation))
}

fn is_udp_port_used(port: u16) -> bool {
    let entry = format!(":{port:04X} ");
    ["/proc/net/udp", "/proc/net/udp6"]
        .into_iter()
        .any(|path| std::fs::read_to_string(path).is_ok_and(|table| table.contains(&entry)))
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
