//! The URLs of brokers and proxies, in the configuration and on the command line.
//!
//! The `url` crate parses the host and the port. The login and the path are cut off first, because
//! it reads `amqp://me:12/34@a` as port 12 of the host `me`, and rewrites paths that must stay as
//! they are: `{topic}` becomes `%7Btopic%7D`, and the virtual host `..` disappears.

use std::fmt;
use std::net::IpAddr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::{Host, ParseError, Url};
use weida_engine::conceal;

/// All but the unreserved characters (RFC 3986 §2.3).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The URL schemes and default ports of one protocol.
///
/// ```
/// use weida_net::UrlSyntax;
///
/// const HTTP: UrlSyntax = UrlSyntax {
///     plain_scheme: "http",
///     plain_port: 80,
///     tls_scheme: "https",
///     tls_port: 443,
///     has_path: true,
///     websocket: None,
/// };
/// let url = HTTP.parse("https://example.org/a%2Fb")?;
/// assert_eq!((&*url.host, url.port, url.tls, &*url.path), ("example.org", 443, true, "a/b"));
/// # Ok::<(), weida_net::UrlError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UrlSyntax {
    /// The scheme without TLS.
    pub plain_scheme: &'static str,
    /// The default port without TLS.
    pub plain_port: u16,
    /// The scheme with TLS.
    pub tls_scheme: &'static str,
    /// The default port with TLS.
    pub tls_port: u16,
    /// Whether a URL may have one path segment, such as a virtual host.
    pub has_path: bool,
    /// How the protocol runs over `ws://` and `wss://`, if it does.
    pub websocket: Option<WebSocketSyntax>,
}

/// The conventions of a protocol that runs over WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WebSocketSyntax {
    /// The value of `Sec-WebSocket-Protocol`.
    pub subprotocol: Option<&'static str>,
    /// The path for a URL without one, with its leading slash.
    pub default_path: &'static str,
}

/// The upgrade request for a `ws://` or `wss://` URL.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct WebSocketTarget {
    /// The path and the query, as written. The query may contain a token, so it is never displayed.
    pub(crate) resource: Box<str>,
    pub(crate) subprotocol: Option<&'static str>,
}

impl WebSocketTarget {
    /// Returns the path, with its leading slash and without the query.
    #[must_use]
    pub fn path(&self) -> &str {
        self.resource.split('?').next().unwrap_or_default()
    }

    /// Returns the query with its `?`, or an empty string. It may contain a secret.
    #[must_use]
    pub fn query(&self) -> &str {
        &self.resource[self.path().len()..]
    }
}

impl fmt::Debug for WebSocketTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WebSocketTarget")
            .field(&self.path())
            .finish()
    }
}

/// The address of a broker. It never contains a login, so it is safe to log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BrokerUrl {
    /// The scheme, without `://`.
    pub scheme: &'static str,
    /// A host name or an IP address, without brackets.
    pub host: Box<str>,
    /// The TCP port.
    pub port: u16,
    /// Whether the scheme requires TLS.
    pub tls: bool,
    /// The percent-decoded path without its leading slash. Empty if the URL has none, or
    /// if it is a WebSocket URL.
    pub path: Box<str>,
    /// The upgrade request, if the scheme is `ws` or `wss`.
    pub websocket: Option<WebSocketTarget>,
    /// For an address that was learned outside TLS, the configured host that its certificate must
    /// be valid for. An attacker can name a host of its own, and has a certificate for that one.
    pub configured_host: Option<Box<str>>,
}

/// The reason why a URL is invalid. It does not repeat the URL, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The scheme is missing or belongs to another protocol.
    #[error("unsupported URL scheme: the URL must start with {0}:// or {1}://")]
    Scheme(&'static str, &'static str),
    /// The URL contains a user name or a password.
    #[error("the URL must not contain a user name or password")]
    Login,
    /// The host is missing or invalid.
    #[error("the URL has no valid host")]
    Host,
    /// The port is not a number or is out of range.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// The path has several segments, is not percent-encoded UTF-8, or is too long.
    #[error("the path must be one percent-encoded segment of at most 255 bytes")]
    Path,
    /// The URL has a query, a fragment, a space, or a path that the protocol does not use.
    #[error("the URL has unexpected text after the host and port")]
    Trailing,
}

