//! Validates the `[[listener]]` and `[[broker]]` tables of ZeroMQ sockets.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use weida_core::MAX_SOCKET_PATH_BYTES;
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::{ComponentError, InstanceCaps};
use weida_engine::config::{
    AuthMethod, Bind, BrokerConfig, Diagnostics, ListenerConfig, Section, files,
};
use weida_engine::report;
use zeroize::Zeroizing;

use super::Options;
use crate::endpoint::{Endpoint, EndpointRole};
use crate::zmtp::SocketType;
use crate::{CurveKey, z85};

const KEY_HELP: &str = "use 40 characters of Z85, as `curve_keypair` of libzmq prints them";
const WITH_CURVE: &str = "a socket with `curve`";
const WITHOUT_PLAIN: &str = "without `plain = true`";

/// The longest user name or password of PLAIN.
pub(crate) const MAX_PLAIN_BYTES: usize = 255;

/// Reads `curve.allowed_keys_file` again, which may be newer than the configuration.
pub(crate) fn current_allowed_keys(
    options: &Options,
) -> Result<Option<BTreeSet<CurveKey>>, ComponentError> {
    let curve = options.curve.as_ref();
    let Some(path) = curve.and_then(|curve| curve.allowed_keys_file.as_deref()) else {
        return Ok(None);
    };
    let section = &Section::default();
    let out = &mut Diagnostics::default();
    let keys = TableChecker { section, out }.read_allowed_keys(path);
    // A listener that has started without the file must not prevent other changes.
    let had_keys = options.allowed_keys.iter().any(|keys| !keys.is_empty());
    match out.entries().first() {
        Some(problem) if had_keys => Err(ComponentError::new(&problem.message)),
        Some(_) | None => Ok(Some(keys.unwrap_or_default())),
    }
}

fn describe_invalid(endpoint: &str, action: &str) -> String {
    match endpoint.split_once("://") {
        Some(("tcp" | "ipc", _)) | None => {
            format!("{endpoint:?} is not a ZeroMQ endpoint to {action}")
        }
        Some((scheme, _)) => format!("unsupported URL scheme `{scheme}://`"),
    }
}

/// Checks the keys of one table.
pub(crate) struct TableChecker<'a> {
    pub(crate) section: &'a Section,
    pub(crate) out: &'a mut Diagnostics,
}

