//! Validates broker URLs and the PEM files that a configuration names.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use weida_engine::config::{
    BrokerConfig, ClientAuth, ClientTlsConfig, Diagnostics, Location, Section, ServerTlsConfig,
    files,
};
use weida_engine::report;

use crate::certificate::{not_after, not_before};
use crate::pin::Pin;
use crate::tls::{certified_key, client_verifier, parse_pem, revocation_list_expiry};
use crate::{BrokerUrl, Proxy, TlsError, UrlError, UrlSyntax};

const DAY_SECONDS: u64 = 86_400;
/// A certificate that expires sooner than this causes a warning.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * DAY_SECONDS);

/// Checks the URLs, the `tls` table and the proxy of a broker, and returns the valid URLs.
///
/// `has_password` is whether the login sends a password or token. `section` is the broker's table.
pub fn broker(
    syntax: &UrlSyntax,
    config: &BrokerConfig,
    has_password: bool,
    section: &Section,
    out: &mut Diagnostics,
) -> Vec<BrokerUrl> {
    let urls = urls(syntax, &config.url, section, out);
    let (plain, secure) = if urls.first().is_some_and(|url| url.websocket.is_some()) {
        ("ws", "wss")
    } else {
        (syntax.plain_scheme, syntax.tls_scheme)
    };
    if let Some(tls) = &config.tls {
        if urls.first().is_some_and(|url| !url.tls) {
            report!(out, error "E044" at section.key("tls"),
                "`tls` is set, but a {plain}:// URL does not use TLS";
                help: "start the URL with {secure}:// and use the TLS port, or remove `tls`");
        }
        client_tls(tls, &section.section("tls"), out);
    }
    let is_proxy_remote = proxy(
        config.proxy.as_deref(),
        config.proxy_password.is_some(),
        section,
        out,
    )
    .is_some_and(|url| !url.is_loopback());
    let exposed = (urls.iter()).find(|url| !url.tls && (is_proxy_remote || !url.is_loopback()));
    if has_password
        && !config.allow_plaintext_password
        && let Some(url) = exposed
    {
        report!(out, error "E023" at section.value("url"),
            "the password would be sent to {} in clear text", url.host;
            help: "start the URL with {secure}:// and use the TLS port, or add \
                   `allow_plaintext_password = true`");
    }
    urls
}

/// Checks `proxy` and `proxy_password`, and returns the address of a valid proxy.
pub fn proxy(
    text: Option<&str>,
    has_password: bool,
    section: &Section,
    out: &mut Diagnostics,
) -> Option<BrokerUrl> {
    let Some(text) = text else {
        section.reject(&["proxy_password"], "a connection without `proxy`", out);
        return None;
    };
    let key = section.key("proxy").without_excerpt();
    let proxy = Proxy::parse(text).inspect_err(|error| {
        report!(out, error "E044" at &key, "invalid `proxy`: {error}";
            help: "write http://HOST:PORT or http://USER@HOST:PORT");
    });
    let proxy = proxy.ok()?;
    if proxy.password.is_some() {
        report!(out, error "E012" at key, "`proxy` contains a password";
            help: "write http://USER@HOST:PORT, and set `proxy_password_env` or \
                   `proxy_password_file`");
    } else if proxy.user.is_none() && has_password {
        report!(out, error "E009" at key, "a proxy password is set, but `proxy` has no user";
            help: "write http://USER@HOST:PORT");
    }
    Some(proxy.url)
}

/// Checks the `url` key of `section`, and returns the valid URLs.
fn urls(
    syntax: &UrlSyntax,
    texts: &[String],
    section: &Section,
    out: &mut Diagnostics,
) -> Vec<BrokerUrl> {
    let plain = syntax.plain_scheme;
    let secure = syntax.tls_scheme;
    if texts.is_empty() {
        let help = format!("set the broker's address, such as `url = \"{plain}://localhost\"`");
        out.error("E044", section.value("url"), "`url` has no address", help);
    }
    let mut urls: Vec<BrokerUrl> = Vec::new();
    let path = if syntax.has_path { "/VHOST" } else { "" };
    let websocket = syntax
        .websocket
        .map_or("", |_| ", or use ws:// or wss:// for WebSocket");
    // A URL may contain a password, so the diagnostic must not quote the line.
    let key = section.key("url").without_excerpt();
    for text in texts {
        match syntax.parse(text) {
            Ok(url) => urls.push(url),
            Err(error @ UrlError::Login) => report!(out, error "E044" at &key,
                "invalid `url`: {error}";
                help: "remove the login from the URL, and set `username` and `password_env` or \
                       `password_file`"),
            Err(error) => report!(out, error "E044" at &key, "invalid `url`: {error}";
                help: "write {plain}://HOST:PORT{path} or {secure}://HOST:PORT{path}{websocket}"),
        }
    }
    if urls.iter().any(|url| url.tls != urls[0].tls) {
        let help = format!("start all URLs with {secure}://, or all with {plain}://");
        let message = "`url` mixes addresses with and without TLS";
        out.error("E044", section.value("url"), message, help);
    }
    urls
}