/// The parts of `[SCHEME://][LOGIN@]AUTHORITY[/PATH][?QUERY]`, as written. A caller takes out those
/// that it handles, and passes the rest to [`UrlSyntax::parse_parts`].
#[expect(missing_debug_implementations, reason = "the parts may be secret")]
pub struct UrlParts<'a> {
    /// The scheme, without `://`.
    pub scheme: Option<&'a str>,
    /// Everything up to the last `@`, because a password may contain any character.
    pub login: Option<&'a str>,
    /// The host and the port.
    pub authority: &'a str,
    /// Empty, or the path with its leading slash.
    pub path: &'a str,
    /// Empty, or the query with its `?`.
    pub query: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Splits a URL without validating it.
    #[must_use]
    pub fn new(text: &'a str) -> Self {
        let (scheme, rest) = text.split_once("://").unzip();
        let rest = rest.unwrap_or(text);
        let (login, address) = rest.rsplit_once('@').unzip();
        let rest = address.unwrap_or(rest);
        let (rest, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Self {
            scheme,
            login,
            authority,
            path,
            query,
        }
    }

    /// Removes the login, and returns its user and password. Decodes `%XX`, and keeps any other `%`.
    pub fn take_login(&mut self) -> (Option<String>, Option<String>) {
        let decode = |text: &str| {
            let decoded = percent_decode_str(text).decode_utf8();
            decoded.map_or_else(|_| text.to_owned(), String::from)
        };
        let login = self.login.take().into_iter();
        let mut parts = login.flat_map(|login| login.splitn(2, ':')).map(decode);
        (parts.next(), parts.next())
    }
}

/// Splits an HTTP URL into its origin, and its path with the query, which may contain `@`.
#[must_use]
pub fn split_url(url: &str) -> (&str, &str) {
    let start = url.find("://").map_or(0, |at| at + 3);
    let end = url[start..].find(['/', '?']).map(|at| start + at);
    url.split_at(end.unwrap_or(url.len()))
}

impl UrlSyntax {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// Returns the first problem with `text`.
    pub fn parse(&self, text: &str) -> Result<BrokerUrl, UrlError> {
        self.parse_parts(&UrlParts::new(text))
    }

    /// Parses a URL that is already split.
    ///
    /// # Errors
    ///
    /// Returns the first problem with `parts`.
    pub fn parse_parts(&self, parts: &UrlParts<'_>) -> Result<BrokerUrl, UrlError> {
        let (tls, websocket) = match parts.scheme.unwrap_or_default() {
            scheme if scheme == self.plain_scheme => (false, None),
            scheme if scheme == self.tls_scheme => (true, None),
            scheme @ ("ws" | "wss") if self.websocket.is_some() => {
                (scheme == "wss", self.websocket)
            }
            _ => return Err(UrlError::Scheme(self.plain_scheme, self.tls_scheme)),
        };
        if parts.login.is_some() {
            return Err(UrlError::Login);
        }
        if let Some(syntax) = websocket {
            return syntax.parse(parts, tls);
        }
        let path = parts.path.strip_prefix('/').unwrap_or_default();
        let is_unused = !path.is_empty() && !self.has_path;
        if is_unused || path.contains(['#', ' ']) || !parts.query.is_empty() {
            return Err(UrlError::Trailing);
        }
        let segment = percent_decode(path).filter(|text| !path.contains('/') && text.len() <= 255);
        Ok(BrokerUrl {
            path: segment.ok_or(UrlError::Path)?.into(),
            ..self.parse_authority(parts.authority, tls)?
        })
    }

