//! Forward proxies: a broker's `proxy` key, the proxy variables, and `CONNECT` (RFC 9110 §9.3.6).

use std::net::IpAddr;

use data_encoding::BASE64;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weida_engine::Untrusted;
use weida_engine::config::{BrokerConfig, Secret};

use crate::tcp::connect_tcp;
use crate::{BrokerUrl, Disconnect, DisconnectKind, UrlError, UrlParts, UrlSyntax};

/// The largest head of a response to `CONNECT`.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The remedy for any failure at a proxy.
pub const CHECK_PROXY: &str =
    "Check the proxy's address and login, and that it allows and reaches this host and port.";

const PROXY_URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "http",
    plain_port: 80,
    tls_scheme: "https",
    tls_port: 443,
    has_path: false,
    websocket: None,
};

/// An HTTP proxy, and the login for it.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub(crate) url: BrokerUrl,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
}

/// The reason why the URL of a proxy is invalid. It does not repeat the URL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidProxy {
    #[error("unsupported URL scheme: use http://, also for a destination that uses TLS")]
    Scheme,
    #[error(transparent)]
    Url(#[from] UrlError),
}

impl InvalidProxy {
    fn in_setting(&self, name: &str) -> Disconnect {
        Disconnect::new(DisconnectKind::Unreachable, "the proxy setting is invalid")
            .with_detail(format_args!("{name}: {self}"))
            .with_remedy(CHECK_PROXY)
            .broken()
    }
}

impl Proxy {
    /// Parses `[http://][USER[:PASSWORD]@]HOST[:PORT][/]`.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidProxy> {
        let mut parts = UrlParts::new(text.trim_end_matches('/'));
        let scheme = parts.scheme.replace("http");
        if scheme.is_some_and(|scheme| !scheme.eq_ignore_ascii_case("http")) {
            return Err(InvalidProxy::Scheme);
        }
        let (user, password) = parts.take_login();
        Ok(Self {
            url: PROXY_URLS.parse_parts(&parts)?,
            user: user.filter(|user| !user.is_empty()),
            password: password.filter(|text| !text.is_empty()).map(Secret::new),
        })
    }

    /// Returns the proxy that the keys `proxy` and `proxy_password` describe.
    ///
    /// # Errors
    ///
    /// Fails if `proxy` is invalid, which [`check::broker`](crate::check::broker) reports too.
    pub fn of_broker(config: &BrokerConfig) -> Result<Option<Self>, Disconnect> {
        Self::from_keys(config.proxy.as_deref(), config.proxy_password.as_ref())
    }

    pub(crate) fn from_keys(
        proxy: Option<&str>,
        password: Option<&Secret>,
    ) -> Result<Option<Self>, Disconnect> {
        let Some(text) = proxy else {
            return Ok(None);
        };
        let mut proxy = Self::parse(text).map_err(|error| error.in_setting("`proxy`"))?;
        proxy.password = password.cloned();
        Ok(Some(proxy))
    }

    /// Returns the proxy that the environment selects for an HTTP server. As in curl, a lower-case
    /// variable comes first. An invalid one is an error, because the request must not bypass it.
    pub(crate) fn from_variables(
        server: &BrokerUrl,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, Disconnect> {
        let read = |names: [&'static str; 2]| {
            let mut values = names.into_iter().filter_map(|n| Some((n, variable(n)?)));
            values.find(|(_, value)| !value.trim().is_empty())
        };
        let (_, exempt) = read(["no_proxy", "NO_PROXY"]).unwrap_or_default();
        let mut exempt = exempt.split([',', ' ']).filter(|entry| !entry.is_empty());
        if is_this_machine(&server.host) || exempt.any(|entry| covers(entry, server)) {
            return Ok(None);
        }
        let setting = read(if server.tls {
            ["https_proxy", "HTTPS_PROXY"]
        } else {
            ["http_proxy", "HTTP_PROXY"]
        });
        let parse = |(name, text): (_, String)| {
            Self::parse(text.trim()).map_err(|error| error.in_setting(name))
        };
        setting.map(parse).transpose()
    }

    /// Returns the credentials of Basic authentication, with the current password.
    pub(crate) fn credentials(&self) -> Option<Secret> {
        let password = self.password.as_ref().map(Secret::current);
        let password = password.as_ref().map_or("", Secret::expose);
        let login = format!("{}:{password}", self.user.as_ref()?);
        Some(Secret::new(BASE64.encode(login.as_bytes())))
    }

    /// Connects to the proxy itself.
    pub(crate) async fn connect(&self) -> Result<TcpStream, Disconnect> {
        let socket = connect_tcp(&self.url.host, self.url.port).await;
        socket.map_err(|cause| {
            let cause = cause.to_string();
            let cause = cause.split_once(": ").map_or(&*cause, |(_, cause)| cause);
            Disconnect::new(DisconnectKind::Unreachable, "the proxy cannot be reached")
                .with_detail(format_args!("{}: {cause}", self.url))
                .with_remedy("Check that the proxy runs, and that its address is right.")
        })
    }

    /// Opens a tunnel to `target`, whose host name the proxy resolves. The caller bounds the time.
    pub(crate) async fn tunnel(&self, target: &BrokerUrl) -> Result<TcpStream, Disconnect> {
        let failed = |reason, detail: &dyn std::fmt::Display| {
            Disconnect::new(DisconnectKind::Unreachable, reason)
                .with_detail(format_args!("{}: {detail}", self.url))
                .with_remedy(CHECK_PROXY)
        };
        let authority = target.authority();
        let credentials = self.credentials();
        // A broker can name the next server to connect to.
        if !authority.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(failed(
                "the host name is invalid",
                &authority.escape_debug(),
            ));
        }
        let mut request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n");
        if let Some(credentials) = &credentials {
            request += &format!("Proxy-Authorization: Basic {}\r\n", credentials.expose());
        }
        let mut socket = self.connect().await?;
        let head = exchange_heads(&mut socket, &(request + "\r\n")).await;
        let head = head.map_err(|error| failed("the proxy did not answer CONNECT", &error))?;
        let line = Secret::redact_all(head.lines().next().unwrap_or_default());
        let status = head.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5));
        let answer = format!("{:?}", Untrusted(&line));
        match status.and_then(|status| status.parse().ok()) {
            Some(200..=299_u16) => Ok(socket),
            Some(401 | 407) => Err(failed("the proxy requires a valid login", &answer).broken()),
            Some(403) => {
                Err(failed("the proxy does not allow this host or port", &answer).broken())
            }
            _ => Err(failed("the proxy did not open a tunnel", &answer)),
        }
    }
}