/// Checks the files of a client. `section` is the `tls` table.
pub fn client_tls(config: &ClientTlsConfig, section: &Section, out: &mut Diagnostics) {
    match &config.ca_file {
        Some(path) if config.pin.is_empty() => {
            drop(certificates(path, section.value("ca_file"), out))
        }
        Some(_) => report!(out, warning "W015" at section.key("ca_file"),
            "`ca_file` has no effect, because `pin` alone decides which broker is trusted";
            help: "remove `ca_file`"),
        None => {}
    }
    if section.has("pin") && config.pin.is_empty() {
        report!(out, error "E044" at section.value("pin"), "`pin` is empty";
            help: "add a pin, or remove `pin` to trust the CAs");
    }
    for error in config.pin.iter().filter_map(|pin| pin.parse::<Pin>().err()) {
        report!(out, error "E044" at section.value("pin"), "invalid `pin`: {error}";
            help: "write \"sha256:HEX\" or \"sha256//BASE64\", and several pins as a list");
    }
    let mut missing = |present: &str, absent: &str, content: &str| {
        report!(out, error "E009" at section.key(present), "`{present}` is set without `{absent}`";
            help: "set `{absent}` to the PEM file with the {content}");
    };
    match (&config.cert_file, &config.key_file) {
        (Some(chain), Some(key)) => check_identity(chain, key, section, out),
        (Some(_), None) => missing("cert_file", "key_file", "private key"),
        (None, Some(_)) => missing("key_file", "cert_file", "certificate chain"),
        (None, None) => {}
    }
    if let Some(name) = config.server_name.as_deref()
        && ServerName::try_from(name).is_err()
    {
        let message = format!("{name:?} is not a host name or an IP address");
        let help = "set `server_name` to a name in the broker's certificate, without a port";
        out.error("E044", section.value("server_name"), message, help);
    }
}

/// Checks the files of a server. `section` is the `tls` table.
pub fn server_tls(config: &ServerTlsConfig, section: &Section, out: &mut Diagnostics) {
    const ADD_CA: &str = "set `client_ca_file` to the PEM file of the CA that signs client \
                          certificates";
    let verifies_clients = config.client_auth() != ClientAuth::None;
    let mut is_readable = true;
    if let Some(path) = &config.client_ca_file {
        is_readable &= certificates(path, section.value("client_ca_file"), out).is_some();
        if !verifies_clients {
            let message = "`client_ca_file` has no effect with `client_auth = \"none\"`";
            let help = "remove `client_auth` to accept client certificates";
            out.warning("W015", section.key("client_ca_file"), message, help);
        }
    } else if verifies_clients {
        let message = "client certificates cannot be verified without `client_ca_file`";
        out.error("E028", section.value("client_auth"), message, ADD_CA);
    }
    if let Some(path) = &config.client_crl_file {
        let location = section.value("client_crl_file");
        if config.client_ca_file.is_none() {
            let message = "`client_crl_file` has no effect without `client_ca_file`";
            out.error("E028", &location, message, ADD_CA);
        }
        if let Some(expiry) = revocation_list_expiry(path)
            && expiry <= SystemTime::now()
        {
            let date = humantime::format_rfc3339_seconds(expiry).to_string();
            report!(out, warning "W011" at &location,
                "a revocation list in {} expired on {date:.10}", path.display();
                help: "have the CA write a new list, with `openssl ca -gencrl`");
        }
        let lists: Option<Vec<CertificateRevocationListDer<'_>>> =
            pem(path, "revocation list", "X509 CRL", location, out);
        is_readable &= lists.is_some();
    }
    if is_readable {
        check_verifier(config, section, out);
    }
    check_identity(&config.cert_file, &config.key_file, section, out);
}