    /// Parses `host`, `host:port` or `[IPv6]:port`, the form in which brokers name other servers.
    ///
    /// # Errors
    ///
    /// Returns the first problem with `text`.
    pub fn parse_authority(&self, text: &str, tls: bool) -> Result<BrokerUrl, UrlError> {
        let (host, port) = host_and_port(text)?;
        let (scheme, default_port) = if tls {
            (self.tls_scheme, self.tls_port)
        } else {
            (self.plain_scheme, self.plain_port)
        };
        let port = port.unwrap_or(default_port);
        if port == 0 {
            return Err(UrlError::Port);
        }
        Ok(BrokerUrl {
            scheme,
            host: host.into(),
            port,
            tls,
            path: Box::default(),
            websocket: None,
            configured_host: None,
        })
    }
}

impl WebSocketSyntax {
    fn parse(self, parts: &UrlParts<'_>, tls: bool) -> Result<BrokerUrl, UrlError> {
        const HOSTS: UrlSyntax = UrlSyntax {
            plain_scheme: "ws",
            plain_port: 80,
            tls_scheme: "wss",
            tls_port: 443,
            has_path: false,
            websocket: None,
        };
        let resource = match parts.path {
            "" => [self.default_path, parts.query].concat(),
            path => [path, parts.query].concat(),
        };
        if !resource.bytes().all(|b| b.is_ascii_graphic() && b != b'#') {
            return Err(UrlError::Trailing);
        }
        let target = WebSocketTarget {
            resource: resource.into(),
            subprotocol: self.subprotocol,
        };
        Ok(BrokerUrl {
            websocket: Some(target),
            ..HOSTS.parse_authority(parts.authority, tls)?
        })
    }
}

impl BrokerUrl {
    /// Creates the address of a destination on this machine, which has a path but no host or port.
    #[must_use]
    pub fn local(scheme: &'static str, path: &str) -> Self {
        Self {
            scheme,
            host: Box::default(),
            port: 0,
            tls: false,
            path: path.trim_start_matches('/').into(),
            websocket: None,
            configured_host: None,
        }
    }

    /// Returns `host:port`, with brackets around an IPv6 address.
    pub(crate) fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Returns the name that the server's certificate must have, unless `tls.server_name` is set.
    #[must_use]
    pub fn certificate_name(&self) -> &str {
        self.configured_host.as_deref().unwrap_or(&self.host)
    }

    /// Returns whether the host is `localhost` or a loopback address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        &*self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

impl fmt::Display for BrokerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.is_empty() {
            return write!(f, "{}:///{}", self.scheme, self.path);
        }
        write!(f, "{}://{}", self.scheme, self.authority())?;
        if let Some(target) = &self.websocket {
            return f.write_str(&conceal::path_variables(target.path()));
        }
        if !self.path.is_empty() {
            f.write_str("/")?;
        }
        f.write_str(&percent_encode(&self.path))
    }
}

fn host_and_port(authority: &str) -> Result<(String, Option<u16>), UrlError> {
    if authority.contains('@') {
        return Err(UrlError::Login);
    }
    if authority.contains(['/', '\\', '?', '#', ' ']) || authority.contains(char::is_control) {
        return Err(UrlError::Trailing);
    }
    // The URL standard lacks the zone of a link-local address, as in `[fe80::1%eth0]`.
    let zone = authority.find('%').zip(authority.find(']'));
    let zone = zone.and_then(|(start, end)| authority.get(start..end));
    let zone = zone.unwrap_or_default();
    // With a scheme that `url` does not know, it keeps the name and a default port as written.
    let url = match Url::parse(&format!("tcp://{}", authority.replacen(zone, "", 1))) {
        Ok(url) if !authority.ends_with(':') => url,
        Ok(_) | Err(ParseError::InvalidPort) => return Err(UrlError::Port),
        Err(_) => return Err(UrlError::Host),
    };
    match url.host().ok_or(UrlError::Host)? {
        Host::Ipv6(address) => Ok((format!("{address}{zone}"), url.port())),
        host => Ok((host.to_string(), url.port())),
    }
}

/// Encodes text for use in a path segment or a query value.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).collect()
}

/// Returns `None` if an escape is malformed or the result is not UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    // The decoder keeps a `%` that starts no escape, whereas each escape shortens the text by two.
    let is_well_formed = decoded.len() + 2 * text.matches('%').count() == text.len();
    is_well_formed.then(|| decoded.into_owned())
}
