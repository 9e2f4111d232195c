//! Addresses of brokers: `amqp://HOST[:5672][/VHOST]`, `amqps://HOST[:5671][/VHOST]`.

use std::fmt;
use std::str::FromStr;

/// Where a broker is, and which of its virtual hosts is meant.
///
/// ```
/// use weida_amqp::amqp091::BrokerAddr;
///
/// let addr: BrokerAddr = "amqps://rabbit.example/orders%2Feu".parse()?;
/// assert_eq!((&*addr.host, addr.port, addr.tls), ("rabbit.example", 5671, true));
/// assert_eq!(&*addr.vhost, "orders/eu");
/// assert_eq!(addr.to_string(), "amqps://rabbit.example:5671/orders%2Feu");
/// assert!("amqp://me:secret@rabbit".parse::<BrokerAddr>().is_err());
/// # Ok::<(), weida_amqp::amqp091::BadAddr>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerAddr {
    /// Name or IP address, without brackets.
    pub host: Box<str>,
    /// TCP port.
    pub port: u16,
    /// Whether TLS is spoken.
    pub tls: bool,
    /// The virtual host. Default `/`.
    pub vhost: Box<str>,
}

/// Text that is no address of a broker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadAddr {
    /// Another scheme, or none.
    #[error("the URL must start with amqp:// or amqps://")]
    Scheme,
    /// No host.
    #[error("the URL has no host")]
    Host,
    /// A port that is none.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// A virtual host that is no percent-encoded text of at most 255 bytes, or a path with several parts.
    #[error("the virtual host must be a single percent-encoded path segment")]
    Vhost,
    /// A login or query: those have keys of their own.
    #[error("the URL may contain only a host, a port and a virtual host")]
    More,
}

impl FromStr for BrokerAddr {
    type Err = BadAddr;

    fn from_str(text: &str) -> Result<Self, BadAddr> {
        let (tls, rest) = match text.split_once("://") {
            Some(("amqp", rest)) => (false, rest),
            Some(("amqps", rest)) => (true, rest),
            _ => return Err(BadAddr::Scheme),
        };
        if rest.contains(['@', '?', '#', ' ']) {
            return Err(BadAddr::More);
        }
        let (place, vhost) = match rest.split_once('/') {
            // RabbitMQ reads a lone slash as the empty virtual host; nobody who writes one means that.
            None | Some((_, "")) => (rest.trim_end_matches('/'), "/".into()),
            Some((place, vhost)) => (place, decode(vhost).ok_or(BadAddr::Vhost)?),
        };
        let (host, port) = match place.strip_prefix('[').and_then(|it| it.split_once(']')) {
            Some((host, "")) => (host, None),
            Some((host, port)) => (host, Some(port.strip_prefix(':').ok_or(BadAddr::Port)?)),
            None => match place.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (place, None),
            },
        };
        if host.is_empty() {
            return Err(BadAddr::Host);
        }
        let port = match port {
            Some(port) => port.parse().ok().filter(|port| *port > 0),
            None => Some(if tls { 5671 } else { 5672 }),
        };
        Ok(Self {
            host: host.into(),
            port: port.ok_or(BadAddr::Port)?,
            tls,
            vhost,
        })
    }
}

impl BrokerAddr {
    /// Whether only this machine can listen to what is said there.
    #[must_use]
    pub fn is_local(&self) -> bool {
        let ip = self.host.parse::<std::net::IpAddr>();
        &*self.host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    }
}

impl fmt::Display for BrokerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "amqps" } else { "amqp" };
        let (open, close) = match self.host.contains(':') {
            true => ("[", "]"),
            false => ("", ""),
        };
        write!(f, "{scheme}://{open}{}{close}:{}/", self.host, self.port)?;
        for byte in self.vhost.bytes() {
            match byte {
                b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'-' | b'.' | b'_' | b'~' => {
                    write!(f, "{}", char::from(byte))?;
                }
                _ => write!(f, "%{byte:02X}")?,
            }
        }
        Ok(())
    }
}

fn decode(text: &str) -> Option<Box<str>> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'/' => return None,
            b'%' => {
                let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
                let value = digit(bytes.next())? << 4 | digit(bytes.next())?;
                u8::try_from(value).ok()?
            }
            byte => byte,
        });
    }
    let text = String::from_utf8(out).ok()?;
    (text.len() <= 255).then(|| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amqp_18_addresses_are_a_host_a_port_and_a_virtual_host() {
        for (text, shown) in [
            ("amqp://a", "amqp://a:5672/%2F"),
            ("amqp://a/", "amqp://a:5672/%2F"),
            ("amqp://a:7/%2f", "amqp://a:7/%2F"),
            ("amqps://[::1]:99/x", "amqps://[::1]:99/x"),
            ("amqps://[::1]", "amqps://[::1]:5671/%2F"),
        ] {
            let addr: BrokerAddr = text.parse().unwrap();
            assert_eq!(addr.to_string(), shown);
            assert_eq!(shown.parse::<BrokerAddr>().unwrap(), addr);
        }
        for (text, why) in [
            ("a:5672", BadAddr::Scheme),
            ("mqtt://a", BadAddr::Scheme),
            ("amqp://", BadAddr::Host),
            ("amqp://a:0", BadAddr::Port),
            ("amqp://a:x", BadAddr::Port),
            ("amqp://me:secret@a", BadAddr::More),
            ("amqp://a/x/y", BadAddr::Vhost),
            ("amqp://a/%zz", BadAddr::Vhost),
            ("amqp://a/%ff", BadAddr::Vhost),
        ] {
            assert_eq!(text.parse::<BrokerAddr>(), Err(why), "{text}");
        }
    }
}
