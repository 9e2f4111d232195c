//! Validates the `[[listener]]` and `[[broker]]` tables of sockets.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use weida_bridge::adapter::InstanceCaps;
use weida_bridge::auth::PrincipalKind;
use weida_bridge::config::{
    AuthMethod, Bind, BrokerConfig, Diagnostics, ListenerConfig, Section, files,
};
use weida_core::MAX_SOCKET_PATH_BYTES;
use zeroize::Zeroizing;

use super::config::{Curve, Options};
use crate::endpoint::{Endpoint, Role};
use crate::zmtp::SocketType;
use crate::{CurveKey, z85};

const KEY_HELP: &str = "use 40 characters of Z85, as `curve_keypair` of libzmq prints them";
const WITH_CURVE: &str = "a socket with `curve`";

/// Checks a listener, and fills in its endpoints and allowed keys.
pub(super) fn listener(
    common: &ListenerConfig,
    options: &mut Options,
    section: &Section,
    out: &mut Diagnostics,
) -> InstanceCaps {
    let other_keys = [
        "zmq.bind",
        "zmq.routing_id",
        "zmq.probe_router",
        "curve.server_key",
    ];
    section.reject(&other_keys, "a ZeroMQ listener", out);
    if options.pattern.socket_type() != SocketType::XPub {
        section.reject(&["zmq.refuse_hold_down"], &describe(options), out);
    }
    if common.bind.is_empty() {
        let help = "write `bind = \"tcp://127.0.0.1:5555\"`";
        out.error("E020", section.value("bind"), "`bind` has no address", help);
    }
    options.bind_endpoints = bind_endpoints(&common.bind, "bind", section, out);
    options.connect_endpoints =
        connect_endpoints(&options.zmq.connect, "zmq.connect", section, out);
    check_shared(options, section, out);

    let addresses = options.bind_endpoints.iter().map(|(_, bind)| bind.clone());
    let mut caps = InstanceCaps {
        addresses: addresses.collect(),
        ..InstanceCaps::default()
    };
    let is_exposed = caps.addresses.iter().any(|bind| !bind.is_local());
    let principal = if let Some(curve) = &options.curve {
        section.reject(&["auth", "allow_plaintext_password"], WITH_CURVE, out);
        if let Some(path) = &curve.allowed_keys_file {
            options.allowed_keys = read_allowed_keys(path, section, out);
            caps.files.push(path.to_path_buf());
        }
        PrincipalKind::CurveKey
    } else if options.plain {
        section.reject(&["auth"], "a socket with `plain`", out);
        if is_exposed && !common.allow_plaintext_password {
            let help = "use `curve`, bind to 127.0.0.1, or add `allow_plaintext_password = true`";
            let message = "peers would send their passwords over the network in clear text";
            out.error("E023", section.value("plain"), message, help);
        }
        PrincipalKind::User
    } else {
        check_anonymous(
            common,
            is_exposed && !options.zmq.allow_insecure,
            section,
            out,
        );
        warn_unused(
            section,
            "allow_plaintext_password",
            "without `plain = true`",
            out,
        );
        PrincipalKind::Anonymous
    };
    if principal != PrincipalKind::Anonymous {
        warn_unused(
            section,
            "zmq.allow_insecure",
            "with `curve` or `plain`",
            out,
        );
    }
    caps.principals.push(principal);
    caps
}

/// Without CURVE or PLAIN, all peers are anonymous. The configuration must opt in to this, and opt
/// in separately for a non-loopback address.
fn check_anonymous(
    common: &ListenerConfig,
    is_exposed: bool,
    section: &Section,
    out: &mut Diagnostics,
) {
    let help = "write `auth = [\"anonymous\"]`, or remove `auth` and set `curve` or `plain = true`";
    let mut methods = common.auth.iter();
    if let Some(index) = methods.position(|method| *method != AuthMethod::Anonymous) {
        let message = "`anonymous` is the only `auth` method of a ZeroMQ socket";
        out.error("E045", section.item("auth", index), message, help);
    } else if common.auth.is_empty() {
        let message = "the listener has no authentication method";
        out.error("E022", section.value("auth"), message, help);
    } else if is_exposed {
        let message = "other machines could connect without authentication or encryption";
        let help = "use `curve`, bind to 127.0.0.1, or add `zmq = { allow_insecure = true }`";
        out.error("E047", section.value("bind"), message, help);
    }
}

