//! State that a binding passes to its successor in a zero-downtime restart.
//!
//! The old process stops reading its UDP socket and builds, but does not send, the packets that
//! close its connections with RESTARTING. The new process receives the socket and the packets, and
//! sends them once it is ready. Datagrams that arrive in between wait in the kernel.
//!
//! The encoding is private to this crate: a version, the socket address, and the datagrams with
//! their destination and source addresses. The datagrams are encrypted QUIC packets, so the data is
//! not secret.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use quinn::udp::Transmit;
use weida_core::{Error, Result};

#[cfg(feature = "test-util")]
pub mod fuzzing;

/// Maximum number of datagrams in a handoff. Further clients detect the restart through a stateless
/// reset.
pub(crate) const MAX_HANDOFF_DATAGRAMS: usize = 4096;

/// Maximum size of a datagram in a handoff. Close packets are much smaller.
pub(crate) const MAX_HANDOFF_DATAGRAM_BYTES: usize = 1500;

/// Version of the encoding.
const FORMAT: u8 = 1;

/// The result of [`Binding::hand_over`](crate::Binding::hand_over): the bound socket and the unsent
/// close packets for its clients.
///
/// Use [`Handoff::into_parts`] to separate them. Pass the socket to the successor with `SCM_RIGHTS`
/// or by inheritance across `exec`, and serve it there with
/// [`Listener::bind_quic_socket`](crate::Listener::bind_quic_socket). Pass the bytes to
/// [`Binding::take_over`](crate::Binding::take_over).
///
/// Protect the bytes from modification. An attacker who can write them controls which datagrams the
/// successor sends and to whom, within the limits of `take_over`.
pub struct Handoff {
    socket: UdpSocket,
    local_addr: SocketAddr,
    close_packets: ClosePackets,
}

impl Handoff {
    pub(crate) fn new(
        socket: UdpSocket,
        local_addr: SocketAddr,
        close_packets: ClosePackets,
    ) -> Self {
        Self {
            socket,
            local_addr,
            close_packets,
        }
    }

    /// Returns the number of datagrams for the successor to send; at most 4096.
    pub fn held(&self) -> usize {
        self.close_packets.count
    }

    /// Returns the address to which the socket is bound.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the socket and the encoded datagrams for
    /// [`Binding::take_over`](crate::Binding::take_over).
    pub fn into_parts(self) -> (UdpSocket, Vec<u8>) {
        let mut bytes = vec![FORMAT];
        put_addr(&mut bytes, self.local_addr);
        bytes.extend_from_slice(&self.close_packets.encoded);
        (self.socket, bytes)
    }
}

impl fmt::Debug for Handoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handoff")
            .field("local_addr", &self.local_addr)
            .field("held", &self.held())
            .finish_non_exhaustive()
    }
}

/// Close packets that were captured instead of being sent.
#[derive(Default)]
pub(crate) struct ClosePackets {
    count: usize,
    encoded: Vec<u8>,
}

impl ClosePackets {
    /// Stores `transmit` if it is a single datagram within the limits, as close packets always are.
    pub(crate) fn push(&mut self, transmit: &Transmit<'_>) {
        let bytes = transmit.contents;
        let segmented = transmit.segment_size.is_some_and(|size| size < bytes.len());
        if segmented
            || bytes.len() > MAX_HANDOFF_DATAGRAM_BYTES
            || self.count == MAX_HANDOFF_DATAGRAMS
        {
            return;
        }
        self.count += 1;
        put_addr(&mut self.encoded, transmit.destination);
        put_ip(&mut self.encoded, transmit.src_ip);
        // The length is at most 1500.
        let len = bytes.len() as u16;
        self.encoded.extend_from_slice(&len.to_be_bytes());
        self.encoded.extend_from_slice(bytes);
    }
}

/// One datagram of a handoff.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HandoffDatagram<'a> {
    pub(crate) to: SocketAddr,
    /// The source address to use, if the socket has several.
    pub(crate) from: Option<IpAddr>,
    pub(crate) bytes: &'a [u8],
}

