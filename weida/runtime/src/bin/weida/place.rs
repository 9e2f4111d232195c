//! Where `weida serve` binds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weida::UnixAddr;

use crate::exit::Failure;
use crate::text::Escaped;

/// Where to bind and which path to serve. An address to dial has no port 0; one to serve may.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Quic { bind: SocketAddr, path: String },
    Unix(UnixAddr),
}

impl Place {
    pub(crate) fn parse(url: &str) -> Result<Self, Failure> {
        let wrong = |why: &str| {
            Failure::usage(format!(
                "{}: {why}; expected weida://IP:PORT/path or weida+unix://SOCKET/path (write \
                 each / in SOCKET as %2F)",
                Escaped(url)
            ))
        };
        if url.starts_with("weida+unix://") {
            let addr = UnixAddr::parse(url).map_err(|error| wrong(&error.to_string()))?;
            return Ok(Self::Unix(addr));
        }
        let rest = url
            .strip_prefix("weida://")
            .ok_or_else(|| wrong("unsupported scheme"))?;
        if rest.contains('@') {
            return Err(wrong("a listen address cannot contain a fingerprint"));
        }
        let (authority, path) = rest
            .split_once('/')
            .ok_or_else(|| wrong("the path is missing"))?;
        let bind = match authority.strip_prefix("localhost:") {
            Some(port) => port
                .parse()
                .map(|port| SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))
                .ok(),
            None => authority.parse().ok(),
        };
        let bind = bind.ok_or_else(|| wrong("the host must be an IP address with a port"))?;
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
    fn a_place_may_have_port_zero() {
        let place = Place::parse("weida://127.0.0.1:0/echo").unwrap();
        let quic = |bind: &str, path: &str| Place::Quic {
            bind: bind.parse().unwrap(),
            path: path.into(),
        };
        assert_eq!(place, quic("127.0.0.1:0", "/echo"));
        let place = Place::parse("weida://[::1]:7443/a/b").unwrap();
        assert_eq!(place, quic("[::1]:7443", "/a/b"));
        let place = Place::parse("weida+unix://%2Frun%2Fw.sock/a/b").unwrap();
        assert_eq!(place.path(), "/a/b");
        assert!(matches!(place, Place::Unix(addr) if addr.socket == "/run/w.sock"));
        for wrong in [
            "weida+inproc://bus/x",
            "weida://example.org:1/x",
            "weida://127.0.0.1:1",
            "weida://127.0.0.1/x",
            "weida+unix:///run/w.sock/x",
        ] {
            assert!(Place::parse(wrong).is_err(), "{wrong}");
        }
    }
}
