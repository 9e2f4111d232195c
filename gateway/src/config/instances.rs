//! `[[broker]]` and `[[listener]]`: selects the adapter, and makes the checks that all share.

use std::collections::HashSet;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use weida_bridge::adapter::{AnyAdapter, AnyInstance, GatewaySettings, RoleKind};
use weida_bridge::auth::PrincipalKind;
use weida_bridge::config::{
    AuthMethod, Bind, BrokerConfig, Diagnostics, ListenerConfig, Reader, Section, legacy, nearest,
    schema,
};

use super::names::unique_name;

const BUILD_HINT: &str = "a protocol that is not compiled in needs a build with its Cargo feature";

/// A connection that the gateway makes to a broker, a server or a socket.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct BrokerHead {
    /// The protocol. The default follows from the scheme of `url`.
    protocol: Option<String>,
    /// Makes the gateway ready only after this broker has connected once.
    #[serde(default)]
    required: bool,
}

/// An address at which the gateway accepts clients.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(super) struct ListenerHead {
    /// The protocol that the clients use.
    protocol: Option<String>,
}

/// The listeners and brokers of a configuration.
#[derive(Debug, Default)]
pub(super) struct Instances {
    pub(super) instances: Vec<AnyInstance>,
    /// The instances that have an error.
    pub(super) broken: Vec<(RoleKind, Arc<str>)>,
    /// The brokers with `required = true`.
    pub(super) required: Vec<Arc<str>>,
}

pub(super) fn read(
    root: &Section,
    adapters: &[AnyAdapter],
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) -> Instances {
    let mut all = Instances::default();
    for role in [RoleKind::Listener, RoleKind::Broker] {
        let (table, mut taken) = (role.as_str(), HashSet::new());
        for section in root.sections(table) {
            let errors = out.error_count();
            let name = unique_name(&section, table, &mut taken, out).map(Arc::<str>::from);
            if lacks_address(&section, role, adapters, out) {
                continue;
            }
            let Some(adapter) = select_adapter(&section, role, adapters, out) else {
                check_without_adapter(&section, role, adapters, out);
                continue;
            };
            let section = legacy::upgrade(&section, table, Some(adapter.protocol), out);
            let mut reader = section.reader();
            let is_required = read_head(&mut reader, role, out);
            let label = name.clone().unwrap_or_else(|| table.into());
            let instance = adapter.read_instance(label, &section, &mut reader, settings, out);
            reader.finish(out);
            let Some(instance) = instance else {
                continue;
            };
            if let Some(listener) = instance.listener() {
                let is_valid = out.error_count() == errors;
                check_listener(&instance, listener, is_valid, root, out);
                check_addresses(&instance, &all.instances, out);
            }
            let Some(name) = name else {
                continue;
            };
            if out.error_count() > errors {
                all.broken.push((role, Arc::clone(&name)));
            }
            all.required.extend(is_required.then_some(name));
            all.instances.push(instance);
        }
    }
    all
}

/// Returns whether `instances` has every table that may belong to `adapter`.
pub(super) fn are_complete(
    adapter: &AnyAdapter,
    instances: &[AnyInstance],
    root: &Section,
    adapters: &[AnyAdapter],
) -> bool {
    let is_foreign = |section: &Section| {
        let mut others = adapters
            .iter()
            .filter(|other| other.protocol != adapter.protocol);
        others.any(|other| section.text("protocol") == Some(other.protocol))
    };
    let written = root.sections(adapter.role.as_str());
    written
        .iter()
        .filter(|section| !is_foreign(section))
        .count()
        <= instances
            .iter()
            .filter(|instance| instance.adapter == *adapter)
            .count()
}

