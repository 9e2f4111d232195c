//! Checks the listen addresses of a gateway before it starts.

use std::io::{ErrorKind, Result};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use weida_engine::config::Bind;

use crate::config::Config;

/// Returns the addresses of a configuration that another program has bound.
pub(super) fn in_use(config: &Config) -> Vec<SocketAddr> {
    let listeners = config.instances.iter().flat_map(|instance| {
        let addresses = instance.caps.addresses.iter().filter_map(Bind::ip);
        addresses.filter(|address| {
            if instance.caps.is_udp {
                is_in_use(UdpSocket::bind(address))
            } else {
                is_in_use(TcpListener::bind(address))
            }
        })
    });
    let admin = Some(config.admin.bind).filter(|address| is_in_use(TcpListener::bind(address)));
    listeners.chain(admin).collect()
}

/// Returns whether a bind failed with `AddrInUse`. Any other error is reported when the gateway
/// starts.
fn is_in_use<T>(bound: Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Replaces a wildcard address with loopback.
pub(super) fn reachable(bind: SocketAddr) -> SocketAddr {
    match bind {
        _ if !bind.ip().is_unspecified() => bind,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, bind.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, bind.port()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_is_reached_on_loopback() {
        let rows = [
            ("0.0.0.0:5", "127.0.0.1:5"),
            ("[::]:5", "[::1]:5"),
            ("10.0.0.1:5", "10.0.0.1:5"),
        ];
        for (bind, expected) in rows {
            assert_eq!(reachable(bind.parse().unwrap()).to_string(), expected);
        }
    }
}