impl TableChecker<'_> {
    /// Checks a listener, and fills in its endpoints and allowed keys.
    pub(crate) fn check_listener(
        mut self,
        common: &ListenerConfig,
        options: &mut Options,
    ) -> InstanceCaps {
        let subject = "a ZeroMQ listener";
        self.reject(&["zmq.bind", "zmq.routing_id"], subject);
        self.reject(&["curve.server_key"], subject);
        if common.bind.is_empty() {
            report!(self.out, error "E020" at self.section.value("bind"), "`bind` has no address";
                help: "write `bind = \"tcp://127.0.0.1:5555\"`");
        }
        options.bind_endpoints = self.bind_endpoints(&common.bind, "bind");
        options.connect_endpoints = self.connect_endpoints(&options.zmq.connect, "zmq.connect");
        self.check_encryption(options);

        let addresses = options.bind_endpoints.iter().map(|(_, bind)| bind.clone());
        let mut caps = InstanceCaps::default();
        caps.addresses.extend(addresses);
        let is_exposed = caps.addresses.iter().any(|bind| !bind.is_local());
        let principal = if let Some(curve) = &options.curve {
            self.reject(&["auth", "allow_plaintext_password"], WITH_CURVE);
            if let Some(path) = &curve.allowed_keys_file {
                // Without a usable file, no key is allowed.
                options.allowed_keys = Some(self.read_allowed_keys(path).unwrap_or_default());
                caps.files.push(path.to_path_buf());
            }
            PrincipalKind::CurveKey
        } else if options.plain || common.auth.iter().any(AuthMethod::uses_password) {
            if let Some(index) = common
                .auth
                .iter()
                .position(|method| !method.uses_password())
            {
                report!(self.out, error "E045" at self.section.item("auth", index),
                    "a ZeroMQ socket that checks passwords cannot also use this method";
                    help: "keep only \"password\", \"jwt\" and \"http\" in `auth`");
            }
            options.plain = true;
            // With `auth`, the configuration loader reports this as for any other listener.
            if is_exposed && !common.allow_plaintext_password && common.auth.is_empty() {
                report!(self.out, error "E023" at self.section.value("plain"),
                    "peers would send their passwords over the network in clear text";
                    help: "use `curve`, bind to 127.0.0.1, or add \
                           `allow_plaintext_password = true`");
            }
            PrincipalKind::User
        } else {
            self.check_anonymous(&common.auth, is_exposed && !options.zmq.allow_insecure);
            self.warn_unused("allow_plaintext_password", WITHOUT_PLAIN);
            PrincipalKind::Anonymous
        };
        if principal != PrincipalKind::Anonymous {
            self.warn_unused("zmq.allow_insecure", "with `curve` or `plain`");
        }
        caps.principals.push(principal);
        caps
    }

    /// Without CURVE or PLAIN, all peers are anonymous. The configuration must opt in to this, and
    /// opt in separately for a non-loopback address.
    fn check_anonymous(&mut self, auth: &[AuthMethod], is_exposed: bool) {
        const HELP: &str =
            "write `auth = [\"password\"]` or `[\"anonymous\"]`, or remove `auth` and set `curve`";
        let needs_authentication = |method: &AuthMethod| *method != AuthMethod::Anonymous;
        if let Some(index) = auth.iter().position(needs_authentication) {
            report!(self.out, error "E045" at self.section.item("auth", index),
                "a ZeroMQ socket does not offer this `auth` method"; help: "{HELP}");
        } else if auth.is_empty() {
            report!(self.out, error "E022" at self.section.value("auth"),
                "the listener has no authentication method"; help: "{HELP}");
        } else if is_exposed {
            report!(self.out, error "E047" at self.section.value("bind"),
                "other machines could connect without authentication or encryption";
                help: "use `curve`, bind to 127.0.0.1, or add `zmq = {{ allow_insecure = true }}`");
        }
    }

    /// Checks a broker, and fills in its endpoints.
    pub(crate) fn check_broker(mut self, common: &BrokerConfig, options: &mut Options) {
        let subject = "a ZeroMQ broker";
        self.reject(&["zmq.connect", "zmq.allow_insecure"], subject);
        self.reject(&["curve.allowed_keys_file"], subject);
        self.reject(&["proxy", "proxy_password"], subject);
        if options.pattern.socket_type() != SocketType::Dealer {
            self.reject(&["zmq.routing_id"], &describe_socket(options));
        }
        if let Some(id) = &options.zmq.routing_id
            && (id.is_empty() || id.len() > 255 || id.starts_with('\0'))
        {
            report!(self.out, error "E011" at self.section.value("zmq.routing_id"),
                "invalid `routing_id`";
                help: "use 1 to 255 bytes that do not start with a zero byte");
        }
        if common.url.is_empty() {
            report!(self.out, error "E044" at self.section.value("url"), "`url` has no address";
                help: "write `url = \"tcp://127.0.0.1:5555\"`");
        }
        options.connect_endpoints = self.connect_endpoints(&common.url, "url");
        options.bind_endpoints = self.bind_endpoints(&options.zmq.bind, "zmq.bind");
        self.check_encryption(options);

        if let Some(curve) = &options.curve {
            self.require("curve.server_key", "the public key of the server");
            let server_key = curve.server_key.as_ref();
            if let Some(text) = server_key.filter(|text| parse_key(text).is_none()) {
                report!(self.out, error "E046" at self.section.value("curve.server_key"),
                    "{text:?} is not a CURVE key"; help: "{KEY_HELP}");
            }
        }
        if !options.plain {
            self.reject(&["username", "password"], "a socket without `plain = true`");
            self.warn_unused("allow_plaintext_password", WITHOUT_PLAIN);
        } else if options.curve.is_none() {
            self.check_plain_login(common, &options.connect_endpoints);
        }
    }

    fn check_plain_login(&mut self, common: &BrokerConfig, endpoints: &[String]) {
        self.require("username", "the user name for the PLAIN login");
        if !self.section.has("password") {
            self.require("password_file", "a file with the password");
        }
        let is_exposed = endpoints.iter().any(|endpoint| !is_loopback(endpoint));
        if is_exposed && !common.allow_plaintext_password {
            report!(self.out, error "E023" at self.section.value("url"),
                "the password would be sent over the network in clear text";
                help: "use `curve`, or add `allow_plaintext_password = true` to this broker");
        }
        let password = common.password.as_ref().map(|secret| secret.expose());
        let mut login = [common.username.as_deref(), password].into_iter().flatten();
        if login.any(|text| text.len() > MAX_PLAIN_BYTES) {
            report!(self.out, error "E011" at self.section.value("username"),
                "the user name or password is too long for PLAIN";
                help: "use at most 255 bytes for each");
        }
    }

    /// Checks `tls`, and the CURVE keys that both listeners and brokers have.
    fn check_encryption(&mut self, options: &Options) {
        if self.section.has("tls") {
            report!(self.out, error "E045" at self.section.key("tls"), "ZeroMQ does not use TLS";
                help: "remove `tls`, and set `curve` to encrypt the connections");
        }
        let Some(curve) = &options.curve else { return };
        if options.plain {
            self.reject(&["plain"], WITH_CURVE);
        }
        if !self.section.has("curve.secret_key") {
            let content = "a file with the gateway's secret key";
            self.require("curve.secret_key_file", content);
        }
        let secret = curve.secret_key.as_ref();
        if secret.is_some_and(|secret| parse_key(secret.expose()).is_none()) {
            let location = self.section.key("curve.secret_key").without_excerpt();
            // The component cannot be built with it.
            report!(self.out, unavailable "E046" at location,
                "the secret key is not a CURVE key"; help: "{KEY_HELP}");
        }
    }

    fn read_allowed_keys(&mut self, path: &Path) -> Option<BTreeSet<CurveKey>> {
        let location = self.section.value("curve.allowed_keys_file");
        let bytes = files::read_if_available(path, &location, self.out)?;
        let mut keys = BTreeSet::new();
        // A line with invalid bytes is a comment, or is reported as no key.
        let (text, _) = files::text_file::decode_lossy(&bytes);
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            // `#` is also a character of Z85, so a comment needs the space.
            if line.is_empty() || line == "#" || line.starts_with("# ") {
                continue;
            }
            let Some(key) = parse_key(line) else {
                report!(self.out, unavailable "E046" at location,
                    "line {number} of {} is not a CURVE key", path.display(); help: "{KEY_HELP}");
                return None;
            };
            keys.insert(CurveKey(*key));
        }
        Some(keys)
    }

    fn bind_endpoints(&mut self, texts: &[String], key: &str) -> Vec<(String, Bind)> {
        let mut endpoints = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            match parse_bind(text, self.section) {
                Some(endpoint) => endpoints.push(endpoint),
                None => report!(self.out, error "E020" at self.section.item(key, index),
                    "{}", describe_invalid(text, "bind");
                    help: "write `tcp://127.0.0.1:PORT` for this machine only, `tcp://*:PORT` for \
                           all interfaces, or `ipc://PATH` with a short path"),
            }
        }
        endpoints
    }

    fn connect_endpoints(&mut self, texts: &[String], key: &str) -> Vec<String> {
        let mut endpoints = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            match parse_connect(text, self.section) {
                Some(endpoint) => endpoints.push(endpoint),
                None => report!(self.out, error "E044" at self.section.item(key, index),
                    "{}", describe_invalid(text, "connect to");
                    help: "write `tcp://HOST:PORT`, or `ipc://PATH` with a short path"),
            }
        }
        endpoints
    }

    fn reject(&mut self, keys: &[&str], subject: &str) {
        self.section.reject(keys, subject, self.out);
    }

    fn require(&mut self, key: &str, content: &str) {
        if !self.section.has(key) {
            report!(self.out, error "E009" at self.section.key(key), "`{key}` is missing";
                help: "set `{key}` to {content}");
        }
    }

    /// Warns about `key` if it is set.
    fn warn_unused(&mut self, key: &str, condition: &str) {
        if self.section.has(key) {
            report!(self.out, warning "W015" at self.section.key(key),
                "`{key}` has no effect {condition}"; help: "remove `{key}`");
        }
    }
}

