//! Parser for the PROXY protocol version 2 header, in which a trusted load balancer passes on the
//! client's address.
//!
//! The header is only expected from the configured addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BytesMut};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Maximum size of the addresses and extensions.
const MAX_BODY_BYTES: usize = 536;

/// The result of parsing a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    /// At least this many more bytes are needed.
    NeedMore(usize),
    /// The header was consumed and names this client.
    Client(SocketAddr),
    /// The header was consumed and has the LOCAL command, as for a health check.
    Local,
    /// Not a PROXY v2 header.
    Malformed,
}

/// Parses a header at the front of `bytes`, and removes it if it is complete.
pub(crate) fn parse(bytes: &mut BytesMut) -> ProxyHeader {
    let len = bytes.len().min(SIGNATURE.len());
    if bytes[..len] != SIGNATURE[..len] {
        return ProxyHeader::Malformed;
    }
    let Some(fixed_header) = bytes.get(..16) else {
        return ProxyHeader::NeedMore(16 - bytes.len());
    };
    let (version_command, family) = (fixed_header[12], fixed_header[13]);
    let length = usize::from(u16::from_be_bytes([fixed_header[14], fixed_header[15]]));
    if version_command >> 4 != 2 || length > MAX_BODY_BYTES {
        return ProxyHeader::Malformed;
    }
    if bytes.len() < 16 + length {
        return ProxyHeader::NeedMore(16 + length - bytes.len());
    }
    let header = bytes.split_to(16 + length);
    let mut body = &header[16..];
    match (version_command & 0x0f, family) {
        (0, _) => ProxyHeader::Local,
        (1, 0x11) if body.len() >= 12 => {
            let source = Ipv4Addr::from(body.get_u32());
            body.advance(4);
            ProxyHeader::Client(SocketAddr::new(IpAddr::V4(source), body.get_u16()))
        }
        (1, 0x21) if body.len() >= 36 => {
            let source = Ipv6Addr::from(body.get_u128());
            body.advance(16);
            ProxyHeader::Client(SocketAddr::new(IpAddr::V6(source), body.get_u16()))
        }
        _ => ProxyHeader::Malformed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4() -> Vec<u8> {
        let mut bytes = SIGNATURE.to_vec();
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
    fn every_prefix_needs_more() {
        let header = v4();
        for end in 0..header.len() {
            let mut bytes = BytesMut::from(&header[..end]);
            assert!(
                matches!(parse(&mut bytes), ProxyHeader::NeedMore(more) if more > 0),
                "{end}"
            );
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
