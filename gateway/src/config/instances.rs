//! `[[broker]]` and `[[listener]]`: selects the adapter and runs the protocol-independent checks.

use std::collections::HashSet;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use weida_bridge::access::auth::PrincipalKind;
use weida_bridge::adapter::setup::UrlScheme;
use weida_bridge::adapter::{AnyAdapter, AnyInstance, GatewaySettings, RoleKind};
use weida_bridge::config::{
    AuthMethod, Bind, BrokerConfig, Diagnostics, ListenerConfig, Reader, Section, hints, nearest,
    schema,
};
use weida_bridge::report;

use super::names::unique_name;

const BUILD_HINT: &str = "a protocol that is not compiled in needs a build with its Cargo feature";

/// A connection that the gateway makes to a broker, a server or a socket.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct BrokerCommonKeys {
    /// The protocol. The default follows from the scheme of `url`.
    protocol: Option<String>,
    /// Makes the gateway ready only after this broker has connected once.
    #[serde(default)]
    required: bool,
}

/// An address at which the gateway accepts clients.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct ListenerCommonKeys {
    /// The protocol that the clients use.
    protocol: Option<String>,
}

/// The names of the listeners and brokers that need special handling while loading.
#[derive(Debug, Default)]
pub(super) struct InstanceNames {
    /// The listeners and brokers whose table has an error.
    pub(super) broken: Vec<(RoleKind, Arc<str>)>,
    /// The brokers with `required = true`.
    pub(super) required: Vec<Arc<str>>,
}

pub(super) fn read(
    root: &Section,
    adapters: &[AnyAdapter],
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) -> (Vec<AnyInstance>, InstanceNames) {
    let mut instances = Vec::new();
    let mut names = InstanceNames::default();
    for role in [RoleKind::Listener, RoleKind::Broker] {
        let table = role.as_str();
        let mut taken = HashSet::new();
        for section in root.sections(table) {
            let errors = out.error_count();
            let name = unique_name(&section, table, &mut taken, out).map(Arc::<str>::from);
            if report_missing_address(&section, role, adapters, out)
                || role == RoleKind::Broker && report_joined_urls(&section, adapters, out)
            {
                continue;
            }
            let Some(adapter) = select_adapter(&section, role, adapters, out) else {
                check_without_adapter(&section, role, adapters, out);
                continue;
            };
            let section = section.with_protocol(adapter.protocol);
            let mut reader = section.reader();
            let is_required = read_common_keys(&mut reader, role, out);
            let label = name.clone().unwrap_or_else(|| table.into());
            let instance = adapter.read_instance(label, &section, &mut reader, settings, out);
            reader.finish(out);
            let Some(instance) = instance else {
                continue;
            };
            if let Some(listener) = instance.listener() {
                let is_valid = out.error_count() == errors;
                check_listener(&instance, listener, is_valid, root, out);
                check_addresses(&instance, &instances, out);
            }
            let Some(name) = name else {
                continue;
            };
            if out.error_count() > errors {
                names.broken.push((role, Arc::clone(&name)));
            }
            names.required.extend(is_required.then_some(name));
            instances.push(instance);
        }
    }
    (instances, names)
}

/// Returns whether every table that may belong to `adapter` was read successfully, and so is in
/// `instances`.
pub(super) fn all_tables_were_read(
    adapter: &AnyAdapter,
    instances: &[AnyInstance],
    root: &Section,
    adapters: &[AnyAdapter],
) -> bool {
    let mut written = root.sections(adapter.role.as_str());
    for other in adapters
        .iter()
        .filter(|other| other.protocol != adapter.protocol)
    {
        written.retain(|section| section.text("protocol") != Some(other.protocol));
    }
    let read = instances.iter().filter(|table| table.adapter == *adapter);
    written.len() <= read.count()
}

/// Returns the URL schemes that `init` offers for these adapters, with their usual ports.
fn default_schemes<'a>(adapters: impl Iterator<Item = &'a AnyAdapter>) -> Vec<&'static UrlScheme> {
    let setups = adapters.filter_map(|adapter| adapter.setup);
    setups.flat_map(|setup| setup.schemes).collect()
}

