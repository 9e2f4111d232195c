//! Chooses the address at which other gateways reach this one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::config::{ClusterConfig, Config, HostPort};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Addresses that are reserved for documentation (RFC 5737, RFC 3849), so that only a default route
/// leads to them.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The local and the public address of a gateway.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) bind: SocketAddr,
    /// Without a port, it stands for the bound one.
    pub(super) advertise: HostPort,
}

/// Returns the configured addresses, or their defaults.
pub(super) async fn choose(config: &Config, cluster: &ClusterConfig) -> Addresses {
    let bind = cluster.bind.map(|bind| bind.0);
    let bound_ip = bind.map(|bind| bind.ip()).filter(|ip| !ip.is_unspecified());
    let advertise = match (&cluster.advertise, bound_ip) {
        (Some(advertise), _) => advertise.0.clone(),
        (None, Some(ip)) => ip.into(),
        (None, None) => local_ip(broker_ips(config, cluster).await, bind).into(),
    };
    let any: IpAddr = match advertise.host.parse::<Ipv6Addr>() {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    };
    Addresses {
        bind: bind.unwrap_or_else(|| (any, advertise.port.unwrap_or(0)).into()),
        advertise,
    }
}

async fn broker_ips(config: &Config, cluster: &ClusterConfig) -> Vec<IpAddr> {
    let instances = config.instances.iter();
    let named = instances.filter(|instance| *instance.name == *cluster.broker);
    let urls = named.filter_map(|instance| instance.broker());
    let hosts = urls
        .flat_map(|broker| &broker.url)
        .filter_map(|url| host_of(url));
    let lookups = hosts.map(|host| timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))));
    let found = join_all(Vec::from_iter(lookups))
        .await
        .into_iter()
        .flatten()
        .flatten();
    found.flatten().map(|address| address.ip()).collect()
}

fn host_of(url: &str) -> Option<String> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next()?;
    Some(authority.parse::<HostPort>().ok()?.host)
}

/// Returns the local address that reaches the first of `servers`. If all servers are on this
/// machine, or their names do not resolve yet, this returns the address of the default route.
fn local_ip(mut servers: Vec<IpAddr>, bind: Option<SocketAddr>) -> IpAddr {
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
    let any: IpAddr = match target {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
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
        assert_eq!(local_ip(local, None), local_ip(Vec::new(), None));
    }
}
