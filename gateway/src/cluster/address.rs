//! Chooses the address at which other gateways reach this one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::config::{ClusterConfig, Config, HostPort};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Addresses that are reserved for documentation (RFC 5737, RFC 3849), so that only a default route
/// leads to them.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The local and the public address of a gateway. Without a port, the second has the bound one.
pub(super) type Addresses = (SocketAddr, HostPort);

/// Returns the configured addresses, or their defaults.
pub(super) async fn choose(config: &Config, cluster: &ClusterConfig) -> Addresses {
    let bind = cluster.bind.map(|bind| bind.0);
    let advertise = cluster.advertise.as_ref().map(|host| host.0.clone());
    let local = local_ip(broker_ips(config, cluster).await, bind, source_for);
    with_defaults(bind, advertise, local)
}

/// Derives the missing addresses from each other, or else from the machine's `local` address.
fn with_defaults(
    bind: Option<SocketAddr>,
    advertise: Option<HostPort>,
    local: IpAddr,
) -> Addresses {
    let bound_ip = bind.map(|bind| bind.ip()).filter(|ip| !ip.is_unspecified());
    let advertise = advertise.unwrap_or_else(|| bound_ip.unwrap_or(local).into());
    // A host name may not resolve yet, so it is assumed to have the family of `local`.
    let any = unspecified(advertise.host.parse().unwrap_or(local));
    let default = (any, advertise.port.unwrap_or(0)).into();
    (bind.unwrap_or(default), advertise)
}

/// Returns the wildcard address of the same family as `ip`.
pub(super) const fn unspecified(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    }
}

async fn broker_ips(config: &Config, cluster: &ClusterConfig) -> Vec<IpAddr> {
    let instances = config.instances.iter();
    let named = instances.filter(|instance| *instance.name == *cluster.broker);
    let urls = named.filter_map(|instance| instance.broker());
    let hosts = urls.flat_map(|broker| &broker.url);
    let hosts = Vec::from_iter(hosts.filter_map(|url| host_of(url)));
    let mut lookups = Vec::new();
    for host in &hosts {
        lookups.push(timeout(LOOKUP_TIMEOUT, weida_net::lookup_host(host, 0)));
    }
    let found = join_all(lookups).await;
    let found = found.into_iter().flatten().flatten();
    found.flatten().map(|address| address.ip()).collect()
}

fn host_of(url: &str) -> Option<String> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next()?;
    Some(authority.parse::<HostPort>().ok()?.host)
}

/// Returns the local address that reaches the first of `servers`. If all servers are on this
/// machine, or their names do not resolve yet, this returns the address of the default route.
fn local_ip(
    mut servers: Vec<IpAddr>,
    bind: Option<SocketAddr>,
    source_for: impl Fn(IpAddr) -> Option<IpAddr>,
) -> IpAddr {
    servers.sort_by_key(IpAddr::is_ipv6);
    let mut targets = Vec::from_iter(servers.into_iter().chain(ELSEWHERE));
    match bind {
        Some(SocketAddr::V4(_)) => targets.retain(IpAddr::is_ipv4),
        // The socket also receives IPv4, which may be all that the network has.
        Some(SocketAddr::V6(_)) => targets.sort_by_key(IpAddr::is_ipv4),
        None => {}
    }
    let mut sources = targets.into_iter().filter_map(source_for);
    sources.find(|ip| !ip.is_loopback()).unwrap_or(match bind {
        Some(SocketAddr::V6(_)) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        _ => IpAddr::V4(Ipv4Addr::LOCALHOST),
    })
}

/// Asks the routing table for the source address of packets to `target`. This sends nothing.
fn source_for(target: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((unspecified(target), 0)).ok()?;
    socket.connect((target, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_found_in_every_form_of_url() {
        for (url, host) in [
            ("tls://server-1", "server-1"),
            ("wss://server-1:443/path?a=b:c", "server-1"),
            ("tls://[2001:db8::1]:4222", "2001:db8::1"),
            ("192.0.2.1:4222", "192.0.2.1"),
        ] {
            assert_eq!(host_of(url).as_deref(), Some(host));
        }
    }

    #[test]
    fn server_on_this_machine_does_not_decide_the_address() {
        let local = vec![Ipv4Addr::LOCALHOST.into()];
        let default = local_ip(Vec::new(), None, source_for);
        assert_eq!(local_ip(local, None, source_for), default);
    }

    #[test]
    fn local_address_has_a_family_that_the_network_and_the_socket_support() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let v4 = ip("192.0.2.1");
        let v6 = ip("2001:db8::1");
        for (own, servers, bind, expected) in [
            (vec![v4, v6], vec![v6, v4], None, v4),
            (vec![v4, v6], vec![v6], None, v6),
            (vec![v4, v6], vec![v6], Some("0.0.0.0:0"), v4),
            (vec![v4, v6], vec![v4], Some("[::]:0"), v6),
            (vec![v4], vec![v4], Some("[::]:0"), v4),
            (vec![v6], vec![], None, v6),
            (vec![], vec![v4], Some("[::]:0"), ip("::1")),
        ] {
            let route = |to: IpAddr| own.iter().copied().find(|ip| ip.is_ipv4() == to.is_ipv4());
            let bind = bind.map(|bind| bind.parse().unwrap());
            let local = local_ip(servers.clone(), bind, route);
            assert_eq!(local, expected, "{own:?} {servers:?} {bind:?}");
        }
    }

    #[test]
    fn socket_receives_on_the_advertised_address() {
        for (advertise, local, bind) in [
            ("gw-1:7490", "192.0.2.1", "0.0.0.0:7490"),
            ("gw-1:7490", "2001:db8::1", "[::]:7490"),
            ("198.51.100.1", "2001:db8::1", "0.0.0.0:0"),
            ("[2001:db8::2]", "192.0.2.1", "[::]:0"),
        ] {
            let addresses = with_defaults(None, advertise.parse().ok(), local.parse().unwrap());
            assert_eq!(addresses.0.to_string(), bind, "{advertise} {local}");
        }
    }
}