/// Reports a table that uses `host` or `port` instead of `url` or `bind`, or has no address at all,
/// and suggests the address to write. Returns whether it reported an error.
fn report_missing_address(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) -> bool {
    let key = match role {
        RoleKind::Broker => "url",
        RoleKind::Listener => "bind",
    };
    let mut split_address_keys = vec!["host", "port"];
    split_address_keys.retain(|key| section.has(key));
    let is_url_alias = |other: &str| hints::URL_GUESSES.split(' ').any(|guess| guess == other);
    let is_address = |other: &str| is_url_alias(other) || nearest(other, [key]).is_some();
    if split_address_keys.is_empty()
        && (role == RoleKind::Listener || section.keys().any(is_address))
    {
        return false;
    }
    let json = section.to_json();
    let host = section.text("host");
    let port = json
        .get("port")
        .map(|port| port.to_string().replace('"', ""));
    let address = if role == RoleKind::Listener {
        let port = port.as_deref().unwrap_or("PORT");
        format!("{}:{port}", host.unwrap_or("127.0.0.1"))
    } else {
        let protocol = section.text("protocol");
        let matches_protocol =
            |adapter: &&AnyAdapter| protocol.is_none_or(|name| name == adapter.protocol);
        let schemes = default_schemes(adapters.iter().filter(matches_protocol));
        let by_port = schemes
            .iter()
            .find(|scheme| port.is_some() && scheme.port.map(|port| port.to_string()) == port);
        let scheme = by_port.or_else(|| schemes.first().filter(|_| section.has("protocol")));
        let port = port.or_else(|| scheme?.port.is_none().then(|| "PORT".to_owned()));
        let scheme = scheme.map_or("SCHEME", |scheme| scheme.written);
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        format!("{scheme}://{}{port}", host.unwrap_or("localhost"))
    };
    let Some(first) = split_address_keys.first() else {
        report!(out, error "E009" at section.key(key),
            "`url` is missing"; help: "add the broker's address, as in `url = \"{address}\"`");
        return true;
    };
    let keys = split_address_keys.join("` and `");
    let help = if section.has(key) {
        format!("remove `{keys}`; the host and port are part of `{key}`")
    } else {
        format!("replace `{keys}` with `{key} = \"{address}\"`")
    };
    report!(out, error "E003" at section.key(first),
        "unknown key `{first}`"; help: "{help}");
    true
}

/// Reports a `url` with several addresses in one string, and suggests the list to write. Returns
/// whether it reported an error.
fn report_joined_urls(section: &Section, adapters: &[AnyAdapter], out: &mut Diagnostics) -> bool {
    let texts = section.texts("url");
    // A comma in a path is valid, unless another URL follows it.
    let is_joined = |text: &&str| {
        text.split_once(',').is_some_and(|(first, others)| {
            !first.replacen("://", "", 1).contains('/') || others.contains("://")
        })
    };
    // A login or a query may contain commas, and secrets that the help must not show.
    if !texts.iter().any(is_joined) || texts.iter().any(|text| text.contains(['@', '?'])) {
        return false;
    }
    let parts = texts.iter().flat_map(|text| text.split(',')).map(str::trim);
    let parts = Vec::from_iter(parts.filter(|part| !part.is_empty()));
    let protocol = section.text("protocol");
    let is_chosen = |adapter: &&AnyAdapter| protocol.is_none_or(|name| name == adapter.protocol);
    let usual = default_schemes(adapters.iter().filter(is_chosen));
    let has_port = |port| parts.iter().any(|part| part.ends_with(&format!(":{port}")));
    let by_port = usual.iter().find(|usual| usual.port.is_some_and(has_port));
    let usual = by_port.or_else(|| protocol.and_then(|_| usual.first()));
    let written = parts.iter().find_map(|part| part.split_once("://"));
    let scheme = usual.map_or("SCHEME", |usual| usual.written);
    let scheme = written.map_or(scheme, |(scheme, _)| scheme);
    // In `SCHEME://a,b/vhost`, the path belongs to both hosts.
    let last = parts.last().filter(|last| !last.contains("://"));
    let path = last.and_then(|last| Some(&last[last.find('/')?..]));
    let urls = parts.iter().map(|part| {
        let (scheme, rest) = part.split_once("://").unwrap_or((scheme, part));
        let path = path.filter(|_| !rest.contains('/')).unwrap_or_default();
        format!("{scheme}://{rest}{path}")
    });
    report!(out, error "E044" at section.value("url"), "`url` has several addresses in one string";
        help: "write a list: `url = {:?}`", Vec::from_iter(urls));
    true
}

/// Reads the keys that the gateway uses rather than the adapter, and returns the value of
/// `required`.
fn read_common_keys(reader: &mut Reader, role: RoleKind, out: &mut Diagnostics) -> bool {
    reader.skip(&["name"]);
    if role == RoleKind::Listener {
        reader.read::<ListenerCommonKeys>(out);
        return false;
    }
    let head = reader.read::<BrokerCommonKeys>(out);
    head.is_some_and(|head| head.required)
}