/// Reports a table that has `host` or `port`, or no address at all, with the address to write.
fn lacks_address(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) -> bool {
    let key = if role == RoleKind::Broker {
        "url"
    } else {
        "bind"
    };
    let guessed: Vec<&str> = ["host", "port"]
        .into_iter()
        .filter(|key| section.has(key))
        .collect();
    let has_address = section
        .keys()
        .any(|other| other == "address" || nearest(other, [key]).is_some());
    if guessed.is_empty() && (has_address || role == RoleKind::Listener) {
        return false;
    }
    let port = section
        .to_json()
        .get("port")
        .map(|port| port.to_string().replace('"', ""));
    let address = match role {
        RoleKind::Listener => {
            let host = section.text("host").unwrap_or("127.0.0.1");
            format!("{host}:{}", port.as_deref().unwrap_or("PORT"))
        }
        RoleKind::Broker => {
            let own = adapters.iter().filter(|adapter| {
                section
                    .text("protocol")
                    .is_none_or(|protocol| protocol == adapter.protocol)
            });
            let mut schemes = own
                .filter_map(|adapter| adapter.setup)
                .flat_map(|setup| setup.schemes);
            let by_port = schemes
                .clone()
                .find(|scheme| port.is_some() && scheme.port.map(|port| port.to_string()) == port);
            let scheme = by_port.or_else(|| schemes.next().filter(|_| section.has("protocol")));
            let (scheme, host) = (
                scheme.map_or("SCHEME", |scheme| scheme.written),
                section.text("host"),
            );
            let port = port.map(|port| format!(":{port}")).unwrap_or_default();
            format!("{scheme}://{}{port}", host.unwrap_or("localhost"))
        }
    };
    let Some(first) = guessed.first() else {
        let help = format!("add the broker's address, as in `url = \"{address}\"`");
        out.error("E009", section.key(key), "`url` is missing", help);
        return true;
    };
    let keys = guessed.join("` and `");
    let help = match section.has(key) {
        true => format!("remove `{keys}`; the host and port are part of `{key}`"),
        false => format!("replace `{keys}` with `{key} = \"{address}\"`"),
    };
    out.error(
        "E003",
        section.key(first),
        format!("unknown key `{first}`"),
        help,
    );
    true
}

/// Reads the keys that the gateway itself uses, and returns `required`.
fn read_head(reader: &mut Reader, role: RoleKind, out: &mut Diagnostics) -> bool {
    reader.skip(&["name"]);
    if role == RoleKind::Listener {
        reader.read::<ListenerHead>(out);
        return false;
    }
    reader
        .read::<BrokerHead>(out)
        .is_some_and(|head| head.required)
}

/// Selects the adapter by `protocol`, or else by the scheme of a broker's first URL.
fn select_adapter<'a>(
    section: &Section,
    role: RoleKind,
    adapters: &'a [AnyAdapter],
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let available = || adapters.iter().filter(|adapter| adapter.role == role);
    let offer = |adapters: Vec<&AnyAdapter>| {
        let offer = |adapter: &&AnyAdapter| {
            format!(
                "`protocol = \"{}\"` for {}",
                adapter.protocol, adapter.title
            )
        };
        adapters.iter().map(offer).collect::<Vec<_>>().join(", or ")
    };
    let table = role.as_str();
    let Some(protocol) = section.text("protocol") else {
        if role == RoleKind::Broker {
            return adapter_for_url(section, available().collect(), out);
        }
        if !section.has("protocol") {
            let help = format!("add {}", offer(available().collect()));
            out.error(
                "E009",
                section.key("protocol"),
                "`protocol` is missing",
                help,
            );
        }
        return None;
    };
    if let Some(adapter) = available().find(|adapter| adapter.protocol == protocol) {
        return Some(adapter);
    }
    let location = section.value("protocol");
    if let Some(other) = adapters.iter().find(|adapter| adapter.protocol == protocol) {
        let message = format!("{} is not available as a `[[{table}]]`", other.title);
        let help = format!("use a `[[{}]]` table for it", other.role.as_str());
        out.error("E004", location, message, help);
        return None;
    }
    let wanted = protocol.to_ascii_lowercase();
    let mut similar: Vec<&AnyAdapter> = available()
        .filter(|adapter| {
            adapter.schemes.contains(&wanted.as_str())
                || adapter.title.eq_ignore_ascii_case(&wanted)
                || adapter
                    .protocol
                    .get(..4)
                    .is_some_and(|stem| wanted.starts_with(stem))
        })
        .collect();
    if similar.is_empty() {
        let meant = nearest(&wanted, available().map(|adapter| adapter.protocol));
        similar.extend(available().filter(|adapter| Some(adapter.protocol) == meant));
    }
    let help = match similar.is_empty() {
        true => format!("write {}; {BUILD_HINT}", offer(available().collect())),
        false => format!("write {}", offer(similar)),
    };
    out.error(
        "E008",
        location,
        format!("this build has no protocol {protocol:?}"),
        help,
    );
    None
}