/// Returns a description of the socket for use in a diagnostic.
pub(crate) fn describe_socket(options: &Options) -> String {
    format!("a `{}` socket", options.pattern.as_str())
}

pub(crate) fn parse_key(text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let bytes = Zeroizing::new(z85::decode(text.trim()).ok()?);
    Some(Zeroizing::new(bytes.as_slice().try_into().ok()?))
}

/// Parses an endpoint to bind. Host names other than `localhost` are rejected, so that DNS cannot
/// affect which interfaces are exposed.
fn parse_bind(text: &str, section: &Section) -> Option<(String, Bind)> {
    if let Some(path) = text.strip_prefix("ipc://") {
        let path = resolve_ipc(path, section)?;
        return Some((format!("ipc://{path}"), Bind::Unix(path.into())));
    }
    let (host, port) = text.strip_prefix("tcp://")?.rsplit_once(':')?;
    let port: u16 = if port == "*" { 0 } else { port.parse().ok()? };
    let address = match host {
        "*" => (Ipv4Addr::UNSPECIFIED, port).into(),
        "localhost" => (Ipv4Addr::LOCALHOST, port).into(),
        _ => format!("{host}:{port}").parse().ok()?,
    };
    let endpoint = match host {
        "*" => format!("tcp://*:{port}"),
        _ => format!("tcp://{address}"),
    };
    Some((endpoint, Bind::Ip(address)))
}

