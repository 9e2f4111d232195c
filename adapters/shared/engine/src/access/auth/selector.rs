//! The clients that an operator bans or disconnects.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::SystemTime;

use super::{ClientInfo, Identity, PrincipalPattern};

/// The longest text form of a [`ClientSelector`], in bytes.
const MAX_BYTES: usize = 512;

/// A set of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientSelector {
    /// The clients with a principal, written as in ACL rules.
    Principal(PrincipalPattern),
    /// `address:IP` or `address:IP/BITS`: the clients in a network.
    Network(IpAddr, u8),
    /// `client-id:ID`: the clients that send this ID.
    ClientId(Box<str>),
}

/// The error for a text that is not a [`ClientSelector`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a principal such as `user:NAME` or `peer:sha256:HEX`, `address:IP`, \
     `address:IP/BITS` or `client-id:ID`, of at most {MAX_BYTES} bytes"
)]
pub struct InvalidSelector;

/// An operator's order to reject some clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ban {
    /// The clients.
    pub clients: ClientSelector,
    /// The end of the ban, or `None` if it lasts until it is removed.
    pub until: Option<SystemTime>,
}

impl ClientSelector {
    /// Returns whether a client is in the set. `identity` is `None` before the login.
    #[must_use]
    pub fn matches(&self, identity: Option<&Identity>, client: ClientInfo<'_>) -> bool {
        match self {
            Self::Principal(pattern) => {
                identity.is_some_and(|identity| pattern.matches_identity(identity))
            }
            Self::Network(network, bits) => client
                .address
                .is_some_and(|address| network_of(address.to_canonical(), *bits) == Some(*network)),
            Self::ClientId(id) => client.client_id == Some(id),
        }
    }
}

const fn address_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Keeps the first `bits` of an address. Returns `None` if it has fewer.
fn network_of(address: IpAddr, bits: u8) -> Option<IpAddr> {
    let host_bits = address_bits(address).checked_sub(bits)?;
    let mask = u128::MAX.checked_shl(host_bits.into()).unwrap_or(0);
    Some(match address {
        IpAddr::V4(v4) => (v4.to_bits() & mask as u32).to_be_bytes().into(),
        IpAddr::V6(v6) => (v6.to_bits() & mask).to_be_bytes().into(),
    })
}

impl FromStr for ClientSelector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, InvalidSelector> {
        let network = |text: &str| {
            let mut parts = text.splitn(2, '/');
            let address = parts.next()?.parse::<IpAddr>().ok()?.to_canonical();
            let all = address_bits(address);
            let bits = parts.next().map_or(Ok(all), str::parse).ok()?;
            Some(Self::Network(network_of(address, bits)?, bits))
        };
        let selector = match text.split_once(':') {
            _ if text.len() > MAX_BYTES => None,
            Some(("address", address)) => network(address),
            Some(("client-id", id)) if !id.is_empty() => Some(Self::ClientId(id.into())),
            // Only the ACL knows the groups of a peer.
            Some(("group", _)) => None,
            _ => text.parse().ok().map(Self::Principal),
        };
        selector.ok_or(InvalidSelector)
    }
}

impl fmt::Display for ClientSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Principal(ref pattern) => pattern.fmt(f),
            Self::Network(ip, bits) if bits == address_bits(ip) => write!(f, "address:{ip}"),
            Self::Network(ip, bits) => write!(f, "address:{ip}/{bits}"),
            Self::ClientId(ref id) => write!(f, "client-id:{id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_match_by_prefix() {
        for (selector, address, expected) in [
            ("address:192.0.2.77/24", "192.0.2.1", true),
            ("address:192.0.2.0/24", "::ffff:192.0.2.1", true),
            ("address:192.0.2.0/24", "192.0.3.1", false),
            ("address:0.0.0.0/0", "203.0.113.1", true),
            ("address:0.0.0.0/0", "::1", false),
            ("address:2001:db8::/64", "2001:db8::5", true),
            ("address:2001:db8::/64", "192.0.2.1", false),
            ("address:::1", "::2", false),
        ] {
            let selector: ClientSelector = selector.parse().unwrap();
            let client = ClientInfo {
                address: address.parse().ok(),
                ..ClientInfo::default()
            };
            assert_eq!(selector.matches(None, client), expected, "{selector}");
            assert_eq!(selector.to_string().parse(), Ok(selector));
        }
        for invalid in ["ann", "address:host", "address:10.0.0.0/33", "client-id:"] {
            assert_eq!(invalid.parse::<ClientSelector>(), Err(InvalidSelector));
        }
    }
}