fn adapter_for_url<'a>(
    section: &Section,
    brokers: Vec<&'a AnyAdapter>,
    out: &mut Diagnostics,
) -> Option<&'a AnyAdapter> {
    let url = *section.texts("url").first()?;
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    let handles =
        |adapter: &&&AnyAdapter| scheme.is_some_and(|scheme| adapter.schemes.contains(&scheme));
    let selected = brokers.iter().find(handles).copied();
    // Some client libraries write `tcp://HOST:PORT` or `HOST:PORT` for any protocol.
    let authority = url.rsplit("://").next().filter(|_| !url.contains('@'));
    let port = authority.and_then(|text| text.rsplit_once(':')?.1.parse::<u16>().ok());
    let mut usual = brokers
        .iter()
        .filter_map(|adapter| adapter.setup)
        .flat_map(|setup| setup.schemes);
    let usual = usual.find(|usual| port.is_some() && usual.port == port);
    let lacks_keys = |adapter: &AnyAdapter| {
        let required = (adapter.options_schema)()["required"].take();
        required[0].as_str().is_some_and(|key| !section.has(key))
    };
    if let Some((usual, authority)) = usual.zip(authority)
        && scheme != Some(usual.written)
        && selected.is_none_or(lacks_keys)
    {
        let message = "the scheme of `url` selects the protocol, and does not fit this port";
        let help = format!("write `url = \"{}://{authority}\"`", usual.written);
        out.error("E044", section.item("url", 0), message, help);
        return None;
    }
    if selected.is_some() {
        return selected;
    }
    let mut schemes: Vec<&str> = Vec::new();
    for scheme in brokers.iter().flat_map(|adapter| adapter.schemes) {
        if !schemes.contains(scheme) {
            schemes.push(scheme);
        }
    }
    let help = format!("start the URL with one of `{}://`", schemes.join("://`, `"));
    let (message, help) = match scheme {
        None => (
            "the URL has no scheme, which selects the protocol".to_owned(),
            help,
        ),
        Some(scheme) => (
            format!("this build has no protocol for `{scheme}://`"),
            nearest(scheme, schemes).map_or_else(
                || format!("{help}; {BUILD_HINT}"),
                |meant| format!("did you mean `{meant}://`?"),
            ),
        ),
    };
    let location = section.item("url", 0);
    let location = if url.contains('@') {
        location.without_excerpt()
    } else {
        location
    };
    out.error("E044", location, message, help);
    None
}

