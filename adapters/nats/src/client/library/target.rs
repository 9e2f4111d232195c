//! Chooses the address to which the library connects.
//!
//! The library tries the addresses of a name one after the other, each with the whole timeout, so
//! it would never get past one that is silent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use async_nats::ConnectOptions;
use weida_net::{BrokerUrl, Disconnect, WebSocketTarget, connect_first};

use crate::client::{Broker, reason};

/// Finds the first of a server's `addresses` that accepts connections. Returns the URL and the
/// options with which the library reaches it in time.
pub(super) async fn choose(
    broker: &Broker,
    url: &BrokerUrl,
    addresses: Vec<SocketAddr>,
    mut options: ConnectOptions,
) -> Result<(String, ConnectOptions), Disconnect> {
    let chosen = match addresses[..] {
        [only] => only,
        _ => {
            let probe = connect_first(addresses.clone()).await?;
            probe.peer_addr().map_err(|_reset| reason::LOST)?
        }
    };
    let has_zone = matches!(chosen, SocketAddr::V6(address) if address.scope_id() != 0);
    if url.websocket.is_none() && !has_zone {
        return Ok((format!("{}://{chosen}", url.scheme), options));
    }
    // A URL cannot have a zone, and the `Host` header must have the name. So the library gets the
    // name, and must pass the earlier addresses quickly.
    let earlier = Vec::from_iter(addresses.iter().take_while(|other| **other != chosen));
    let is_same_family = |other: &&&SocketAddr| other.is_ipv4() == chosen.is_ipv4();
    let same_family = earlier.iter().filter(is_same_family).count();
    if same_family < earlier.len() {
        // A bound socket fails at once for an address of the other family.
        let any: IpAddr = match chosen {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        options = options.local_address(SocketAddr::new(any, 0));
    }
    let attempts = u32::try_from(same_family + 1).unwrap_or(u32::MAX);
    options = options.connection_timeout(broker.connect_timeout / attempts);
    let query = url.websocket.as_ref().map_or("", WebSocketTarget::query);
    Ok((format!("{url}{query}"), options))
}
