//! Broker URLs as typed on the command line: `SCHEME://[USER[:PASSWORD]@]HOST[:PORT][/PATH]`.

use std::fmt;
use std::net::SocketAddr;

use weida_engine::adapter::AnyAdapter;
use weida_engine::adapter::setup::{BrokerSetup, UrlScheme};
use weida_engine::config::mask_urls;
use weida_net::{BrokerUrl, UrlParts, UrlSyntax, split_url};
use zeroize::Zeroizing;

/// A URL from the command line, without its login, and the protocol that its scheme selects. It
/// displays without the parts that may be secret.
#[derive(Debug, Clone)]
pub(in crate::cli) struct UrlArgument {
    /// The value of the `protocol` key.
    pub(in crate::cli) protocol: &'static str,
    pub(in crate::cli) setup: &'static BrokerSetup,
    pub(in crate::cli) scheme: UrlScheme,
    /// The host and the port.
    pub(in crate::cli) server: BrokerUrl,
    /// Empty, or the path with its leading slash, and the query of a destination.
    path: String,
}

/// The login in a URL, percent-decoded.
#[derive(Default)]
pub(in crate::cli) struct Login {
    pub(in crate::cli) user: Option<String>,
    pub(in crate::cli) password: Option<Zeroizing<String>>,
}

/// An invalid broker URL. The messages never include its login.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::cli) enum UrlError {
    #[error("invalid broker URL: expected {}", url_forms())]
    Form,
    #[error("unsupported URL scheme: expected {}", url_forms())]
    Scheme,
    #[error("this protocol has no default port: use `{0}`")]
    NoPort(&'static str),
    #[error("the port must be a number from 1 to 65535")]
    Port,
    #[error("the gateway does not read from an {0}; only `bridge --to` takes this URL")]
    DestinationOnly(&'static str),
    #[error("the user name before `@` is empty")]
    EmptyUser,
    #[error("the URL of a {0} takes no login")]
    NoLogin(&'static str),
    #[error(
        "this scheme selects a {0}, but the port is the default of another protocol: use `{1}`"
    )]
    OtherProtocolPort(&'static str, String),
}

impl UrlArgument {
    /// Parses the URL of a broker that routes can read from.
    pub(in crate::cli) fn parse(text: &str) -> Result<(Self, Login), UrlError> {
        let (url, login) = Self::parse_destination(text)?;
        if url.setup.is_destination_only() {
            Err(UrlError::DestinationOnly(url.setup.product))
        } else {
            Ok((url, login))
        }
    }

    pub(in crate::cli) fn parse_destination(text: &str) -> Result<(Self, Login), UrlError> {
        let text = text.trim();
        let name = UrlParts::new(text).scheme.ok_or(UrlError::Form)?;
        let find = |adapter: AnyAdapter| {
            let setup = adapter.setup?;
            let scheme = setup.schemes.iter().find(|scheme| scheme.name == name)?;
            Some((adapter.protocol, setup, *scheme))
        };
        let found = crate::registry::adapters().into_iter().find_map(find);
        let (protocol, setup, scheme) = found.ok_or(UrlError::Scheme)?;
        // A destination without a port is on this machine. Its adapter validates the address.
        if setup.is_destination_only() && scheme.port.is_none() {
            let (_, path) = text.split_once("://").ok_or(UrlError::Form)?;
            let url = Self {
                protocol,
                setup,
                scheme,
                server: BrokerUrl::local(scheme.written, ""),
                path: path.to_owned(),
            };
            return Ok((url, Login::default()));
        }
        // The path and query of a destination may contain `@`. Its adapter validates them.
        let (text, resource) = if setup.is_destination_only() {
            split_url(text)
        } else {
            (text, "")
        };
        let mut parts = UrlParts::new(text);
        let (user, password) = parts.take_login();
        let password = password.map(Zeroizing::new);
        let login = match user.as_deref() {
            Some(_) if !setup.has_login => return Err(UrlError::NoLogin(setup.product)),
            Some("") => return Err(UrlError::EmptyUser),
            _ => Login { user, password },
        };
        let authority = parts.authority;
        let path = if parts.path == "/" { "" } else { parts.path };
        let server = syntax(scheme).parse_authority(authority, scheme.tls);
        let has_port = authority.contains(':') && !authority.ends_with(']');
        let server = server.map_err(|error| match error {
            weida_net::UrlError::Port if has_port => UrlError::Port,
            weida_net::UrlError::Port => UrlError::NoPort(setup.example),
            _ => UrlError::Form,
        })?;
        let port = server.port;
        let is_plain = |symbol: char| symbol.is_ascii_alphanumeric() || ".-_:[]%/".contains(symbol);
        let rest = [authority, path, parts.query].concat();
        if !rest.chars().all(is_plain) || !(path.is_empty() || setup.has_path) {
            return Err(UrlError::Form);
        }
        let url = Self {
            protocol,
            setup,
            scheme,
            server,
            path: [path, resource].concat(),
        };
        // Many clients write `tcp://` or `tls://` for any protocol.
        let adapters = crate::registry::adapters();
        let setups = adapters.iter().filter_map(|adapter| adapter.setup);
        let setups = setups.filter(|setup| !setup.is_destination_only());
        let mut schemes = setups.flat_map(|setup| setup.schemes);
        match schemes.find(|other| other.port == Some(port) && other.name == other.written) {
            Some(&other)
                if scheme.port.is_none()
                    || (scheme.name == "tls" && other.tls && other != scheme) =>
            {
                let suggested = Self {
                    scheme: other,
                    ..url
                };
                Err(UrlError::OtherProtocolPort(
                    setup.product,
                    suggested.to_string(),
                ))
            }
            _ => Ok((url, login)),
        }
    }

    /// Returns the URL of the adapter's first scheme at this host. `port` replaces the default.
    pub(in crate::cli) fn at(adapter: &AnyAdapter, host: &str, port: Option<u16>) -> Option<Self> {
        let setup = adapter.setup?;
        let scheme = *setup.schemes.first()?;
        Some(Self {
            protocol: adapter.protocol,
            setup,
            scheme,
            server: BrokerUrl {
                scheme: scheme.written,
                host: host.into(),
                port: port.or(scheme.port)?,
                tls: scheme.tls,
                path: Box::default(),
                websocket: None,
                configured_host: None,
            },
            path: String::new(),
        })
    }

    /// Returns whether the host is `localhost` or a loopback address.
    pub(in crate::cli) fn is_local(&self) -> bool {
        self.server.is_loopback()
    }

    /// Returns whether the path or the query may be a secret, as in the URL of a webhook.
    pub(in crate::cli) fn may_have_secret(&self) -> bool {
        self.to_string() != self.written()
    }

    /// Returns whether both URLs refer to the same broker. Does not resolve host names.
    pub(in crate::cli) fn is_same(&self, other: &Self) -> bool {
        let is_localhost = |url: &Self| matches!(&*url.server.host, "localhost" | "127.0.0.1");
        (self.scheme, self.server.port, &self.path)
            == (other.scheme, other.server.port, &other.path)
            && (self.server.host == other.server.host || is_localhost(self) && is_localhost(other))
    }

    /// Returns the addresses that the host resolves to.
    pub(in crate::cli) fn addresses(&self) -> Vec<SocketAddr> {
        let resolved =
            std::net::ToSocketAddrs::to_socket_addrs(&(&*self.server.host, self.server.port));
        resolved.map(Iterator::collect).unwrap_or_default()
    }

    /// Returns the URL as it is written in a configuration.
    pub(in crate::cli) fn written(&self) -> String {
        let mut text = if self.server.host.contains(':') {
            format!("{}://[{}]", self.scheme.written, self.server.host)
        } else {
            format!("{}://{}", self.scheme.written, self.server.host)
        };
        if self.scheme.port.unwrap_or(0) != self.server.port {
            text += &format!(":{}", self.server.port);
        }
        text + &self.path
    }
}

impl fmt::Display for UrlArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&mask_urls(&self.written()))
    }
}

