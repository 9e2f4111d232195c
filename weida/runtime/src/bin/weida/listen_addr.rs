//! The listen address of `weida serve`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weida::UnixAddr;

use crate::exit::CliError;
use crate::text::Escaped;

/// A socket address and endpoint path to serve. Unlike a client address, it may have port 0.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ListenAddr {
    Quic { bind: SocketAddr, path: String },
    Unix(UnixAddr),
}

impl ListenAddr {
    pub(crate) fn parse(url: &str) -> Result<Self, CliError> {
        let invalid = |reason: &str| {
            CliError::usage(format!(
                "{}: {reason}; expected weida://IP:PORT/path or weida+unix://SOCKET/path (write \
                 each / in SOCKET as %2F)",
                Escaped(url)
            ))
        };
        if url.starts_with("weida+unix://") {
            let addr = UnixAddr::parse(url).map_err(|error| invalid(&error.to_string()))?;
            return Ok(Self::Unix(addr));
        }
        let rest = url
            .strip_prefix("weida://")
            .ok_or_else(|| invalid("unsupported scheme"))?;
        if rest.contains('@') {
            return Err(invalid("a listen address cannot contain a fingerprint"));
        }
        let (authority, path) = rest
            .split_once('/')
            .ok_or_else(|| invalid("the path is missing"))?;
        let bind = match authority.strip_prefix("localhost:") {
            Some(port) => port
                .parse()
                .map(|port| SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
                .ok(),
            None => authority.parse().ok(),
        };
        let bind = bind.ok_or_else(|| invalid("the host must be an IP address with a port"))?;
        Ok(Self::Quic {
            bind,
            path: format!("/{path}"),
        })
    }

    pub(crate) fn path(&self) -> &str {
        match self {
            Self::Quic { path, .. } => path,
            Self::Unix(addr) => &addr.path,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quic_and_unix_listen_addresses() {
        let listen_addr = ListenAddr::parse("weida://127.0.0.1:0/echo").unwrap();
        let quic = |bind: &str, path: &str| ListenAddr::Quic {
            bind: bind.parse().unwrap(),
            path: path.into(),
        };
        assert_eq!(listen_addr, quic("127.0.0.1:0", "/echo"));
        let listen_addr = ListenAddr::parse("weida://[::1]:7443/a/b").unwrap();
        assert_eq!(listen_addr, quic("[::1]:7443", "/a/b"));
        let listen_addr = ListenAddr::parse("weida+unix://%2Frun%2Fw.sock/a/b").unwrap();
        assert_eq!(listen_addr.path(), "/a/b");
        assert!(matches!(listen_addr, ListenAddr::Unix(addr) if addr.socket == "/run/w.sock"));
        for url in [
            "weida+inproc://bus/x",
            "weida://example.org:1/x",
            "weida://127.0.0.1:1",
            "weida://127.0.0.1/x",
            "weida+unix:///run/w.sock/x",
        ] {
            assert!(ListenAddr::parse(url).is_err(), "{url}");
        }
    }
}