/// Selects the adapter by `protocol`, or else by the scheme of a broker's first URL.
fn select_adapter<'a>(
    section: &Section,
    role: RoleKind,
    adapters: &'a [AnyAdapter],
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let available: Vec<_> = adapters.iter().filter(|other| other.role == role).collect();
    let Some(protocol) = section.text("protocol") else {
        if role == RoleKind::Broker {
            return adapter_for_url(section, &available, out);
        }
        if !section.has("protocol") {
            report!(out, error "E009" at section.key("protocol"),
                "`protocol` is missing"; help: "add {}", protocol_choices(&available));
        }
        return None;
    };
    if let Some(adapter) = available.iter().find(|other| other.protocol == protocol) {
        return Some(adapter);
    }
    let location = section.value("protocol");
    if let Some(other) = adapters.iter().find(|adapter| adapter.protocol == protocol) {
        report!(out, error "E004" at location,
            "{} is not available as a `[[{}]]`", other.title, role.as_str();
            help: "use a `[[{}]]` table for it", other.role.as_str());
        return None;
    }
    let requested = protocol.to_ascii_lowercase();
    let mut similar = available.clone();
    similar.retain(|adapter| {
        let stem = adapter.protocol.get(..4);
        adapter.schemes.contains(&requested.as_str())
            || adapter.title.eq_ignore_ascii_case(&requested)
            || stem.is_some_and(|stem| requested.starts_with(stem))
    });
    if similar.is_empty() {
        let suggestion = nearest(&requested, available.iter().map(|adapter| adapter.protocol));
        similar.extend(
            available
                .iter()
                .find(|other| Some(other.protocol) == suggestion),
        );
    }
    let help = if similar.is_empty() {
        format!("write {}; {BUILD_HINT}", protocol_choices(&available))
    } else {
        format!("write {}", protocol_choices(&similar))
    };
    let message = format!("this build has no protocol {protocol:?}");
    out.error("E008", location, message, help);
    None
}

/// Lists the values of `protocol` that select these adapters.
fn protocol_choices(adapters: &[&AnyAdapter]) -> String {
    let describe = |adapter: &&AnyAdapter| {
        format!(
            "`protocol = \"{}\"` for {}",
            adapter.protocol, adapter.title
        )
    };
    adapters
        .iter()
        .map(describe)
        .collect::<Vec<_>>()
        .join(", or ")
}

fn adapter_for_url<'a>(
    section: &Section,
    brokers: &[&'a AnyAdapter],
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let url = *section.texts("url").first()?;
    let mut location = section.item("url", 0);
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    let handles = |adapter: &&AnyAdapter| {
        scheme.is_some_and(|url_scheme| adapter.schemes.contains(&url_scheme))
    };
    let selected = brokers.iter().copied().find(handles);
    let lacks_keys = |adapter: &AnyAdapter| {
        let required = (adapter.options_schema)()["required"].take();
        required[0].as_str().is_some_and(|key| !section.has(key))
    };
    if url.contains('@') {
        location = location.without_excerpt();
    }
    for adapter in brokers.iter().copied().filter(|_| selected.is_none()) {
        let protocol = adapter.protocol;
        let mut usual = default_schemes(std::iter::once(adapter)).into_iter();
        if let Some(scheme) = scheme
            && let Some(usual) = usual.find(|usual| [usual.name, protocol].contains(&scheme))
        {
            report!(out, error "E044" at location, "`{scheme}` is a protocol, not a URL scheme";
                help: "start the URL with `{}://`, and add `protocol = {protocol:?}`",
                usual.written);
            return None;
        }
    }
    // Some client libraries write `tcp://HOST:PORT` or `HOST:PORT` for any protocol.
    let mut usual = default_schemes(brokers.iter().copied()).into_iter();
    if !url.contains('@')
        && let Some(authority) = url.rsplit("://").next()
        && let Some(Ok(port)) = authority.rsplit_once(':').map(|(_, port)| port.parse())
        && let Some(usual) = usual.find(|usual| usual.port == Some(port))
        && scheme != Some(usual.written)
        && selected.is_none_or(lacks_keys)
    {
        report!(out, error "E044" at location,
            "the scheme of `url` selects the protocol, and does not fit this port";
            help: "write `url = \"{}://{authority}\"`", usual.written);
        return None;
    }
    if selected.is_some() {
        return selected;
    }
    let mut seen = HashSet::new();
    let schemes = brokers.iter().flat_map(|adapter| adapter.schemes).copied();
    let schemes: Vec<&str> = schemes.filter(|scheme| seen.insert(*scheme)).collect();
    let help = format!("start the URL with one of `{}://`", schemes.join("://`, `"));
    let Some(scheme) = scheme else {
        let message = "the URL has no scheme, which selects the protocol";
        out.error("E044", location, message, help);
        return None;
    };
    let help = match nearest(scheme, schemes) {
        Some(suggestion) => format!("did you mean `{suggestion}://`?"),
        None => format!("{help}; {BUILD_HINT}"),
    };
    let message = format!("this build has no protocol for `{scheme}://`");
    out.error("E044", location, message, help);
    None
}