/// Checks a broker, and fills in its endpoints.
pub(super) fn broker(
    common: &BrokerConfig,
    options: &mut Options,
    section: &Section,
    out: &mut Diagnostics,
) {
    let other_keys = [
        "zmq.connect",
        "zmq.allow_insecure",
        "zmq.refuse_hold_down",
        "curve.allowed_keys_file",
    ];
    section.reject(&other_keys, "a ZeroMQ broker", out);
    if options.pattern.socket_type() != SocketType::Dealer {
        section.reject(
            &["zmq.routing_id", "zmq.probe_router"],
            &describe(options),
            out,
        );
    }
    if let Some(id) = &options.zmq.routing_id
        && (id.is_empty() || id.len() > 255 || id.starts_with('\0'))
    {
        let help = "use 1 to 255 bytes that do not start with a zero byte";
        out.error(
            "E011",
            section.value("zmq.routing_id"),
            "invalid `routing_id`",
            help,
        );
    }
    if common.url.is_empty() {
        let help = "write `url = \"tcp://127.0.0.1:5555\"`";
        out.error("E044", section.value("url"), "`url` has no address", help);
    }
    options.connect_endpoints = connect_endpoints(&common.url, "url", section, out);
    options.bind_endpoints = bind_endpoints(&options.zmq.bind, "zmq.bind", section, out);
    check_shared(options, section, out);

    if let Some(Curve { server_key, .. }) = &options.curve {
        require(
            section,
            "curve.server_key",
            "the public key of the other side",
            out,
        );
        if let Some(text) = server_key.as_ref().filter(|text| parse_key(text).is_none()) {
            let message = format!("{text:?} is not a CURVE key");
            out.error("E046", section.value("curve.server_key"), message, KEY_HELP);
        }
    }
    if !options.plain {
        section.reject(
            &["username", "password"],
            "a socket without `plain = true`",
            out,
        );
        warn_unused(
            section,
            "allow_plaintext_password",
            "without `plain = true`",
            out,
        );
    } else if options.curve.is_none() {
        check_plain_login(common, &options.connect_endpoints, section, out);
    }
}

fn check_plain_login(
    common: &BrokerConfig,
    endpoints: &[String],
    section: &Section,
    out: &mut Diagnostics,
) {
    require(
        section,
        "username",
        "the user name for the PLAIN login",
        out,
    );
    if !section.has("password") {
        require(section, "password_file", "a file with the password", out);
    }
    let is_exposed = endpoints.iter().any(|endpoint| !is_loopback(endpoint));
    if is_exposed && !common.allow_plaintext_password {
        let message = "the password would be sent over the network in clear text";
        let help = "use `curve`, or add `allow_plaintext_password = true` to this broker";
        out.error("E023", section.value("url"), message, help);
    }
    let password = common.password.as_ref().map(|secret| secret.expose());
    let mut login = [common.username.as_deref(), password].into_iter().flatten();
    if login.any(|text| text.len() > 255) {
        let message = "the user name or password is too long for PLAIN";
        out.error(
            "E011",
            section.value("username"),
            message,
            "use at most 255 bytes for each",
        );
    }
}

/// Checks the keys that listeners and brokers have in common.
fn check_shared(options: &Options, section: &Section, out: &mut Diagnostics) {
    if section.has("tls") {
        let help = "remove `tls`, and set `curve` to encrypt the connections";
        out.error("E045", section.key("tls"), "ZeroMQ does not use TLS", help);
    }
    let Some(curve) = &options.curve else { return };
    if options.plain {
        section.reject(&["plain"], WITH_CURVE, out);
    }
    if !section.has("curve.secret_key") {
        require(
            section,
            "curve.secret_key_file",
            "a file with the gateway's secret key",
            out,
        );
    }
    let secret = curve.secret_key.as_ref();
    if secret.is_some_and(|secret| parse_key(secret.expose()).is_none()) {
        let location = section.key("curve.secret_key").without_excerpt();
        out.error(
            "E046",
            location,
            "the secret key is not a CURVE key",
            KEY_HELP,
        );
    }
}

