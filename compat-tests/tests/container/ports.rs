//! Ports to publish. They lie unbound for seconds, until their container starts and while it is stopped. One that the system had chosen
//! could go to anybody who dials or binds port 0 meanwhile, so these are from outside the range that it chooses from.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// A loopback port, free for TCP and UDP, that no other test of this machine gets while this lives.
pub(crate) struct Lease {
    pub(crate) port: u16,
    /// An abstract name has one holder, and ends with a process that is killed.
    _claim: UnixDatagram,
}

impl Lease {
    pub(crate) fn take() -> Self {
        let ephemeral = ephemeral();
        // Not the first that is free: a run that was killed leaves its rules of forwarding behind.
        let ports = std::iter::repeat_with(rand::random::<u16>).take(10_000);
        let mut ports = ports.filter(|it| *it >= 10_000 && !ephemeral.contains(it));
        ports
            .find_map(Self::of)
            .expect("a port is free outside net.ipv4.ip_local_port_range")
    }

    fn of(port: u16) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("weida-test-port-{port}")).unwrap();
        let claim = UnixDatagram::bind_addr(&name).ok()?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        Some(Self {
            port,
            _claim: claim,
        })
    }
}

fn ephemeral() -> RangeInclusive<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let mut ends = range.split_whitespace().map(|it| it.parse().unwrap());
    ends.next().unwrap()..=ends.next().unwrap()
}

#[test]
fn neither_the_system_nor_another_test_gives_a_leased_port_away() {
    let lease = Lease::take();
    assert!(!ephemeral().contains(&lease.port));
    assert!(Lease::of(lease.port).is_none());
}