/// Checks a table whose protocol is unknown. Keys that belong to any protocol are not reported as
/// unknown.
fn check_without_adapter(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) {
    let table = role.as_str();
    let schemas = adapters.iter().map(|adapter| (adapter.options_schema)());
    let schemas: Vec<_> = schemas.collect();
    let options = schemas.iter().flat_map(schema::properties);
    let options = options.map(|(key, _)| key.as_str());
    let mut ignored: Vec<&str> = hints::protocol_specific_keys(table);
    ignored.extend(options);
    let mut reader = section.without(&ignored).reader();
    read_common_keys(&mut reader, role, out);
    let errors = out.error_count();
    if role == RoleKind::Listener {
        reader.read::<ListenerConfig>(out);
    } else if let Some(broker) = reader.read::<BrokerConfig>(out)
        && broker.url.is_empty()
        && errors == out.error_count()
    {
        report!(out, error "E044" at section.value("url"),
            "`url` is empty"; help: "write the broker's address as `url = \"SCHEME://HOST:PORT\"`");
    }
    reader.finish(out);
}

/// Checks the TLS files and authentication methods. `is_valid` is false after an earlier error.
fn check_listener(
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
    let has_file = has(AuthMethod::Password) || has(AuthMethod::Scram) || !(has_jwt || has_http);
    let tenant = listener.tenant.as_deref();
    let tenant_key = tenant.map_or_else(String::new, |name| format!("`tenant = {name:?}` and "));
    for (is_needed, key, problem, example) in [
        (
            has_file,
            "file",
            "checks passwords, but there is no password file",
            "`file = \"passwd\"`, then run `weida-gateway passwd set NAME`",
        ),
        (
            has_jwt,
            "jwt",
            "checks tokens, but there is no issuer",
            "`jwt = { jwks_url = \"...\", issuer = \"...\", audience = \"...\" }`",
        ),
        (
            has_http,
            "http",
            "asks a server to check passwords, but there is none",
            "`http = { url = \"https://...\" }`",
        ),
    ] {
        let serves = |table: &Section| table.has(key) && table.text("tenant") == tenant;
        if is_needed && !root.sections("credential").iter().any(serves) {
            report!(out, error "E022" at instance.section.value("auth"), "this listener {problem}";
                help: "add a `[[credential]]` table with {tenant_key}{example}");
        }
    }
}

fn check_auth_methods(instance: &AnyInstance, listener: &ListenerConfig, out: &mut Diagnostics) {
    let section = &instance.section;
    let addresses = &instance.caps.addresses;
    let lacks_client_ca = match &listener.tls {
        Some(tls) => tls.client_ca_file.is_none(),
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

/// Reports an address that an earlier listener also binds.
fn check_addresses(listener: &AnyInstance, earlier: &[AnyInstance], out: &mut Diagnostics) {
    for other in earlier {
        let taken = &other.caps.addresses;
        let is_taken =
            |address: &&Bind| taken.iter().any(|taken| addresses_overlap(address, taken));
        if other.caps.is_udp == listener.caps.is_udp
            && let Some(address) = listener.caps.addresses.iter().find(is_taken)
        {
            let message = format!("listener `{}` also binds {address}", other.name);
            let help = "give one of the two another port or path";
            return out.error("E021", listener.section.value("bind"), message, help);
        }
    }
}

fn addresses_overlap(left: &Bind, right: &Bind) -> bool {
    let (Some(left), Some(right)) = (left.ip(), right.ip()) else {
        return left == right;
    };
    let has_wildcard = left.ip().is_unspecified() || right.ip().is_unspecified();
    left.port() != 0
        && left.port() == right.port()
        && (left.ip() == right.ip() || (has_wildcard && left.is_ipv4() == right.is_ipv4()))
}
