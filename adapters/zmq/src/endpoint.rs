//! Parses the endpoints that a socket binds or connects to.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use crate::error::Error;
use crate::options::validate::is_interface_name;

/// Maximum length of a Unix socket path.
const MAX_IPC_PATH_BYTES: usize = 107;

/// A parsed endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// TCP.
    Tcp(TcpEndpoint),
    /// Unix stream socket.
    Ipc(IpcAddress),
    /// A name in the context's `inproc` namespace.
    Inproc(String),
}

/// Host and port, and the source address to connect from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TcpEndpoint {
    pub(crate) source: Option<SocketAddr>,
    /// `None` for `*`.
    pub(crate) host: Option<String>,
    pub(crate) port: u16,
}

/// Name of a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IpcAddress {
    /// A file.
    Path(PathBuf),
    /// A Linux abstract name.
    Abstract(String),
    /// A unique path that is generated when binding (`ipc://*`).
    Unique,
}

/// Whether the endpoint is to be bound or connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointRole {
    Bind,
    Connect,
}

impl Endpoint {
    pub(crate) fn parse(text: &str, role: EndpointRole) -> Result<Self, Error> {
        let invalid = |reason| Error::InvalidEndpoint {
            endpoint: text.to_owned(),
            reason,
        };
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| invalid("must start with tcp://, ipc:// or inproc://"))?;
        match scheme {
            "tcp" => parse_tcp(rest, role).map(Self::Tcp).map_err(invalid),
            "ipc" => match rest {
                "" => Err(invalid("missing path")),
                "*" if role == EndpointRole::Bind => Ok(Self::Ipc(IpcAddress::Unique)),
                "*" => Err(invalid("cannot connect to a wildcard")),
                _ if rest.len() > MAX_IPC_PATH_BYTES => {
                    Err(invalid("path is longer than 107 bytes"))
                }
                _ => Ok(Self::Ipc(match rest.strip_prefix('@') {
                    Some(name) => IpcAddress::Abstract(name.to_owned()),
                    None => IpcAddress::Path(PathBuf::from(rest)),
                })),
            },
            "inproc" if rest.is_empty() || rest.len() > 256 => {
                Err(invalid("name must be 1 to 256 bytes long"))
            }
            "inproc" => Ok(Self::Inproc(rest.to_owned())),
            _ => Err(Error::ProtocolNotSupported {
                scheme: scheme.to_owned(),
            }),
        }
    }
}

fn parse_tcp(rest: &str, role: EndpointRole) -> Result<TcpEndpoint, &'static str> {
    let (source, target) = match rest.split_once(';') {
        Some(_) if role == EndpointRole::Bind => {
            return Err("a source address is only valid for connect");
        }
        Some((source, target)) => (Some(parse_source(source)?), target),
        None => (None, rest),
    };
    let (host, port) = target.rsplit_once(':').ok_or("missing port")?;
    let port = match port {
        "*" if role == EndpointRole::Bind => 0,
        _ => port
            .parse::<u16>()
            .map_err(|_| "port must be a number up to 65535")?,
    };
    if port == 0 && role == EndpointRole::Connect {
        return Err("cannot connect to port 0");
    }
    let host = match host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
    {
        Some(inner) => {
            inner
                .parse::<Ipv6Addr>()
                .map_err(|_| "invalid IPv6 address in brackets")?;
            Some(inner.to_owned())
        }
        None if host == "*" && role == EndpointRole::Bind => None,
        None if host.is_empty() => return Err("missing host"),
        None if host.contains(':') => return Err("an IPv6 address needs brackets"),
        None => Some(host.to_owned()),
    };
    if role == EndpointRole::Bind
        && host
            .as_deref()
            .is_some_and(|host| host.parse::<IpAddr>().is_err() && !is_interface_name(host))
    {
        return Err("bind needs an IP address, an interface name or *");
    }
    Ok(TcpEndpoint { source, host, port })
}

fn parse_source(source: &str) -> Result<SocketAddr, &'static str> {
    let error = "source is not an IP address";
    if let Ok(address) = source.parse::<SocketAddr>() {
        return Ok(address);
    }
    let bare = source
        .strip_suffix(":*")
        .or_else(|| source.strip_suffix(":0"))
        .unwrap_or(source);
    let bare = bare
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(bare);
    bare.parse::<IpAddr>()
        .map(|address| SocketAddr::new(address, 0))
        .map_err(|_| error)
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(tcp) => match &tcp.host {
                Some(host) if host.contains(':') => write!(f, "tcp://[{host}]:{}", tcp.port),
                Some(host) => write!(f, "tcp://{host}:{}", tcp.port),
                None => write!(f, "tcp://*:{}", tcp.port),
            },
            Self::Ipc(IpcAddress::Path(path)) => write!(f, "ipc://{}", path.display()),
            Self::Ipc(IpcAddress::Abstract(name)) => write!(f, "ipc://@{name}"),
            Self::Ipc(IpcAddress::Unique) => f.write_str("ipc://*"),
            Self::Inproc(name) => write!(f, "inproc://{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_endpoints_round_trip() {
        for (text, role) in [
            ("tcp://127.0.0.1:5555", EndpointRole::Bind),
            ("tcp://[::1]:5555", EndpointRole::Connect),
            ("tcp://example.org:1", EndpointRole::Connect),
            ("tcp://*:5", EndpointRole::Bind),
            ("tcp://eth0:5", EndpointRole::Bind),
            ("ipc:///tmp/x", EndpointRole::Connect),
            ("ipc://@name", EndpointRole::Bind),
            ("inproc://a b", EndpointRole::Bind),
        ] {
            assert_eq!(Endpoint::parse(text, role).unwrap().to_string(), text);
        }
        let wildcard = Endpoint::parse("tcp://*:*", EndpointRole::Bind).unwrap();
        assert_eq!(wildcard.to_string(), "tcp://*:0");
        let Endpoint::Tcp(tcp) =
            Endpoint::parse("tcp://127.0.0.2:0;h:1", EndpointRole::Connect).unwrap()
        else {
            panic!("tcp");
        };
        assert_eq!(tcp.source, Some("127.0.0.2:0".parse().unwrap()));
    }

    #[test]
    fn invalid_endpoints_are_rejected() {
        for (text, role) in [
            ("tcp://127.0.0.1", EndpointRole::Connect),
            ("tcp://127.0.0.1:*", EndpointRole::Connect),
            ("tcp://127.0.0.1:0", EndpointRole::Connect),
            ("tcp://127.0.0.1:70000", EndpointRole::Connect),
            ("tcp://:1", EndpointRole::Connect),
            ("tcp://::1:1", EndpointRole::Connect),
            ("tcp://broker.example.org:1", EndpointRole::Bind),
            ("ipc://", EndpointRole::Bind),
            ("ipc://*", EndpointRole::Connect),
            ("inproc://", EndpointRole::Bind),
            ("nonsense", EndpointRole::Bind),
        ] {
            let result = Endpoint::parse(text, role);
            assert!(
                matches!(result, Err(Error::InvalidEndpoint { .. })),
                "{text}"
            );
        }
        let long = format!("ipc:///{}", "x".repeat(107));
        assert!(Endpoint::parse(&long, EndpointRole::Bind).is_err());
        let scheme = "pgm".to_owned();
        let result = Endpoint::parse("pgm://eth0;239.0.0.1:1", EndpointRole::Bind);
        assert_eq!(result, Err(Error::ProtocolNotSupported { scheme }));
    }
}