/// Writes a request and reads the head of its response, byte by byte, because the server behind the
/// proxy may send first.
async fn exchange_heads(socket: &mut TcpStream, request: &str) -> std::io::Result<String> {
    socket.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == MAX_HEAD_BYTES {
            return Err(std::io::Error::other("the response is too long"));
        }
        head.push(socket.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Returns whether `host` would mean another machine to a proxy.
fn is_this_machine(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_) => is_in_domain(host, "localhost"),
    }
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    let [host, domain] = [host, domain].map(|name| name.trim_matches('.').to_ascii_lowercase());
    let subdomain = host.strip_suffix(&domain);
    subdomain.is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
}

/// Returns whether an entry of `NO_PROXY` applies to `server`. It is `*`, a network, or a domain or
/// IP address with an optional port.
fn covers(entry: &str, server: &BrokerUrl) -> bool {
    let entry = (entry.strip_suffix(&format!(":{}", server.port))).unwrap_or(entry);
    let (name, prefix) = entry.split_once('/').unwrap_or((entry, "128"));
    let network = name.trim_matches(['[', ']']).parse();
    let host = server.host.parse();
    let differing: u128 = match (network, host) {
        (Ok(IpAddr::V4(a)), Ok(IpAddr::V4(b))) => u128::from(a.to_bits() ^ b.to_bits()) << 96,
        (Ok(IpAddr::V6(a)), Ok(IpAddr::V6(b))) => a.to_bits() ^ b.to_bits(),
        (Err(_), Err(_)) if entry != "*" => {
            return is_in_domain(&server.host, name.trim_start_matches('*'));
        }
        _ => return entry == "*",
    };
    (prefix.parse()).is_ok_and(|prefix: u32| differing.leading_zeros() >= prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(url: &str, variables: &[(&str, &str)]) -> Result<Option<Proxy>, Disconnect> {
        let variable = |name: &str| {
            let found = variables.iter().find(|(other, _)| *other == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        Proxy::from_variables(&PROXY_URLS.parse(url).unwrap(), variable)
    }

    #[test]
    fn scheme_selects_the_variable() {
        let variables = [
            ("HTTPS_PROXY", "http://secure:3128/"),
            ("https_proxy", ""),
            ("HTTP_PROXY", "upper"),
            ("http_proxy", "ann%40plant:p%2Fw@d@plain:8080"),
        ];
        let secure = select("https://example.org", &variables).unwrap().unwrap();
        assert_eq!(secure.url.to_string(), "http://secure:3128");
        assert!(secure.credentials().is_none());
        let plain = select("http://example.org", &variables).unwrap().unwrap();
        assert_eq!(plain.url.to_string(), "http://plain:8080");
        let credentials = plain.credentials().unwrap();
        assert_eq!(credentials.expose(), BASE64.encode(b"ann@plant:p/w@d"));
        assert!(select("http://a.org", &variables[..1]).unwrap().is_none());
    }

    #[test]
    fn this_machine_and_the_entries_of_no_proxy_are_reached_directly() {
        for (host, no_proxy, is_direct) in [
            ("127.0.0.2", "", true),
            ("[::1]", "", true),
            ("0.0.0.0", "", true),
            ("LocalHost", "", true),
            ("db.localhost", "", true),
            ("example.org", "", false),
            ("example.org", "*", true),
            ("10.0.0.1", "*", true),
            ("example.org", "a.test, .Example.org", true),
            ("db.example.org", "example.org", true),
            ("db.example.org", "*.example.org", true),
            ("badexample.org", "example.org", false),
            ("example.org:8086", "example.org:8086", true),
            ("example.org:8086", "example.org:80", false),
            ("10.1.2.3", "10.0.0.0/8", true),
            ("11.1.2.3", "10.0.0.0/8", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.2,2.3", false),
            ("[fd00::7]", "fd00::/8", true),
            ("[fd00::7]", "[fd00::7]:443", true),
            ("[fd00::7]", "0.0.0.0/0", false),
        ] {
            let variables = [("HTTPS_PROXY", "proxy:3128"), ("NO_PROXY", no_proxy)];
            let proxy = select(&format!("https://{host}"), &variables).unwrap();
            assert_eq!(proxy.is_none(), is_direct, "{host} with {no_proxy:?}");
        }
    }

    #[test]
    fn invalid_variable_is_named_but_not_shown_or_bypassed() {
        for value in ["socks5://ann:Secret1@proxy", "http://ann:Secret1@proxy:x"] {
            let error = select("https://example.org", &[("HTTPS_PROXY", value)]).unwrap_err();
            let text = error.to_string();
            assert!(text.contains("HTTPS_PROXY") && !text.contains("Secret1"));
        }
    }
}
