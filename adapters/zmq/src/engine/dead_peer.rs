//! Detects a TCP peer that has stopped acknowledging what is sent to it.
//!
//! The usual means do not work for a socket that only sends:
//!
//! - TCP keepalive runs only while the socket holds no data. Otherwise Linux retransmits for a
//!   quarter of an hour.
//! - `TCP_USER_TIMEOUT` and ZMTP heartbeats also end the connection of a peer that is alive and
//!   does not read, which is how ZeroMQ applies backpressure.
//!
//! Such a peer still answers the kernel's window probes. So this module asks the kernel whether its
//! transmissions are answered, with `sock_diag(7)`, because `TCP_INFO` has no safe interface.

use std::future::pending;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::BufMut;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tracing::debug;

use super::exit;

const CHECKS_PER_TIMEOUT: u32 = 6;
/// Window probes can be two minutes apart, so the loss of one must not count.
const MIN_UNANSWERED: u8 = 2;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const NETLINK_SOCK_DIAG: i32 = 4;
const NLM_F_REQUEST: u16 = 1;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// The size of `nlmsghdr` and `inet_diag_msg`, which the attributes of a response follow.
const RESPONSE_HEAD_BYTES: usize = 16 + 72;

/// Resolves when the peer has answered no transmission for `timeout`. Never resolves on a system
/// that cannot tell.
pub(super) async fn detected(stream: &TcpStream, timeout: Duration) {
    while cfg!(target_os = "linux") {
        tokio::select! {
            biased;
            () = exit::moved() => {}
            () = sleep(timeout / CHECKS_PER_TIMEOUT) => {}
        }
        match TcpInfo::of(stream) {
            Ok(info) if info.unanswered >= MIN_UNANSWERED && info.silence >= timeout => return,
            Ok(_) => {}
            Err(error) => debug!(%error, "failed to read the state of a TCP connection"),
        }
    }
    pending().await
}

/// A part of Linux's `tcp_info`.
#[derive(Debug)]
struct TcpInfo {
    /// The retransmissions or probes in a row that have had no answer.
    unanswered: u8,
    /// The time since the peer's last acknowledgement.
    silence: Duration,
}

impl TcpInfo {
    fn of(stream: &TcpStream) -> io::Result<Self> {
        let protocol = Protocol::from(NETLINK_SOCK_DIAG);
        let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
        // The kernel responds within `send`.
        kernel.set_nonblocking(true)?;
        kernel.send(&request(stream.local_addr()?, stream.peer_addr()?))?;
        let mut response = [0; 2048];
        let length = kernel.read(&mut response)?;
        Self::parse(&response[..length]).ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Returns `None` for an error message, which has another type.
    fn parse(response: &[u8]) -> Option<Self> {
        if u16::from_ne_bytes(field(response, 4)?) != SOCK_DIAG_BY_FAMILY {
            return None;
        }
        let mut attributes = response.get(RESPONSE_HEAD_BYTES..)?;
        while u16::from_ne_bytes(field(attributes, 2)?) != INET_DIAG_INFO {
            let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
            attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
        }
        let info = attributes.get(4..)?;
        let [retransmits, probes] = field(info, 2)?;
        let last_ack_millis = u32::from_ne_bytes(field(info, 56)?);
        Some(Self {
            unanswered: retransmits.max(probes),
            silence: Duration::from_millis(last_ack_millis.into()),
        })
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Encodes the request for the `tcp_info` of one connection.
fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32_ne(REQUEST_BYTES);
    out.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    out.put_u16_ne(NLM_F_REQUEST);
    // No sequence number and no port ID.
    out.put_bytes(0, 8);
    out.put_u8(if local.is_ipv4() { AF_INET } else { AF_INET6 });
    out.put_u8(IPPROTO_TCP);
    out.put_slice(&[1 << (INET_DIAG_INFO - 1), 0]);
    // Any state.
    out.put_u32_ne(u32::MAX);
    out.put_u16(local.port());
    out.put_u16(peer.port());
    for address in [local.ip(), peer.ip()] {
        match address {
            IpAddr::V4(address) => {
                out.put_slice(&address.octets());
                out.put_bytes(0, 12);
            }
            IpAddr::V6(address) => out.put_slice(&address.octets()),
        }
    }
    // The interface of a link-local address.
    out.put_u32_ne(match peer {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(peer) => peer.scope_id(),
    });
    // Any cookie.
    out.put_bytes(0xff, 8);
    out
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use socket2::SockRef;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio::time::timeout;
    use weida_testkit::TIMEOUT;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(60);

    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        (stream.unwrap(), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn peer_whose_packets_are_dropped_is_dead() {
        let (mut stream, peer) = connection().await;
        // No packet arrives with this time to live.
        SockRef::from(&peer).set_min_ttl_v4(255).unwrap();
        stream.write_u8(1).await.unwrap();
        timeout(TIMEOUT, detected(&stream, LIMIT)).await.unwrap();
    }

    #[tokio::test]
    async fn peer_that_does_not_read_is_not_dead() {
        let (stream, _peer) = connection().await;
        let flood = async {
            loop {
                stream.writable().await.unwrap();
                drop(stream.try_write(&[0; 4096]));
            }
        };
        // The third window probe follows the second after 0.8 s.
        let has_outlasted_probes = async {
            while TcpInfo::of(&stream).unwrap().silence < Duration::from_millis(700) {
                sleep(LIMIT).await;
            }
        };
        tokio::select! {
            () = flood => {}
            () = detected(&stream, LIMIT) => panic!("the peer counts as dead"),
            outlasted = timeout(TIMEOUT, has_outlasted_probes) => outlasted.unwrap(),
        }
    }
}