/// Names the socket for a diagnostic.
pub(super) fn describe(options: &Options) -> String {
    format!("a `{}` socket", options.pattern.as_str())
}

fn require(section: &Section, key: &str, content: &str, out: &mut Diagnostics) {
    if !section.has(key) {
        let help = format!("set `{key}` to {content}");
        out.error(
            "E009",
            section.key(key),
            format!("`{key}` is missing"),
            help,
        );
    }
}

/// Warns about `key` if it is set.
pub(super) fn warn_unused(section: &Section, key: &str, condition: &str, out: &mut Diagnostics) {
    if section.has(key) {
        let message = format!("`{key}` has no effect {condition}");
        out.warning("W015", section.key(key), message, format!("remove `{key}`"));
    }
}

fn read_allowed_keys(
    path: &Path,
    section: &Section,
    out: &mut Diagnostics,
) -> Option<BTreeSet<CurveKey>> {
    let location = section.value("curve.allowed_keys_file");
    let bytes = files::read(path, &location, out)?;
    let mut keys = BTreeSet::new();
    for (number, line) in (1..).zip(String::from_utf8_lossy(&bytes).lines().map(str::trim)) {
        // `#` is also a character of Z85, so a comment needs the space.
        if line.is_empty() || line == "#" || line.starts_with("# ") {
            continue;
        }
        let Some(key) = parse_key(line) else {
            let message = format!("line {number} of {} is not a CURVE key", path.display());
            out.error("E046", location, message, KEY_HELP);
            return None;
        };
        keys.insert(CurveKey(*key));
    }
    Some(keys)
}

pub(super) fn parse_key(text: &str) -> Option<Zeroizing<[u8; 32]>> {
    let bytes = Zeroizing::new(z85::decode(text.trim()).ok()?);
    Some(Zeroizing::new(bytes.as_slice().try_into().ok()?))
}

fn bind_endpoints(
    texts: &[String],
    key: &str,
    section: &Section,
    out: &mut Diagnostics,
) -> Vec<(String, Bind)> {
    let check = |(index, text): (usize, &String)| {
        let endpoint = parse_bind(text, section);
        if endpoint.is_none() {
            let help = "write `tcp://127.0.0.1:PORT` for this machine only, `tcp://*:PORT` for \
                        all interfaces, or `ipc://PATH` with a short path";
            let message = format!("{text:?} is not a ZeroMQ endpoint to bind");
            out.error("E020", section.item(key, index), message, help);
        }
        endpoint
    };
    texts.iter().enumerate().filter_map(check).collect()
}

/// Host names other than `localhost` are rejected, so that DNS never decides what is exposed.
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

fn connect_endpoints(
    texts: &[String],
    key: &str,
    section: &Section,
    out: &mut Diagnostics,
) -> Vec<String> {
    let check = |(index, text): (usize, &String)| {
        let endpoint = match text.strip_prefix("ipc://") {
            Some(path) => resolve_ipc(path, section).map(|path| format!("ipc://{path}")),
            None => Some(text.clone()),
        };
        let endpoint = endpoint.filter(|endpoint| {
            let parsed = Endpoint::parse(endpoint, Role::Connect);
            matches!(parsed, Ok(Endpoint::Tcp(_) | Endpoint::Ipc(_)))
        });
        if endpoint.is_none() {
            let message = format!("{text:?} is not a ZeroMQ endpoint to connect to");
            let help = "write `tcp://HOST:PORT`, or `ipc://PATH` with a short path";
            out.error("E044", section.item(key, index), message, help);
        }
        endpoint
    };
    texts.iter().enumerate().filter_map(check).collect()
}

/// Returns the host and port that a `tcp://[SOURCE;]HOST:PORT` endpoint connects to.
pub(super) fn tcp_target(endpoint: &str) -> Option<(&str, u16)> {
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
    fn loopback_is_decided_by_the_target_address() {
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