/// Checks a table whose protocol is unknown, ignoring the keys that some protocol has.
fn check_without_adapter(
    section: &Section,
    role: RoleKind,
    adapters: &[AnyAdapter],
    out: &mut Diagnostics,
) {
    let table = role.as_str();
    let schemas: Vec<_> = adapters
        .iter()
        .map(|adapter| (adapter.options_schema)())
        .collect();
    let options = schemas
        .iter()
        .flat_map(schema::properties)
        .map(|(key, _)| key.as_str());
    let old = legacy::rows()
        .iter()
        .filter(|row| row.table == table && !row.protocols.is_empty());
    let ignored: Vec<&str> = options.chain(old.map(|row| row.key)).collect();
    let mut reader = legacy::upgrade(&section.without(&ignored), table, None, out).reader();
    read_head(&mut reader, role, out);
    match role {
        RoleKind::Broker => {
            let errors = out.error_count();
            let broker = reader.read::<BrokerConfig>(out);
            let lacks_url = broker.is_some_and(|broker| broker.url.is_empty());
            if lacks_url && errors == out.error_count() {
                let help = "write the broker's address as `url = \"SCHEME://HOST:PORT\"`";
                out.error("E044", section.value("url"), "`url` is empty", help);
            }
        }
        RoleKind::Listener => {
            reader.read::<ListenerConfig>(out);
        }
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
    let (section, caps) = (&instance.section, &instance.caps);
    if let Some(tls) = &listener.tls {
        weida_net::check::server_tls(tls, &section.section("tls"), out);
        if caps.addresses.iter().any(|address| address.ip().is_none()) {
            let message = "TLS is not supported on a Unix socket";
            out.error("E054", section.key("tls"), message, "remove `tls`");
        }
    }
    for index in 0..listener.auth.len() {
        check_auth_method(instance, listener, index, out);
    }
    if is_valid && caps.principals.is_empty() {
        let help = "add `auth = [\"password\"]`, or `auth = [\"anonymous\"]` to admit everyone";
        out.error(
            "E022",
            section.value("auth"),
            "no client can log in without `auth`",
            help,
        );
    }
    if caps.principals.contains(&PrincipalKind::User) && !root.has("credential") {
        let help = "add a `[[credential]]` table with `file = \"passwd\"`, then run \
                    `weida-gateway passwd set NAME`";
        let message = "this listener checks passwords, but there is no password file";
        out.error("E022", section.value("auth"), message, help);
    }
}

fn check_auth_method(
    instance: &AnyInstance,
    listener: &ListenerConfig,
    index: usize,
    out: &mut Diagnostics,
) {
    let (section, addresses) = (&instance.section, &instance.caps.addresses);
    let (method, earlier) = (listener.auth[index], &listener.auth[..index]);
    let quoted = |method: &AuthMethod| serde_json::json!(method).to_string();
    let name = quoted(&method);
    let mut error = |code, message: &str, help: &str| {
        out.error(code, section.item("auth", index), message, help);
    };
    if earlier.contains(&method) {
        return error(
            "E010",
            &format!("{name} is listed twice in `auth`"),
            "remove one of the two",
        );
    }
    for catch_all in earlier
        .iter()
        .filter(|method| matches!(method, AuthMethod::Anonymous | AuthMethod::UnixPeer))
    {
        let catch_all = quoted(catch_all);
        let message =
            format!("{name} is never tried, because {catch_all} admits every client first");
        error(
            "E053",
            &message,
            &format!("move {catch_all} to the end of `auth`"),
        );
    }
    let lacks_authority = listener
        .tls
        .as_ref()
        .map_or(!section.has("tls"), |tls| tls.client_ca_file.is_none());
    let is_exposed = !section.has("tls") && addresses.iter().any(|address| !address.is_local());
    match method {
        AuthMethod::UnixPeer if addresses.iter().any(|address| address.ip().is_some()) => error(
            "E054",
            "\"unix-peer\" works only on a Unix socket",
            "write `bind = \"unix:clients.sock\"`, or remove \"unix-peer\"",
        ),
        AuthMethod::ClientCert if lacks_authority => error(
            "E028",
            "client certificates cannot be verified without an authority",
            "add `client_ca_file` to the listener's `tls` table",
        ),
        AuthMethod::Password if is_exposed && !listener.allow_plaintext_password => error(
            "E023",
            "passwords would cross the network unencrypted",
            "add `tls = { cert_file = \"...\", key_file = \"...\" }`, or \
             `allow_plaintext_password = true`",
        ),
        _ => {}
    }
}

/// Reports an address that an earlier listener also binds.
fn check_addresses(listener: &AnyInstance, earlier: &[AnyInstance], out: &mut Diagnostics) {
    for other in earlier
        .iter()
        .filter(|other| other.caps.is_udp == listener.caps.is_udp)
    {
        let is_taken = |address: &&Bind| {
            other
                .caps
                .addresses
                .iter()
                .any(|taken| overlap(address, taken))
        };
        if let Some(address) = listener.caps.addresses.iter().find(is_taken) {
            let message = format!("listener `{}` also binds {address}", other.name);
            let help = "give one of the two another port or path";
            return out.error("E021", listener.section.value("bind"), message, help);
        }
    }
}

fn overlap(left: &Bind, right: &Bind) -> bool {
    let (Some(left), Some(right)) = (left.ip(), right.ip()) else {
        return left == right;
    };
    let has_wildcard = left.ip().is_unspecified() || right.ip().is_unspecified();
    left.port() != 0
        && left.port() == right.port()
        && (left.ip() == right.ip() || (has_wildcard && left.is_ipv4() == right.is_ipv4()))
}
