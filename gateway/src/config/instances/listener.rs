//! The checks of a listener that apply to every protocol: TLS, authentication and addresses.

use std::collections::HashMap;
use std::path::PathBuf;

use serde_json::json;
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::AnyInstance;
use weida_engine::config::{AuthMethod, Bind, Diagnostics, ListenerConfig, Section};
use weida_engine::report;

/// Checks the TLS files and authentication methods. `is_valid` is false after an earlier error.
pub(super) fn check_listener(
    instance: &AnyInstance,
    listener: &ListenerConfig,
    is_valid: bool,
    root: &Section,
    out: &mut Diagnostics,
) {
    let section = &instance.section;
    let caps = &instance.caps;
    if let Some(tls) = &listener.tls {
        weida_net::check::server_tls(tls, &section.section("tls"), out);
        if caps.addresses.iter().any(|address| address.ip().is_none()) {
            report!(out, error "E054" at section.key("tls"),
                "TLS is not supported on a Unix socket"; help: "remove `tls`");
        }
    }
    check_auth_methods(instance, listener, out);
    if is_valid && caps.principals.is_empty() {
        report!(out, error "E022" at section.value("auth"), "no client can log in without `auth`";
            help: "add `auth = [\"password\"]`, or `auth = [\"anonymous\"]` to admit everyone");
    }
    if caps.principals.contains(&PrincipalKind::User) {
        check_credentials(instance, listener, root, out);
    }
}

/// Checks that each of the listener's methods has a `[[credential]]`.
fn check_credentials(
    instance: &AnyInstance,
    listener: &ListenerConfig,
    root: &Section,
    out: &mut Diagnostics,
) {
    let has = |method| listener.auth.contains(&method);
    let has_jwt = has(AuthMethod::Jwt);
    let has_http = has(AuthMethod::Http);
    // The listener has users, so they come from a password file unless `auth` names another source.
    let has_file = has(AuthMethod::Password) || has(AuthMethod::Scram) || !(has_jwt || has_http);
    let mut require = |key: &str, problem: &str, example: &str| {
        let serves = |table: &Section| table.has(key);
        if !root.sections("credential").iter().any(serves) {
            report!(out, error "E022" at instance.section.value("auth"), "this listener {problem}";
                help: "add a `[[credential]]` table with {example}");
        }
    };
    if has_file {
        require(
            "file",
            "checks passwords, but there is no password file",
            "`file = \"passwd\"`, then run `weida-gateway passwd set NAME`",
        );
    }
    if has_jwt {
        require(
            "jwt",
            "checks tokens, but there is no issuer",
            "`jwt = { jwks_url = \"...\", issuer = \"...\", audience = \"...\" }`",
        );
    }
    if has_http {
        require(
            "http",
            "asks a server to check passwords, but there is none",
            "`http = { url = \"https://...\" }`",
        );
    }
}

/// Reports methods in `auth` that are repeated, never tried, or unusable on this listener.
fn check_auth_methods(instance: &AnyInstance, listener: &ListenerConfig, out: &mut Diagnostics) {
    let section = &instance.section;
    let addresses = &instance.caps.addresses;
    let lacks_client_ca = match &listener.tls {
        Some(tls) => tls.client_ca_file.is_none(),
        // A `tls` table that could not be read may have the key.
        None => !section.has("tls"),
    };
    let is_exposed = !section.has("tls") && addresses.iter().any(|address| !address.is_local());
    let admits_all =
        |method: &&AuthMethod| [AuthMethod::Anonymous, AuthMethod::UnixPeer].contains(method);
    for (index, method) in listener.auth.iter().enumerate() {
        let location = section.item("auth", index);
        let earlier = &listener.auth[..index];
        let name = json!(method);
        if earlier.contains(method) {
            report!(out, error "E010" at location,
                "{name} is listed twice in `auth`"; help: "remove one of the two");
            continue;
        }
        for catch_all in earlier.iter().filter(admits_all).map(|first| json!(first)) {
            let help = if admits_all(&method) {
                format!("remove {name} or {catch_all} from `auth`")
            } else {
                format!("move {catch_all} to the end of `auth`")
            };
            report!(out, error "E053" at &location,
                "{name} is never tried, because {catch_all} admits every client first";
                help: "{help}");
        }
        if *method == AuthMethod::UnixPeer && addresses.iter().any(|bind| bind.ip().is_some()) {
            report!(out, error "E054" at location, "\"unix-peer\" works only on a Unix socket";
                help: "write `bind = \"unix:clients.sock\"`, or remove \"unix-peer\"");
        } else if *method == AuthMethod::ClientCert && lacks_client_ca {
            report!(out, error "E028" at location,
                "client certificates cannot be verified without an authority";
                help: "add `client_ca_file` to the listener's `tls` table");
        } else if method.uses_password()
            && !earlier.iter().any(AuthMethod::uses_password)
            && is_exposed
            && !listener.allow_plaintext_password
        {
            report!(out, error "E023" at location, "passwords would cross the network unencrypted";
                help: "add `tls = {{ cert_file = \"...\", key_file = \"...\" }}`, or \
                       `allow_plaintext_password = true`");
        }
    }
}

/// The listeners so far, as indices into all instances, by the ports and paths that they bind.
#[derive(Debug, Default)]
pub(super) struct BoundAddresses(HashMap<PortOrPath, Vec<usize>>);

#[derive(Debug, PartialEq, Eq, Hash)]
enum PortOrPath {
    Port(u16),
    Path(PathBuf),
}

impl BoundAddresses {
    pub(super) fn insert(&mut self, listener: &AnyInstance, index: usize) {
        for key in ports_and_paths(listener) {
            self.0.entry(key).or_default().push(index);
        }
    }
}

fn ports_and_paths(listener: &AnyInstance) -> impl Iterator<Item = PortOrPath> {
    let addresses = listener.caps.addresses.iter();
    addresses.filter_map(|address| match address {
        Bind::Ip(address) if address.port() == 0 => None,
        Bind::Ip(address) => Some(PortOrPath::Port(address.port())),
        Bind::Unix(path) => Some(PortOrPath::Path(path.clone())),
    })
}

/// Reports an address that an earlier listener also binds.
pub(super) fn check_addresses(
    listener: &AnyInstance,
    earlier: &[AnyInstance],
    bound: &BoundAddresses,
    out: &mut Diagnostics,
) {
    let others = ports_and_paths(listener).filter_map(|key| bound.0.get(&key));
    for other in others.flatten().map(|index| &earlier[*index]) {
        let taken = &other.caps.addresses;
        let is_taken =
            |address: &&Bind| taken.iter().any(|taken| addresses_overlap(address, taken));
        if other.caps.is_udp == listener.caps.is_udp
            && let Some(address) = listener.caps.addresses.iter().find(is_taken)
        {
            let message = format!("listener `{}` also binds {address}", other.name);
            let help = "give one of the two another port or path";
            out.error("E021", listener.section.value("bind"), message, help);
            return;
        }
    }
}

fn addresses_overlap(left: &Bind, right: &Bind) -> bool {
    let (Some(left), Some(right)) = (left.ip(), right.ip()) else {
        return left == right;
    };
    // For port 0, the system assigns each listener a free port.
    if left.port() == 0 || left.port() != right.port() {
        return false;
    }
    let has_wildcard = left.ip().is_unspecified() || right.ip().is_unspecified();
    left.ip() == right.ip() || (has_wildcard && left.is_ipv4() == right.is_ipv4())
}
