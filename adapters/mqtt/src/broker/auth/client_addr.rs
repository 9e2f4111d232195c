//! The address of a connected client.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// The remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientAddr {
    /// A socket address. Behind a trusted proxy, the address that the proxy reports.
    Net(SocketAddr),
    /// A Unix socket peer, identified by its user ID.
    Local { uid: u32 },
}

impl ClientAddr {
    /// Like `to_string`, with a fast path for IPv4, because every login calls it.
    pub(crate) fn to_text(self) -> String {
        let Self::Net(SocketAddr::V4(addr)) = self else {
            return self.to_string();
        };
        let mut digits = itoa::Buffer::new();
        let mut text = String::with_capacity("255.255.255.255:65535".len());
        for (octet, separator) in addr.ip().octets().into_iter().zip("...:".chars()) {
            text.push_str(digits.format(octet));
            text.push(separator);
        }
        text + digits.format(addr.port())
    }

    /// Returns the IP address, or `None` on a Unix socket.
    pub(crate) const fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Net(addr) => Some(addr.ip()),
            Self::Local { .. } => None,
        }
    }
}

impl fmt::Display for ClientAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Net(addr) => addr.fmt(f),
            Self::Local { uid } => write!(f, "uid:{uid}"),
        }
    }
}
