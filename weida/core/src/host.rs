//! Grouping of remote IP addresses by host, for per-host limits.

use std::net::{IpAddr, Ipv6Addr};

/// Key under which per-host limits count a remote address. Created by [`host_key`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostKey {
    /// The IPv4 address, or the `/64` prefix of the IPv6 address.
    pub key: IpAddr,
    /// Whether the address is a loopback address, which callers may exempt from the limit.
    pub loopback: bool,
}

/// Returns the per-host key for `ip`.
///
/// An IPv6 host usually controls a whole `/64`, so it is counted by that prefix. An IPv4-mapped
/// address is counted as the IPv4 address.
pub fn host_key(ip: IpAddr) -> HostKey {
    let canonical = ip.to_canonical();
    let key = match canonical {
        IpAddr::V4(_) => canonical,
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
    };
    HostKey {
        key,
        loopback: canonical.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_one_host_share_a_key() {
        let key = |text: &str| host_key(text.parse().unwrap());
        assert_eq!(key("2001:db8::1").key, key("2001:db8::ffff:1").key);
        assert_ne!(key("2001:db8:0:1::1").key, key("2001:db8:0:2::1").key);
        assert_eq!(key("::ffff:192.0.2.1").key, key("192.0.2.1").key);
        assert!(
            key("::ffff:127.0.0.1").loopback && key("::1").loopback && key("127.1.2.3").loopback
        );
        assert!(!key("::2").loopback);
    }
}