fn syntax(scheme: UrlScheme) -> UrlSyntax {
    // Zero is no valid port, so a scheme without a default requires one.
    let port = scheme.port.unwrap_or(0);
    UrlSyntax {
        plain_scheme: scheme.written,
        plain_port: port,
        tls_scheme: scheme.written,
        tls_port: port,
        has_path: false,
        websocket: None,
    }
}

/// Lists the accepted URLs, for help texts and errors.
pub(in crate::cli) fn url_forms() -> String {
    let describe = |setup: &BrokerSetup| {
        let secure = setup.schemes.iter().find(|scheme| scheme.tls);
        let secure = secure.map(|scheme| format!("; `{}://` for TLS", scheme.name));
        format!(
            "`{}` ({}{})",
            setup.example,
            setup.product,
            secure.unwrap_or_default()
        )
    };
    let adapters = crate::registry::adapters();
    let setups = adapters.iter().filter_map(|adapter| adapter.setup);
    let setups = setups.filter(|setup| !setup.is_destination_only());
    setups.map(describe).collect::<Vec<_>>().join(", ")
}

/// Shortens an invalid URL for display. A password can be anywhere before its last `@`.
pub(in crate::cli) fn without_login(text: &str) -> String {
    let masked = mask_urls(text);
    match text.chars().rev().position(|symbol| symbol == '@') {
        // Masking keeps the number of characters.
        Some(after) => {
            let rest = masked.chars().skip(text.chars().count() - after);
            format!("...@{}", String::from_iter(rest))
        }
        None => masked,
    }
}