/// Builds the verifier of client certificates, as the listener does.
fn check_verifier(config: &ServerTlsConfig, section: &Section, out: &mut Diagnostics) {
    let Err(error) = client_verifier(config) else {
        return;
    };
    let (key, help) = if let TlsError::RevocationList { path, problem } = &error {
        ("client_crl_file", problem.remedy(path))
    } else {
        let help = "keep only valid CA certificates in the file";
        ("client_ca_file", help.to_owned())
    };
    out.unavailable("E025", section.value(key), error.to_string(), help);
}

fn check_identity(chain: &Path, key: &Path, section: &Section, out: &mut Diagnostics) {
    let key_location = section.value("key_file");
    files::check_private(key, &key_location, out);
    key_pair(chain, section.value("cert_file"), key, key_location, out);
}

/// Checks that a file has PEM certificates and warns about the dates of the first one. Returns
/// them unless the file is unreadable or malformed.
pub fn certificates(
    path: &Path,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Vec<CertificateDer<'static>>> {
    const RENEW: &str = "replace the file with a newly issued certificate";
    let chain: Vec<CertificateDer<'_>> =
        pem(path, "certificate", "CERTIFICATE", location.clone(), out)?;
    let path = path.display();
    let Some(expiry) = not_after(chain.first()?) else {
        let message = format!("the first certificate in {path} is malformed");
        out.unavailable("E025", location, message, RENEW);
        return None;
    };
    let now = SystemTime::now();
    let format = |time| humantime::format_rfc3339_seconds(time).to_string();
    if let Some(start) = not_before(chain.first()?).filter(|start| *start > now) {
        report!(out, warning "W011" at location,
            "the certificate in {path} is not valid before {}, and the system clock shows {}",
            format(start), format(now.max(SystemTime::UNIX_EPOCH));
            help: "check the system clock");
        return Some(chain);
    }
    let date = format(expiry);
    match expiry.duration_since(now) {
        Err(_) => report!(out, warning "W011" at location,
            "the certificate in {path} expired on {date:.10}"; help: "{RENEW}"),
        Ok(left) if left < EXPIRY_WARNING => {
            let days = left.as_secs() / DAY_SECONDS;
            let message = format!("the certificate in {path} expires on {date:.10} ({days} days)");
            out.warning("W011", location, message, RENEW);
        }
        Ok(_) => {}
    }
    Some(chain)
}

/// Checks a certificate chain, and that `key` is its private key. Does not check permissions.
pub fn key_pair(
    chain: &Path,
    chain_location: Location,
    key: &Path,
    key_location: Location,
    out: &mut Diagnostics,
) {
    let certificates = certificates(chain, chain_location.clone(), out);
    let keys: Option<Vec<PrivateKeyDer<'_>>> =
        pem(key, "private key", "PRIVATE KEY", key_location.clone(), out);
    let (Some(certificates), Some(mut keys)) = (certificates, keys) else {
        return;
    };
    let chain = chain.display();
    let key = key.display();
    match certified_key(certificates, keys.swap_remove(0)) {
        Ok(_) => {}
        Err(error @ TlsError::ChainOrder(_)) => report!(out, unavailable "E026" at chain_location,
            "cannot use {chain}: {error}";
            help: "move that certificate to the start of the file, followed by its issuers"),
        Err(TlsError::Rustls(rustls::Error::InconsistentKeys(_))) => {
            report!(out, unavailable "E026"
            at key_location,
            "{key} is not the private key of the certificate in {chain}";
            help: "set `key_file` to the key that the certificate was issued for")
        }
        Err(error) => report!(out, unavailable "E025" at key_location,
            "cannot use the key in {key}: {error}";
            help: "use an ECDSA (P-256, P-384 or P-521), Ed25519 or RSA (2048 to 8192 bits) key"),
    }
}

/// Reads the sections of type `T`, which start with `-----BEGIN {label}-----`.
fn pem<T: PemObject>(
    path: &Path,
    expected: &'static str,
    label: &str,
    location: Location,
    out: &mut Diagnostics,
) -> Option<Vec<T>> {
    let bytes = files::read_if_available(path, &location, out)?;
    let report = |error: &TlsError| {
        let help = if matches!(error, TlsError::EncryptedKey(_)) {
            let path = path.display();
            format!("decrypt it with `openssl pkey -in {path} -out plain.key`, and use that file")
        } else {
            format!("use a complete, unencrypted PEM file with `-----BEGIN {label}-----`")
        };
        out.unavailable("E025", location, error.to_string(), help);
    };
    parse_pem(&bytes, path, expected).inspect_err(report).ok()
}