/// Resolves the path of a Unix socket. An abstract name (`@NAME`) stays as it is.
fn resolve_ipc(path: &str, section: &Section) -> Option<String> {
    let resolved = match path {
        "" | "*" => return None,
        _ if path.starts_with('@') => path.to_owned(),
        _ => section.resolve_path(path).to_str()?.to_owned(),
    };
    (resolved.len() <= MAX_SOCKET_PATH_BYTES).then_some(resolved)
}

fn parse_connect(text: &str, section: &Section) -> Option<String> {
    let endpoint = match text.strip_prefix("ipc://") {
        Some(path) => format!("ipc://{}", resolve_ipc(path, section)?),
        None => text.to_owned(),
    };
    let parsed = Endpoint::parse(&endpoint, EndpointRole::Connect);
    matches!(parsed, Ok(Endpoint::Tcp(_) | Endpoint::Ipc(_))).then_some(endpoint)
}

/// Returns the host and port that a `tcp://[SOURCE;]HOST:PORT` endpoint connects to.
pub(crate) fn tcp_target(endpoint: &str) -> Option<(&str, u16)> {
    let target = endpoint.strip_prefix("tcp://")?.rsplit(';').next()?;
    let (host, port) = target.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

fn is_loopback(endpoint: &str) -> bool {
    let is_local = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    endpoint.starts_with("ipc://")
        || tcp_target(endpoint).is_some_and(|(host, _)| host == "localhost" || is_local(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_endpoint_must_be_an_ip_address() {
        let parse = |text: &str| parse_bind(&format!("tcp://{text}"), &Section::default());
        for (text, endpoint, address) in [
            ("*:5555", "tcp://*:5555", "0.0.0.0:5555"),
            ("localhost:*", "tcp://127.0.0.1:0", "127.0.0.1:0"),
            ("[::1]:7", "tcp://[::1]:7", "[::1]:7"),
        ] {
            assert_eq!(
                parse(text),
                Some((endpoint.into(), address.parse().unwrap()))
            );
        }
        for invalid in ["host:1", "127.0.0.1", ":1", "127.0.0.1:70000", "::1:7x"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn loopback_check_uses_the_target_address() {
        for local in ["ipc:///run/x", "tcp://localhost:1", "tcp://[::1]:1"] {
            assert!(is_loopback(local), "{local}");
        }
        for remote in [
            "tcp://feed:1",
            "tcp://10.0.0.1:1",
            "tcp://127.0.0.1:0;feed:1",
        ] {
            assert!(!is_loopback(remote), "{remote}");
        }
    }

    #[test]
    fn curve_key_has_32_bytes() {
        let text = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";
        assert!(parse_key(text).is_some());
        assert!(parse_key(&text[..35]).is_none() && parse_key("").is_none());
    }
}