/// Decodes the output of [`Handoff::into_parts`] for the socket bound to `local`.
///
/// # Errors
///
/// Returns [`Error::Io`] with kind `InvalidData` if the bytes are malformed or exceed a limit, or
/// with kind `InvalidInput` if they belong to a different socket address.
pub(crate) fn decode(mut bytes: &[u8], local: SocketAddr) -> Result<Vec<HandoffDatagram<'_>>> {
    let input = &mut bytes;
    if take(input, 1)? != [FORMAT] {
        return Err(invalid("unknown handoff format or version"));
    }
    if take_addr(input)? != local {
        let message = "the handoff is for a socket bound to a different address";
        return Err(Error::Io(io::Error::new(
            io::ErrorKind::InvalidInput,
            message,
        )));
    }
    let mut datagrams = Vec::new();
    while !input.is_empty() {
        if datagrams.len() == MAX_HANDOFF_DATAGRAMS {
            return Err(invalid("more than 4096 datagrams"));
        }
        let to = take_addr(input)?;
        if !is_client_address(to) || to.is_ipv4() != local.is_ipv4() {
            return Err(invalid("invalid datagram destination address"));
        }
        let from = take_ip(input)?;
        let len = usize::from(u16::from_be_bytes(take_array(input)?));
        if len == 0 || len > MAX_HANDOFF_DATAGRAM_BYTES {
            return Err(invalid("datagram is empty or larger than 1500 bytes"));
        }
        let bytes = take(input, len)?;
        datagrams.push(HandoffDatagram { to, from, bytes });
    }
    Ok(datagrams)
}

/// Returns whether `addr` is a valid unicast source address for a client.
fn is_client_address(addr: SocketAddr) -> bool {
    let ip = addr.ip().to_canonical();
    let broadcast = ip == IpAddr::V4(Ipv4Addr::BROADCAST);
    addr.port() != 0 && !ip.is_multicast() && !ip.is_unspecified() && !broadcast
}

fn invalid(message: &'static str) -> Error {
    Error::Io(io::Error::new(io::ErrorKind::InvalidData, message))
}

fn put_ip(out: &mut Vec<u8>, ip: Option<IpAddr>) {
    match ip {
        None => out.push(0),
        Some(IpAddr::V4(ip)) => {
            out.push(4);
            out.extend_from_slice(&ip.octets());
        }
        Some(IpAddr::V6(ip)) => {
            out.push(6);
            out.extend_from_slice(&ip.octets());
        }
    }
}

fn put_addr(out: &mut Vec<u8>, addr: SocketAddr) {
    put_ip(out, Some(addr.ip()));
    out.extend_from_slice(&addr.port().to_be_bytes());
    let scope = match addr {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(addr) => addr.scope_id(),
    };
    out.extend_from_slice(&scope.to_be_bytes());
}

fn take<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8]> {
    let Some((head, rest)) = input.split_at_checked(len) else {
        return Err(invalid("truncated handoff data"));
    };
    *input = rest;
    Ok(head)
}

fn take_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N]> {
    let bytes = take(input, N)?;
    bytes
        .try_into()
        .map_err(|_| invalid("truncated handoff data"))
}

fn take_ip(input: &mut &[u8]) -> Result<Option<IpAddr>> {
    Ok(match take_array(input)? {
        [0] => None,
        [4] => Some(Ipv4Addr::from(take_array::<4>(input)?).into()),
        [6] => Some(Ipv6Addr::from(take_array::<16>(input)?).into()),
        _ => return Err(invalid("unknown address family")),
    })
}

fn take_addr(input: &mut &[u8]) -> Result<SocketAddr> {
    let ip = take_ip(input)?.ok_or_else(|| invalid("handoff data has no address"))?;
    let port = u16::from_be_bytes(take_array(input)?);
    let scope = u32::from_be_bytes(take_array(input)?);
    let mut addr = SocketAddr::new(ip, port);
    if let SocketAddr::V6(addr) = &mut addr {
        addr.set_scope_id(scope);
    }
    Ok(addr)
}

#[cfg(test)]
mod tests;
