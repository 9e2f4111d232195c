//! Where a connection comes from, as the system says.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The other end of a transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// An address; behind a trusted balancer the one it speaks for.
    Net(SocketAddr),
    /// A process of this machine, by the user that the kernel saw connect.
    Local { uid: u32 },
}

impl Caller {
    /// As it is displayed. The formatting machinery took a twentieth of a login for it.
    pub(crate) fn to_text(self) -> String {
        let Self::Net(SocketAddr::V4(addr)) = self else {
            return self.to_string();
        };
        let mut digits = itoa::Buffer::new();
        let mut text = String::with_capacity("255.255.255.255:65535".len());
        for (octet, behind) in addr.ip().octets().into_iter().zip("...:".chars()) {
            text.push_str(digits.format(octet));
            text.push(behind);
        }
        text + digits.format(addr.port())
    }

    /// What limits count by: this machine is one address, however it is reached.
    pub(crate) const fn ip(self) -> IpAddr {
        match self {
            Self::Net(addr) => addr.ip(),
            Self::Local { .. } => IpAddr::V4(Ipv4Addr::LOCALHOST),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Net(addr) => addr.fmt(f),
            Self::Local { uid } => write!(f, "uid:{uid}"),
        }
    }
}
