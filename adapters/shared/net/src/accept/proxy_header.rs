//! Reads the PROXY protocol header, in which a trusted load balancer passes on the client's
//! address. Version 1 is a line of text and version 2 is binary.
//!
//! The header is only expected from the configured addresses.

use std::net::{IpAddr, SocketAddr};

use bytes::{Buf, BytesMut};
use ppp::v2;
use ppp::v2::Protocol::Stream;

/// Maximum size of the addresses and extensions.
const MAX_BODY_BYTES: usize = 536;
const V1_SIGNATURE: &[u8] = b"PROXY ";
/// Maximum size of a version 1 header, including its CRLF.
const MAX_LINE_BYTES: usize = 107;

/// The result of parsing a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyHeader {
    /// More bytes are needed.
    NeedMore,
    /// The header was consumed and names this client.
    Client(SocketAddr),
    /// The header was consumed and names no client, as for a health check.
    Local,
    /// Not a PROXY header.
    Malformed,
}

/// Parses a header at the front of `bytes`, and removes it if it is complete.
pub(super) fn parse(bytes: &mut BytesMut) -> ProxyHeader {
    match bytes.first() {
        Some(b'P') => parse_v1(bytes),
        _ => parse_v2(bytes),
    }
}

fn parse_v1(bytes: &mut BytesMut) -> ProxyHeader {
    let start = &bytes[..bytes.len().min(MAX_LINE_BYTES)];
    let Some(end) = start.iter().position(|byte| *byte == b'\n') else {
        let has_signature = start.iter().zip(V1_SIGNATURE).all(|(a, b)| a == b);
        return if has_signature && start.len() < MAX_LINE_BYTES {
            ProxyHeader::NeedMore
        } else {
            ProxyHeader::Malformed
        };
    };
    let line = bytes.split_to(end + 1);
    parse_line(&line).unwrap_or(ProxyHeader::Malformed)
}

/// Unlike `ppp`, this lets the two addresses have different families. Behind another balancer,
/// nginx writes the client's address from that one's header, and its own as the destination.
fn parse_line(line: &[u8]) -> Option<ProxyHeader> {
    let line = line.strip_prefix(V1_SIGNATURE)?.strip_suffix(b"\r\n")?;
    let fields = Vec::from_iter(str::from_utf8(line).ok()?.split(' '));
    match fields[..] {
        ["TCP4" | "TCP6", address, _, port, _] => {
            Some(client(address.parse::<IpAddr>().ok()?, port.parse().ok()?))
        }
        ["UNKNOWN", ..] => Some(ProxyHeader::Local),
        _ => None,
    }
}

fn parse_v2(bytes: &mut BytesMut) -> ProxyHeader {
    let header = match v2::Header::try_from(&bytes[..]) {
        Ok(header) if header.length() <= MAX_BODY_BYTES => header,
        Err(v2::ParseError::Incomplete(_) | v2::ParseError::Partial(_, ..=MAX_BODY_BYTES)) => {
            return ProxyHeader::NeedMore;
        }
        Ok(_) | Err(_) => return ProxyHeader::Malformed,
    };
    let parsed = match (header.protocol, header.addresses) {
        _ if header.command == v2::Command::Local => ProxyHeader::Local,
        (v2::Protocol::Unspecified, v2::Addresses::Unspecified) => ProxyHeader::Local,
        (Stream, v2::Addresses::IPv4(ends)) => client(ends.source_address, ends.source_port),
        (Stream, v2::Addresses::IPv6(ends)) => client(ends.source_address, ends.source_port),
        _ => ProxyHeader::Malformed,
    };
    let length = header.len();
    bytes.advance(length);
    parsed
}

fn client(address: impl Into<IpAddr>, port: u16) -> ProxyHeader {
    ProxyHeader::Client(SocketAddr::new(address.into(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4() -> Vec<u8> {
        let mut bytes = v2::PROTOCOL_PREFIX.to_vec();
        bytes.extend([
            0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 0xc3, 0x50, 0x07, 0x5b,
        ]);
        bytes
    }

    #[test]
    fn header_is_consumed_and_the_rest_stays() {
        let mut bytes = BytesMut::from(&v4()[..]);
        bytes.extend_from_slice(b"\x10");
        assert_eq!(
            parse(&mut bytes),
            ProxyHeader::Client("192.0.2.7:50000".parse().unwrap())
        );
        assert_eq!(&bytes[..], b"\x10");
    }

    #[test]
    fn version_1_line_is_parsed() {
        let client = |text: &str| ProxyHeader::Client(text.parse().unwrap());
        for (line, expected) in [
            (
                "PROXY TCP4 192.0.2.7 10.0.0.1 50000 1883\r\n",
                client("192.0.2.7:50000"),
            ),
            (
                "PROXY TCP6 2001:db8::7 ::1 50000 1883\r\n",
                client("[2001:db8::7]:50000"),
            ),
            (
                "PROXY TCP6 2001:db8::7 10.0.0.1 50000 1883\r\n",
                client("[2001:db8::7]:50000"),
            ),
            (
                "PROXY TCP4 192.0.2.7 2001:db8::1 50000 1883\r\n",
                client("192.0.2.7:50000"),
            ),
            ("PROXY UNKNOWN\r\n", ProxyHeader::Local),
            ("PROXY UNKNOWN ::1 ::1 1 2\r\n", ProxyHeader::Local),
        ] {
            for end in 0..line.len() {
                let parsed = parse(&mut BytesMut::from(&line[..end]));
                assert!(matches!(parsed, ProxyHeader::NeedMore), "{end}");
            }
            let mut bytes = BytesMut::from(format!("{line}\x10\n").as_str());
            assert_eq!((parse(&mut bytes), &bytes[..]), (expected, &b"\x10\n"[..]));
        }
        for line in [
            "PROXY TCP4 192.0.2.7 10.0.0.1 50000 1883\n",
            "PROXY TCP4 192.0.2.7 10.0.0.1 70000 1883\r\n",
            "PROXY TCP4 example.org 10.0.0.1 50000 1883\r\n",
            "PROXY TCP4 192.0.2.7\r\n",
            "POST /",
            &format!("PROXY UNKNOWN {}\r\n", "x".repeat(MAX_LINE_BYTES)),
        ] {
            assert_eq!(
                parse(&mut BytesMut::from(line)),
                ProxyHeader::Malformed,
                "{line}"
            );
        }
    }

    #[test]
    fn every_prefix_needs_more() {
        let header = v4();
        for end in 0..header.len() {
            let mut bytes = BytesMut::from(&header[..end]);
            assert!(matches!(parse(&mut bytes), ProxyHeader::NeedMore), "{end}");
        }
    }

    #[test]
    fn local_command_is_accepted_and_invalid_headers_are_rejected() {
        let mut local = v4();
        local[12] = 0x20;
        assert_eq!(parse(&mut BytesMut::from(&local[..])), ProxyHeader::Local);
        for index in [0, 11, 12, 13] {
            let mut corrupt = v4();
            corrupt[index] ^= 0x40;
            assert_eq!(
                parse(&mut BytesMut::from(&corrupt[..])),
                ProxyHeader::Malformed,
                "byte {index}"
            );
        }
        let mut long = v4();
        long[14] = 0xff;
        assert_eq!(
            parse(&mut BytesMut::from(&long[..])),
            ProxyHeader::Malformed
        );
        assert_eq!(
            parse(&mut BytesMut::from(&b"\x10\x0c"[..])),
            ProxyHeader::Malformed,
            "mqtt"
        );
    }
}
