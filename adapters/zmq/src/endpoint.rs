//! Endpoints: where a socket binds or connects. [zmq 1.3]

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use crate::error::Error;
use crate::options::validate::is_interface;

/// Longest path of a Unix socket.
const MAX_IPC_PATH_BYTES: usize = 107;

/// A checked endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// TCP.
    Tcp(TcpEndpoint),
    /// Unix stream socket.
    Ipc(IpcAddress),
    /// Inside the context.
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
    /// A unique file, made at bind.
    Unique,
}

/// Whether the endpoint is to be bound or connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Bind,
    Connect,
}

impl Endpoint {
    pub(crate) fn parse(text: &str, role: Role) -> Result<Self, Error> {
        let invalid = |fact| Error::InvalidEndpoint {
            endpoint: text.to_owned(),
            fact,
        };
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| invalid("must start with tcp://, ipc:// or inproc://"))?;
        match scheme {
            "tcp" => parse_tcp(rest, role).map(Self::Tcp).map_err(invalid),
            "ipc" => match rest {
                "" => Err(invalid("missing path")),
                "*" if role == Role::Bind => Ok(Self::Ipc(IpcAddress::Unique)),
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

fn parse_tcp(rest: &str, role: Role) -> Result<TcpEndpoint, &'static str> {
    let (source, target) = match rest.split_once(';') {
        Some(_) if role == Role::Bind => return Err("a source address is only valid for connect"),
        Some((source, target)) => (Some(parse_source(source)?), target),
        None => (None, rest),
    };
    let (host, port) = target.rsplit_once(':').ok_or("missing port")?;
    let port = match port {
        "*" if role == Role::Bind => 0,
        _ => port
            .parse::<u16>()
            .map_err(|_| "port must be a number up to 65535")?,
    };
    if port == 0 && role == Role::Connect {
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
        None if host == "*" && role == Role::Bind => None,
        None if host.is_empty() => return Err("missing host"),
        None if host.contains(':') => return Err("an IPv6 address needs brackets"),
        None => Some(host.to_owned()),
    };
    if role == Role::Bind
        && host
            .as_deref()
            .is_some_and(|host| host.parse::<IpAddr>().is_err() && !is_interface(host))
    {
        return Err("bind needs an IP address, an interface name or *");
    }
    Ok(TcpEndpoint { source, host, port })
}

fn parse_source(source: &str) -> Result<SocketAddr, &'static str> {
    let wrong = "source is not an IP address";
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
        .map_err(|_| wrong)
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
    fn zmq_1_3_endpoints_that_parse() {
        for (text, role) in [
            ("tcp://127.0.0.1:5555", Role::Bind),
            ("tcp://[::1]:5555", Role::Connect),
            ("tcp://example.org:1", Role::Connect),
            ("tcp://*:5", Role::Bind),
            ("tcp://eth0:5", Role::Bind),
            ("ipc:///tmp/x", Role::Connect),
            ("ipc://@name", Role::Bind),
            ("inproc://a b", Role::Bind),
        ] {
            assert_eq!(Endpoint::parse(text, role).unwrap().to_string(), text);
        }
        let wild = Endpoint::parse("tcp://*:*", Role::Bind).unwrap();
        assert_eq!(wild.to_string(), "tcp://*:0");
        let Endpoint::Tcp(tcp) = Endpoint::parse("tcp://127.0.0.2:0;h:1", Role::Connect).unwrap()
        else {
            panic!("tcp");
        };
        assert_eq!(tcp.source, Some("127.0.0.2:0".parse().unwrap()));
    }

    #[test]
    fn zmq_1_3_endpoints_that_do_not() {
        for (text, role) in [
            ("tcp://127.0.0.1", Role::Connect),
            ("tcp://127.0.0.1:*", Role::Connect),
            ("tcp://127.0.0.1:0", Role::Connect),
            ("tcp://127.0.0.1:70000", Role::Connect),
            ("tcp://:1", Role::Connect),
            ("tcp://::1:1", Role::Connect),
            ("tcp://broker.example.org:1", Role::Bind),
            ("ipc://", Role::Bind),
            ("ipc://*", Role::Connect),
            ("inproc://", Role::Bind),
            ("nonsense", Role::Bind),
        ] {
            let result = Endpoint::parse(text, role);
            assert!(
                matches!(result, Err(Error::InvalidEndpoint { .. })),
                "{text}"
            );
        }
        let long = format!("ipc:///{}", "x".repeat(107));
        assert!(Endpoint::parse(&long, Role::Bind).is_err());
        let scheme = "pgm".to_owned();
        let result = Endpoint::parse("pgm://eth0;239.0.0.1:1", Role::Bind);
        assert_eq!(result, Err(Error::ProtocolNotSupported { scheme }));
    }
}
