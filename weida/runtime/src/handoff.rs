//! What a binding leaves for its successor: the socket, and the close packets.
//!
//! A restart without a gap: the old process stops reading its UDP socket,
//! builds the packets that close its connections with RESTARTING without
//! sending them, and passes both on; the new process serves the socket and
//! sends the packets once it does. What arrives in between waits in the kernel.
//! `[weida DR-10]`, `[wire 22]`
//!
//! The bytes are read by the successor of whoever wrote them and by nobody
//! else: a version, the address of the socket, and the datagrams, each with
//! where it goes to and the address it must come from. They are QUIC packets and
//! need no secrecy.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use quinn::udp::Transmit;
use weida_core::{Error, Result};

#[cfg(feature = "test-util")]
pub mod fuzzing;

/// Datagrams one hand-over holds. The clients of what does not fit notice
/// later, by the reset their next packet is answered with.
pub(crate) const MAX_HELD_DATAGRAMS: usize = 4096;

/// Largest datagram one hand-over holds. A close is far smaller.
pub(crate) const MAX_HELD_BYTES: usize = 1500;

/// Version of the encoding.
const FORMAT: u8 = 1;

/// What [`Binding::hand_over`](crate::Binding::hand_over) leaves: the bound
/// socket, and the close packets held for its clients.
///
/// [`Handoff::into_parts`] splits it in two. The socket goes to the successor
/// as a descriptor, over `SCM_RIGHTS` or inherited across `exec`, and is served
/// there with [`Listener::bind_quic_socket`](crate::Listener::bind_quic_socket);
/// the bytes go beside it, to [`Binding::take_over`](crate::Binding::take_over).
///
/// The bytes need the integrity of that channel: whoever can write them decides
/// what the successor sends from the port and to whom, within the bounds of
/// `take_over`. Do not leave them in a file that others can write.
pub struct Handoff {
    socket: UdpSocket,
    local_addr: SocketAddr,
    closes: Closes,
}

impl Handoff {
    pub(crate) fn new(socket: UdpSocket, local_addr: SocketAddr, closes: Closes) -> Self {
        Self {
            socket,
            local_addr,
            closes,
        }
    }

    /// How many datagrams are held for the successor to send, at most 4096.
    pub fn held(&self) -> usize {
        self.closes.count
    }

    /// The address the socket is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The socket, and the held datagrams as bytes for
    /// [`Binding::take_over`](crate::Binding::take_over).
    pub fn into_parts(self) -> (UdpSocket, Vec<u8>) {
        let mut bytes = vec![FORMAT];
        put_addr(&mut bytes, self.local_addr);
        bytes.extend_from_slice(&self.closes.encoded);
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

/// Datagrams that QUIC sent and nobody has put on the network.
#[derive(Default)]
pub(crate) struct Closes {
    count: usize,
    encoded: Vec<u8>,
}

impl Closes {
    /// Keeps what is one datagram and fits; a close always is.
    pub(crate) fn keep(&mut self, transmit: &Transmit<'_>) {
        let bytes = transmit.contents;
        let several = transmit.segment_size.is_some_and(|one| one < bytes.len());
        if several || bytes.len() > MAX_HELD_BYTES || self.count == MAX_HELD_DATAGRAMS {
            return;
        }
        self.count += 1;
        put_addr(&mut self.encoded, transmit.destination);
        put_ip(&mut self.encoded, transmit.src_ip);
        // At most 1500.
        let len = bytes.len() as u16;
        self.encoded.extend_from_slice(&len.to_be_bytes());
        self.encoded.extend_from_slice(bytes);
    }
}

/// One held datagram.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HeldDatagram<'a> {
    pub(crate) to: SocketAddr,
    /// The address it must come from, where the socket has several.
    pub(crate) from: Option<IpAddr>,
    pub(crate) bytes: &'a [u8],
}

/// Reads what [`Handoff::into_parts`] wrote, for the socket bound to `local`.
///
/// # Errors
///
/// [`Error::Io`] of kind `InvalidData` for bytes that are not a hand-over, or
/// that break one of its bounds; of kind `InvalidInput` for one of a socket
/// bound elsewhere.
pub(crate) fn decode(mut bytes: &[u8], local: SocketAddr) -> Result<Vec<HeldDatagram<'_>>> {
    let input = &mut bytes;
    if take(input, 1)? != [FORMAT] {
        return Err(invalid("unknown handoff format or version"));
    }
    if take_addr(input)? != local {
        let what = "the handoff is for a socket bound to a different address";
        return Err(Error::Io(io::Error::new(io::ErrorKind::InvalidInput, what)));
    }
    let mut datagrams = Vec::new();
    while !input.is_empty() {
        if datagrams.len() == MAX_HELD_DATAGRAMS {
            return Err(invalid("more than 4096 datagrams"));
        }
        let to = take_addr(input)?;
        if !is_a_client(to) || to.is_ipv4() != local.is_ipv4() {
            return Err(invalid("invalid datagram destination address"));
        }
        let from = take_ip(input)?;
        let len = usize::from(u16::from_be_bytes(take_array(input)?));
        if len == 0 || len > MAX_HELD_BYTES {
            return Err(invalid("datagram is empty or larger than 1500 bytes"));
        }
        let bytes = take(input, len)?;
        datagrams.push(HeldDatagram { to, from, bytes });
    }
    Ok(datagrams)
}

/// Whether a client can have dialled from `addr`.
fn is_a_client(addr: SocketAddr) -> bool {
    let ip = addr.ip().to_canonical();
    let broadcast = ip == IpAddr::V4(Ipv4Addr::BROADCAST);
    addr.port() != 0 && !ip.is_multicast() && !ip.is_unspecified() && !broadcast
}

fn invalid(what: &'static str) -> Error {
    Error::Io(io::Error::new(io::ErrorKind::InvalidData, what))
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
